"""`taskd run`: output, exit codes, Ctrl-C and daemon restarts."""

import os
import re
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path

import pytest

from taskd.cli import files, following
from tests.cli.conftest import ROOT, Taskd
from tests.support.fake_daemon import FakeDaemon
from tests.support.notes import without_wait_notes

Start = Callable[..., "subprocess.Popen[bytes]"]


def states(daemon: FakeDaemon) -> list[str]:
    return [task.state for task in daemon.tasks.values()]


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        (("print", "hi", "oh"), (0, "hi\n", "oh\n")),
        (("exit", "7"), (7, "", "")),
        (("signal", "9"), (137, "", "task ID failed: killed by signal 9 (SIGKILL)\n")),
        (("timeout",), (124, "", "task ID ran longer than its --timeout\n")),
        (("expire",), (1, "", "task ID did not start before its --deadline\n")),
    ],
)
def test_run_propagates_exit_code_and_output(
    taskd: Taskd, daemon: FakeDaemon, words: tuple[str, ...], expected: tuple[int, str, str]
) -> None:
    result = taskd("run", "--name", "x", "--", *words)
    assert (result.code, result.out, re.sub(r"taskd: task \w{8}", "task ID", result.err)) == expected
    assert daemon.bodies[0]["argv"] == list(words)
    assert daemon.bodies[0]["name"] == "x"


def test_run_accepts_shell_option_and_rejects_missing_or_conflicting_command(taskd: Taskd, daemon: FakeDaemon) -> None:
    assert taskd("run", "--shell", "print hi").out == "hi\n"
    result = taskd("run")
    assert (result.code, result.err.splitlines()[-1]) == (
        2, "Error: No command given. Example: taskd run -- hostname. Other ways: --shell"
    )  # fmt: skip
    assert taskd("run", "--shell", "x", "y").code == 2
    result = taskd("run", "--constraint", "x", "--memory", "lots", "y")
    assert result.code == 2


def test_stdin_from_file_or_pipe_becomes_task_input(start: Start, daemon: FakeDaemon, tmp_path: Path) -> None:
    (tmp_path / "data").write_bytes(b"a line\n5\n")
    read_fd, write_fd = os.pipe()
    os.write(write_fd, b"5\n")
    os.close(write_fd)
    with (tmp_path / "data").open("rb", buffering=0) as file, os.fdopen(read_fd):
        file.seek(7)  # As if another command had consumed the first line.
        for stdin in (file, read_fd):
            assert start("run", "--", "print", "hi", stdin=stdin).communicate(timeout=10) == (b"hi\n", b"")
        assert file.read() == b"", "a loop must not read the same lines again"
        file.seek(0)
        assert start("run", "-n", "--", "print", "hi", stdin=file).wait(10) == 0
        assert file.tell() == 0
    assert [body.get("input") for body in daemon.bodies if body and "argv" in body] == ["NQo=", "NQo=", None]


@pytest.mark.parametrize("redirection", ["</dev/null", "<&-", "</dev/null | cat"])
def test_empty_stdin_submits_task_without_input(daemon: FakeDaemon, redirection: str) -> None:
    command = f"{sys.executable} -m taskd run -- print hi {redirection}"
    result = subprocess.run(["sh", "-c", command], cwd=ROOT, stdin=subprocess.PIPE, capture_output=True, check=False)
    assert (result.stdout, result.stderr) == (b"hi\n", b"")
    assert not daemon.bodies[0].keys() & {"input", "input_file"}


def test_run_warns_while_blocked_on_stdin(taskd: Taskd, daemon: FakeDaemon, monkeypatch: pytest.MonkeyPatch) -> None:
    read_fd, write_fd = os.pipe()
    warnings: list[str] = []

    def warn(text: str) -> None:
        warnings.append(text)
        os.close(write_fd)

    monkeypatch.setattr(files, "INPUT_WARNING_DELAY_S", 0.0)
    monkeypatch.setattr(files, "warn", warn)
    with os.fdopen(read_fd) as pipe:
        monkeypatch.setattr(sys, "stdin", pipe)
        assert taskd("run", "--", "print", "hi").out == "hi\n"
    assert warnings == ["waiting for the end of standard input. If the task needs none, add < /dev/null"]


def test_run_streams_stdout_and_stderr_while_task_runs(start: Start, daemon: FakeDaemon) -> None:
    process = start("run", "--", "hold")
    daemon.wait_for(lambda: states(daemon) == ["running"])
    assert process.stdout is not None
    assert process.stderr is not None
    daemon.write("one\n")
    assert process.stdout.readline() == b"one\n"
    daemon.write("two\n", "stderr")
    assert process.stderr.readline() == b"two\n"
    daemon.release()
    assert process.wait(10) == 0


def test_queued_task_prints_wait_reason_once(start: Start, daemon: FakeDaemon) -> None:
    daemon.service.is_busy = True
    process = start("run", "--", "print", "hi")
    assert process.stderr is not None
    line = process.stderr.readline()
    assert re.fullmatch(rb"taskd: task \w{8} is queued: every worker that could run it is busy, and 3 .*\n", line)
    daemon.start_tasks()
    assert process.communicate(timeout=10) == (b"hi\n", b"")
    assert process.returncode == 0


def test_logs_follow_shows_wait_reason_of_queued_task(start: Start, daemon: FakeDaemon, taskd: Taskd) -> None:
    daemon.service.is_busy = True
    taskd("submit", "--", "print", "hi")
    process = start("logs", "-f", "last")
    assert process.stderr is not None
    line = process.stderr.readline()
    assert re.fullmatch(rb"taskd: task \w{8} is queued: every worker that could run it is busy, and 3 .*\n", line)
    taskd("submit", "--", "print", "another")
    daemon.start_tasks()
    assert process.communicate(timeout=10) == (b"hi\n", b"")


def test_wait_reason_is_reprinted_when_it_changes(
    taskd: Taskd, daemon: FakeDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(following, "IDLE_TIMEOUT_S", 0.01)
    monkeypatch.setattr(following, "POLL_INTERVAL_S", 0.02)
    daemon.service.is_busy = True
    reasons = ("all are busy", "all are busy", "all are busy", "it is at arm", "it will start in a moment")
    codes = ("Resources", "Resources", "Resources", "WorkerAway", "Starting")
    daemon.service.explanations = [
        {"reason": code, "text": text, "position": 0, "until": None, "nodes": []}
        for code, text in zip(codes, reasons, strict=True)
    ]

    def start_task_later() -> None:
        daemon.wait_for(lambda: sum("/explain" in request for request in daemon.requests) > len(codes))
        daemon.start_tasks()

    thread = threading.Thread(target=start_task_later)
    thread.start()
    result = taskd("run", "--", "print", "hi")
    thread.join()
    assert (result.code, result.out) == (0, "hi\n")
    assert [line.partition(" is queued: ")[2] for line in result.err.splitlines()] == ["all are busy", "it is at arm"]


def test_ctrl_c_cancels_task_and_waits_for_it(start: Start, daemon: FakeDaemon) -> None:
    process = start("run", "--", "hold")
    daemon.wait_for(lambda: any("/output" in request for request in daemon.requests))
    process.send_signal(signal.SIGINT)
    _, err = process.communicate(timeout=10)
    assert process.returncode == 130
    assert states(daemon) == ["cancelled"]
    notes = without_wait_notes(err.decode())
    assert re.fullmatch(r"taskd: cancelling task \w{8}; press Ctrl-C again to leave it running\n", notes)


def test_sigterm_cancels_task(start: Start, daemon: FakeDaemon) -> None:
    process = start("run", "--", "hold")
    daemon.wait_for(lambda: any("/output" in request for request in daemon.requests))
    process.terminate()
    assert process.wait(10) == 143
    assert states(daemon) == ["cancelled"]


def test_second_ctrl_c_exits_without_waiting_for_task(start: Start, daemon: FakeDaemon) -> None:
    process = start("run", "--", "stubborn")
    daemon.wait_for(lambda: any("/output" in request for request in daemon.requests))
    process.send_signal(signal.SIGINT)
    daemon.wait_for(lambda: states(daemon) == ["cancelling"])
    process.send_signal(signal.SIGINT)
    assert process.wait(10) == 130
    assert states(daemon) == ["cancelling"]


def test_run_exits_143_if_task_is_cancelled_externally(start: Start, daemon: FakeDaemon, taskd: Taskd) -> None:
    process = start("run", "--", "hold")
    daemon.wait_for(lambda: any("/output" in request for request in daemon.requests))
    assert taskd("cancel", "last").code == 0
    _, err = process.communicate(timeout=10)
    assert (process.returncode, b"was cancelled" in err) == (143, True)


def test_closed_stdout_cancels_task(start: Start, daemon: FakeDaemon) -> None:
    read_fd, write_fd = os.pipe()
    process = start("run", "--", "hold", stdout=write_fd)
    os.close(write_fd)
    daemon.wait_for(lambda: states(daemon) == ["running"])
    os.close(read_fd)
    daemon.write("more\n")
    _, err = process.communicate(timeout=10)
    assert (process.returncode, err) == (141, b"")
    assert states(daemon) == ["cancelled"]


def test_daemon_restart_does_not_duplicate_output(start: Start, daemon: FakeDaemon) -> None:
    process = start("run", "--", "hold")
    daemon.wait_for(lambda: states(daemon) == ["running"])
    assert process.stdout is not None
    daemon.write("one\n")
    assert process.stdout.readline() == b"one\n"
    daemon.stop()
    daemon.start()
    daemon.write("two\n")
    daemon.release()
    out, _ = process.communicate(timeout=20)
    assert (process.returncode, out) == (0, b"two\n")


def test_logs_follow_and_wait_survive_daemon_restart(start: Start, daemon: FakeDaemon, taskd: Taskd) -> None:
    taskd("submit", "--", "hold")
    logs, wait = start("logs", "-f", "last"), start("wait", "last")
    daemon.wait_for(
        lambda: {request.partition("?")[0].rpartition("/")[2] for request in daemon.requests} >= {"output", "wait"}
    )
    restart = threading.Thread(target=lambda: (daemon.stop(), daemon.start()))
    restart.start()
    restart.join()
    daemon.write("late\n")
    daemon.release()
    assert logs.communicate(timeout=20)[0] == b"late\n"
    assert wait.wait(20) == 0
