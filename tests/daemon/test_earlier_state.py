"""A user daemon refuses to start with empty state if its previous state is in another directory."""

import subprocess
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

from taskd.config.settings import NodeSection
from taskd.daemon import earlier_state
from taskd.daemon.state_dir import StateDirectory, load_or_create_identity
from taskd.errors import ConfigError
from taskd.protocol.messages import Role
from taskd.util.system import paths

NOW_UTC = 1_767_225_600.0
BOTH_ROLES: tuple[Role, ...] = ("scheduler", "worker")

SwitchMachine = Callable[[str, str], None]


@pytest.fixture
def base(tmp_path: Path) -> Path:
    """Stands in for ~/.local/state/taskd."""
    return tmp_path / "my home" / "taskd"


@pytest.fixture
def switch_machine(base: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> SwitchMachine:
    """Return a function that sets the host name and machine ID. An empty ID means that the machine has none."""

    def set_machine(name: str, machine_id: str) -> None:
        (tmp_path / "machine-id").write_text(machine_id)
        monkeypatch.setattr(earlier_state, "MACHINE_ID_FILE", tmp_path / "machine-id")
        monkeypatch.setattr(paths, "host_name", lambda: name)
        monkeypatch.setattr(paths, "base_directories", lambda: paths.BaseDirectories("", str(base / name), ""))

    return set_machine


def start(requested_id: int = 0, roles: tuple[Role, ...] = BOTH_ROLES, state_dir: str = "") -> int:
    """Open the state directory as a starting daemon would, and return the node ID."""
    with closing(StateDirectory.from_settings(NodeSection(state_dir=state_dir), roles)) as state:
        return load_or_create_identity(state, requested_id, NOW_UTC).node_id


def assert_refused_then_run(command: str, roles: tuple[Role, ...] = BOTH_ROLES) -> None:
    """Check that startup is refused twice, then run the suggested command that starts with `command`."""
    for _ in range(2):
        with pytest.raises(ConfigError) as caught:
            start(roles=roles)
    (line,) = (line for line in caught.value.message.splitlines() if line.strip().startswith(command))
    subprocess.run(["sh", "-c", line], check=True)


@pytest.mark.parametrize("machine_id", ["one", ""])
@pytest.mark.parametrize("roles", [BOTH_ROLES, ("worker",)])
def test_renamed_machine_refuses_to_start_with_empty_state(
    switch_machine: SwitchMachine, machine_id: str, roles: tuple[Role, ...]
) -> None:
    switch_machine("at-home", machine_id)
    start(7, roles)
    for name in ("at-work", "at-home"):
        switch_machine(name, machine_id)
        assert_refused_then_run("mv", roles)
        assert start(0, roles) == 7


def test_machines_sharing_home_directory_start_independently(switch_machine: SwitchMachine) -> None:
    switch_machine("lab1", "one")
    start(7)
    switch_machine("lab2", "two")
    assert start(8) == 8


def test_cloned_machines_can_share_home_directory(switch_machine: SwitchMachine) -> None:
    switch_machine("lab1", "one")
    start(7)
    with closing(StateDirectory.from_settings(NodeSection(), BOTH_ROLES)):
        switch_machine("lab2", "one")
        with closing(
            StateDirectory.from_settings(NodeSection(), BOTH_ROLES)
        ) as state:  # The first daemon is still running, so this must be another machine.
            load_or_create_identity(state, 8, NOW_UTC)
    switch_machine("lab3", "one")
    assert_refused_then_run("mkdir")
    assert start(9) == 9
