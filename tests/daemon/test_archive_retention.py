"""Result archives are retained until their space is needed, and deleted archives never reappear. Time is simulated."""

from __future__ import annotations

import os
import shutil
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from taskd.core import events as ev
from taskd.core.tasks.arrays import array_task_id
from taskd.core.tasks.spec import Condition, FilesSpec
from taskd.fileserver.schedulers import Cluster
from taskd.store.base import Query
from tests.support.cluster import free_port
from tests.support.file_nodes import named
from tests.support.lab import DAY_S, RowsOfHost, SimulatedLab, simulated_lab

KIB = 1 << 10


@pytest.fixture
async def lab(tmp_path: Path) -> AsyncIterator[SimulatedLab]:
    async with simulated_lab(tmp_path, [1000 * KIB] * 2) as made:
        yield made


async def result(lab: SimulatedLab, owner: str, size_kib: int) -> str:
    content = os.urandom(size_kib * KIB)
    await lab.run(owner, content)
    return named(content)


def stored(lab: SimulatedLab) -> set[str]:
    """Return the archives on the running schedulers, asserting that all have the same set."""
    first, *others = (set(each.stored()) for each in lab.running)
    assert all(other == first for other in others)
    return first


async def test_a_result_outlives_the_week_and_the_files_that_were_sent(lab: SimulatedLab) -> None:
    sent = await lab.send("ana", b"code")
    unnamed = await lab.send("ana", b"of a refused submission")
    await lab.run("ana", b"model", sent)
    await lab.pass_days(6)
    assert stored(lab) == {sent, unnamed, named(b"model")}
    await lab.pass_days(4)
    assert stored(lab) == {named(b"model")}
    assert (await lab.leader.ask("GET", named(b"model"))).body == b"model"


async def test_the_owner_who_has_most_loses_the_oldest_and_learns_why(lab: SimulatedLab) -> None:
    of_ana = await result(lab, "ana", 100)
    first, second, third = [await result(lab, "bob", 200) for _ in range(3)]
    await lab.pass_days(9)
    new = await result(lab, "cleo", 400)
    await lab.pass_days(2)
    assert stored(lab) == {of_ana, second, third, new}
    assert b"their space was needed" in (await lab.leader.ask("GET", first)).body


async def test_a_clock_that_is_ahead_makes_no_result_old(lab: SimulatedLab) -> None:
    await lab.run("ana", b"model", await lab.send("ana", b"code"))
    lab.world.utc_offset_s += 100 * DAY_S
    for node_id in lab.world.hosts:
        lab.world.post(node_id, ev.ClockRead(lab.world.utc_offset_s))
    await lab.pass_days(3)
    assert (len(stored(lab)), (await lab.leader.files.access.usage()).evictable_bytes) == (2, 0)


async def test_results_are_safe_while_their_sweep_runs_or_a_task_waits_for_them(lab: SimulatedLab) -> None:
    array = lab.world.submit_array(2, owner="ana", files=FilesSpec(fetch=("out",)))
    await lab.finish(array_task_id(array, 1), b"first of the sweep")
    source = await lab.run("ana", b"for the next step")
    (step,) = lab.world.submit(owner="ana", after=(Condition(source),), files=FilesSpec(after_files=True))
    await lab.pass_days(10)
    assert await lab.clean(source) == {named(b"for the next step")}
    assert lab.leader.files.access.store.list_evictable() == []
    await lab.finish(array_task_id(array, 2), b"second")
    lab.world.end(step)
    await lab.pass_days(2)
    assert [it.name for it in lab.leader.files.access.store.list_evictable()] == [named(b"for the next step")]


async def test_a_submission_that_is_being_written_keeps_its_inputs_from_a_clean(lab: SimulatedLab) -> None:
    task = await lab.run("ana", b"model")
    with lab.leader.files.deletion.pins.pin({named(b"model")}):
        assert await lab.clean(task) == {named(b"model")}
    assert await lab.clean(task) == set()


async def test_a_clean_spares_what_another_user_has_too(lab: SimulatedLab) -> None:
    shared = await lab.send("ana", b"code")
    task = await lab.run("ana", b"model", shared, of_bob := await lab.send("bob", b"not submitted yet"))
    await lab.run("bob", b"other model", shared)
    assert await lab.clean(task) == {shared, of_bob}


@pytest.mark.parametrize("age_days", [0, 9])
@pytest.mark.parametrize("away", [1, 2], ids=["leader", "standby"])
async def test_a_clean_also_holds_for_a_scheduler_that_was_away(lab: SimulatedLab, away: int, age_days: int) -> None:
    task = await lab.run("ana", b"confidential")
    await lab.pass_days(age_days)
    lab.world.crash(away)
    await lab.connect()
    await lab.clean(task)
    lab.world.restart(away)
    await lab.connect()
    await lab.pass_days(1)
    assert stored(lab) == set()
    for each in lab.running:
        assert b"taskd clean" in (await each.ask("GET", named(b"confidential"))).body


@pytest.mark.parametrize("away_days", [0, 9])
async def test_an_old_tombstone_does_not_delete_the_same_bytes_of_a_new_task(lab: SimulatedLab, away_days: int) -> None:
    await lab.clean(await lab.run("ana", b"model"))
    await lab.pass_days(1)
    lab.world.crash(2)
    await lab.connect()
    await lab.run("ana", b"model")
    await lab.pass_days(away_days)
    lab.world.restart(2)
    await lab.connect()
    await lab.pass_days(2)
    assert stored(lab) == {named(b"model")}


async def test_an_eviction_proves_nothing_if_a_connected_scheduler_does_not_answer(lab: SimulatedLab) -> None:
    name = await result(lab, "ana", 100)
    await lab.pass_days(9)
    files = lab.leader.files
    files.access.store.evict(*files.access.store.list_evictable())
    assert await files.deletion.find_absent({name}) == {}
    await lab.leader.connect(Cluster(1, (replace(lab.schedulers[1].port, port=free_port()),)))
    assert await files.deletion.find_absent({name}) == {name: None}


async def test_a_new_disk_gets_the_old_results_too(lab: SimulatedLab) -> None:
    name = await result(lab, "ana", 100)
    await lab.pass_days(9)
    shutil.rmtree(lab.schedulers[1].directory)
    await lab.pass_days(1)
    assert stored(lab) == {name}
    assert lab.schedulers[1].files.access.store.sender(name).user == "ana"


async def test_a_small_scheduler_evicts_only_its_own_copy_and_does_not_fetch_it_again(tmp_path: Path) -> None:
    async with simulated_lab(tmp_path, [1000 * KIB, 5000 * KIB]) as lab:
        small, large = lab.schedulers
        old = await result(lab, "ana", 600)
        await lab.pass_days(9)
        await lab.clean(await lab.run("bob", os.urandom(600 * KIB)))
        await lab.pass_days(2)
        assert (set(small.stored()), set(large.stored())) == (set(), {old})
        assert await small.files.deletion.find_absent({old}) == {}
        assert (await small.ask("GET", old)).status == 200
        await lab.pass_days(1)
        assert [each.files.access.store.is_evictable(old) for each in lab.schedulers] == [True, True]


async def test_a_clean_reaches_what_only_a_standby_still_has(tmp_path: Path) -> None:
    async with simulated_lab(tmp_path, [1000 * KIB, 5000 * KIB]) as lab:
        task = await lab.run("ana", os.urandom(600 * KIB))
        await lab.pass_days(9)
        new = await result(lab, "bob", 600)
        assert (await lab.clean(task), stored(lab)) == (set(), {new})


async def test_a_clean_holds_for_a_scheduler_that_has_run_alone_weeks_later(lab: SimulatedLab) -> None:
    """By that scheduler's own clock the task is still recent, so it extends the archive's retention."""
    task = await lab.run("ana", b"confidential")
    lab.world.crash(2)
    await lab.connect()
    await lab.clean(task)
    await lab.pass_days(10)
    await lab.schedulers[1].retention.purge()
    lab.world.restart(2)
    await lab.connect()
    for each in lab.running:
        await each.compare()
        await each.retention.purge()
    assert stored(lab) == set()


async def test_schedulers_that_purge_an_old_result_in_turn_do_not_fetch_it_from_each_other(lab: SimulatedLab) -> None:
    name = await result(lab, "ana", 1)
    await lab.pass_days(9)
    for each in lab.running:
        each.files.access.store.purge(name)
        await each.compare()
    assert stored(lab) == set()


async def test_a_time_of_use_from_a_clock_that_was_ahead_is_corrected(lab: SimulatedLab) -> None:
    path = lab.leader.directory / await result(lab, "ana", 1)
    os.utime(path, (0, lab.world.utc + 365 * DAY_S))
    await lab.leader.retention.purge()
    assert path.stat().st_mtime <= lab.world.utc + 1


async def test_a_released_archive_stays_only_for_an_unfinished_task_or_a_schedule(lab: SimulatedLab) -> None:
    finished, running, nightly = [await lab.send("ana", content) for content in (b"1", b"2", b"3")]
    await lab.run("ana", b"model", finished)
    lab.world.submit(files=FilesSpec((running,)))
    schedule = b'{"since_s":0,"paused":true,"tasks":{"send":["%b"]}}' % nightly.encode()
    lab.world.ask(lambda call: ev.MetadataChangeRequested(call, "schedule", "ana", "job", schedule))
    for name in (finished, running, nightly):
        await lab.leader.ask("DELETE", name)
    await lab.pass_days(1)
    assert stored(lab) == {named(b"model"), running, nightly}


async def test_a_submission_that_comes_and_goes_during_a_clean_keeps_its_inputs(
    lab: SimulatedLab, monkeypatch: pytest.MonkeyPatch
) -> None:
    task = await lab.run("ana", b"model")
    scan = RowsOfHost.scan

    async def scan_during_a_submission(store: RowsOfHost, query: Query) -> object:
        with lab.leader.files.deletion.pins.pin({named(b"model")}):
            return await scan(store, query)

    monkeypatch.setattr(RowsOfHost, "scan", scan_during_a_submission)
    assert await lab.clean(task) == {named(b"model")}


async def test_a_clean_on_another_scheduler_spares_a_task_that_has_ended_since(lab: SimulatedLab) -> None:
    needed = await lab.send("ana", b"code")
    (task,) = lab.world.submit(owner="ana", files=FilesSpec((needed,)))
    unneeded = await result(lab, "ana", 1)
    lab.world.run(10.0)
    for name in (needed, unneeded):
        lab.leader.files.access.store.apply_remote_clean(name, lab.world.utc)
    lab.world.run(10.0)
    lab.world.end(task)
    await lab.leader.retention.purge()
    assert set(lab.leader.stored()) == {needed}
