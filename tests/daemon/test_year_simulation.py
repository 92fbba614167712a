"""Simulates fourteen months of a lab whose file store fills up.

Ana runs few tasks and is away for six weeks. Bob produces large results every day and cleans some of them. Cleo runs
many small tasks and one three-week sweep. The standby is down for a month. The retention guarantees are checked after
each day.
"""

import os
from collections import Counter
from pathlib import Path
from random import Random

import pytest

from taskd.core.settings import SchedulerSettings
from taskd.core.tasks.arrays import array_task_id
from taskd.core.tasks.spec import FilesSpec
from taskd.daemon.archive_references import HeldTasks
from taskd.fileserver.blob_store import FILE_OVERHEAD_BYTES, ArchiveStore
from taskd.fileserver.tombstones import Tombstones
from tests.support.file_nodes import sha256_hex
from tests.support.lab import SimulatedLab, simulated_lab

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

KIB = 1 << 10
STORE_BYTES = 4000 * KIB
LARGEST_BYTES = 100 * KIB
ROWS_MAX = 150
DAILY_ROWS_MAX = 9
DAYS = 425
ABSENCE = range(20, 62)
SWEEP = range(45, 66)
STANDBY_DOWNTIME = range(70, 100)


class LabYear:
    """The daily workload and the retention guarantees that apply to it."""

    def __init__(self, lab: SimulatedLab) -> None:
        self.lab = lab
        self.ana_results: dict[bytes, tuple[int, str]] = {}  # task ID -> (day, result archive)
        self._random = Random(1)
        self._array = b""
        self._bob_results: list[tuple[bytes, str]] = []
        self._safe_until: dict[str, int] = {}  # archive -> last day of guaranteed retention
        self._cleaned: set[str] = set()
        self._ever_stored: list[set[bytes | str]] = [set(), set()]  # task IDs and archives, per scheduler
        self._deleted: list[set[bytes | str]] = [set(), set()]

    async def simulate(self) -> None:
        for day in range(DAYS):
            if day in (STANDBY_DOWNTIME.start, STANDBY_DOWNTIME.stop):
                (self.lab.world.crash if day in STANDBY_DOWNTIME else self.lab.world.restart)(2)
                await self.lab.connect()
            await self._run_workload(day)
            self._check_no_resurrection()
            await self.lab.advance_days(1)
            self._check_no_resurrection()
            self._check_files(day)
            self._check_rows(day)

    async def _run_workload(self, day: int) -> None:
        sim = self.lab.world
        if day % 10 == 9 and day not in ABSENCE:
            task, name = await self._run("ana", 10 * KIB, day)
            self.ana_results[task] = day, name
        self._bob_results.append(await self._run("bob", self._random.randint(50 * KIB, LARGEST_BYTES), day))
        if day % 5 == 0:
            task, name = self._random.choice(self._bob_results[-12:])
            await self.lab.clean(task)
            self._cleaned.add(name)
        for task in sim.submit(2, owner="cleo"):
            sim.exit_task(task, took_s=100.0)
        for task in sim.submit(3, "http", owner="cleo"):
            sim.exit_task(task)
        if day == SWEEP.start:
            self._array = sim.submit_array(len(SWEEP), max_concurrent=1, owner="cleo", files=FilesSpec(fetch=("out",)))
        if day in SWEEP:
            array_task = array_task_id(self._array, SWEEP.index(day) + 1)
            self._safe_until[await self.lab.finish(array_task, self._random.randbytes(90 * KIB))] = SWEEP[-1] + 6

    async def _run(self, owner: str, size: int, day: int) -> tuple[bytes, str]:
        content = self._random.randbytes(size)
        sent = await self.lab.send(owner, self._random.randbytes(KIB))
        task = await self.lab.run(owner, content, sent)
        self._safe_until[sha256_hex(content)] = day + 6
        return task, sha256_hex(content)

    def _check_no_resurrection(self) -> None:
        for scheduler, ever_stored, deleted in zip(self.lab.schedulers, self._ever_stored, self._deleted, strict=True):
            current = {*scheduler.rows, *scheduler.stored_sizes()}
            assert deleted.isdisjoint(current), "something deleted has come back"
            deleted.update(ever_stored - current)
            ever_stored.update(current)

    def _check_files(self, day: int) -> None:
        safe = {name for name, last_day in self._safe_until.items() if day <= last_day} - self._cleaned
        ana_results = {name for created_day, name in self.ana_results.values() if day - created_day < 365}
        for scheduler in self.lab.running:
            stored = scheduler.stored_sizes()
            assert safe <= set(os.listdir(scheduler.directory)), "a result is not safe for long enough"
            assert self._cleaned.isdisjoint(stored), "something deleted is still there"
            assert sum(stored.values()) + FILE_OVERHEAD_BYTES * len(stored) <= STORE_BYTES
        stored = self.lab.leader.stored_sizes()
        assert ana_results <= stored.keys(), "the owner with the least usage lost a result"
        if day in range(SWEEP.stop, STANDBY_DOWNTIME.stop):
            assert sum(stored.values()) > 0.8 * STORE_BYTES, "results were deleted although there was free space"

    def _check_rows(self, day: int) -> None:
        rows = self.lab.leader.rows
        assert all(scheduler.rows.keys() == rows.keys() for scheduler in self.lab.running)
        # A row counts toward the limit after a week and is purged a week later. An absent scheduler delays reviews by
        # another week.
        assert max(Counter(row.owner for row in rows.values()).values()) <= ROWS_MAX + 23 * DAILY_ROWS_MAX
        for task, (created_day, _) in self.ana_results.items():
            assert task in rows or day - created_day >= 365
            assert task not in rows or day - created_day <= 380


async def simulate_year(home: Path) -> LabYear:
    async with simulated_lab(home, [STORE_BYTES] * 2, SchedulerSettings(history_rows_max=ROWS_MAX)) as lab:
        year = LabYear(lab)
        await year.simulate()
        return year


async def test_file_and_task_history_retention_guarantees_hold_for_simulated_year(tmp_path: Path) -> None:
    year = await simulate_year(tmp_path)
    leader = year.lab.leader
    assert len(leader.files.access.store.tombstones.times("evicted")) > 200
    assert {name for task, (created_day, name) in year.ana_results.items() if created_day < DAYS - 385}.isdisjoint(
        leader.stored_sizes()
    )
    assert len(leader.core.ages.stamps.commits) < 220


async def _noop(*arguments: object) -> None:
    pass


@pytest.mark.parametrize(
    ("owner", "method", "replacement", "complaint"),
    [
        pytest.param(Tombstones, "get", lambda *_: None, "something deleted", id="ignores tombstones"),
        pytest.param(ArchiveStore, "retire", lambda *_: None, "not enough space", id="never makes results evictable"),
        pytest.param(HeldTasks, "add_unexpired_sweeps", _noop, "not safe", id="expires results of unfinished sweeps"),
    ],
)
async def test_simulation_detects_injected_retention_bugs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, owner: type, method: str, replacement: object, complaint: str
) -> None:
    monkeypatch.setattr(owner, method, replacement)
    with pytest.raises(AssertionError, match=complaint):
        await simulate_year(tmp_path)
