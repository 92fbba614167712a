"""A machine added by `taskd node add` may be hostile, because a task there can write the login shell's startup
files.
"""

import json
import os
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

import pytest

from taskd.install.deploy.fleet import open_fleet
from taskd.install.deploy.inventory import inventory_path
from taskd.install.deploy.shell import MachineFailed, MachineShell
from taskd.util.system.private_files import save_private

FakeSsh = Callable[[str], None]
FACTS = "time_s=1 host=ws9 system=Linux architecture=x86_64 user_directory=/home/anna sudo=password"


class FakeAdministrator:
    """Records password prompts and supplies a fixed password."""

    is_interactive = True

    def __init__(self) -> None:
        self.prompts: list[str] = []

    def info(self, line: str) -> None: ...

    def warn(self, line: str) -> None: ...

    def table(self, columns: Sequence[str], rows: Iterable[Sequence[str]]) -> None: ...

    def confirm(self, prompt: str) -> bool:
        return True

    def prompt_password(self, prompt: str) -> str:
        self.prompts.append(prompt)
        return "secret"


@pytest.fixture
def fake_ssh(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeSsh:
    """Return a function that installs a shell script as the `ssh` executable."""
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setattr("taskd.util.system.paths.client_settings_file", lambda: str(tmp_path / "client.toml"))

    def write(script: str) -> None:
        (tmp_path / "ssh").write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / "ssh").chmod(0o755)

    return write


@pytest.mark.parametrize(
    ("added_as", "claims", "is_asked", "is_refused"),
    [
        ("user", "scope=system roles=worker", False, True),
        ("user", "", False, False),  # A new machine with sudo and no service would default to the system scope.
        ("user", "scope=user roles=worker", False, False),
        ("system", "scope=system roles=worker", True, False),
        ("system", "scope=user roles=worker", False, True),
    ],
)
def test_sudo_password_is_requested_only_for_machines_added_with_sudo(
    fake_ssh: FakeSsh, added_as: str, claims: str, is_asked: bool, is_refused: bool
) -> None:
    fake_ssh(f"printf 'taskd-fact %s\\n' {FACTS} {claims}")
    save_private(inventory_path(), json.dumps({"ws9": {"name": "ws9", "scope": added_as}}), force=True)
    administrator = FakeAdministrator()
    with open_fleet(administrator) as fleet:
        fleet.connect(["ws9"])
    assert ("Password for sudo on ws9" in administrator.prompts, "ws9" in fleet.failures) == (is_asked, is_refused)


@pytest.mark.parametrize("redirection", ["", ">&2"])
def test_output_of_ssh_command_is_limited_to_1_mib(fake_ssh: FakeSsh, redirection: str) -> None:
    fake_ssh(f"exec head -c 30000000 /dev/zero {redirection}")
    with pytest.raises(MachineFailed, match="output exceeds 1MiB"):
        MachineShell("ws9").run("true")


def test_large_input_does_not_deadlock_with_remote_output(fake_ssh: FakeSsh) -> None:
    fake_ssh("head -c 500000 /dev/zero >&2; wc -c")
    assert MachineShell("ws9").run("true", bytes(3_000_000)).strip() == "3000000"
    fake_ssh("echo it reads nothing")
    assert MachineShell("ws9").run("true", bytes(3_000_000)) == "it reads nothing\n"


@pytest.mark.parametrize("script", ["exec sleep 600", "exec sleep 600 <&- >&- 2>&-"])
def test_hung_remote_command_times_out(fake_ssh: FakeSsh, script: str) -> None:
    fake_ssh(script)
    with pytest.raises(MachineFailed, match="did not finish"):
        MachineShell("ws9").run("true", timeout_s=0.1)
