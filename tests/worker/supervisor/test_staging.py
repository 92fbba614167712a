"""A shim stages a command's input files and uploads its results, tested against a fake file server."""

from __future__ import annotations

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
from tests.support.stage import End, Stage, new_key, until
from tests.worker.programs import PYTHON

KEY = "key-of-tasks"
LARGE = "head -c 10000 /dev/urandom > result"  # Too large for a report.


class FakeFiles(socketserver.ThreadingUnixStreamServer):
    """A fake file server that stores archives, after first failing once with each status in `error_statuses`."""

    daemon_threads = True

    def __init__(self, directory: Path) -> None:
        super().__init__(str(directory / "files.sock"), Handler)
        self.archives: dict[str, bytes] = {}
        self.refusals: list[int] = []
        self.requests = 0

    def keep(self, *paths: object) -> str:
        """Store an archive of `paths` and return its digest."""
        file = io.BytesIO()
        tally = HashingWriter(file)
        write_paths(paths, tally)
        self.archives[tally.name] = file.getvalue()
        return tally.name


class Handler(BaseHTTPRequestHandler):
    server: FakeFiles

    def do_PUT(self) -> None:
        assert verify_task_key(KEY, self.headers["Authorization"].removeprefix("Bearer ")) is not None
        self.server.requests += 1
        status = self.server.refusals.pop(0) if self.server.refusals else 200
        answer = b""
        if status == 200:
            self.wfile.write(b"HTTP/1.1 100 Continue\r\n\r\n")
            body = self.rfile.read(int(self.headers["Content-Length"]))
            assert self.path == f"/v1/files/{hashlib.sha256(body).hexdigest()}"
            self.server.archives[self.path.removeprefix("/v1/files/")] = body
        else:
            answer = b'{"error": {"code": "x", "message": "because of %d"}}' % status
        self.send_response(status)
        self.send_header("Content-Length", str(len(answer)))
        self.end_headers()
        if answer:
            self.wfile.write(answer)

    def log_message(self, format: str, *args: object) -> None: ...


class FilesStage(Stage):
    """A harness that gives commands their archives from the fake, in place of the worker's cache."""

    def __init__(self, directory: Path, files: FakeFiles) -> None:
        super().__init__(directory, files=(str(files.server_address), KEY))
        self._files = files

    def start(self, *argv: str, **spec: Any) -> AttemptKey:
        begin = LaunchRequest(new_key(), TaskSpec(type="command", argv=argv, **spec))
        with ExitStack() as stack:
            stored = []
            for name in spec["files"].required_archives:
                file = stack.enter_context(tempfile.TemporaryFile(buffering=0))
                file.write(self._files.archives[name])
                file.seek(0)
                stored.append(file.fileno())
            self.kind.start_with_files(begin, stored)
        return begin.key


@pytest.fixture
def files(tmp_path: Path):
    with FakeFiles(tmp_path) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield server
        server.shutdown()
        thread.join()


@pytest.fixture
async def stage(files: FakeFiles, directory: Path) -> AsyncIterator[Stage]:
    async with FilesStage(directory, files) as stage:
        yield stage


def returned(end: End, files: FakeFiles) -> list[str]:
    """Return the names of the files that an attempt returned."""
    assert end.report.files is not None, end.report
    data = end.report.files.data
    body = files.archives[end.report.files.name] if data is None else decompress(data)
    with tarfile.open(fileobj=io.BytesIO(body)) as tar:
        names = tar.getnames()
    assert (end.report.files.bytes, end.report.files.count) == (len(body), len(names))
    return names


@pytest.fixture
def sim(tmp_path: Path) -> Path:
    """A directory with a program and its data file."""
    (tmp_path / "sim").mkdir()
    (tmp_path / "sim/run").write_text("#!/bin/sh\ncat data && echo $1 > result-$1.csv && eval $2\n")
    (tmp_path / "sim/run").chmod(0o755)
    (tmp_path / "sim/data").write_text("data\n")
    return tmp_path / "sim"


async def test_the_command_finds_its_files_and_nothing_of_ours(stage, files, sim):
    sent = FilesSpec(send=(files.keep(f"{sim}/."), files.keep(sim)))
    end = await stage.run(shell="ls -A . ..; env | grep -c " + KEY, files=sent, cwd="sim")
    assert end.stdout.split() == [".:", "data", "run", "..:", "data", "run", "sim", "0"]


async def test_the_command_gets_its_input_whole(stage, files):
    text = b"one\n" * 500_000
    name = hashlib.sha256(text).hexdigest()
    files.archives[name] = text
    end = await stage.run(shell="wc -l; ls -A", files=FilesSpec(input=name))
    assert (end.outcome, end.stdout) == (Outcome.OK, "500000\n")


@pytest.mark.parametrize(
    ("last", "outcome"), [("exit 0", Outcome.OK), ("exit 3", Outcome.EXIT_NONZERO), ("kill -USR1 $$", Outcome.SIGNAL)]
)
async def test_results_are_sent_whether_it_succeeds_or_fails(stage, files, sim, last, outcome):
    end = await stage.run("./run", "7", last, files=FilesSpec((files.keep(sim),), ("*",)), cwd="sim")
    assert (end.outcome, end.stdout) == (outcome, "data\n")
    assert returned(end, files) == ["sim/result-7.csv"]  # Sent files are excluded.


async def test_temporary_files_are_not_results_and_no_results_are_not_an_error(stage, files):
    end = await stage.run(shell="mktemp; echo 1 > $TASKD_RESULT_FILE", files=FilesSpec(fetch=("*", ".*")))
    assert (end.outcome, end.report.files, files.requests) == (Outcome.OK, None, 0)


@pytest.mark.parametrize(("file", "fetch"), [("result", ("result",)), ("$TASKD_RESULT_FILE", ())])
async def test_a_success_is_lost_if_the_machine_cannot_read_its_result(stage, file, fetch):
    end = await stage.run(shell=f"echo 1 > {file}; prlimit --pid $PPID --nofile=3:", files=FilesSpec(fetch=fetch))
    assert end.outcome is Outcome.LOST
    assert "Too many open files" in end.error.message


@pytest.fixture
def noexec_directory(directory: Path) -> Iterator[Path]:
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "noexec", "tmpfs", directory], check=False).returncode:
        pytest.skip("mounting needs root")
    yield directory
    subprocess.run(["umount", "--lazy", directory], check=True)


async def test_a_disk_from_which_no_sent_program_can_run_is_a_fault_of_the_machine(noexec_directory):
    async with Stage(noexec_directory) as stage:
        end = await stage.run(shutil.copy("/bin/true", noexec_directory))
    assert (end.error.type, "noexec" in end.error.message) == (MACHINE_ERROR, True)


@pytest.mark.parametrize("name", ["data", "work/data"])
def test_files_that_a_task_has_left_mounted_are_not_removed(tmp_path, name):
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


async def test_a_checkpoint_that_is_saved_after_the_time_limit_is_sent(stage, files):
    script = "trap 'echo saved > state; exit 0' TERM; sleep 1000 & wait"
    end = await stage.run(shell=script, files=FilesSpec(fetch=("state",)), timeout_s=0.5)
    assert (end.outcome, returned(end, files)) == (Outcome.TIMEOUT, ["state"])


async def test_the_time_limit_does_not_apply_while_results_wait(stage, files):
    files.refusals = [503]
    end = await stage.run(shell=LARGE, files=FilesSpec(fetch=("result",)), timeout_s=0.9, grace_s=0.0)
    assert (end.outcome, returned(end, files)) == (Outcome.OK, ["result"])


async def test_only_small_results_travel_in_the_report(stage, files):
    scripts = ("echo 1 > result", "head -c 50000 /dev/zero > result", "head -c 70000 /dev/zero > result", LARGE)
    ends = [await stage.run(shell=script, files=FilesSpec(fetch=("result",))) for script in scripts]
    assert [end.report.files.data is not None for end in ends] == [True, True, False, False]
    assert [returned(end, files) for end in ends] == [["result"]] * 4


async def test_results_wait_while_no_scheduler_answers_or_has_space(stage, files):
    files.refusals = [503, 507]
    end = await stage.run(shell=LARGE, files=FilesSpec(fetch=("result",)))
    waits = "".join(f"taskd: waiting to upload files: because of {status}\n" for status in (503, 507))
    assert (end.outcome, end.report.stderr_tail.decode(), returned(end, files)) == (Outcome.OK, waits, ["result"])


async def test_kill_does_not_end_the_delivery_of_a_command_that_has_succeeded(stage, files):
    files.refusals = [503]
    key = stage.start(shell=LARGE, files=FilesSpec(fetch=("result",)))
    await until(lambda: files.requests)
    stage.kind.terminate(key)
    stage.kind.kill(key)
    end = await stage.end_of(key)
    assert (end.outcome, returned(end, files)) == (Outcome.OK, ["result"])


async def test_a_delivery_that_is_ended_names_its_files(stage, files):
    files.refusals = [503] * 100
    key = stage.start(shell=f"{LARGE}; cp result result2", files=FilesSpec(fetch=("result*",)))
    assert await stage.progress_of(key) == "waits to send 2 files (19.5KiB): because of 503"
    stage.kind.end_delivery(AbortDelivery(key, "somebody is in a hurry"))
    end = await stage.end_of(key)
    assert (end.outcome, end.report.exit_code, end.error.type) == (Outcome.PREEMPTED, 0, "FilesLost")
    (warning,) = end.report.warnings
    assert warning == "2 files (19.5KiB), including result, are only on the worker, because somebody is in a hurry"


async def test_the_store_is_asked_before_a_huge_file_is_read(stage, files):
    files.refusals = [413]
    end = await stage.run(shell="truncate -s 1T result", files=FilesSpec(fetch=("result",)))
    assert end.error.message.startswith("its results cannot be returned: because of 413. They stay on the worker")


async def test_files_that_cannot_be_put_in_place_are_an_error_with_the_cause(stage, files, sim):
    twice = (files.keep(sim / "data"), files.keep(f"{sim}/."))
    nonsense = hashlib.sha256(b"x" * 600).hexdigest()
    files.archives[nonsense] = b"x" * 600
    for send, cause in ((twice, "have the name 'data'"), ((nonsense,), "not a tar archive")):
        end = await stage.run("true", files=FilesSpec(send))
        assert (end.outcome, end.report.exit_code) == (Outcome.SPAWN_FAILED, 125)
        assert cause in end.error.message


async def test_results_that_are_refused_fail_a_command_that_succeeded(stage, files):
    files.refusals = [413, 413]
    message = r"its results cannot be returned: because of 413\. .*: taskd fetch \S+ result --attempt 1"
    end = await stage.run(shell=LARGE, files=FilesSpec(fetch=("result",)))
    assert (end.outcome, end.report.files) == (Outcome.EXCEPTION, None)
    assert re.fullmatch(message, end.error.message)
    end = await stage.run(shell=f"{LARGE}; exit 3", files=FilesSpec(fetch=("result",)))
    assert (end.report.exit_code, end.report.error) == (3, None)
    (warning,) = end.report.warnings
    assert re.fullmatch(message, warning)


async def test_a_very_deep_directory_is_named_and_other_results_are_sent(stage, files):
    code = "import os\nopen('result', 'w')\nfor _ in range(1500): os.mkdir('d'); os.chdir('d')"
    end = await stage.run(PYTHON, "-c", code, files=FilesSpec(fetch=("*",)))
    assert (end.outcome, returned(end, files)) == (Outcome.OK, ["result"])
    assert end.report.warnings == ("not returned: 'd' has more than 200 levels of directories",)
