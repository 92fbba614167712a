"""The parts of `taskd install` and `node add` that need no booted machine. See tests/install/deploy for end-to-end
tests.
"""

from __future__ import annotations

import os
import platform
import pwd
import subprocess
import sys
import tomllib
from pathlib import Path
from types import SimpleNamespace
from typing import cast
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from taskd.errors import ConfigError
from taskd.install import takeover
from taskd.install.deploy.add import AddOperation, _read_local_settings
from taskd.install.deploy.machine import ManagedMachine
from taskd.install.deploy.machine_facts import collect_facts
from taskd.install.deploy.program import Program
from taskd.install.deploy.shell import MachineFailed, MachineShell
from taskd.install.key_file import check_same_cluster, store_key
from taskd.install.settings_file import change_settings
from taskd.install.steps import InstallSteps
from taskd.install.unit_files import settings_file
from taskd.transport.keyring import Keys, load_keys
from taskd.transport.tls import SchedulerKey
from taskd.version import VERSION


def test_settings_are_changed_once_and_keep_their_comments_and_mode(tmp_path: Path) -> None:
    path = tmp_path / "taskd.toml"
    path.write_text(settings_file().text.replace("#join = []", 'join = ["mine"]  # my own'))
    path.chmod(0o640)
    steps = InstallSteps(tmp_path, False, lambda line: None)
    values = {"network.join": ["lab1:7710"], "worker.task_user": "self"}
    assert [change_settings(steps, "taskd.toml", values) for _ in range(2)] == [True, False]
    found = tomllib.loads(path.read_text())
    assert (found["network"]["join"], found["worker"]["task_user"]) == (["mine", "lab1:7710"], "self")
    assert ("# my own" in path.read_text(), path.stat().st_mode & 0o777) == (True, 0o640)


@pytest.mark.skipif(os.geteuid() != 0, reason="taking over a user's cluster requires root")
@pytest.mark.parametrize("obstacle", ["", "dry run", "worker key", "other machine"])
def test_a_take_over_deletes_the_key_of_the_user_if_nothing_needs_it(tmp_path: Path, obstacle: str) -> None:
    user = pwd.struct_passwd(("anna", "x", 0, 0, "", str(tmp_path), "/bin/sh"))
    keys = Keys(SchedulerKey.generate())
    own, copy = tmp_path / ".config/taskd/cluster.key", tmp_path / "cluster.key"
    own.parent.mkdir(parents=True)
    store_key(own, keys)
    store_key(copy, keys.for_workers() if obstacle == "worker key" else keys)
    if obstacle == "other machine":
        Path(takeover.default_directories(user).state).with_name("lab2").mkdir(parents=True)
    takeover.delete_key(InstallSteps(Path("/"), obstacle == "dry run", lambda line: None), user, copy)
    assert own.exists() == bool(obstacle)


def test_a_key_is_replaced_only_by_the_next_key_of_its_cluster(tmp_path: Path) -> None:
    path = tmp_path / "cluster.key"
    first = Keys(SchedulerKey.generate())
    second = first.rotated_to(SchedulerKey.generate(), None)
    assert [store_key(path, keys) for keys in (first, first, first.for_workers(), second)] == [True, False, False, True]
    with pytest.raises(ConfigError, match="another cluster"):
        check_same_cluster(path, Keys(SchedulerKey.generate()))
    assert load_keys(path).text == second.text


def test_a_script_gets_its_input_and_its_error_is_raised() -> None:
    assert MachineShell().run("cat; echo '$a \"b'", b"in ") == 'in $a "b\n'
    with pytest.raises(MachineFailed, match=r"^no room$"):
        MachineShell().run("echo 'taskd: no room' >&2; exit 1")


def test_a_machine_that_cannot_run_a_copy_gets_a_bundle_or_is_refused() -> None:
    here = collect_facts(MachineShell())
    program = Program()
    assert (here.architecture, here.clock_offset_s) == (platform.machine(), 0)
    other = "aarch64" if here.architecture == "x86_64" else "x86_64"
    assert program.bundle_for(here, sys.executable) == ""
    assert program.bundle_for(here, "") == here.architecture
    assert program.bundle_for(replace(here, glibc="2.28"), sys.executable) == here.architecture
    assert program.bundle_for(replace(here, architecture=other), sys.executable) == other
    for facts, why in [
        (replace(here, architecture="aarch64/32"), "its architecture is aarch64/32"),
        (replace(here, glibc="2.9"), "not glibc 2.28 or newer"),
        (replace(here, glibc=""), "not glibc 2.28 or newer"),
    ]:
        with pytest.raises(MachineFailed, match=why):
            program.bundle_for(facts, sys.executable)


def test_a_copy_runs_by_itself_and_a_torn_copy_leaves_nothing(tmp_path: Path) -> None:
    program = Program()
    script = program.unpack_script(str(tmp_path / "programs"), os.path.realpath(sys.executable))
    with pytest.raises(MachineFailed):
        MachineShell().run(script, program.archive()[:1_000_000])
    assert list(tmp_path.iterdir()) == []
    MachineShell().run(script, program.archive())
    said = subprocess.check_output([tmp_path / "programs" / program.name / "taskd", "--version"], env={}, text=True)
    assert said == f"taskd {VERSION}\n"


def test_node_add_reads_the_settings_of_the_systems_service_as_root(tmp_path: Path) -> None:
    """The invoking user may not have permission to read them."""
    closed = tmp_path / "taskd.toml"
    closed.write_text('[node]\ncluster = "lab"\n[network]\nlisten = [":7800"]')

    def as_root(*words: str) -> str:
        return subprocess.check_output([sys.executable, "-m", "taskd", *words, "--config", closed], text=True)

    found = _read_local_settings(cast("ManagedMachine", SimpleNamespace(scope="system", taskd=as_root)))
    assert (found["node.cluster"], found["worker.task_user"]) == ("lab", "")
    assert found["network.listen"][0].endswith(":7800")


@pytest.mark.parametrize(("joined_roles", "is_removed"), [([], True), (["worker"], False), (["scheduler"], False)])
def test_a_failed_machine_keeps_its_service_if_any_role_has_joined(
    monkeypatch: pytest.MonkeyPatch, joined_roles: list[str], is_removed: bool
) -> None:
    forgotten: set[str] = set()
    monkeypatch.setattr("taskd.install.deploy.add.update_inventory", lambda _, removed: forgotten.update(removed))
    machine = Mock(label="lab2", node_name="lab2", roles=[])
    addition = AddOperation.__new__(AddOperation)  # The constructor needs a cluster.
    addition._fleet = SimpleNamespace(each=lambda step, machines: list(map(step, machines)))
    addition._nodes = [{"name": "lab2", "roles": joined_roles, "state": "up"}]
    addition._installed = {machine}
    addition._roll_back([machine])
    assert ("lab2" in forgotten) == is_removed
