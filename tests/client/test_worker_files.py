"""Fetching from a task's directory on a worker either writes complete files or reports what is missing."""

import gzip
import io
import tarfile
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest

from taskd.api.service import ApiResponse
from taskd.client import Client
from taskd.client.files.destination import Destination
from taskd.client.files.fetched_files import FetchedFiles
from taskd.client.files.task_files import TaskFiles
from taskd.client.files.worker_files import TRIES_MAX, WorkerFileFetcher
from taskd.client.responses import Result
from taskd.errors import Unavailable
from taskd.schema.directories import Directories, DirectoryView, PackedFiles
from taskd.schema.tasks import FilesView
from tests.support.fake_daemon import FakeDaemon

WORKER_FILES = {"log": "text", "model": "weights"}


@pytest.fixture(autouse=True)
def chdir_to_tmp_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    # The daemon does not know the tasks that `fetch` makes up.
    monkeypatch.setattr(TaskFiles, "resumes", lambda *_: False)


def archive_of(files: dict[str, str]) -> bytes:
    file = io.BytesIO()
    with tarfile.open(fileobj=file, mode="w", format=tarfile.GNU_FORMAT) as archive:
        for name, text in files.items():
            info = tarfile.TarInfo(name)
            info.size = len(text)
            archive.addfile(info, io.BytesIO(text.encode()))
    return file.getvalue()


def stub_download(daemon: FakeDaemon, download: ApiResponse) -> None:
    """Make the worker of task "one" announce WORKER_FILES once, then respond with `download`."""
    packed = PackedFiles(len(WORKER_FILES), len(archive_of(WORKER_FILES)), unmatched=[], warnings=[], stream="kept")
    daemon.stub_response("/v1/tasks/one/directory/archive", ApiResponse(body=msgspec.json.encode(packed)))
    daemon.stub_response("/v1/streams/kept", download)


async def truncated_download() -> AsyncIterator[bytes]:
    yield archive_of(WORKER_FILES)[: 2 * tarfile.BLOCKSIZE]
    raise Unavailable("the leader has failed")


def fetch(daemon: FakeDaemon, *task_ids: str) -> FetchedFiles:
    """Fetch all files of the given failed tasks, each of which returned one file named after its ID."""
    results = []
    for task_id in task_ids:
        returned = FilesView("archive", 1, 1, data=gzip.compress(archive_of({task_id: "returned"})))
        results.append(Result(task_id, "failed", attempts=1, files=returned))
    with Client(socket=daemon.path) as client, FetchedFiles(client.files, Destination(["*"], "out")) as fetched:
        task = client.submit("echo").info()
        WorkerFileFetcher(client.transport, fetched, lambda *_: None, task).fetch_results(results)
    return fetched


def written() -> dict[str, str]:
    return {path.name: path.read_text() for path in Path("out").rglob("*") if path.is_file()}


def test_interrupted_download_is_retried(daemon: FakeDaemon) -> None:
    stub_download(daemon, ApiResponse(stream=truncated_download()))
    stub_download(daemon, ApiResponse(body=archive_of(WORKER_FILES)))
    assert not fetch(daemon, "one").problem
    assert written() == WORKER_FILES


def test_fetch_falls_back_to_uploaded_result_files_if_download_from_worker_keeps_failing(daemon: FakeDaemon) -> None:
    for _ in range(TRIES_MAX):
        stub_download(daemon, ApiResponse(stream=truncated_download()))
    assert f"did not arrive after {TRIES_MAX} tries" in fetch(daemon, "one").problem
    assert written() == {"one": "returned"}


def test_file_listed_by_worker_but_missing_from_download_is_reported(daemon: FakeDaemon) -> None:
    stub_download(daemon, ApiResponse(body=archive_of({"log": "text"})))
    assert "removed on the worker" in fetch(daemon, "one").problem
    assert written() == {"log": "text"}


def test_unreachable_worker_does_not_block_fetch_from_others(daemon: FakeDaemon) -> None:
    located = Directories([DirectoryView("two", "lab2", "unreachable"), DirectoryView("one", "lab1", "kept")])
    daemon.stub_response("/v1/tasks/directories", ApiResponse(body=msgspec.json.encode(located)))
    stub_download(daemon, ApiResponse(body=archive_of(WORKER_FILES)))
    assert "lab2, which is not responding" in fetch(daemon, "two", "one").problem
    assert written() == {"two": "returned", **WORKER_FILES}
