"""Attacks through the arguments of `taskd`, and through the content of other users' tasks that it displays.

Each case has the arguments, the exit code and an expected substring. The output must never contain a traceback or a
control character.
"""

import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.cluster import LOOPBACK, Daemon
from tests.support.runner_harness import traversable_directory

OK, FAILED, USAGE_ERROR, NO_DAEMON = 0, 1, 2, 3
ESCAPE = "\x1b]0;owned\x07\x1b[2J"
CONTROL = re.compile(r"[\x00-\x08\x0b-\x1f\x7f]")

CASES: dict[str, tuple[list[str], int, str]] = {
    "no command": (["submit"], USAGE_ERROR, ""),
    "an empty program": (["submit", "--", ""], USAGE_ERROR, "empty"),
    "command and shell": (["submit", "--shell", "true", "--", "true"], USAGE_ERROR, ""),
    "unknown option": (["submit", "--owner", "root", "--", "true"], USAGE_ERROR, "No such option"),
    "an option of another command": (["list", "--shell", "true"], USAGE_ERROR, "No such option"),
    "unknown command": (["rm", "-rf", "/"], USAGE_ERROR, "unknown command"),
    "a control character in a name": (["submit", "--name", f"a{ESCAPE}", "--", "true"], USAGE_ERROR, "printable"),
    "a line break in a queue": (["submit", "--queue", "a\nb", "--", "true"], USAGE_ERROR, "printable"),
    "non-numeric priority": (["submit", "--priority", "high", "--", "true"], USAGE_ERROR, "high"),
    "priority out of range": (["submit", "--priority", "9" * 40, "--", "true"], USAGE_ERROR, ""),
    "negative retries": (["submit", "--retries", "-1", "--", "true"], USAGE_ERROR, "-1"),
    "timeout with unknown unit": (["submit", "--timeout", "7 parsecs", "--", "true"], USAGE_ERROR, "parsecs"),
    "infinite timeout": (["submit", "--timeout", "inf", "--", "true"], USAGE_ERROR, "inf"),
    "negative memory": (["submit", "--memory", "-1GiB", "--", "true"], USAGE_ERROR, ""),
    "memory out of range": (["submit", "--memory", "9" * 30, "--", "true"], USAGE_ERROR, ""),
    "NaN cpus": (["submit", "--cpus", "nan", "--", "true"], USAGE_ERROR, ""),
    "a constraint that is code": (
        ["submit", "--constraint", "__import__('os')", "--", "true"],
        USAGE_ERROR,
        "constraint",
    ),
    "a variable without a name": (["submit", "-e", "=x", "--", "true"], USAGE_ERROR, ""),
    "a label without a name": (["submit", "-l", "=x", "--", "true"], USAGE_ERROR, ""),
    "relative cwd is resolved by the client": (["submit", "--cwd", "../..", "--", "true"], OK, ""),
    "params are not JSON": (["submit", "--type", "x", "--params", "{"], USAGE_ERROR, ""),
    "params file is a directory": (["submit", "--type", "x", "--params", "@/"], USAGE_ERROR, ""),
    "params file is missing": (["submit", "--type", "x", "--params", "@/nowhere"], USAGE_ERROR, "nowhere"),
    "file URL": (["submit", "--http", "file:///etc/shadow"], USAGE_ERROR, ""),
    "a header with a line break": (["submit", "--http", "http://x/", "--http-header", "a=b\r\nc: d"], USAGE_ERROR, ""),
    "a list of tasks that is a device": (["submit", "--from-json", "/dev/null"], USAGE_ERROR, ""),
    "binary file as task list": (["submit", "--from-json", sys.executable], USAGE_ERROR, "not UTF-8"),
    "an id that is a path": (["show", "../../etc/passwd"], 1, "no task with the name"),
    "an id that is a wildcard": (["cancel", "*"], 1, "no task with the name"),
    "an id that is an option": (["show", "--", "--help"], 1, "no task with the name"),
    "an id of 10,000 characters": (["logs", "a" * 10_000], USAGE_ERROR, ""),
    "unknown node": (["node", "drain", "nowhere"], FAILED, "nowhere"),
    "unknown state": (["list", "--state", "sleeping"], USAGE_ERROR, "sleeping"),
    "a socket that is a file": (["list", "--socket", "/etc/passwd"], NO_DAEMON, ""),
    "a socket that is a directory": (["list", "--socket", "/"], NO_DAEMON, ""),
    "a socket of 1,000 characters": (["list", "--socket", "/" + "a" * 1000], FAILED, "at most 107"),
    "a configuration that is a device": (["config", "check", "/dev/zero"], FAILED, ""),
    "unknown role": (["start", "--role", "king"], USAGE_ERROR, "king"),
    "invalid key file": (["key", "import", "/etc/hostname"], USAGE_ERROR, ""),
}


@pytest.fixture(scope="module")
def daemon() -> Iterator[Daemon]:
    with traversable_directory() as directory:
        daemon = Daemon(directory / "node", directory / "key", "scheduler,worker", env=LOOPBACK)
        daemon.start()
        try:
            yield daemon
            log = daemon.log.read_text()
            assert "request failed" not in log
            assert daemon.is_ready()
        finally:
            daemon.stop()


def taskd(daemon: Daemon, *arguments: str) -> subprocess.CompletedProcess[bytes]:
    environment = {**os.environ, "TASKD_SOCKET": str(daemon.socket), "COLUMNS": "200", "HOME": str(daemon.home)}
    environment["XDG_CONFIG_HOME"] = str(daemon.home / "config")
    return subprocess.run(
        [sys.executable, "-m", "taskd", *arguments], env=environment, stdin=subprocess.DEVNULL, capture_output=True,
        timeout=60, check=False,
    )  # fmt: skip


@pytest.mark.parametrize("row", CASES)
def test_hostile_arguments_are_handled_cleanly(row: str, daemon: Daemon) -> None:
    arguments, code, expected = CASES[row]
    result = taskd(daemon, *arguments)
    output = (result.stdout + result.stderr).decode()
    assert "Traceback" not in output, output
    assert not CONTROL.search(output), repr(output)
    assert (result.returncode, expected in output) == (code, True), output


def test_task_contents_cannot_inject_terminal_escapes(daemon: Daemon) -> None:
    """Commands and output can contain anything. Only explicitly requested raw output is left unescaped."""
    task = {"argv": ["printf", f"{ESCAPE}printed"], "labels": {"note": "x"}, "env": {"A": ESCAPE}}
    (task_id,) = daemon.submit(task)
    daemon.wait([task_id])
    failing = {"argv": [f"/no{ESCAPE}where"]}
    (failed_id,) = daemon.submit(failing)
    daemon.wait([failed_id])
    for arguments in (["list"], ["show", task_id], ["show", failed_id], ["explain", failed_id], ["list", "--json"]):
        result = taskd(daemon, *arguments)
        assert result.returncode == 0, result
        assert not CONTROL.search(result.stdout.decode()), (arguments, result.stdout)
    (line, *_) = taskd(daemon, "list", "--json").stdout.splitlines()
    assert json.loads(line), "scripts get the full content, JSON-escaped"


def test_read_only_commands_never_print_cluster_key(daemon: Daemon, tmp_path: Path) -> None:
    key = (daemon.home.parent / "key").read_text().strip()
    for arguments in (["doctor"], ["cluster", "status"], ["node", "list"], ["config", "check"]):
        result = taskd(daemon, *arguments)
        assert key.encode() not in result.stdout + result.stderr
        assert b"Traceback" not in result.stderr
