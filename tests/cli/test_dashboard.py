"""Output and shutdown of the `taskd dashboard` process."""

import json
import os
import signal
import subprocess
import urllib.request
from collections.abc import Callable
from pathlib import Path

import msgspec
import pytest

from taskd.cli.commands import dashboard
from tests.cli.conftest import Taskd
from tests.support.cluster import eventually, free_port
from tests.support.fake_daemon import FakeDaemon

Start = Callable[..., "subprocess.Popen[bytes]"]


def test_dashboard_serves_api_until_ctrl_c(start: Start, daemon: FakeDaemon) -> None:
    port = free_port()
    process = start("dashboard", "--port", str(port), "--no-open")
    assert process.stdout is not None
    address, _, code = process.stdout.readline().decode().strip().partition("#code=")
    assert address == f"http://127.0.0.1:{port}/"
    with urllib.request.urlopen(f"{address}session", json.dumps({"code": code}).encode(), timeout=20) as response:
        secret = json.load(response)["secret"]
    request = urllib.request.Request(f"{address}v1/cluster", headers={"Authorization": f"Bearer {secret}"})
    with urllib.request.urlopen(request, timeout=20) as response:
        assert response.read() == msgspec.json.encode(daemon.service.status())
    process.send_signal(signal.SIGINT)
    out, err = process.communicate(timeout=20)
    assert (process.returncode, out) == (0, b"")
    assert err.decode().splitlines()[1:] == ["Ctrl-C stops the dashboard.", "", "The dashboard has stopped."]


def test_login_code_is_passed_to_browser_in_private_file(start: Start, daemon: FakeDaemon, tmp_path: Path) -> None:
    browser, arguments = tmp_path / "browser", tmp_path / "arguments"
    browser.write_text(f'#!/bin/sh\necho "$@" >{arguments}\n')
    browser.chmod(0o755)
    variables = {**os.environ, "BROWSER": str(browser), "DISPLAY": ":0", "HOME": str(tmp_path)}
    variables.pop("SSH_CONNECTION", None)
    process = start("dashboard", env=variables)
    assert process.stdout is not None
    address = process.stdout.readline().decode().strip()
    opened = eventually(lambda: arguments.read_text().strip() if arguments.exists() else "")
    assert address.partition("#code=")[2] not in opened
    page = Path(opened.removeprefix("file://"))
    assert f'url={address}"' in page.read_text()
    assert page.stat().st_mode & 0o777 == 0o600
    process.send_signal(signal.SIGINT)
    assert process.wait(20) == 0
    assert not page.exists()


def test_dashboard_exits_when_stdout_closes(start: Start, daemon: FakeDaemon) -> None:
    process = start("dashboard", "--no-open")
    assert process.stdout is not None
    assert process.stdout.readline()
    process.stdout.close()
    assert process.wait(20) == 0


def test_dashboard_requires_daemon(taskd: Taskd, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TASKD_SOCKET", "/nowhere/taskd.sock")
    result = taskd("dashboard")
    assert (result.code, result.out) == (3, "")
    assert "taskd start" in result.err


@pytest.mark.parametrize(
    ("connection", "expected"),
    [
        ("10.0.0.9 51000 10.0.0.5 22", "ssh -N -L 7799:127.0.0.1:7799 ana@10.0.0.5"),
        ("10.0.0.9 51000 10.0.0.5 2222", "ssh -N -p 2222 -L 7799:127.0.0.1:7799 ana@10.0.0.5"),
        (None, "ssh -N -L 7799:127.0.0.1:7799 ana@lab1"),
    ],
)
def test_dashboard_suggests_ssh_tunnel_command_in_ssh_session(
    monkeypatch: pytest.MonkeyPatch, connection: str | None, expected: str
) -> None:
    monkeypatch.setattr("taskd.dashboard.socket_owner.user_name", lambda user: "ana")
    monkeypatch.setattr("socket.gethostname", lambda: "lab1")
    monkeypatch.delenv("SSH_CONNECTION", raising=False)
    monkeypatch.setenv("DISPLAY", ":0")
    assert dashboard._has_display()
    if connection is not None:
        monkeypatch.setenv("SSH_CONNECTION", connection)
        assert not dashboard._has_display(), "the browser would open on this machine"
    assert dashboard._ssh_command(7799) == expected
