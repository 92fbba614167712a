"""Writing a task's result files on the client. The archives are untrusted: a task or a stolen worker key
controls them.
"""

from __future__ import annotations

import errno
import hashlib
import io
import itertools
import os
import stat
import tarfile
import time
from contextlib import suppress
from pathlib import Path
from typing import Any, BinaryIO

import pytest

from taskd.client.files import backups
from taskd.client.files.destination import Destination
from taskd.client.files.fetched_files import FetchedFiles
from taskd.client.files.task_files import TaskFiles
from taskd.client.responses import Result
from taskd.client.transport import Transport
from taskd.errors import Forbidden, InvalidRequest, ProtocolError
from taskd.files import tar
from taskd.files.archive import BACKUP_NAME
from taskd.files.manifest import ManifestFile, ResultManifest
from taskd.files.writing import replace_file
from taskd.schema.tasks import FilesView


class Archives:
    """Fake archive store. An archive's name lists its files, regardless of the fetch patterns, and each file contains
    that name.
    """

    def __init__(self) -> None:
        self.downloads = 0

    def get(self, name: str, size: int, file: BinaryIO) -> None:
        self.downloads += 1
        with tarfile.open(fileobj=file, mode="w", format=tarfile.GNU_FORMAT) as archive:
            for path in name.split():
                info = tarfile.TarInfo(path)
                info.size = len(name)
                archive.addfile(info, io.BytesIO(name.encode()))
        file.seek(0)

    def resumes(self, task_id: str) -> bool:
        return task_id == "training"


@pytest.fixture(autouse=True)
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def task(names: str, state: str = "succeeded") -> Result:
    return Result("one", state, files=FilesView(names, 1, 1))


def entry(index: int, names: str = "", state: str = "succeeded") -> Result:
    return Result(f"entry{index}", state, index=index, array="sweep", files=FilesView(names, 1, 1) if names else None)


def fetch(*results: Result, pattern: str = "*", to: str = ".") -> FetchedFiles:
    with FetchedFiles(Archives(), Destination([pattern], to)) as fetched:
        for result in results:
            fetched.fetch_result(result)
    return fetched


def tree() -> dict[str, str]:
    files = (path for path in Path().rglob("*") if path.is_file() and BACKUP_NAME not in path.parts)
    return {str(path): path.read_text() for path in files}


def backed_up() -> dict[str, str]:
    files = (path for path in Path(BACKUP_NAME).glob("*/**/*") if path.is_file())
    return {"/".join(path.parts[2:]): path.read_text() for path in files}


def test_only_names_that_the_user_asked_for_are_written() -> None:
    assert fetch(task("out/a.csv out/.b.csv .bashrc out.csv"), pattern="out/*.csv").written == ["./out/a.csv"]
    assert list(tree()) == ["out/a.csv"]
    with pytest.raises(Forbidden):
        fetch(task(""))


def test_a_hidden_name_for_a_placeholder_is_not_written_among_the_files_of_the_user() -> None:
    assert fetch(entry(1, ".bashrc"), pattern="{}").problem
    assert list(tree()) == ["task-sweep/1/.bashrc"]


def test_nothing_is_written_from_an_archive_with_a_bad_name_further_on() -> None:
    with pytest.raises(ProtocolError):
        fetch(task("good ../evil"), to="to")
    assert not tree()


@pytest.mark.parametrize("mine", [{}, {"m": "mine"}])
@pytest.mark.parametrize("order", list(itertools.permutations(range(4))))
def test_entries_with_the_same_name_get_their_own_directories_in_any_order(
    order: list[int], mine: dict[str, str]
) -> None:
    for name, text in mine.items():
        Path(name).write_text(text)
    entries = [entry(1, "m x"), entry(2, "m", "failed"), entry(3, "a"), entry(4, "b")]
    fetched = fetch(*(entries[place] for place in order))
    aside = {"task-sweep/1/m": "m x", "task-sweep/1/x": "m x", "task-sweep/2/m": "m"}
    assert tree() == {"a": "a", "b": "b", **aside, **mine}
    of_failed, of_shared = sorted(fetched.messages())
    assert (fetched.problem, of_shared.partition("the same name: ")[2]) == ("", "task-sweep/1/m, task-sweep/1/x")
    assert "may be incomplete: task-sweep/2/m." in of_failed


def test_new_names_are_written_at_once_and_files_are_replaced_at_the_end() -> None:
    Path("c").write_text("mine")
    with FetchedFiles(Archives(), Destination(["*"])) as fetched:
        fetched.fetch_result(entry(1, "a"))
        assert tree() == {"c": "mine"}
        fetched.fetch_result(entry(2, "b"))
        fetched.fetch_result(entry(3, "c"))
        assert tree() == {"a": "a", "b": "b", "c": "mine"}
    (backup,) = Path(BACKUP_NAME).glob("*/")
    assert (tree()["c"], fetched.messages()) == ("c", [f"replaced 1 file: c; backup in {backup}"])


@pytest.mark.parametrize("state", ["running", "failed"])
@pytest.mark.parametrize(
    ("name", "to", "path"), [("m", ".", "task-sweep/1/m"), ("m", "{#}", "1/m"), ("m-1", ".", "m-1")]
)
def test_the_only_result_of_a_sweep_so_far_needs_a_path_of_its_own(state: str, name: str, to: str, path: str) -> None:
    fetch(entry(1, name), entry(2, state=state), to=to)
    assert list(tree()) == [path]


def test_other_entries_are_downloaded_only_until_the_place_is_decided() -> None:
    archives = Archives()
    with FetchedFiles(archives, Destination(["*"])) as fetched:
        for index in range(1, 9):
            (fetched.fetch_result if index == 1 else fetched.register_for_conflicts)(entry(index, "m"))
    assert (list(tree()), archives.downloads) == (["task-sweep/1/m"], 2)


def test_an_open_archive_of_a_running_task_replaces_with_a_backup() -> None:
    Path("m").write_text("mine")
    with FetchedFiles(Archives(), Destination(["*"])) as fetched, io.BytesIO() as file:
        Archives().get("m log", 1, file)
        fetched.write(Result("one", "running"), file)
    assert (tree(), backed_up()) == ({"m": "m log", "log": "m log"}, {"m": "mine"})


def test_identical_content_is_neither_rewritten_nor_backed_up() -> None:
    Path("a").write_text("a")
    inode = Path("a").stat().st_ino
    with FetchedFiles(Archives(), Destination(["*"], submitted_ns=1)) as fetched:
        fetched.fetch_result(task("a"))
    assert (fetched.written, fetched.messages(), os.listdir()) == (["./a"], [], ["a"])
    assert (Path("a").stat().st_ino, Path("a").stat().st_mtime) == (inode, 0)  # `make` needs the result's mtime.


def test_an_older_file_that_was_moved_here_after_the_submission_is_a_conflict() -> None:
    Path("a").write_text("mine")
    os.utime("a", (1, 1))
    with FetchedFiles(Archives(), Destination(["*"], submitted_ns=2 * 10**9)) as fetched:
        fetched.fetch_result(task("a"))
    assert (tree(), bool(fetched.problem)) == ({"a": "mine", "task-one/a": "a"}, True)


def test_an_interrupted_fetch_names_what_it_has_replaced(caplog: pytest.LogCaptureFixture) -> None:
    Path("1.mp4").write_text("mine")
    with suppress(KeyboardInterrupt), FetchedFiles(Archives(), Destination(["{#}.mp4"])) as fetched:
        fetched.fetch_result(entry(1, "1.mp4"))
        raise KeyboardInterrupt
    assert f"replaced 1 file: 1.mp4; backup in {BACKUP_NAME}/" in caplog.text


@pytest.mark.parametrize("error", [KeyboardInterrupt(), OSError(errno.ENOSPC, "full")])
def test_a_fetch_that_fails_at_its_end_names_its_backup_once(
    error: BaseException, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail_for_b(path: str, *arguments: Any, **options: Any) -> None:
        if os.path.basename(path) == "b":
            raise error
        replace_file(path, *arguments, **options)

    monkeypatch.setattr("taskd.client.files.destination.replace_file", fail_for_b)
    Path("a").write_text("mine")
    with pytest.raises(type(error)) as raised:
        fetch(entry(1, "a b"))
    assert f"{caplog.text}{raised.value}".count("replaced 1 file: a; backup in") == 1


def test_a_file_in_the_way_of_a_directory_is_backed_up() -> None:
    Path("a").write_text("mine")
    fetch(task("a/x"))
    assert (tree(), backed_up()) == ({"a/x": "a/x"}, {"a": "mine"})


@pytest.mark.parametrize("name", [".taskd-backup/.gitignore", "out/.TASKD-Backup/x"])
def test_a_result_cannot_write_a_backup(name: str) -> None:
    assert "reserved for backups" in fetch(task(name), pattern=".").problem
    assert not os.listdir()


def test_nothing_is_replaced_without_its_backup(tmp_path_factory: pytest.TempPathFactory) -> None:
    Path(BACKUP_NAME).symlink_to(tmp_path_factory.mktemp("elsewhere"))
    Path("a").write_text("mine")
    with pytest.raises(OSError, match=BACKUP_NAME):
        fetch(task("a"))
    assert tree() == {"a": "mine"}


def test_a_fetch_trims_earlier_backups_by_age_and_then_largest_first(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backups, "BYTES_MAX", 30_000)
    recent = time.strftime("%Y%m%d-%H%M%S-abcdef", time.gmtime(time.time() - 29 * 86_400))
    sizes = {"20200101-000000-abcdef/old": 1, f"{recent}/deep/large": 25_000, f"{recent}/small": 9000, "mine/x": 50_000}
    for name, size in sizes.items():
        Path(BACKUP_NAME, name).parent.mkdir(parents=True, exist_ok=True)
        Path(BACKUP_NAME, name).write_text("x" * size)
    Path("a").write_text("x" * 40_000)
    assert "the next fetch deletes its largest files" in fetch(task("a")).messages()[0]
    assert sorted(backed_up()) == ["a", "small", "x"]
    fetch(task("a"))
    assert sorted(backed_up()) == ["small", "x"]


def test_a_fetch_warns_if_its_backup_is_the_next_to_go(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backups, "BYTES_MAX", 30_000)
    for name, size, is_warned in (("a", 15_000, False), ("b", 20_000, True), ("c", 5000, False)):
        Path(name).write_text("x" * size)
        assert ("the next fetch deletes" in fetch(task(name)).messages()[0]) == is_warned


def test_an_interrupted_fetch_warns_if_its_backup_is_the_next_to_go(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(backups, "BYTES_MAX", 30_000)
    Path("a").write_text("x" * 40_000)
    with suppress(KeyboardInterrupt), FetchedFiles(Archives(), Destination(["a"]), is_single=True) as fetched:
        fetched.fetch_result(task("a"))
        raise KeyboardInterrupt
    assert "the next fetch deletes its largest files" in caplog.text


@pytest.mark.skipif(os.geteuid() != 0, reason="requires root")
def test_the_backups_of_another_user_are_neither_used_nor_trimmed() -> None:
    planted = Path(BACKUP_NAME, "20200101-000000-abcdef")
    planted.mkdir(parents=True)
    for path in (planted, planted.parent):
        path.chmod(0o777)
        os.chown(path, 65534, 65534)
    Path("a").write_text("mine")
    fetch(task("a"))
    assert list(planted.parent.iterdir()) == [planted]
    assert [path.read_text() for path in Path(f"{BACKUP_NAME}-0").glob("*/a")] == ["mine"]


@pytest.mark.parametrize("name", ["../victim", "out/../../victim", "/victim", "victim"])
def test_a_manifest_removes_nothing_outside_the_patterns(name: str) -> None:
    Path("here/out").mkdir(parents=True)
    for path in ("victim", "here/victim"):
        Path(path).write_text("mine")
        os.utime(path, (1, 1))
    manifest = ResultManifest([ManifestFile.from_names(name, name, stat.S_IFREG, 4, 10**9)])
    with suppress(ProtocolError), FetchedFiles(Archives(), Destination(["out"], "here", "here")) as fetched:
        fetched.write(Result("one", "succeeded"), io.BytesIO(tar.END + manifest.encode()))
    assert tree() == {"victim": "mine", "here/victim": "mine"}


def test_windows_does_not_look_up_a_network_path_from_a_manifest(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("taskd.client.files.destination.IS_WINDOWS", True)
    files = [ManifestFile.from_names(name, name, stat.S_IFREG, 1, 1) for name in ("out/old", r"out/\\host\share\x")]
    archive = io.BytesIO()
    Archives().get("out/new", 0, archive)
    manifest = ResultManifest(unchanged={"sent": files}, unchanged_count=len(files))
    with FetchedFiles(Archives(), Destination(["out"])) as fetched:
        fetched.write(Result("one", "succeeded"), io.BytesIO(archive.getvalue() + manifest.encode()))
    assert fetched.messages() == ["not fetched, because the task did not change these sent files: out/old"]


@pytest.mark.parametrize("state", ["failed", "cancelled", "timed_out", "retrying"])
def test_no_file_of_a_failed_task_gets_the_name_of_a_result(state: str) -> None:
    assert not fetch(task("out/a", state)).problem
    fetch(entry(1, "1.mp4"), entry(2, "2.mp4", state), pattern="{#}.mp4")
    assert sorted(tree()) == ["1.mp4", "task-one/out/a", "task-sweep/2/2.mp4"]
    assert not Path("out").exists()


@pytest.mark.parametrize(("task_id", "force"), [("training", False), ("one", True)])
def test_checkpoints_and_forced_files_of_a_failed_task_take_their_places(task_id: str, force: bool) -> None:
    Path("a").write_text("old")
    with FetchedFiles(Archives(), Destination(["*"], force=force)) as fetched:
        fetched.fetch_result(Result(task_id, "failed", files=FilesView("a b", 1, 1)))
    assert tree() == {"a": "a b", "b": "a b"}


def test_a_directory_of_a_failed_task_goes_elsewhere_if_a_local_file_has_its_name() -> None:
    Path("a").write_text("good")
    assert fetch(task("a/x z", "failed")).written == ["./task-one/a/x", "./task-one/z"]
    assert Path("a").read_text() == "good"


def test_missing_files_are_reported() -> None:
    Path("1.csv").mkdir()
    states = ("succeeded", "succeeded", "failed", "running", "queued")
    empty = (entry(index, state=state) for index, state in enumerate(states))
    assert fetch(task("1.csv 2.csv"), *empty, pattern="*.csv").messages() == [
        "wrote 1 file to a new directory, because another file or directory is in the way: task-one/1.csv",
        "2 tasks have returned no file that matches --fetch '*.csv'",
        "1 task has neither succeeded nor returned a file",
        "2 tasks have not finished: taskd wait sweep",
    ]


def test_two_files_with_the_same_name_are_refused_before_anything_is_sent(tmp_path: Path) -> None:
    for name in ("a", "b"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "x").write_text(name)
    one, other = f"{tmp_path}/a/x", f"{tmp_path}/b/x"
    files = TaskFiles(Transport("/nowhere"))
    assert len(files.named({"send": [one, one]})["send"]) == 1
    os.mkfifo(tmp_path / "pipe")
    with pytest.raises(InvalidRequest, match="pipe is neither a file nor a directory"):
        files.named({"send": [tmp_path / "pipe"]})
    with pytest.raises(InvalidRequest, match=f"{one} and {other} are both 'x': rename one, or send their directories"):
        files.named({"send": [one, other]})


def test_an_input_is_a_part_of_the_task_unless_it_is_large() -> None:
    files = TaskFiles(Transport("/nowhere"))
    assert files.named({"input": b"5\n", "name": "x"}) == {"input": "NQo=", "name": "x"}
    assert files.named({"input": b""}) == files.named({"input": io.BytesIO()}) == {}
    large = bytes(100_000)
    assert files.named({"input": large}).keys() == {"input"}
    assert files.named({"input": large}, is_array=True) == {"input_file": hashlib.sha256(large).hexdigest()}
    file = io.BytesIO(b"a line\n" + bytes(1 << 21))
    file.readline()
    assert files.named({"input": file}) == {"input_file": hashlib.sha256(bytes(1 << 21)).hexdigest()}
