"""Findings of `taskd doctor` on a fake filesystem root."""

import os
import pwd
from collections.abc import Iterator
from pathlib import Path

import pytest

from taskd.cli.commands.doctor_machine import Finding, _check_state_dir, check_shared_memory
from taskd.cli.commands.doctor_service import check_installation
from taskd.config.settings import Config, NodeSection
from taskd.install.installed import user_service
from taskd.install.unit_files import CONFIG, KEY, system_unit, user_unit, user_unit_text
from taskd.transport.tls import SchedulerKey
from taskd.util.system import paths
from tests.support.runner_harness import USER, needs_root, traversable_directory


def test_doctor_warns_if_logind_removes_shared_memory(tmp_path: Path) -> None:
    assert list(check_shared_memory(tmp_path)) == [], "there is no logind"
    (tmp_path / "run/systemd/users").mkdir(parents=True)
    drop_ins = tmp_path / "etc/systemd/logind.conf.d"
    drop_ins.mkdir(parents=True)
    (tmp_path / "etc/systemd/logind.conf").write_text("[Login]\n#RemoveIPC=no\n")
    (finding,) = check_shared_memory(tmp_path)
    assert "RemoveIPC=no" in finding.advice
    (drop_ins / "taskd.conf").write_text("[Login]\nRemoveIPC=no\n")
    assert list(check_shared_memory(tmp_path)) == []


@needs_root
@pytest.mark.parametrize(("name", "text"), [("closed", "is private"), ("closed/state", "is not accessible")])
def test_doctor_checks_state_dir_of_another_user(monkeypatch: pytest.MonkeyPatch, name: str, text: str) -> None:
    monkeypatch.setattr("taskd.cli.commands.doctor_machine.is_in_memory", lambda path: False)
    with traversable_directory() as directory:
        (directory / "closed").mkdir(mode=0o700)
        os.seteuid(pwd.getpwnam(USER).pw_uid)
        try:
            assert text in _check_state_dir(Config(NodeSection(state_dir=str(directory / name)))).text
        finally:
            os.seteuid(0)


@pytest.fixture
def machine(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Fake filesystem root with the system service installed but not running."""
    monkeypatch.setattr(
        "taskd.cli.commands.doctor_machine._check_discovery", lambda settings: Finding("ok", "discovery", "")
    )
    with traversable_directory() as root:
        for directory in ("etc/systemd/system/multi-user.target.wants", "etc/taskd", "var/lib"):
            (root / directory).mkdir(parents=True)
        (root / "etc/systemd/system/multi-user.target.wants" / system_unit("worker")).symlink_to("../taskd@.service")
        (root / "var/lib/taskd").mkdir(mode=0o700)
        SchedulerKey.generate().save(root / KEY)
        (root / CONFIG).write_text(f'[node]\nkey_file = "{root / KEY}"\n[worker]\nslot = 4\n')
        yield root


def findings_for(root: Path) -> dict[str, Finding]:
    return {finding.subject: finding for finding in check_installation("", is_system=None, root=root)}


@needs_root
def test_doctor_as_root_finds_cluster_key_despite_invalid_config(machine: Path) -> None:
    findings = findings_for(machine)
    assert (findings["settings"].level, findings["key"].level) == ("fail", "ok")


@needs_root
def test_doctor_as_non_root_reports_config_error_and_suggests_sudo(machine: Path) -> None:
    findings_for(machine)  # Import the modules first, because the other user may be unable to read them.
    os.seteuid(pwd.getpwnam(USER).pw_uid)
    try:
        findings = findings_for(machine)
    finally:
        os.seteuid(0)
    assert "slot: there is no such key" in findings["settings"].text
    assert "sudo taskd doctor" in findings["service"].advice
    assert "key" not in findings


def test_user_service_state_dir_is_read_from_systemd_unit(tmp_path: Path) -> None:
    directories = paths.BaseDirectories(str(tmp_path / "taskd"), "/usual", "/run")
    assert user_service(directories) is None
    host = paths.host_name()
    (wants := tmp_path / "systemd/user/default.target.wants").mkdir(parents=True)
    (wants / user_unit(host, "worker")).symlink_to("template")
    for state in ("/var/tmp/state", '/with "a" 100% $pace'):
        (wants.parent / user_unit(host, "")).write_text(user_unit_text(["taskd"], host, tmp_path, Path(state)))
        assert user_service(directories) == directories._replace(state=state)
