"""Writing a task's result files on the client. The archives are untrusted: a task or a stolen worker key
controls them.
"""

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


class FakeArchives:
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
def chdir_to_tmp_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def task_result(names: str, state: str = "succeeded") -> Result:
    return Result("one", state, files=FilesView(names, 1, 1))


def array_task_result(index: int, names: str = "", state: str = "succeeded") -> Result:
    return Result(f"entry{index}", state, index=index, array="sweep", files=FilesView(names, 1, 1) if names else None)


def fetch(*results: Result, pattern: str = "*", to: str = ".") -> FetchedFiles:
    with FetchedFiles(FakeArchives(), Destination([pattern], to)) as fetched:
        for result in results:
            fetched.fetch_result(result)
    return fetched


def local_files() -> dict[str, str]:
    files = (path for path in Path().rglob("*") if path.is_file() and BACKUP_NAME not in path.parts)
    return {str(path): path.read_text() for path in files}


def backed_up() -> dict[str, str]:
    files = (path for path in Path(BACKUP_NAME).glob("*/**/*") if path.is_file())
    return {"/".join(path.parts[2:]): path.read_text() for path in files}


def test_only_files_matching_fetch_patterns_are_written() -> None:
    assert fetch(task_result("out/a.csv out/.b.csv .bashrc out.csv"), pattern="out/*.csv").written == ["./out/a.csv"]
    assert list(local_files()) == ["out/a.csv"]
    with pytest.raises(Forbidden):
        fetch(task_result(""))


def test_fetched_dotfile_matched_only_by_placeholder_goes_to_conflict_directory() -> None:
    assert fetch(array_task_result(1, ".bashrc"), pattern="{}").problem
    assert list(local_files()) == ["task-sweep/1/.bashrc"]


def test_path_traversal_rejects_whole_archive() -> None:
    with pytest.raises(ProtocolError):
        fetch(task_result("good ../evil"), to="to")
    assert not local_files()


@pytest.mark.parametrize("mine", [{}, {"m": "mine"}])
@pytest.mark.parametrize("order", list(itertools.permutations(range(4))))
def test_colliding_array_results_get_separate_directories_in_any_order(order: list[int], mine: dict[str, str]) -> None:
    for name, text in mine.items():
        Path(name).write_text(text)
    results = [
        array_task_result(1, "m x"),
        array_task_result(2, "m", "failed"),
        array_task_result(3, "a"),
        array_task_result(4, "b"),
    ]
    fetched = fetch(*(results[position] for position in order))
    diverted = {"task-sweep/1/m": "m x", "task-sweep/1/x": "m x", "task-sweep/2/m": "m"}
    assert local_files() == {"a": "a", "b": "b", **diverted, **mine}
    failure_message, collision_message = sorted(fetched.messages())
    assert (fetched.problem, collision_message.partition("the same name: ")[2]) == (
        "",
        "task-sweep/1/m, task-sweep/1/x",
    )
    assert "may be incomplete: task-sweep/2/m." in failure_message


def test_sweep_fetch_writes_new_files_early_and_defers_overwrites_to_end() -> None:
    Path("c").write_text("mine")
    with FetchedFiles(FakeArchives(), Destination(["*"])) as fetched:
        fetched.fetch_result(array_task_result(1, "a"))
        assert local_files() == {"c": "mine"}
        fetched.fetch_result(array_task_result(2, "b"))
        fetched.fetch_result(array_task_result(3, "c"))
        assert local_files() == {"a": "a", "b": "b", "c": "mine"}
    (backup,) = Path(BACKUP_NAME).glob("*/")
    assert (local_files()["c"], fetched.messages()) == ("c", [f"replaced 1 file: c; backup in {backup}"])


@pytest.mark.parametrize("state", ["running", "failed"])
@pytest.mark.parametrize(
    ("name", "to", "path"), [("m", ".", "task-sweep/1/m"), ("m", "{#}", "1/m"), ("m-1", ".", "m-1")]
)
def test_result_of_unfinished_or_failed_sweep_is_written_to_path_unique_to_its_task(
    state: str, name: str, to: str, path: str
) -> None:
    fetch(array_task_result(1, name), array_task_result(2, state=state), to=to)
    assert list(local_files()) == [path]


def test_other_array_tasks_results_are_downloaded_only_until_name_collision_is_found() -> None:
    archives = FakeArchives()
    with FetchedFiles(archives, Destination(["*"])) as fetched:
        for index in range(1, 9):
            (fetched.fetch_result if index == 1 else fetched.register_for_conflicts)(array_task_result(index, "m"))
    assert (list(local_files()), archives.downloads) == (["task-sweep/1/m"], 2)


def test_fetch_from_running_task_overwrites_with_backup() -> None:
    Path("m").write_text("mine")
    with FetchedFiles(FakeArchives(), Destination(["*"])) as fetched, io.BytesIO() as file:
        FakeArchives().get("m log", 1, file)
        fetched.write(Result("one", "running"), file)
    assert (local_files(), backed_up()) == ({"m": "m log", "log": "m log"}, {"m": "mine"})


def test_identical_content_is_neither_rewritten_nor_backed_up() -> None:
    Path("a").write_text("a")
    inode = Path("a").stat().st_ino
    with FetchedFiles(FakeArchives(), Destination(["*"], submitted_ns=1)) as fetched:
        fetched.fetch_result(task_result("a"))
    assert (fetched.written, fetched.messages(), os.listdir()) == (["./a"], [], ["a"])
    assert (Path("a").stat().st_ino, Path("a").stat().st_mtime) == (inode, 0)  # `make` needs the result's mtime.


def test_fetch_does_not_overwrite_file_with_old_mtime_moved_in_after_submission() -> None:
    Path("a").write_text("mine")
    os.utime("a", (1, 1))
    with FetchedFiles(FakeArchives(), Destination(["*"], submitted_ns=2 * 10**9)) as fetched:
        fetched.fetch_result(task_result("a"))
    assert (local_files(), bool(fetched.problem)) == ({"a": "mine", "task-one/a": "a"}, True)


def test_interrupted_fetch_reports_replaced_files(caplog: pytest.LogCaptureFixture) -> None:
    Path("1.mp4").write_text("mine")
    with suppress(KeyboardInterrupt), FetchedFiles(FakeArchives(), Destination(["{#}.mp4"])) as fetched:
        fetched.fetch_result(array_task_result(1, "1.mp4"))
        raise KeyboardInterrupt
    assert f"replaced 1 file: 1.mp4; backup in {BACKUP_NAME}/" in caplog.text


@pytest.mark.parametrize("error", [KeyboardInterrupt(), OSError(errno.ENOSPC, "full")])
def test_fetch_failing_during_overwrite_reports_backup_once(
    error: BaseException, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail_for_b(path: str, *arguments: Any, **options: Any) -> None:
        if os.path.basename(path) == "b":
            raise error
        replace_file(path, *arguments, **options)

    monkeypatch.setattr("taskd.client.files.destination.replace_file", fail_for_b)
    Path("a").write_text("mine")
    with pytest.raises(type(error)) as raised:
        fetch(array_task_result(1, "a b"))
    assert f"{caplog.text}{raised.value}".count("replaced 1 file: a; backup in") == 1


def test_local_file_at_path_of_fetched_directory_is_backed_up() -> None:
    Path("a").write_text("mine")
    fetch(task_result("a/x"))
    assert (local_files(), backed_up()) == ({"a/x": "a/x"}, {"a": "mine"})


@pytest.mark.parametrize("name", [".taskd-backup/.gitignore", "out/.TASKD-Backup/x"])
def test_result_cannot_write_into_backup_directory(name: str) -> None:
    assert "reserved for backups" in fetch(task_result(name), pattern=".").problem
    assert not os.listdir()


def test_file_is_not_replaced_if_backup_fails(tmp_path_factory: pytest.TempPathFactory) -> None:
    Path(BACKUP_NAME).symlink_to(tmp_path_factory.mktemp("elsewhere"))
    Path("a").write_text("mine")
    with pytest.raises(OSError, match=BACKUP_NAME):
        fetch(task_result("a"))
    assert local_files() == {"a": "mine"}


def test_fetch_prunes_backups_by_age_then_size(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backups, "BYTES_MAX", 30_000)
    recent = time.strftime("%Y%m%d-%H%M%S-abcdef", time.gmtime(time.time() - 29 * 86_400))
    sizes = {"20200101-000000-abcdef/old": 1, f"{recent}/deep/large": 25_000, f"{recent}/small": 9000, "mine/x": 50_000}
    for name, size in sizes.items():
        Path(BACKUP_NAME, name).parent.mkdir(parents=True, exist_ok=True)
        Path(BACKUP_NAME, name).write_text("x" * size)
    Path("a").write_text("x" * 40_000)
    assert "the next fetch deletes its largest files" in fetch(task_result("a")).messages()[0]
    assert sorted(backed_up()) == ["a", "small", "x"]
    fetch(task_result("a"))
    assert sorted(backed_up()) == ["small", "x"]


def test_fetch_warns_if_its_backup_will_be_pruned_next(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backups, "BYTES_MAX", 30_000)
    for name, size, is_warned in (("a", 15_000, False), ("b", 20_000, True), ("c", 5000, False)):
        Path(name).write_text("x" * size)
        assert ("the next fetch deletes" in fetch(task_result(name)).messages()[0]) == is_warned


def test_interrupted_fetch_warns_if_its_backup_will_be_pruned_next(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(backups, "BYTES_MAX", 30_000)
    Path("a").write_text("x" * 40_000)
    with suppress(KeyboardInterrupt), FetchedFiles(FakeArchives(), Destination(["a"]), is_single=True) as fetched:
        fetched.fetch_result(task_result("a"))
        raise KeyboardInterrupt
    assert "the next fetch deletes its largest files" in caplog.text


@pytest.mark.skipif(os.geteuid() != 0, reason="requires root")
def test_other_users_backups_are_neither_used_nor_pruned() -> None:
    other_users_backup = Path(BACKUP_NAME, "20200101-000000-abcdef")
    other_users_backup.mkdir(parents=True)
    for path in (other_users_backup, other_users_backup.parent):
        path.chmod(0o777)
        os.chown(path, 65534, 65534)
    Path("a").write_text("mine")
    fetch(task_result("a"))
    assert list(other_users_backup.parent.iterdir()) == [other_users_backup]
    assert [path.read_text() for path in Path(f"{BACKUP_NAME}-0").glob("*/a")] == ["mine"]


@pytest.mark.parametrize("name", ["../victim", "out/../../victim", "/victim", "victim"])
def test_result_manifest_cannot_delete_local_files_outside_fetch_patterns(name: str) -> None:
    Path("here/out").mkdir(parents=True)
    for path in ("victim", "here/victim"):
        Path(path).write_text("mine")
        os.utime(path, (1, 1))
    manifest = ResultManifest([ManifestFile.from_names(name, name, stat.S_IFREG, 4, 10**9)])
    with suppress(ProtocolError), FetchedFiles(FakeArchives(), Destination(["out"], "here", "here")) as fetched:
        fetched.write(Result("one", "succeeded"), io.BytesIO(tar.END + manifest.encode()))
    assert local_files() == {"victim": "mine", "here/victim": "mine"}


def test_unc_path_in_manifest_is_ignored_on_windows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("taskd.client.files.destination.IS_WINDOWS", True)
    files = [ManifestFile.from_names(name, name, stat.S_IFREG, 1, 1) for name in ("out/old", r"out/\\host\share\x")]
    archive = io.BytesIO()
    FakeArchives().get("out/new", 0, archive)
    manifest = ResultManifest(unchanged={"sent": files}, unchanged_count=len(files))
    with FetchedFiles(FakeArchives(), Destination(["out"])) as fetched:
        fetched.write(Result("one", "succeeded"), io.BytesIO(archive.getvalue() + manifest.encode()))
    assert fetched.messages() == ["not fetched, because the task did not change these input files: out/old"]


@pytest.mark.parametrize("state", ["failed", "cancelled", "timed_out", "retrying"])
def test_files_of_failed_task_go_to_conflict_directory(state: str) -> None:
    assert not fetch(task_result("out/a", state)).problem
    fetch(array_task_result(1, "1.mp4"), array_task_result(2, "2.mp4", state), pattern="{#}.mp4")
    assert sorted(local_files()) == ["1.mp4", "task-one/out/a", "task-sweep/2/2.mp4"]
    assert not Path("out").exists()


@pytest.mark.parametrize(("task_id", "force"), [("training", False), ("one", True)])
def test_failed_task_files_are_fetched_in_place_if_task_is_resumable_or_fetch_is_forced(
    task_id: str, force: bool
) -> None:
    Path("a").write_text("old")
    with FetchedFiles(FakeArchives(), Destination(["*"], force=force)) as fetched:
        fetched.fetch_result(Result(task_id, "failed", files=FilesView("a b", 1, 1)))
    assert local_files() == {"a": "a b", "b": "a b"}


def test_directory_of_failed_task_does_not_replace_local_file() -> None:
    Path("a").write_text("good")
    assert fetch(task_result("a/x z", "failed")).written == ["./task-one/a/x", "./task-one/z"]
    assert Path("a").read_text() == "good"


def test_fetch_reports_tasks_that_returned_no_files_or_are_unfinished() -> None:
    Path("1.csv").mkdir()
    states = ("succeeded", "succeeded", "failed", "running", "queued")
    empty = (array_task_result(index, state=state) for index, state in enumerate(states))
    assert fetch(task_result("1.csv 2.csv"), *empty, pattern="*.csv").messages() == [
        "wrote 1 file to a new directory, because another file or directory is in the way: task-one/1.csv",
        "2 tasks have returned no file that matches --fetch '*.csv'",
        "1 task has neither succeeded nor returned a file",
        "2 tasks have not finished: taskd wait sweep",
    ]


def test_duplicate_names_and_special_files_are_rejected_before_upload(tmp_path: Path) -> None:
    for name in ("a", "b"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "x").write_text(name)
    one, other = f"{tmp_path}/a/x", f"{tmp_path}/b/x"
    files = TaskFiles(Transport("/nowhere"))
    assert len(files.named({"send": [one, one]})["send"]) == 1
    os.mkfifo(tmp_path / "pipe")
    with pytest.raises(InvalidRequest, match="pipe is neither a file nor a directory"):
        files.named({"send": [tmp_path / "pipe"]})
    with pytest.raises(
        InvalidRequest, match=f"{one} and {other} would both be sent as 'x': rename one, or send their directories"
    ):
        files.named({"send": [one, other]})


def test_task_stdin_is_inlined_in_request_unless_large() -> None:
    files = TaskFiles(Transport("/nowhere"))
    assert files.named({"input": b"5\n", "name": "x"}) == {"input": "NQo=", "name": "x"}
    assert files.named({"input": b""}) == files.named({"input": io.BytesIO()}) == {}
    large = bytes(100_000)
    assert files.named({"input": large}).keys() == {"input"}
    assert files.named({"input": large}, is_array=True) == {"input_file": hashlib.sha256(large).hexdigest()}
    file = io.BytesIO(b"a line\n" + bytes(1 << 21))
    file.readline()
    assert files.named({"input": file}) == {"input_file": hashlib.sha256(bytes(1 << 21)).hexdigest()}
