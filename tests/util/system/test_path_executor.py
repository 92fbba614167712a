"""File system calls on a hung disk."""

import asyncio
import threading

import pytest

from taskd.errors import DiskUnresponsive
from taskd.util.system import path_executor
from taskd.util.system.path_executor import PathExecutor


async def test_hung_file_system_call_is_reported_as_disk_problem_until_it_returns(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    disk = PathExecutor("/nfs/secrets", "no task starts")
    recovered = asyncio.Event()
    disk.on_recovered = recovered.set
    started = threading.Event()
    unblocked = threading.Event()
    skipped: list[None] = []

    first = asyncio.create_task(disk.run(lambda: (started.set(), unblocked.wait())))
    await asyncio.to_thread(started.wait)
    with monkeypatch.context() as patch:
        patch.setattr(path_executor, "HANG_TIMEOUT_S", 0.01)
        with pytest.raises(
            DiskUnresponsive, match="no task starts, because the disk of /nfs/secrets is not responding"
        ):
            await disk.run(lambda: skipped.append(None))
    assert [problem.kind for problem in disk.problems()] == ["disk"]

    unblocked.set()
    await asyncio.gather(first, recovered.wait())
    assert disk.problems() == []
    with pytest.raises(ZeroDivisionError):
        await disk.run(lambda: 1 / 0)
    assert skipped == [], "a timed-out call must not run later"
