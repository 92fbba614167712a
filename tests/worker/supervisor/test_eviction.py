"""How directories are measured, and what the supervisor lists and removes for an eviction."""

import os
import subprocess
import sys
from pathlib import Path
from typing import Any, cast

import msgspec
import pytest

from taskd.files.directory_query import DirectoryId
from taskd.files.eviction import Rank
from taskd.files.leftover_files import KNOWN_FILES_RECORD, DiskUsage, KnownFiles, survey
from taskd.files.staging import Staging
from taskd.worker.supervisor.messages import TaskNeeds
from taskd.worker.supervisor.scratch_directories import ScratchDirectories, scratch_name
from taskd.worker.supervisor.users import TaskIdentity
from taskd.worker.supervisor.workdirs import Workdirs


def test_input_archive_listed_repeatedly_counts_once_toward_required_disk_space(tmp_path: Path) -> None:
    disk = os.statvfs(tmp_path)
    staging = Staging(cast(Any, None), str(tmp_path), {}, lambda size: None)
    with open(tmp_path / "archive", "wb") as archive:
        archive.truncate(disk.f_bavail * disk.f_frsize // 10)
        staging.require_space([archive.fileno()] * 17)
    assert staging.free_bytes_needed == 0


def test_hard_linked_file_counts_once_toward_disk_usage(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(os.urandom(100_000))
    os.link(tmp_path / "file", tmp_path / "link")
    assert survey(str(tmp_path), KnownFiles()).usage.size_bytes < 200_000


def test_scan_after_task_exit_makes_scratch_directories_accessible_only_to_owner(tmp_path: Path) -> None:
    (hidden := tmp_path / "work/hidden").mkdir(parents=True)
    (hidden / "file").write_text("1")
    hidden.chmod(0)
    tmp_path.chmod(0o777)
    assert survey(str(tmp_path), KnownFiles(), has_exited=True).leftover == {"hidden/file": 1}
    assert [path.stat().st_mode & 0o777 for path in (tmp_path, hidden)] == [0o700, 0o500]


def test_oversized_known_files_manifest_in_scratch_directory_is_ignored(tmp_path: Path) -> None:
    with open(tmp_path / KNOWN_FILES_RECORD, "wb") as sparse:
        sparse.truncate(1 << 40)
    assert KnownFiles.load(str(tmp_path)) == KnownFiles()


def directories_in(parent: Path) -> ScratchDirectories:
    no_helpers = cast(Any, None)  # Empty directories need none.
    return ScratchDirectories(no_helpers, Workdirs(no_helpers, f"{parent}/tasks"), f"{parent}/tasks")


def keep(directories: ScratchDirectories, fence: str, *, is_unsaved: bool = False) -> str:
    name = scratch_name(DirectoryId("ann", "scheduler", fence))
    directories.create(name, TaskIdentity.current())
    directories.retain(name, DiskUsage(5, 1), 1.0, is_unsaved=is_unsaved)
    return name


def ranks_after_crash(parent: Path) -> dict[str, Rank]:
    return {item.name: item.rank for item in directories_in(parent).list_items()}


def test_scratch_directory_sizes_and_eviction_priorities_survive_supervisor_restart(tmp_path: Path) -> None:
    first = directories_in(tmp_path)
    keep(first, "1")
    keep(first, "2", is_unsaved=True)
    first.save_index()
    assert [item.rank for item in first.list_items()] == [Rank.RESULT, Rank.UNSAVED]
    assert set(directories_in(tmp_path).list_items()) == set(first.list_items())


def test_scratch_directory_needed_by_assigned_task_is_marked_in_use(tmp_path: Path) -> None:
    directories = directories_in(tmp_path)
    keep(directories, "1")
    keep(directories, "2")
    needs = [TaskNeeds("ann", "scheduler", "1", ()), TaskNeeds("bob", "scheduler", "2", ())]
    assert [item.is_in_use for item in directories.list_items(needs)] == [True, False]


def test_directory_protected_after_listing_is_not_evicted_and_stays_protected_on_restart(tmp_path: Path) -> None:
    directories = directories_in(tmp_path)
    name = keep(directories, "1")
    directories.save_index()
    listed = directories.list_items()
    directories.protect([name])
    directories.evict(listed)
    assert ranks_after_crash(tmp_path) == {name: Rank.UNSAVED}


@pytest.mark.parametrize("has_restarted", [False, True])
@pytest.mark.parametrize("origin", ["directory", "snapshot", "snapshot after eviction"])
def test_directory_of_retry_is_unsaved_after_crash(tmp_path: Path, origin: str, has_restarted: bool) -> None:
    directories = directories_in(tmp_path)
    retried, other = keep(directories, "1"), keep(directories, "2")
    directories.save_index()
    if origin == "snapshot after eviction":
        directories.remove(retried)
    if has_restarted:
        directories = directories_in(tmp_path)

    directories.acquire(retried)
    if origin != "directory":
        directories.create(retried, TaskIdentity.current())
    directories.on_command_started(retried)

    ranks = ranks_after_crash(tmp_path)
    assert (ranks[retried], ranks[other]) == (Rank.UNSAVED, Rank.RESULT)


def test_directory_of_retry_is_unsaved_after_crash_if_index_cannot_be_written(tmp_path: Path) -> None:
    directories = directories_in(tmp_path)
    name = keep(directories, "1")
    directories.save_index()
    (tmp_path / "tasks.new").mkdir()
    directories.acquire(name)
    assert ranks_after_crash(tmp_path) == {name: Rank.UNSAVED}


def test_directory_being_read_stays_evictable_after_crash(tmp_path: Path) -> None:
    directories = directories_in(tmp_path)
    name = keep(directories, "1")
    directories.save_index()
    directories.acquire(name, is_read_only=True)
    assert ranks_after_crash(tmp_path) == {name: Rank.RESULT}


@pytest.mark.parametrize(("has_started", "rank"), [(False, Rank.UNSAVED), (True, Rank.RESULT)])
def test_displaced_directory_stays_protected_until_later_attempt_has_started(
    tmp_path: Path, has_started: bool, rank: Rank
) -> None:
    first_attempt, second_attempt = (scratch_name(DirectoryId("ann", "scheduler", fence)) for fence in "12")
    directories = directories_in(tmp_path)
    name = keep(directories, "chain", is_unsaved=True)
    directories.holders.set_holder(name, first_attempt, "1")
    directories.create(name, TaskIdentity.current())
    if has_started:
        directories.holders.set_holder(name, second_attempt, "2")
    directories.save_index()

    restarted = directories_in(tmp_path)
    restarted.create(name, TaskIdentity.current())
    assert {item.name: item.rank for item in restarted.list_items()}[first_attempt] == rank


def test_directory_used_after_being_listed_for_eviction_is_not_evicted(tmp_path: Path) -> None:
    directories = directories_in(tmp_path)
    idle, entered, changed = (keep(directories, fence) for fence in "123")
    listed = directories.list_items()
    directories.acquire(entered)
    directories.retain(changed, DiskUsage(), 1.0)
    directories.evict(listed)
    assert [directories.state(name) for name in (idle, entered, changed)] == ["gone", "in_use", "kept"]


@pytest.mark.parametrize("has_other_format", [False, True])
def test_scratch_directory_missing_from_index_is_assumed_to_hold_unsaved_results(
    tmp_path: Path, has_other_format: bool
) -> None:
    name = keep(directories_in(tmp_path), "1")
    if has_other_format:
        index = {"clock_s": 9.0, "kept": {name: ["ann", [5, 1], 1.0, 9.0, True]}}
        (tmp_path / "tasks.index").write_bytes(msgspec.msgpack.encode(index))
    assert [item.rank for item in directories_in(tmp_path).list_items()] == [Rank.UNSAVED]


STOPS_FIRST_HELPER = """
import os, signal
from taskd.util.ipc.loop import Loop
from taskd.worker.supervisor.children import ChildProcesses
from taskd.worker.supervisor.workdirs import Workdirs

def check():
    workdirs.retry_removals()
    loop.call_later(0.01, check if workdirs.being_removed else loop.stop)

is_first = True
os.register_at_fork(after_in_child=lambda: is_first and signal.raise_signal(signal.SIGSTOP))
loop = Loop()
workdirs = Workdirs(ChildProcesses(loop), "tasks")
is_first = False
check()
loop.run()
"""


def test_directory_removal_completes_when_helper_process_gets_sigstop(tmp_path: Path) -> None:
    (tmp_path / "tasks/1/work").mkdir(parents=True)
    subprocess.run([sys.executable, "-c", STOPS_FIRST_HELPER], cwd=tmp_path, check=True, timeout=30)
    assert not (tmp_path / "tasks/1").exists()
