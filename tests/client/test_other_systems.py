"""The client must not depend on Linux-only features. `make test-windows` runs it under a real Windows Python."""

import signal
import subprocess
import sys
from pathlib import Path

import pytest

from taskd.cli.exit_codes import signal_text
from taskd.cli.main import run
from taskd.client.windows import invalid_name_reason

IMPORT_WITHOUT_UNIX = """
import importlib, os, pkgutil, select, signal, socket, sys
import aiohttp, click, concurrent.futures.process  # Libraries choose their code by sys.platform, which stays "linux".

for name in "fcntl grp pwd resource termios apsw blake3 cronsim cryptography prometheus_client uvloop zeroconf".split():
    sys.modules[name] = None
hidden = {
    os: "O_CLOEXEC O_DIRECTORY O_NOFOLLOW O_NONBLOCK fchmod fchown geteuid getuid major statvfs sysconf uname",
    select: "POLLIN epoll poll",
    signal: "SIGHUP SIGKILL SIGPIPE SIGQUIT SIGUSR1",
    socket: "AF_UNIX SO_PEERCRED",
}
for module, names in hidden.items():
    for name in names.split():
        delattr(module, name)
for package in ("taskd.cli", "taskd.client", "taskd.client.futures"):
    for found in pkgutil.walk_packages(importlib.import_module(package).__path__, f"{package}."):
        if not found.name.startswith("taskd.client.interactive."):  # Its commands work only beside a daemon.
            importlib.import_module(found.name)
import taskd.util.formats.backup_file, taskd.client.handler, taskd.testing
"""


def test_client_imports_without_unix_only_modules() -> None:
    result = subprocess.run([sys.executable, "-c", IMPORT_WITHOUT_UNIX], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr


@pytest.mark.parametrize(
    ("line", "code", "text"),
    [("start", 1, "runs on Linux only"), ("list", 3, "needs an access file"), ("doctor", 1, "needs an access file")],
)
def test_commands_on_macos_explain_that_linux_or_access_file_is_required(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], line: str, code: int, text: str
) -> None:
    monkeypatch.setattr(sys, "platform", "darwin")
    monkeypatch.delenv("TASKD_SOCKET", raising=False)
    monkeypatch.delenv("TASKD_ACCESS", raising=False)
    assert run(line.split()) == code
    assert text in " ".join("".join(capsys.readouterr()).split())


def test_signal_names_match_linux() -> None:
    for number in range(1, 32):
        assert signal_text(number) == f"{number} ({signal.Signals(number).name})"


@pytest.mark.parametrize(
    "name",
    [r"..\up", r"\\host\share", "C:drive", "a/file:stream", "NUL", "a/com1.txt/b", "con .x", "dot.", "a /b", "a\nb"],
)
def test_file_names_unsafe_on_windows_are_rejected(name: str, tmp_path: Path) -> None:
    assert "Windows" in invalid_name_reason(name, str(tmp_path))


@pytest.mark.parametrize("name", ["console.log", "com10", ".env", "Film [1080p].mkv", "out/größe~1.txt"])
def test_ordinary_file_names_are_valid_on_windows(name: str, tmp_path: Path) -> None:
    assert invalid_name_reason(name, str(tmp_path)) == ""
