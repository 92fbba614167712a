"""What `taskd doctor` finds on a machine that has been made up."""

from __future__ import annotations

import os
import pwd
from pathlib import Path

import pytest

from taskd.cli.commands.doctor_machine import _state, shared_memory
from taskd.config.settings import Config, NodeSection
from tests.runner.stage import USER, needs_root, open_directory


def test_the_doctor_warns_if_logout_removes_the_memory_of_tasks(tmp_path: Path) -> None:
    assert list(shared_memory(tmp_path)) == [], "there is no logind"
    (tmp_path / "run/systemd/users").mkdir(parents=True)
    parts = tmp_path / "etc/systemd/logind.conf.d"
    parts.mkdir(parents=True)
    (tmp_path / "etc/systemd/logind.conf").write_text("[Login]\n#RemoveIPC=no\n")
    (found,) = shared_memory(tmp_path)
    assert "RemoveIPC=no" in found.advice
    (parts / "taskd.conf").write_text("[Login]\nRemoveIPC=no\n")
    assert list(shared_memory(tmp_path)) == []


@needs_root
@pytest.mark.parametrize(("name", "text"), [("closed", "is private"), ("closed/state", "cannot be reached")])
def test_the_doctor_looks_at_the_state_of_another_user(monkeypatch: pytest.MonkeyPatch, name: str, text: str) -> None:
    monkeypatch.setattr("taskd.cli.commands.doctor_machine.is_in_memory", lambda path: False)
    with open_directory() as directory:
        (directory / "closed").mkdir(mode=0o700)
        os.seteuid(pwd.getpwnam(USER).pw_uid)
        try:
            assert text in _state(Config(NodeSection(state_dir=str(directory / name)))).text
        finally:
            os.seteuid(0)
