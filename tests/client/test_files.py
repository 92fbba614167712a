"""What the client writes of the files that a task returns: a task or a stolen worker key may have made them."""

from __future__ import annotations

import hashlib
import io
import os
import tarfile
from pathlib import Path
from typing import Any, BinaryIO

import pytest

from taskd.client.answers import Result
from taskd.client.files.fetched_files import FetchedFiles
from taskd.client.files.task_files import TaskFiles
from taskd.client.transport import Transport
from taskd.errors import Forbidden, InvalidRequest, ProtocolError
from taskd.schema.tasks import FilesView


class Archives:
    """Each has files with these names, whatever the user has asked for."""

    submitted_ns = 0

    def __init__(self, *names: str) -> None:
        self.names = names

    def get(self, name: str, size: int, file: BinaryIO) -> None:
        with tarfile.open(fileobj=file, mode="w", format=tarfile.GNU_FORMAT) as archive:
            for path in self.names:
                info = tarfile.TarInfo(path)
                info.size = len(name)
                archive.addfile(info, io.BytesIO(name.encode()))
        file.seek(0)


def result(index: int, name: str = "") -> Result:
    return Result(f"task{index}", "succeeded", index=index, files=FilesView(name, 1, 1))


def test_only_names_that_the_user_asked_for_are_written(tmp_path: Path) -> None:
    files: Any = Archives("out/a.csv", "out/.b.csv", ".bashrc", "out.csv")
    returned = FetchedFiles(files, ["out/*.csv"], tmp_path)
    assert returned.take(result(1, "one")) == [f"{tmp_path}/out/a.csv"]
    assert [path.name for path in tmp_path.rglob("*") if path.is_file()] == ["a.csv"]
    with pytest.raises(Forbidden):
        returned.take(result(2))


def test_nothing_is_written_from_an_archive_with_a_bad_name_further_on(tmp_path: Path) -> None:
    files: Any = Archives("good", "../evil")
    (tmp_path / "to").mkdir()
    with pytest.raises(ProtocolError):
        FetchedFiles(files, ["*"], tmp_path / "to").take(result(1, "one"))
    assert list(tmp_path.rglob("*")) == [tmp_path / "to"]


def test_the_second_task_does_not_replace_the_files_of_the_first(tmp_path: Path) -> None:
    files: Any = Archives("out")
    (tmp_path / "out").write_text("old")
    returned = FetchedFiles(files, ["*"], tmp_path)
    assert (returned.take(result(1, "one")), returned.take(result(2, "two"))) == ([f"{tmp_path}/out"], [])
    assert (tmp_path / "out").read_text() == "one"
    assert "came from several tasks. To get all: taskd fetch task2 --to 'runs/{#}'" in returned.sentences()[1]
    assert returned.sentences()[0] == f"replaced 1 file: {tmp_path}/out"
    each = FetchedFiles(files, ["*"], tmp_path / "{#}")
    assert each.take(result(0, "one")) + each.take(result(2, "two")) == [f"{tmp_path}/0/out", f"{tmp_path}/2/out"]


@pytest.mark.parametrize(
    ("passed_on", "is_problem"), [({"task1", "task2"}, False), ({"task1"}, True), ({"task2"}, True)]
)
def test_one_name_from_two_tasks_is_no_problem_if_a_later_task_gets_both(tmp_path: Path, passed_on, is_problem) -> None:
    files: Any = Archives("out")
    returned = FetchedFiles(files, ["*"], tmp_path)
    returned.passed_on = passed_on
    returned.take(result(1, "one"))
    returned.take(result(2, "two"))
    assert (bool(returned.problem), len(returned.sentences())) == (is_problem, 1)


def test_missing_files_are_reported(tmp_path: Path) -> None:
    files: Any = Archives("1.csv", "2.csv")
    (tmp_path / "1.csv").mkdir()
    returned = FetchedFiles(files, ["*.csv"], tmp_path)
    assert returned.take(result(1, "one")) == [f"{tmp_path}/2.csv"]
    for state in ("succeeded", "succeeded", "failed", "running", "queued"):
        assert returned.take(Result("task", state, array="sweep")) == []
    assert returned.sentences() == [
        f"{tmp_path}/1.csv is a directory here. To get the file: taskd fetch task1 --to other",
        "2 tasks have returned no file that matches --fetch '*.csv'",
        "1 task has not succeeded",
        "2 tasks have not ended: taskd wait sweep",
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


class ArchivesWithoutResume(Archives):
    def resumes(self, task_id: str) -> bool:
        return False


def failed(index: int, name: str) -> Result:
    return Result(f"task{index}", "failed", index=index, files=FilesView(name, 1, 1))


def test_the_file_of_a_task_that_succeeded_goes_before_that_of_a_failed_task(tmp_path: Path) -> None:
    files: Any = ArchivesWithoutResume("out")
    returned = FetchedFiles(files, ["*"], tmp_path)
    for each in (failed(1, "bad"), result(2, "good"), result(3, "late"), failed(4, "worse")):
        returned.take(each)
    assert (tmp_path / "out").read_text() == "good"
    assert "came from several tasks" in returned.problem


def test_a_directory_of_a_failed_task_goes_elsewhere_if_a_local_file_has_its_name(tmp_path: Path) -> None:
    files: Any = ArchivesWithoutResume("a/x", "z")
    (tmp_path / "a").write_text("good")
    written = FetchedFiles(files, ["*"], tmp_path).take(failed(1, "bad"))
    assert written == [f"{tmp_path}/z", f"{tmp_path}/task-task1/a/x"]
    assert (tmp_path / "a").read_text() == "good"
