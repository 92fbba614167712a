"""Which kept directories go when a bound is exceeded, and what a new supervisor knows of the others."""

from __future__ import annotations

import os
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
from hypothesis import given
from hypothesis import strategies as st

from taskd.files.directory_query import DirectoryId
from taskd.files.left_files import RECORD, DiskUsage, KnownFiles, survey
from taskd.files.staging import Staging
from taskd.supervisor import private_directories
from taskd.supervisor.eviction import KeptDirectory, evict
from taskd.supervisor.private_directories import PrivateDirectories, name_of
from taskd.supervisor.users import TaskIdentity
from taskd.supervisor.workdirs import Workdirs

KEPT = {
    "bob's oldest": KeptDirectory("bob", DiskUsage(50, 900), ran_s=1, kept_at=0),
    "long run": KeptDirectory("ann", DiskUsage(40, 1), ran_s=9000, kept_at=1),
    "medium run": KeptDirectory("ann", DiskUsage(40, 1), ran_s=60, kept_at=2),
    "short run": KeptDirectory("ann", DiskUsage(40, 1), ran_s=2, kept_at=3),
}
AMOUNTS = st.integers(0, 99)
USAGES = st.builds(DiskUsage, AMOUNTS, AMOUNTS)
NAMES = st.sampled_from("abcdefgh")
DIRECTORIES = st.dictionaries(NAMES, st.builds(KeptDirectory, st.sampled_from("xyz"), USAGES, AMOUNTS, AMOUNTS))


def test_the_owner_who_has_most_gives_first() -> None:
    assert evict(KEPT, (), DiskUsage(size_bytes=81), 0) == ["long run", "medium run", "bob's oldest"]
    assert evict(KEPT, (), DiskUsage(inodes=1), 0) == ["bob's oldest"]
    assert evict(KEPT, (), DiskUsage(), 2) == ["short run", "medium run"]
    assert evict(KEPT, ["long run"], DiskUsage(size_bytes=1), 1) == ["medium run"]


@given(DIRECTORIES, st.sets(NAMES), USAGES, st.integers(0, 3))
def test_enough_goes_and_nothing_in_use(
    kept: dict[str, KeptDirectory], in_use: set[str], missing: DiskUsage, surplus: int
) -> None:
    def is_enough(names: list[str]) -> bool:
        freed = [sum(kept[name].usage[place] for name in names) for place in (0, 1)]
        return freed[0] >= missing.size_bytes and freed[1] >= missing.inodes and len(names) >= surplus

    chosen = evict(kept, in_use, missing, surplus)
    assert in_use.isdisjoint(chosen)
    assert is_enough(chosen) or sorted(chosen) == sorted(kept.keys() - in_use)
    assert not (chosen and is_enough(chosen[:-1]))


def test_an_archive_that_is_named_many_times_needs_its_space_once(tmp_path: Path) -> None:
    disk = os.statvfs(tmp_path)
    staging = Staging(cast(Any, None), str(tmp_path), {}, lambda size: None)
    with open(tmp_path / "archive", "wb") as archive:
        archive.truncate(disk.f_bavail * disk.f_frsize // 10)
        staging.require_space([archive.fileno()] * 17)
    assert staging.free_bytes_needed == 0


def test_a_file_with_many_names_takes_its_space_once(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(os.urandom(100_000))
    os.link(tmp_path / "file", tmp_path / "link")
    assert survey(str(tmp_path), KnownFiles()).usage.size_bytes < 200_000


def test_the_end_of_a_command_opens_its_directories_to_their_owner_only(tmp_path: Path) -> None:
    (hidden := tmp_path / "work/hidden").mkdir(parents=True)
    (hidden / "file").write_text("1")
    hidden.chmod(0)
    tmp_path.chmod(0o777)
    assert survey(str(tmp_path), KnownFiles(), has_ended=True).left == {"hidden/file": 1}
    assert [path.stat().st_mode & 0o777 for path in (tmp_path, hidden)] == [0o700, 0o500]


def test_a_huge_record_is_not_read(tmp_path: Path) -> None:
    with open(tmp_path / RECORD, "wb") as sparse:
        sparse.truncate(1 << 40)
    assert KnownFiles.load(str(tmp_path)) == KnownFiles()


class Clock:
    now = 1000.0

    def monotonic(self) -> float:
        return self.now


def test_ages_count_the_time_in_which_supervisors_ran(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def start() -> PrivateDirectories:
        no_helpers = cast(Any, None)  # Empty directories need none.
        return PrivateDirectories(no_helpers, Workdirs(no_helpers, f"{tmp_path}/tasks"), f"{tmp_path}/tasks")

    monkeypatch.setattr(private_directories, "time", clock := Clock())
    first = start()
    idle, entered = (name_of(DirectoryId("ann", "scheduler", fence)) for fence in "12")
    for name in (idle, entered):
        first.make(name, TaskIdentity.own())
        first.keep(name, DiskUsage(), 1.0)
    clock.now += 40
    first.save()
    clock.now = 5.0  # after a reboot
    second = start()
    second.acquire(entered)
    second.expire(60)
    assert second.state(idle) == "kept"
    clock.now += 21
    second.expire(60)
    assert (second.state(idle), second.state(entered)) == ("gone", "in_use")


@pytest.mark.parametrize(("free_afterwards", "was_full"), [(30, True), (45, False)])
def test_a_removal_does_not_hide_that_the_disk_was_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, free_afterwards: int, was_full: bool
) -> None:
    no_helpers = cast(Any, None)
    directories = PrivateDirectories(no_helpers, Workdirs(no_helpers, f"{tmp_path}/tasks"), f"{tmp_path}/tasks")
    disk = SimpleNamespace(f_frsize=1 << 30, f_blocks=200, f_bavail=15, f_bfree=15, f_files=0, f_favail=0)
    monkeypatch.setattr(os, "statvfs", lambda path: disk)
    monkeypatch.setattr(private_directories, "time", clock := Clock())
    directories.keep("large", DiskUsage(30 << 30, 1), 1.0)
    directories.trim()
    disk.f_bavail = disk.f_bfree = free_afterwards
    assert directories.were_in_the_way() == was_full
    clock.now += private_directories.FULL_DISK_S
    assert not directories.were_in_the_way()


def test_an_only_state_goes_last_and_only_from_a_full_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def left_with(free_blocks: int) -> list[str]:
        disk.f_bavail = free_blocks
        directories.trim(free_bytes_needed=30 << 30)
        return [name for name in names if directories.state(name) == "kept"]

    no_helpers = cast(Any, None)
    directories = PrivateDirectories(no_helpers, Workdirs(no_helpers, f"{tmp_path}/tasks"), f"{tmp_path}/tasks")
    disk = SimpleNamespace(f_frsize=1 << 30, f_blocks=800, f_bfree=40, f_files=0, f_favail=0)
    monkeypatch.setattr(os, "statvfs", lambda path: disk)
    names = ["ann-old state", "ann-new state", "ann-other"]
    for name in names:
        directories.make(name, TaskIdentity.own())
        directories.keep(name, DiskUsage(40 << 30, 1), 1.0, is_only_state="state" in name)
    assert left_with(30) == names
    assert left_with(0) == names[:2]
    assert left_with(1) == names[:2]
    assert left_with(0) == ["ann-new state"]
