"""How the client finds and packs the per-task files of an array."""

import io
from pathlib import Path
from typing import Any

import pytest

from taskd.client.draft import TaskDraft
from taskd.client.files.archives import KNOWN_MAX, Archives
from taskd.client.files.task_inputs import TaskInputs, collect_inputs
from taskd.client.project.choice import WorkerSystems
from taskd.errors import InvalidRequest, TooLarge
from taskd.files.archive import read_members


def gather_inputs(directory: Path, lines: list[str], archives: Archives, **options: Any) -> TaskInputs:
    task = TaskDraft.from_options({"send": ["{}"], "array": {"items": lines}, **options})
    return collect_inputs(task, str(directory), (), archives, WorkerSystems)


@pytest.mark.parametrize("path", ["/etc/hostname", "../x", "in/../x"])
def test_path_outside_working_directory_is_rejected(tmp_path: Path, path: str) -> None:
    with pytest.raises(InvalidRequest, match="change to a directory above"):
        gather_inputs(tmp_path, [path], Archives())


def test_small_files_share_an_archive_and_size_change_is_detected(tmp_path: Path) -> None:
    for name in "abc":
        (tmp_path / name).write_text(name)
    archives = Archives()
    [(name, offsets)] = gather_inputs(tmp_path, list("abc"), archives).fields["per_task_archives"].items()
    archives.known[name].pack(stored := io.BytesIO())
    stored.seek(offsets["b"])
    assert [(member.name, b"".join(content)) for member, content in read_members(stored)] == [("b", b"b")]

    (tmp_path / "a").write_text("a" * 1000)
    with pytest.raises(InvalidRequest, match="a changed while it was being sent"):
        archives.rehash(name)


def test_input_file_listed_both_literally_and_by_placeholder_goes_to_all_array_tasks(tmp_path: Path) -> None:
    (tmp_path / "a").touch()
    inputs = gather_inputs(tmp_path, ["a"], Archives(), send=["a", "{}"])
    assert ([member.name for member in inputs.sent.files], inputs.per_task.files) == (["a"], [])
    with pytest.raises(InvalidRequest, match="in both --data and --send"):
        gather_inputs(tmp_path, ["a"], Archives(), data=["a"])


def test_symlinked_parent_directory_does_not_conflict_with_per_task_files(tmp_path: Path) -> None:
    (tmp_path / "work").mkdir()
    (tmp_path / "a").touch()
    (tmp_path / "work/in").symlink_to(tmp_path)
    inputs = gather_inputs(tmp_path / "work", ["in/a"], Archives(), send=[".", "{}"])
    assert (inputs.sent.files, [member.name for member in inputs.per_task.files]) == ([], ["in/a"])


def test_total_size_is_checked_before_reading_files(tmp_path: Path) -> None:
    def reject(size_bytes: int) -> None:
        raise TooLarge(f"{size_bytes >> 20} MiB")

    for name in "abc":
        with open(tmp_path / name, "wb") as file:
            file.truncate(100 << 20)
    archives = Archives(reject)
    with pytest.raises(TooLarge, match="300 MiB"):
        gather_inputs(tmp_path, list("abc"), archives)
    assert not archives.known


def test_client_archive_cache_grows_to_hold_all_input_archives_of_large_array() -> None:
    archives = Archives()
    archives.reserve(KNOWN_MAX + 1)
    for number in range(KNOWN_MAX + 1):
        archives.add("", lambda file, number=number: file.write(b"%d" % number))  # type: ignore[misc]
    assert len(archives.known) == KNOWN_MAX + 1
