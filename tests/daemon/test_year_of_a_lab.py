"""Simulates fourteen months of a lab whose file store fills up.

Ana runs few tasks and is away for six weeks. Bob produces large results every day and cleans some of them. Cleo runs
many small tasks and one three-week sweep. The standby is down for a month. The retention guarantees are checked after
each day.
"""

from __future__ import annotations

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
from tests.support.file_nodes import named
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
STANDBY_AWAY = range(70, 100)


class LabYear:
    """The daily workload and the retention guarantees that apply to it."""

    def __init__(self, lab: SimulatedLab) -> None:
        self.lab = lab
        self.of_ana: dict[bytes, tuple[int, str]] = {}  # task ID -> (day, result archive)
        self._random = Random(1)
        self._array = b""
        self._of_bob: list[tuple[bytes, str]] = []
        self._safe_until: dict[str, int] = {}  # archive -> last day of guaranteed retention
        self._cleaned: set[str] = set()
        self._had: list[set[bytes | str]] = [set(), set()]  # task IDs and archives, per scheduler
        self._lost: list[set[bytes | str]] = [set(), set()]

    async def live(self) -> None:
        for day in range(DAYS):
            if day in (STANDBY_AWAY.start, STANDBY_AWAY.stop):
                (self.lab.world.crash if day in STANDBY_AWAY else self.lab.world.restart)(2)
                await self.lab.connect()
            await self._work(day)
            self._check_returns()
            await self.lab.pass_days(1)
            self._check_returns()
            self._check_files(day)
            self._check_rows(day)

    async def _work(self, day: int) -> None:
        world = self.lab.world
        if day % 10 == 9 and day not in ABSENCE:
            task, name = await self._run("ana", 10 * KIB, day)
            self.of_ana[task] = day, name
        self._of_bob.append(await self._run("bob", self._random.randint(50 * KIB, LARGEST_BYTES), day))
        if day % 5 == 0:
            task, name = self._random.choice(self._of_bob[-12:])
            await self.lab.clean(task)
            self._cleaned.add(name)
        for task in world.submit(2, owner="cleo"):
            world.end(task, took_s=100.0)
        for task in world.submit(3, "http", owner="cleo"):
            world.end(task)
        if day == SWEEP.start:
            self._array = world.submit_array(
                len(SWEEP), max_concurrent=1, owner="cleo", files=FilesSpec(fetch=("out",))
            )
        if day in SWEEP:
            entry = array_task_id(self._array, SWEEP.index(day) + 1)
            self._safe_until[await self.lab.finish(entry, self._random.randbytes(90 * KIB))] = SWEEP[-1] + 6

    async def _run(self, owner: str, size: int, day: int) -> tuple[bytes, str]:
        content = self._random.randbytes(size)
        sent = await self.lab.send(owner, self._random.randbytes(KIB))
        task = await self.lab.run(owner, content, sent)
        self._safe_until[named(content)] = day + 6
        return task, named(content)

    def _check_returns(self) -> None:
        for scheduler, had, lost in zip(self.lab.schedulers, self._had, self._lost, strict=True):
            has = {*scheduler.rows, *scheduler.stored()}
            assert lost.isdisjoint(has), "something deleted has come back"
            lost.update(had - has)
            had.update(has)

    def _check_files(self, day: int) -> None:
        safe = {name for name, last_day in self._safe_until.items() if day <= last_day} - self._cleaned
        of_ana = {name for made, name in self.of_ana.values() if day - made < 365}
        for scheduler in self.lab.running:
            stored = scheduler.stored()
            assert safe <= set(os.listdir(scheduler.directory)), "a result is not safe for long enough"
            assert self._cleaned.isdisjoint(stored), "something deleted is still there"
            assert sum(stored.values()) + FILE_OVERHEAD_BYTES * len(stored) <= STORE_BYTES
        stored = self.lab.leader.stored()
        assert of_ana <= stored.keys(), "the owner with the least usage lost a result"
        if day in range(SWEEP.stop, STANDBY_AWAY.stop):
            assert sum(stored.values()) > 0.8 * STORE_BYTES, "results were deleted although there was room"

    def _check_rows(self, day: int) -> None:
        rows = self.lab.leader.rows
        assert all(scheduler.rows.keys() == rows.keys() for scheduler in self.lab.running)
        # A row counts toward the limit after a week and is purged a week later. An absent scheduler delays reviews by
        # another week.
        assert max(Counter(row.owner for row in rows.values()).values()) <= ROWS_MAX + 23 * DAILY_ROWS_MAX
        for task, (made, _) in self.of_ana.items():
            assert task in rows or day - made >= 365
            assert task not in rows or day - made <= 380


async def live_a_year(home: Path) -> LabYear:
    async with simulated_lab(home, [STORE_BYTES] * 2, SchedulerSettings(history_rows_max=ROWS_MAX)) as lab:
        year = LabYear(lab)
        await year.live()
        return year


async def test_a_year_keeps_all_promises(tmp_path: Path) -> None:
    year = await live_a_year(tmp_path)
    leader = year.lab.leader
    assert len(leader.files.access.store.tombstones.times("evicted")) > 200
    assert {name for task, (made, name) in year.of_ana.items() if made < DAYS - 385}.isdisjoint(leader.stored())
    assert len(leader.core.ages.stamps.commits) < 220


async def _nothing(*arguments: object) -> None:
    pass


@pytest.mark.parametrize(
    ("owner", "method", "replacement", "complaint"),
    [
        pytest.param(Tombstones, "get", lambda *_: None, "something deleted", id="forgets its deletions"),
        pytest.param(ArchiveStore, "retire", lambda *_: None, "no room", id="counts old results"),
        pytest.param(HeldTasks, "add_unexpired_sweeps", _nothing, "not safe", id="ages the entries of open sweeps"),
    ],
)
async def test_a_year_detects_mutants(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, owner: type, method: str, replacement: object, complaint: str
) -> None:
    monkeypatch.setattr(owner, method, replacement)
    with pytest.raises(AssertionError, match=complaint):
        await live_a_year(tmp_path)
