"""Which task has to end because it fills the disk. That it is ended is tested on a full disk (integration)."""

from __future__ import annotations

import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from taskd.supervisor import disk_guard
from taskd.supervisor.disk_guard import DiskGuard

MIB = 1 << 20


@pytest.fixture
def directories(tmp_path: Path) -> dict[str, str]:
    """Private directories: one with little, one with 20 MiB below it, and one with a link to that."""
    found = {name: f"{tmp_path}/{name}" for name in ("little", "much", "link")}
    for path in found.values():
        os.mkdir(path)
    Path(found["little"], "file").write_bytes(bytes(MIB))
    Path(found["much"], "a/b").mkdir(parents=True)
    Path(found["much"], "a/b/file").write_bytes(bytes(20 * MIB))
    for name in "abc":
        Path(found["link"], name).symlink_to(found["much"])
    return found


def disk_with(monkeypatch: pytest.MonkeyPatch, free_bytes: int) -> None:
    disk = SimpleNamespace(f_blocks=1 << 30, f_frsize=1, f_bavail=free_bytes)
    monkeypatch.setattr(disk_guard.os, "statvfs", lambda _path: disk)


def test_the_largest_directory_is_found_once_the_disk_is_nearly_full(
    directories: dict[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    watch = DiskGuard(str(tmp_path))
    disk_with(monkeypatch, 16 * MIB)
    assert watch.find(directories) == []
    disk_with(monkeypatch, 15 * MIB)
    assert watch.find({}) == []
    ((name, error),) = watch.find(directories)
    assert (name, error.type, error.message.endswith(": 20MiB")) == ("much", "DiskFull", True)
    assert watch.find(directories) == [], "its directory has to be removed first"


def test_no_task_is_ended_for_files_that_others_wrote(
    directories: dict[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk_with(monkeypatch, 0)
    monkeypatch.setattr(disk_guard, "ENTRIES_MAX", 2)  # One of each, of three in the directory with links.
    del directories["much"]
    assert DiskGuard(str(tmp_path)).find(directories) == []
