"""Disk pressure detection, and how much space the supervisor requests after a task fails on a full disk."""

from unittest.mock import Mock

import pytest

from taskd.files.eviction import DiskState
from taskd.files.leftover_files import NO_USAGE, DiskUsage
from taskd.worker.supervisor import disk_space
from taskd.worker.supervisor.messages import FreeSpaceRequest, FreeSpaceResponse

MIB = 1 << 20
FULL = DiskState(device=1, total=DiskUsage(200 * MIB), free=NO_USAGE)


@pytest.mark.parametrize(("had_mib", "wanted_mib"), [(40, [120]), (60, [160]), (80, [160]), (170, [])])
def test_space_freed_for_retry_after_full_disk_spares_a_quarter_of_other_tasks_files(
    had_mib: int, wanted_mib: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The task wrote 40 MiB. Other tasks used the rest of the space that was free when it started."""
    monkeypatch.setattr(disk_space, "measure_disk", lambda path: FULL)
    requests: list[FreeSpaceRequest] = []
    monitor = disk_space.DiskSpaceMonitor(Mock(), "tasks", "cache", requests.append)
    monitor.on_response(FreeSpaceResponse(call=0, removable=FULL.total))
    assert monitor.free_space_for_retry(
        "ann", DiskUsage(had_mib * MIB), FULL, since=0.0, task_usage=DiskUsage(40 * MIB)
    )
    assert [request.need.size_bytes // MIB for request in requests] == wanted_mib


@pytest.mark.parametrize(
    ("total_mib", "free_mib", "has_pressure"),
    [
        (1000, [51, 49, 51, 59, 60, 51], [False, True, True, True, False, False]),
        (1 << 20, [1024, 1023, 1200, 1300], [False, True, True, False]),
    ],
)
def test_disk_pressure_has_hysteresis(
    total_mib: int, free_mib: list[int], has_pressure: list[bool], monkeypatch: pytest.MonkeyPatch
) -> None:
    disks = (DiskState(1, DiskUsage(total_mib * MIB), DiskUsage(mib * MIB)) for mib in [total_mib, *free_mib])
    monkeypatch.setattr(disk_space, "measure_disk", lambda path: next(disks))
    monitor = disk_space.DiskSpaceMonitor(Mock(), "tasks", "cache", Mock())
    for expected in has_pressure:
        monitor.on_response(FreeSpaceResponse(call=0, removable=NO_USAGE))
        assert monitor.has_pressure == expected


@pytest.mark.parametrize(("removable_mib", "has_pressure"), [(11, True), (12, False)])
def test_no_disk_pressure_while_evicting_files_can_free_enough_space(
    removable_mib: int, has_pressure: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(disk_space, "measure_disk", lambda path: FULL)
    monitor = disk_space.DiskSpaceMonitor(Mock(), "tasks", "cache", Mock())
    monitor.on_response(FreeSpaceResponse(call=0, removable=DiskUsage(removable_mib * MIB)))
    assert monitor.has_pressure == has_pressure
