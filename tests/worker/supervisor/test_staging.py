"""A shim stages a command's input files and uploads its results, tested against a fake file server."""

import hashlib
import io
import re
import shutil
import socketserver
import subprocess
import tarfile
import tempfile
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any

import pytest

from taskd.core.effects import AbortDelivery, LaunchRequest
from taskd.core.tasks.spec import FilesSpec, Outcome, TaskSpec
from taskd.files.archive import HashingWriter, decompress
from taskd.files.keys import verify_task_key
from taskd.protocol.messages import AttemptKey
from taskd.worker.supervisor.machine_check import MACHINE_ERROR
from taskd.worker.supervisor.workdirs import remove_contents
from tests.support.packing import write_paths
from tests.support.runner_harness import CommandHarness, FinishedAttempt, new_key, until
from tests.worker.programs import PYTHON

KEY = "key-of-tasks"
LARGE = "head -c 10000 /dev/urandom > result"  # Too large for a report.


class FakeFiles(socketserver.ThreadingUnixStreamServer):
    """A fake file server that stores archives, after first failing once with each status in `error_statuses`."""

    daemon_threads = True

    def __init__(self, directory: Path) -> None:
        super().__init__(str(directory / "files.sock"), Handler)
        self.archives: dict[str, bytes] = {}
        self.error_statuses: list[int] = []
        self.requests = 0

    def add_archive(self, *paths: object) -> str:
        """Store an archive of `paths` and return its digest."""
        file = io.BytesIO()
        writer = HashingWriter(file)
        write_paths(paths, writer)
        self.archives[writer.name] = file.getvalue()
        return writer.name


class Handler(BaseHTTPRequestHandler):
    server: FakeFiles

    def do_PUT(self) -> None:
        assert verify_task_key(KEY, self.headers["Authorization"].removeprefix("Bearer ")) is not None
        self.server.requests += 1
        status = self.server.error_statuses.pop(0) if self.server.error_statuses else 200
        response_body = b""
        if status == 200:
            self.wfile.write(b"HTTP/1.1 100 Continue\r\n\r\n")
            body = self.rfile.read(int(self.headers["Content-Length"]))
            assert self.path == f"/v1/files/{hashlib.sha256(body).hexdigest()}"
            self.server.archives[self.path.removeprefix("/v1/files/")] = body
        else:
            response_body = b'{"error": {"code": "x", "message": "because of %d"}}' % status
        self.send_response(status)
        self.send_header("Content-Length", str(len(response_body)))
        self.end_headers()
        if response_body:
            self.wfile.write(response_body)

    def log_message(self, format: str, *args: object) -> None: ...


class FilesHarness(CommandHarness):
    """A harness that gives commands their archives from the fake, in place of the worker's cache."""

    def __init__(self, directory: Path, files: FakeFiles) -> None:
        super().__init__(directory, files=(str(files.server_address), KEY))
        self._files = files

    def start(self, *argv: str, **spec: Any) -> AttemptKey:
        launch = LaunchRequest(new_key(), TaskSpec(type="command", argv=argv, **spec))
        with ExitStack() as stack:
            stored = []
            for name in spec["files"].required_archives:
                file = stack.enter_context(tempfile.TemporaryFile(buffering=0))
                file.write(self._files.archives[name])
                file.seek(0)
                stored.append(file.fileno())
            self.runner.start_with_files(launch, stored)
        return launch.key


@pytest.fixture
def files(tmp_path: Path):
    with FakeFiles(tmp_path) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield server
        server.shutdown()
        thread.join()


@pytest.fixture
async def harness(files: FakeFiles, directory: Path) -> AsyncIterator[CommandHarness]:
    async with FilesHarness(directory, files) as harness:
        yield harness


def returned_files(finished: FinishedAttempt, files: FakeFiles) -> list[str]:
    """Return the names of the files that an attempt returned."""
    assert finished.report.files is not None, finished.report
    data = finished.report.files.data
    body = files.archives[finished.report.files.name] if data is None else decompress(data)
    with tarfile.open(fileobj=io.BytesIO(body)) as tar:
        names = tar.getnames()
    assert (finished.report.files.bytes, finished.report.files.count) == (len(body), len(names))
    return names


@pytest.fixture
def sim(tmp_path: Path) -> Path:
    """A directory with a program and its data file."""
    (tmp_path / "sim").mkdir()
    (tmp_path / "sim/run").write_text("#!/bin/sh\ncat data && echo $1 > result-$1.csv && eval $2\n")
    (tmp_path / "sim/run").chmod(0o755)
    (tmp_path / "sim/data").write_text("data\n")
    return tmp_path / "sim"


async def test_command_sees_its_input_files_but_no_internal_files_or_upload_key(harness, files, sim):
    input_files = FilesSpec(send=(files.add_archive(f"{sim}/."), files.add_archive(sim)))
    finished = await harness.run(shell="ls -A . ..; env | grep -c " + KEY, files=input_files, cwd="sim")
    assert finished.stdout.split() == [".:", "data", "run", "..:", "data", "run", "sim", "0"]


async def test_command_receives_large_stdin_input_completely(harness, files):
    text = b"one\n" * 500_000
    name = hashlib.sha256(text).hexdigest()
    files.archives[name] = text
    finished = await harness.run(shell="wc -l; ls -A", files=FilesSpec(input=name))
    assert (finished.outcome, finished.stdout) == (Outcome.OK, "500000\n")


@pytest.mark.parametrize(
    ("last", "outcome"), [("exit 0", Outcome.OK), ("exit 3", Outcome.EXIT_NONZERO), ("kill -USR1 $$", Outcome.SIGNAL)]
)
async def test_results_are_uploaded_on_success_and_failure(harness, files, sim, last, outcome):
    finished = await harness.run("./run", "7", last, files=FilesSpec((files.add_archive(sim),), ("*",)), cwd="sim")
    assert (finished.outcome, finished.stdout) == (outcome, "data\n")
    assert returned_files(finished, files) == ["sim/result-7.csv"]  # Input files are excluded.


async def test_temporary_files_are_not_uploaded_and_task_without_output_files_succeeds(harness, files):
    finished = await harness.run(shell="mktemp; echo 1 > $TASKD_RESULT_FILE", files=FilesSpec(fetch=("*", ".*")))
    assert (finished.outcome, finished.report.files, files.requests) == (Outcome.OK, None, 0)


@pytest.mark.parametrize(("file", "fetch"), [("result", ("result",)), ("$TASKD_RESULT_FILE", ())])
async def test_attempt_is_lost_if_worker_runs_out_of_file_descriptors_reading_result(harness, file, fetch):
    finished = await harness.run(
        shell=f"echo 1 > {file}; prlimit --pid $PPID --nofile=3:", files=FilesSpec(fetch=fetch)
    )
    assert finished.outcome is Outcome.LOST
    assert "Too many open files" in finished.error.message


@pytest.fixture
def noexec_directory(directory: Path) -> Iterator[Path]:
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "noexec", "tmpfs", directory], check=False).returncode:
        pytest.skip("mounting needs root")
    yield directory
    subprocess.run(["umount", "--lazy", directory], check=True)


async def test_noexec_mount_is_reported_as_worker_fault_not_task_failure(noexec_directory):
    async with CommandHarness(noexec_directory) as harness:
        finished = await harness.run(shutil.copy("/bin/true", noexec_directory))
    assert (finished.error.type, "noexec" in finished.error.message) == (MACHINE_ERROR, True)


@pytest.mark.parametrize("name", ["data", "work/data"])
def test_cleanup_does_not_cross_mount_points(tmp_path, name):
    shared = tmp_path / "shared"
    shared.mkdir()
    (shared / "only-copy").touch()
    mount_point = tmp_path / "top" / name
    mount_point.mkdir(parents=True)
    if subprocess.run(["mount", "--bind", shared, mount_point], check=False).returncode:
        pytest.skip("mounting needs root")
    try:
        assert not remove_contents(str(tmp_path / "top"))
    finally:
        subprocess.run(["umount", "--lazy", mount_point], check=True)
    assert (shared / "only-copy").exists()


async def test_checkpoint_saved_after_timeout_is_uploaded(harness, files):
    script = "trap 'echo saved > state; exit 0' TERM; sleep 1000 & wait"
    finished = await harness.run(shell=script, files=FilesSpec(fetch=("state",)), timeout_s=0.5)
    assert (finished.outcome, returned_files(finished, files)) == (Outcome.TIMEOUT, ["state"])


async def test_timeout_does_not_apply_to_result_upload(harness, files):
    files.error_statuses = [503]
    finished = await harness.run(shell=LARGE, files=FilesSpec(fetch=("result",)), timeout_s=0.9, grace_s=0.0)
    assert (finished.outcome, returned_files(finished, files)) == (Outcome.OK, ["result"])


async def test_only_small_result_files_are_inlined_in_report_instead_of_uploaded(harness, files):
    scripts = ("echo 1 > result", "head -c 50000 /dev/zero > result", "head -c 70000 /dev/zero > result", LARGE)
    finished_attempts = [await harness.run(shell=script, files=FilesSpec(fetch=("result",))) for script in scripts]
    assert [finished.report.files.data is not None for finished in finished_attempts] == [True, True, False, False]
    assert [returned_files(finished, files) for finished in finished_attempts] == [["result"]] * 4


async def test_upload_is_retried_while_store_is_unavailable_or_full(harness, files):
    files.error_statuses = [503, 507]
    finished = await harness.run(shell=LARGE, files=FilesSpec(fetch=("result",)))
    waits = "".join(f"taskd: waiting to upload files: because of {status}\n" for status in (503, 507))
    assert (finished.outcome, finished.report.stderr_tail.decode(), returned_files(finished, files)) == (
        Outcome.OK,
        waits,
        ["result"],
    )


async def test_kill_does_not_abort_upload_of_successful_command(harness, files):
    files.error_statuses = [503]
    key = harness.start(shell=LARGE, files=FilesSpec(fetch=("result",)))
    await until(lambda: files.requests)
    harness.runner.terminate(key)
    harness.runner.kill(key)
    finished = await harness.wait_finished(key)
    assert (finished.outcome, returned_files(finished, files)) == (Outcome.OK, ["result"])


async def test_aborted_result_upload_warns_about_files_left_on_worker(harness, files):
    files.error_statuses = [503] * 100
    key = harness.start(shell=f"{LARGE}; cp result result2", files=FilesSpec(fetch=("result*",)))
    assert await harness.wait_progress(key) == "waits to send 2 files (19.5KiB): because of 503"
    harness.runner.end_delivery(AbortDelivery(key, "somebody is in a hurry"))
    finished = await harness.wait_finished(key)
    assert (finished.outcome, finished.report.exit_code, finished.error.type) == (Outcome.PREEMPTED, 0, "FilesLost")
    (warning,) = finished.report.warnings
    assert warning == "2 files (19.5KiB), including result, are only on the worker, because somebody is in a hurry"


async def test_result_file_too_large_for_store_is_rejected_without_reading_it(harness, files):
    files.error_statuses = [413]
    finished = await harness.run(shell="truncate -s 1T result", files=FilesSpec(fetch=("result",)))
    assert finished.error.message.startswith(
        "the task's results cannot be returned: because of 413. They stay on the worker"
    )


async def test_failure_to_unpack_input_archive_fails_task_start_with_reason(harness, files, sim):
    twice = (files.add_archive(sim / "data"), files.add_archive(f"{sim}/."))
    garbage_digest = hashlib.sha256(b"x" * 600).hexdigest()
    files.archives[garbage_digest] = b"x" * 600
    for send, cause in ((twice, "have the name 'data'"), ((garbage_digest,), "not a tar archive")):
        finished = await harness.run("true", files=FilesSpec(send))
        assert (finished.outcome, finished.report.exit_code) == (Outcome.SPAWN_FAILED, 125)
        assert cause in finished.error.message


async def test_successful_command_fails_if_file_store_rejects_its_result_upload(harness, files):
    files.error_statuses = [413, 413]
    message = r"the task's results cannot be returned: because of 413\. .*: taskd fetch \S+ result --attempt 1"
    finished = await harness.run(shell=LARGE, files=FilesSpec(fetch=("result",)))
    assert (finished.outcome, finished.report.files) == (Outcome.EXCEPTION, None)
    assert re.fullmatch(message, finished.error.message)
    finished = await harness.run(shell=f"{LARGE}; exit 3", files=FilesSpec(fetch=("result",)))
    assert (finished.report.exit_code, finished.report.error) == (3, None)
    (warning,) = finished.report.warnings
    assert re.fullmatch(message, warning)


async def test_too_deeply_nested_output_directory_is_not_uploaded_and_warns(harness, files):
    code = "import os\nopen('result', 'w')\nfor _ in range(1500): os.mkdir('d'); os.chdir('d')"
    finished = await harness.run(PYTHON, "-c", code, files=FilesSpec(fetch=("*",)))
    assert (finished.outcome, returned_files(finished, files)) == (Outcome.OK, ["result"])
    assert finished.report.warnings == ("not returned: 'd' has more than 200 levels of directories",)
