"""The parts of `taskd install` and `node add` that need no booted machine. See tests/install/deploy for end-to-end
tests.
"""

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


def test_change_settings_is_idempotent_and_preserves_comments_and_mode(tmp_path: Path) -> None:
    path = tmp_path / "taskd.toml"
    path.write_text(settings_file().text.replace("#join = []", 'join = ["mine"]  # my own'))
    path.chmod(0o640)
    steps = InstallSteps(tmp_path, False, lambda line: None)
    values = {"network.join": ["lab1:7710"], "worker.task_user": "self"}
    assert [change_settings(steps, "taskd.toml", values) for _ in range(2)] == [True, False]
    settings = tomllib.loads(path.read_text())
    assert (settings["network"]["join"], settings["worker"]["task_user"]) == (["mine", "lab1:7710"], "self")
    assert ("# my own" in path.read_text(), path.stat().st_mode & 0o777) == (True, 0o640)


@pytest.mark.skipif(os.geteuid() != 0, reason="taking over a user's cluster requires root")
@pytest.mark.parametrize("reason_to_keep", ["", "dry run", "worker key", "other machine"])
def test_switch_to_system_service_deletes_users_cluster_key_unless_still_needed(
    tmp_path: Path, reason_to_keep: str
) -> None:
    user = pwd.struct_passwd(("anna", "x", 0, 0, "", str(tmp_path), "/bin/sh"))
    keys = Keys(SchedulerKey.generate())
    user_key, service_key = tmp_path / ".config/taskd/cluster.key", tmp_path / "cluster.key"
    user_key.parent.mkdir(parents=True)
    store_key(user_key, keys)
    store_key(service_key, keys.for_workers() if reason_to_keep == "worker key" else keys)
    if reason_to_keep == "other machine":
        Path(takeover.default_directories(user).state).with_name("lab2").mkdir(parents=True)
    takeover.delete_key(InstallSteps(Path("/"), reason_to_keep == "dry run", lambda line: None), user, service_key)
    assert user_key.exists() == bool(reason_to_keep)


def test_stored_cluster_key_is_replaced_only_by_its_rotated_version(tmp_path: Path) -> None:
    path = tmp_path / "cluster.key"
    first = Keys(SchedulerKey.generate())
    second = first.rotated_to(SchedulerKey.generate(), None)
    assert [store_key(path, keys) for keys in (first, first, first.for_workers(), second)] == [True, False, False, True]
    with pytest.raises(ConfigError, match="another cluster"):
        check_same_cluster(path, Keys(SchedulerKey.generate()))
    assert load_keys(path).text == second.text


def test_machine_shell_passes_stdin_and_raises_on_error() -> None:
    assert MachineShell().run("cat; echo '$a \"b'", b"in ") == 'in $a "b\n'
    with pytest.raises(MachineFailed, match=r"^no space$"):
        MachineShell().run("echo 'taskd: no space' >&2; exit 1")


def test_incompatible_machine_gets_bundled_python_or_is_rejected_if_unsupported() -> None:
    local_facts = collect_facts(MachineShell())
    program = Program()
    assert (local_facts.architecture, local_facts.clock_offset_s) == (platform.machine(), 0)
    other = "aarch64" if local_facts.architecture == "x86_64" else "x86_64"
    assert program.bundle_for(local_facts, sys.executable) == ""
    assert program.bundle_for(local_facts, "") == local_facts.architecture
    assert program.bundle_for(replace(local_facts, glibc="2.28"), sys.executable) == local_facts.architecture
    assert program.bundle_for(replace(local_facts, architecture=other), sys.executable) == other
    for facts, reason in [
        (replace(local_facts, architecture="aarch64/32"), "the machine's architecture is aarch64/32"),
        (replace(local_facts, glibc="2.9"), "not glibc 2.28 or newer"),
        (replace(local_facts, glibc=""), "not glibc 2.28 or newer"),
    ]:
        with pytest.raises(MachineFailed, match=reason):
            program.bundle_for(facts, sys.executable)


def test_installation_is_self_contained_and_unpacked_atomically(tmp_path: Path) -> None:
    program = Program()
    script = program.unpack_script(str(tmp_path / "programs"), os.path.realpath(sys.executable))
    with pytest.raises(MachineFailed):
        MachineShell().run(script, program.archive()[:1_000_000])
    assert list(tmp_path.iterdir()) == []
    MachineShell().run(script, program.archive())
    output = subprocess.check_output([tmp_path / "programs" / program.name / "taskd", "--version"], env={}, text=True)
    assert output == f"taskd {VERSION}\n"


def test_machine_with_old_systemd_is_rejected() -> None:
    machine = cast("ManagedMachine", SimpleNamespace(facts=SimpleNamespace(system="Linux", systemd=246)))
    with pytest.raises(MachineFailed, match="systemd 247 or newer"):
        ManagedMachine.check_compatible(machine, Program())


def test_node_add_reads_system_service_settings_as_root(tmp_path: Path) -> None:
    """The invoking user may not have permission to read them."""
    config_path = tmp_path / "taskd.toml"
    config_path.write_text('[node]\ncluster = "lab"\n[network]\nlisten = [":7800"]')

    def as_root(*args: str) -> str:
        return subprocess.check_output([sys.executable, "-m", "taskd", *args, "--config", config_path], text=True)

    settings = _read_local_settings(cast("ManagedMachine", SimpleNamespace(scope="system", taskd=as_root)))
    assert (settings["node.cluster"], settings["worker.task_user"]) == ("lab", "")
    assert settings["network.listen"][0].endswith(":7800")


@pytest.mark.parametrize(("joined_roles", "is_removed"), [([], True), (["worker"], False), (["scheduler"], False)])
def test_node_add_rollback_keeps_service_if_any_role_joined_the_cluster(
    monkeypatch: pytest.MonkeyPatch, joined_roles: list[str], is_removed: bool
) -> None:
    removed_names: set[str] = set()
    monkeypatch.setattr("taskd.install.deploy.add.update_inventory", lambda _, removed: removed_names.update(removed))
    machine = Mock(label="lab2", node_name="lab2", roles=[])
    addition = AddOperation.__new__(AddOperation)  # The constructor needs a cluster.
    addition._fleet = SimpleNamespace(run_on_each=lambda step, machines: list(map(step, machines)))
    addition._nodes = [{"name": "lab2", "roles": joined_roles, "state": "up"}]
    addition._installed = {machine}
    addition._roll_back([machine])
    assert ("lab2" in removed_names) == is_removed
