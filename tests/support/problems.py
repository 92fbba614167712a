"""Asserts that a problem appears everywhere that problems are shown, and that it clears again."""

import json
import os
import subprocess
import sys
from contextlib import closing
from typing import Any

from tests.support.cluster import Daemon, UnixConnection, eventually

APPEAR_TIMEOUT_S = 30.0  # The limit documented in docs/reference/problems.md.
CLEAR_TIMEOUT_S = 90.0
LOG_CHARS_MAX = 3000


def problems_of(daemon: Daemon, kind: str) -> list[dict[str, Any]]:
    return [problem for problem in daemon.ok("GET", "/v1/cluster")["problems"] if problem["kind"] == kind]


def assert_shown(daemon: Daemon, kind: str, text: str) -> None:
    """Wait for a problem of `kind`, and assert that `status`, `doctor` and the dashboard data contain `text`."""
    eventually(lambda: text in json.dumps(problems_of(daemon, kind)), APPEAR_TIMEOUT_S)
    eventually(lambda: text in json.dumps(_dashboard_data(daemon)["problems"]), APPEAR_TIMEOUT_S)
    status = _taskd(daemon, "status")
    assert "healthy" not in status.stdout
    assert text in " ".join(status.stdout.split())
    assert f'taskd_problems{{kind="{kind}"' in daemon.ok("GET", "/metrics")
    # Check doctor last: it runs a task on each worker, and a finishing task can briefly hide a problem.
    doctor = _taskd(daemon, "doctor", "--json")
    assert doctor.returncode == 1
    assert any(text in it["text"] for it in json.loads(doctor.stdout) if it["level"] == "fail"), doctor.stdout


def assert_in_status(daemon: Daemon, text: str) -> None:
    """Wait until `taskd status` prints `text`. Unlike `assert_shown`, this works without a leader."""
    eventually(lambda: text in " ".join(_taskd(daemon, "status").stdout.split()), APPEAR_TIMEOUT_S)


def assert_clears(daemon: Daemon, kind: str) -> None:
    """Wait until no problem of this kind is left."""
    eventually(lambda: not problems_of(daemon, kind), CLEAR_TIMEOUT_S)


def assert_healthy(daemon: Daemon) -> None:
    """Wait until no problem is left."""
    try:
        eventually(lambda: not daemon.ok("GET", "/v1/cluster")["problems"], CLEAR_TIMEOUT_S)
    except BaseException as error:  # includes the test timeout
        error.add_note(f"The daemon's log lists the problems:\n{daemon.log.read_text()[-LOG_CHARS_MAX:]}")
        raise
    eventually(lambda: "healthy" in _taskd(daemon, "status").stdout)


def _dashboard_data(daemon: Daemon) -> dict[str, Any]:
    with closing(UnixConnection(daemon.socket, APPEAR_TIMEOUT_S)) as connection:
        connection.request("GET", "/v1/live")
        line = next(line for line in connection.getresponse() if line.startswith(b"data:"))
    summary: dict[str, Any] = json.loads(line.removeprefix(b"data:"))
    return summary


def _taskd(daemon: Daemon, *arguments: str) -> subprocess.CompletedProcess[str]:
    env = {**os.environ, "TASKD_SOCKET": str(daemon.socket), "TASKD_NETWORK_MDNS": "false"}
    command = [sys.executable, "-m", "taskd", *arguments]
    return subprocess.run(command, env=env, capture_output=True, text=True, timeout=CLEAR_TIMEOUT_S, check=False)
