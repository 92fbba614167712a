"""What `taskd doctor` finds on a machine that has been made up."""

from __future__ import annotations

from pathlib import Path

from taskd.cli.commands.doctor_machine import shared_memory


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
