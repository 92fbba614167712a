"""The process that brings a task its files and sends its results, with a fake file process."""

from __future__ import annotations

import errno
import hashlib
import io
import json
import os
import signal
import socketserver
import subprocess
import tarfile
import threading
from http.server import BaseHTTPRequestHandler
from pathlib import Path

import msgspec
import pytest

from taskd.files.archive import Tally, write
from taskd.files.unpacker import wrap
from taskd.supervisor.messages import CommandLine
from taskd.supervisor.starter import command_error

KEY = "secret"


class FakeFiles(socketserver.ThreadingUnixStreamServer):
    """Archives by name. Before it does what a GET or PUT asks for, it gives the answers in `first`: a status, or bytes
    instead of an archive."""

    daemon_threads = True

    def __init__(self, directory: Path) -> None:
        super().__init__(str(directory / "files.sock"), Handler)
        self.archives: dict[str, bytes] = {}
        self.first: dict[str, list[int | bytes]] = {"GET": [], "PUT": []}
        self.asked: list[str] = []

    def keep(self, *paths: object) -> str:
        """Keep the archive of these files, and return its name."""
        file = io.BytesIO()
        tally = Tally(file)
        write([str(path) for path in paths], tally)
        self.archives[tally.name] = file.getvalue()
        return tally.name


class Handler(BaseHTTPRequestHandler):
    server: FakeFiles

    def answer(self, status: int, body: bytes = b"") -> None:
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def is_answered(self) -> bool:
        assert self.headers["Authorization"] == f"Bearer {KEY}"
        self.server.asked.append(self.command)
        if not self.server.first[self.command]:
            return False
        first = self.server.first[self.command].pop(0)
        if isinstance(first, bytes):
            self.answer(200, first)
        else:
            self.answer(first, b'{"error": {"code": "x", "message": "because of %d"}}' % first)
        return True

    def do_GET(self) -> None:
        if not self.is_answered():
            body = self.server.archives.get(self.path.removeprefix("/v1/files/"))
            self.answer(404 if body is None else 200, body or b"")

    def do_PUT(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        if not self.is_answered():
            assert self.path == f"/v1/files/{hashlib.sha256(body).hexdigest()}"
            self.server.archives[self.path.removeprefix("/v1/files/")] = body
            self.answer(200, b'{"copies": 2}')

    def log_message(self, format: str, *args: object) -> None: ...


@pytest.fixture
def files(tmp_path: Path):
    with FakeFiles(tmp_path) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield server
        server.shutdown()
        thread.join()


class Attempt:
    """An attempt that ran, or is still running."""

    def __init__(self, files: FakeFiles, *argv: str, **wishes: object) -> None:
        self.directory = Path(files.server_address).parent / "task"
        self.directory.mkdir()
        options = {
            "socket": files.server_address,
            "key": KEY,
            "send": [],
            "fetch": [],
            "input": "",
            "cwd": "",
            "is_path_secret": False,
        }
        command, variables = wrap(argv, report=".taskd-files", **{**options, **wishes})
        # A task may have variables and files that would change how Python starts.
        surroundings = {
            "TASKD_TASK_DIR": str(self.directory),
            "PYTHONPATH": str(self.directory),
            "PYTHONHOME": "/nowhere",
            "PATH": os.environ["PATH"],
        }
        self.process = subprocess.Popen(
            command,
            cwd=self.directory,
            env={**surroundings, **variables, "TASKD_ERROR_FILE": f"{self.directory}/.taskd-error"},
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )

    def end(self) -> tuple[int, str, str]:
        """Its exit code or minus its signal, and what it printed."""
        try:
            stdout, stderr = self.process.communicate(timeout=60)
        finally:
            self.process.kill()  # Otherwise it would wait for a daemon for ever.
        return self.process.returncode, stdout, stderr

    @property
    def error(self) -> str:
        return json.loads((self.directory / ".taskd-error").read_text())["message"]

    @property
    def error_type(self) -> str:
        return json.loads((self.directory / ".taskd-error").read_text())["type"]

    def results(self, files: FakeFiles) -> list[str]:
        report = json.loads((self.directory / ".taskd-files").read_text())
        body = files.archives[report["name"]]
        with tarfile.open(fileobj=io.BytesIO(body)) as tar:
            names = tar.getnames()
        assert (report["bytes"], report["count"]) == (len(body), len(names))
        return names


@pytest.fixture
def sim(tmp_path: Path) -> Path:
    """A program with a file next to it."""
    (tmp_path / "sim").mkdir()
    (tmp_path / "sim/run").write_text("#!/bin/sh\ncat data && echo $1 > result-$1.csv && eval $2\n")
    (tmp_path / "sim/run").chmod(0o755)
    (tmp_path / "sim/data").write_text("data\n")
    (tmp_path / "sim/socket.py").write_text("raise SystemExit('Python imports from here')")
    return tmp_path / "sim"


def test_without_results_it_becomes_the_command(files, sim):
    script = "echo $$ $PYTHONPATH $(env | grep -c -e UNPACKER -e LC_); kill -PIPE $$"
    attempt = Attempt(files, "sh", "-c", script, send=[files.keep(f"{sim}/."), files.keep(sim)], cwd="sim")
    pid = attempt.process.pid
    assert attempt.end() == (-signal.SIGPIPE, f"{pid} {attempt.directory} 0\n", "")
    assert (attempt.directory / "data").read_text() == "data\n"


@pytest.mark.parametrize("fetch", [[], ["*"]])
def test_the_command_gets_its_input_whole(files, fetch):
    text = b"one\n" * 500_000
    name = hashlib.sha256(text).hexdigest()
    files.archives[name] = text
    files.first["GET"] = [text[:-4]]
    attempt = Attempt(files, "sh", "-c", "wc -l; ls -A", input=name, fetch=fetch)
    assert attempt.end() == (0, "500000\n", "")


@pytest.mark.parametrize("fetch", [[], ["*"]])
def test_the_command_blocks_and_ignores_no_signals(files, fetch):
    status, stdout, _ = Attempt(files, "grep", "-E", "Sig(Blk|Ign)", "/proc/self/status", fetch=fetch).end()
    blocked, ignored = (int(line.split()[1], 16) for line in stdout.splitlines())
    # Numbers 32 and 33 belong to the C library.
    assert (status, blocked, ignored & ~(0b11 << 31)) == (0, 0, 0)


@pytest.mark.parametrize(("last", "status"), [("exit 0", 0), ("exit 3", 3), ("kill -USR1 $$", -signal.SIGUSR1)])
def test_results_are_sent_whether_it_succeeds_or_fails(files, sim, last, status):
    attempt = Attempt(files, "./run", "7", last, send=[files.keep(sim)], fetch=["*"], cwd="sim")
    assert attempt.end() == (status, "data\n", "")
    assert attempt.results(files) == ["sim/result-7.csv"]  # Not what was sent.


def test_no_results_are_no_error(files):
    attempt = Attempt(files, "true", fetch=["*"])
    assert attempt.end() == (0, "", "")
    assert files.asked == []
    assert not (attempt.directory / ".taskd-files").exists()


def test_it_ends_by_the_signal_that_ended_the_command(files):
    """TERM goes to the whole group. The command may need a while to end, and its results are sent."""
    script = "trap 'echo saved > state; trap - TERM; kill -TERM $$' TERM; echo ready; while :; do sleep 0.01; done"
    attempt = Attempt(files, "sh", "-c", script, fetch=["state"])
    assert attempt.process.stdout.readline() == "ready\n"
    os.killpg(attempt.process.pid, signal.SIGTERM)
    assert attempt.end()[0] == -signal.SIGTERM
    assert attempt.results(files) == ["state"]


def test_it_waits_while_no_scheduler_answers_and_begins_again_after_a_broken_connection(files, sim):
    name = files.keep(f"{sim}/.")
    files.first = {"GET": [503, files.archives[name][:2000], b""], "PUT": [507]}
    attempt = Attempt(files, "./run", "7", "exit 0", send=[name], fetch=["*.csv"])
    waits = "".join(f"taskd: files have to wait: because of {status}\n" for status in (503, 507))
    assert attempt.end() == (0, "data\n", waits)
    assert files.asked == ["GET"] * 4 + ["PUT"] * 2
    assert attempt.results(files) == ["result-7.csv"]


def test_two_sent_files_with_one_name_are_an_error(files, sim):
    attempt = Attempt(files, "true", send=[files.keep(sim / "data"), files.keep(f"{sim}/.")])
    assert attempt.end()[0] == 125
    assert attempt.error == "two of the files to send have the name 'data': rename one"


def test_an_archive_that_is_gone_is_an_error_with_words(files):
    attempt = Attempt(files, "true", send=["0" * 64])
    assert attempt.end() == (125, "", f"taskd: {attempt.error}\n")
    assert attempt.error == "the files of this task are not stored any more: submit it again"


@pytest.mark.parametrize(("own", "status"), [(0, 125), (3, 3)])
def test_results_that_are_refused_fail_a_command_that_succeeded(files, own, status):
    files.first["PUT"] = [413]
    attempt = Attempt(files, "sh", "-c", f"echo > x; exit {own}", fetch=["x"])
    assert attempt.end() == (status, "", "taskd: because of 413\n")
    assert own or attempt.error == "because of 413"
    assert not (attempt.directory / ".taskd-files").exists()


@pytest.mark.parametrize("fetch", [[], ["*"]])
def test_a_missing_program_is_the_same_error_as_without_files(files, fetch):
    attempt = Attempt(files, "sim", fetch=fetch)
    assert attempt.end()[0] == 125
    line = msgspec.msgpack.encode(CommandLine(("sim",), {"PATH": os.environ["PATH"]}))
    same = command_error(FileNotFoundError(errno.ENOENT, "", "sim"), line, "/", {})
    assert (attempt.error_type, attempt.error) == (same.type, same.message)


def test_a_secret_path_is_not_shown(files):
    attempt = Attempt(files, "sim", is_path_secret=True)
    attempt.end()
    assert attempt.error == "there is no program 'sim' on this worker (PATH is a secret)"


def test_a_missing_directory_is_named(files):
    attempt = Attempt(files, "true", cwd="sim/data")
    assert attempt.end()[0] == 125
    assert attempt.error == "sim/data: No such file or directory"
