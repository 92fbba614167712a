"""Which task the disk guard picks to kill for filling the disk. Integration tests cover the kill itself."""

from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from taskd.worker.supervisor import disk_guard
from taskd.worker.supervisor.disk_guard import DiskGuard

MIB = 1 << 20


class SmallDisk:
    """A fake 1 GiB disk with scratch directories, and a guard that does not pause between checks."""

    def __init__(self, path: Path, monkeypatch: pytest.MonkeyPatch, free_mib: int) -> None:
        self.free_mib = free_mib
        self.directories: dict[str, str] = {}
        self.scheduler_directory = str(path)
        self._path = path
        monkeypatch.setattr(disk_guard.os, "statvfs", self._status)
        monkeypatch.setattr(disk_guard, "COOLDOWN_S", 0.0)
        self._guard = DiskGuard(str(path))

    def _status(self, _path: str) -> SimpleNamespace:
        return SimpleNamespace(f_blocks=1024, f_frsize=MIB, f_bavail=self.free_mib, f_files=0, f_favail=0)

    def write(self, task: str, size_mib: int) -> None:
        self.directories[task] = str(self._path / task)
        path = self._path / task / "a/b/file"
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("ab") as file:
            file.write(bytes(size_mib * MIB))
        self.free_mib -= size_mib

    def offenders(self) -> list[str]:
        directories = {name: [path] for name, path in self.directories.items()}
        return [name for name, _ in self._guard.find_runaway(directories, self.scheduler_directory)]


@pytest.mark.parametrize("scheduler_directory", ["/no/scheduler", "/proc"], ids=["none", "on another disk"])
def test_no_task_is_killed_unless_scheduler_shares_the_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, scheduler_directory: str
) -> None:
    disk = SmallDisk(tmp_path, monkeypatch, free_mib=30)
    disk.scheduler_directory = scheduler_directory
    disk.write("much", 30)
    assert disk.offenders() == []


def test_task_filling_disk_quickly_is_killed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    disk = SmallDisk(tmp_path, monkeypatch, free_mib=30)
    disk.write("little", 1)
    disk.write("much", 20)
    for name in "xyz":
        (tmp_path / "little" / name).symlink_to(tmp_path / "much")
    assert disk.offenders() == ["much"]


def test_task_slowly_filling_disk_is_killed_instead_of_larger_stable_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = SmallDisk(tmp_path, monkeypatch, free_mib=80)
    disk.write("large", 45)
    while not (offenders := disk.offenders()) and disk.free_mib:
        disk.write("growing", 1)
    assert offenders == ["growing"]
    assert 0 < disk.free_mib < 16


@pytest.mark.parametrize("written_mib", [22, 23, 30, 40])
def test_task_that_writes_during_disk_usage_scan_is_still_killed_for_filling_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, written_mib: int
) -> None:
    disk = SmallDisk(tmp_path, monkeypatch, free_mib=100)
    disk.write("fast", 54)
    file_sizes = disk_guard.file_sizes

    def write_first(path: str) -> Iterator[int]:
        monkeypatch.setattr(disk_guard, "file_sizes", file_sizes)
        disk.write("fast", written_mib)
        return file_sizes(path)

    monkeypatch.setattr(disk_guard, "file_sizes", write_first)
    assert disk.offenders() == []
    disk.write("fast", disk.free_mib)
    assert disk.offenders() == ["fast"]


def test_writes_during_disk_usage_scan_do_not_get_task_blamed_for_full_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = SmallDisk(tmp_path, monkeypatch, free_mib=200)
    disk.write("innocent", 1)
    disk.free_mib = 80
    file_sizes = disk_guard.file_sizes

    def write_afterwards(path: str) -> Iterator[int]:
        monkeypatch.setattr(disk_guard, "file_sizes", file_sizes)
        yield from file_sizes(path)
        disk.write("innocent", 30)

    monkeypatch.setattr(disk_guard, "file_sizes", write_afterwards)
    assert disk.offenders() == []
    disk.free_mib = 0  # Another program has taken the other 50 MiB.
    assert disk.offenders() == []


def test_task_is_not_blamed_when_disk_is_freed_and_then_refilled_by_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = SmallDisk(tmp_path, monkeypatch, free_mib=40)
    disk.write("innocent", 1)
    disk.free_mib = 1000
    file_sizes = disk_guard.file_sizes

    def fill_first(path: str) -> Iterator[int]:
        monkeypatch.setattr(disk_guard, "file_sizes", file_sizes)
        disk.free_mib = 30
        return file_sizes(path)

    monkeypatch.setattr(disk_guard, "file_sizes", fill_first)
    assert disk.offenders() == []
    disk.write("innocent", 30)
    assert disk.offenders() == []


@pytest.mark.parametrize("free_mib", [64, 100, 1000])
def test_no_task_is_killed_for_files_that_others_wrote(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, free_mib: int
) -> None:
    disk = SmallDisk(tmp_path, monkeypatch, free_mib)
    disk.write("innocent", 40)
    assert disk.offenders() == []
    disk.write("innocent", 1)
    disk.free_mib = 0  # Another task has filled its HOME.
    assert disk.offenders() == []
    assert disk.offenders() == []
