"""Result archives are retained until their space is needed, and deleted archives never reappear. Time is simulated."""

import os
import shutil
from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

from taskd.core import events as ev
from taskd.core.tasks.arrays import array_task_id
from taskd.core.tasks.spec import Condition, FilesSpec
from taskd.daemon.archive_retention import PURGE_S, SNAPSHOT_PRUNE_S
from taskd.errors import StoreError
from taskd.fileserver.schedulers import Cluster
from taskd.store.base import Query
from tests.support.cluster import free_port
from tests.support.file_nodes import sha256_hex
from tests.support.lab import DAY_S, HostStoreReader, SimulatedLab, simulated_lab

KIB = 1 << 10


@pytest.fixture
async def lab(tmp_path: Path) -> AsyncIterator[SimulatedLab]:
    async with simulated_lab(tmp_path, [1000 * KIB] * 2) as simulation:
        yield simulation


async def store_result(lab: SimulatedLab, owner: str, size_kib: int) -> str:
    content = os.urandom(size_kib * KIB)
    await lab.run(owner, content)
    return sha256_hex(content)


def stored_archives(lab: SimulatedLab) -> set[str]:
    """Return the archives on the running schedulers, asserting that all have the same set."""
    first, *others = (set(scheduler.stored_sizes()) for scheduler in lab.running)
    assert all(other == first for other in others)
    return first


async def test_result_files_outlive_retention_period_but_input_files_do_not(lab: SimulatedLab) -> None:
    sent = await lab.send("ana", b"code")
    unreferenced = await lab.send("ana", b"of a refused submission")
    await lab.run("ana", b"model", sent)
    await lab.advance_days(6)
    assert stored_archives(lab) == {sent, unreferenced, sha256_hex(b"model")}
    await lab.advance_days(4)
    assert stored_archives(lab) == {sha256_hex(b"model")}
    assert (await lab.leader.request("GET", sha256_hex(b"model"))).body == b"model"


async def test_eviction_removes_oldest_result_of_user_using_most_space(lab: SimulatedLab) -> None:
    ana_archive = await store_result(lab, "ana", 100)
    first, second, third = [await store_result(lab, "bob", 200) for _ in range(3)]
    await lab.advance_days(9)
    new = await store_result(lab, "cleo", 400)
    await lab.advance_days(2)
    assert stored_archives(lab) == {ana_archive, second, third, new}
    assert b"their space was needed" in (await lab.leader.request("GET", first)).body


async def test_forward_clock_jump_does_not_make_results_evictable(lab: SimulatedLab) -> None:
    await lab.run("ana", b"model", await lab.send("ana", b"code"))
    lab.world.utc_offset_s += 100 * DAY_S
    for node_id in lab.world.hosts:
        lab.world.post(node_id, ev.ClockRead(lab.world.utc_offset_s))
    await lab.advance_days(3)
    assert (len(stored_archives(lab)), (await lab.leader.files.access.usage()).evictable_bytes) == (2, 0)


async def test_results_of_running_sweep_or_dependency_are_not_evictable(lab: SimulatedLab) -> None:
    array = lab.world.submit_array(2, owner="ana", files=FilesSpec(fetch=("out",)))
    await lab.finish(array_task_id(array, 1), b"first of the sweep")
    source = await lab.run("ana", b"for the next step")
    (step,) = lab.world.submit(owner="ana", after=(Condition(source),), files=FilesSpec(after_files=True))
    await lab.advance_days(10)
    assert await lab.clean(source) == {sha256_hex(b"for the next step")}
    assert lab.leader.files.access.store.list_evictable() == []
    await lab.finish(array_task_id(array, 2), b"second")
    lab.world.exit_task(step)
    await lab.advance_days(2)
    assert [it.name for it in lab.leader.files.access.store.list_evictable()] == [sha256_hex(b"for the next step")]


async def test_taskd_clean_keeps_archive_needed_by_submission_in_progress(lab: SimulatedLab) -> None:
    task = await lab.run("ana", b"model")
    with lab.leader.files.deletion.pins.pin({sha256_hex(b"model")}):
        assert await lab.clean(task) == {sha256_hex(b"model")}
    assert await lab.clean(task) == set()


async def test_taskd_clean_keeps_archives_shared_with_another_user(lab: SimulatedLab) -> None:
    shared = await lab.send("ana", b"code")
    task = await lab.run("ana", b"model", shared, bob_archive := await lab.send("bob", b"not submitted yet"))
    await lab.run("bob", b"other model", shared)
    assert await lab.clean(task) == {shared, bob_archive}


@pytest.mark.parametrize("age_days", [0, 9])
@pytest.mark.parametrize("away", [1, 2], ids=["leader", "standby"])
async def test_taskd_clean_also_deletes_archive_on_scheduler_that_was_offline(
    lab: SimulatedLab, away: int, age_days: int
) -> None:
    task = await lab.run("ana", b"confidential")
    await lab.advance_days(age_days)
    lab.world.crash(away)
    await lab.connect()
    await lab.clean(task)
    lab.world.restart(away)
    await lab.connect()
    await lab.advance_days(1)
    assert stored_archives(lab) == set()
    for scheduler in lab.running:
        assert b"taskd clean" in (await scheduler.request("GET", sha256_hex(b"confidential"))).body


@pytest.mark.parametrize("away_days", [0, 9])
async def test_old_tombstone_does_not_delete_identical_new_result(lab: SimulatedLab, away_days: int) -> None:
    await lab.clean(await lab.run("ana", b"model"))
    await lab.advance_days(1)
    lab.world.crash(2)
    await lab.connect()
    await lab.run("ana", b"model")
    await lab.advance_days(away_days)
    lab.world.restart(2)
    await lab.connect()
    await lab.advance_days(2)
    assert stored_archives(lab) == {sha256_hex(b"model")}


async def test_evicted_archive_is_not_declared_deleted_if_other_scheduler_is_unresponsive(lab: SimulatedLab) -> None:
    name = await store_result(lab, "ana", 100)
    await lab.advance_days(9)
    files = lab.leader.files
    files.access.store.evict(*files.access.store.list_evictable())
    assert await files.deletion.find_absent({name}) == {}
    await lab.leader.connect(Cluster(1, (replace(lab.schedulers[1].port, port=free_port()),)))
    assert await files.deletion.find_absent({name}) == {name: None}


async def test_wiped_standby_also_replicates_results_past_retention_period(lab: SimulatedLab) -> None:
    name = await store_result(lab, "ana", 100)
    await lab.advance_days(9)
    shutil.rmtree(lab.schedulers[1].directory)
    await lab.advance_days(1)
    assert stored_archives(lab) == {name}
    assert lab.schedulers[1].files.access.store.uploader(name).user == "ana"


async def test_scheduler_with_small_disk_evicts_only_its_replica_and_does_not_refetch_it(tmp_path: Path) -> None:
    async with simulated_lab(tmp_path, [1000 * KIB, 5000 * KIB]) as lab:
        small, large = lab.schedulers
        old = await store_result(lab, "ana", 600)
        await lab.advance_days(9)
        await lab.clean(await lab.run("bob", os.urandom(600 * KIB)))
        await lab.advance_days(2)
        assert (set(small.stored_sizes()), set(large.stored_sizes())) == (set(), {old})
        assert await small.files.deletion.find_absent({old}) == {}
        assert (await small.request("GET", old)).status == 200
        await lab.advance_days(1)
        assert [scheduler.files.access.store.is_evictable(old) for scheduler in lab.schedulers] == [True, True]


async def test_taskd_clean_deletes_archive_held_only_by_standby(tmp_path: Path) -> None:
    async with simulated_lab(tmp_path, [1000 * KIB, 5000 * KIB]) as lab:
        task = await lab.run("ana", os.urandom(600 * KIB))
        await lab.advance_days(9)
        new = await store_result(lab, "bob", 600)
        assert (await lab.clean(task), stored_archives(lab)) == (set(), {new})


async def test_taskd_clean_also_deletes_archive_on_scheduler_partitioned_for_days(lab: SimulatedLab) -> None:
    """By that scheduler's own clock the task is still recent, so it extends the archive's retention."""
    task = await lab.run("ana", b"confidential")
    lab.world.crash(2)
    await lab.connect()
    await lab.clean(task)
    await lab.advance_days(10)
    await lab.schedulers[1].retention.purge()
    lab.world.restart(2)
    await lab.connect()
    for scheduler in lab.running:
        await scheduler.compare()
        await scheduler.retention.purge()
    assert stored_archives(lab) == set()


async def test_replication_does_not_restore_result_that_schedulers_purge_one_after_another(lab: SimulatedLab) -> None:
    name = await store_result(lab, "ana", 1)
    await lab.advance_days(9)
    for scheduler in lab.running:
        scheduler.files.access.store.purge(name)
        await scheduler.compare()
    assert stored_archives(lab) == set()


async def test_archive_mtime_in_future_is_reset_to_now(lab: SimulatedLab) -> None:
    path = lab.leader.directory / await store_result(lab, "ana", 1)
    os.utime(path, (0, lab.world.utc + 365 * DAY_S))
    await lab.leader.retention.purge()
    assert path.stat().st_mtime <= lab.world.utc + 1


async def test_deleted_input_archive_is_retained_only_for_unfinished_task_or_schedule(lab: SimulatedLab) -> None:
    finished, running, nightly = [await lab.send("ana", content) for content in (b"1", b"2", b"3")]
    await lab.run("ana", b"model", finished)
    lab.world.submit(files=FilesSpec((running,)))
    schedule = b'{"since_s":0,"paused":true,"tasks":{"send":["%b"]}}' % nightly.encode()
    lab.world.request(lambda call: ev.MetadataChangeRequested(call, "schedule", "ana", "job", schedule))
    for name in (finished, running, nightly):
        await lab.leader.request("DELETE", name)
    await lab.advance_days(1)
    assert stored_archives(lab) == {sha256_hex(b"model"), running, nightly}


async def test_taskd_clean_keeps_archive_pinned_by_submission_during_its_database_scan(
    lab: SimulatedLab, monkeypatch: pytest.MonkeyPatch
) -> None:
    task = await lab.run("ana", b"model")
    scan = HostStoreReader.scan

    async def scan_during_a_submission(store: HostStoreReader, query: Query) -> object:
        with lab.leader.files.deletion.pins.pin({sha256_hex(b"model")}):
            return await scan(store, query)

    monkeypatch.setattr(HostStoreReader, "scan", scan_during_a_submission)
    assert await lab.clean(task) == {sha256_hex(b"model")}


async def test_clean_from_other_scheduler_keeps_input_files_of_task_that_finished_later(lab: SimulatedLab) -> None:
    needed = await lab.send("ana", b"code")
    (task,) = lab.world.submit(owner="ana", files=FilesSpec((needed,)))
    unneeded = await store_result(lab, "ana", 1)
    lab.world.run(10.0)
    for name in (needed, unneeded):
        lab.leader.files.access.store.apply_remote_clean(name, lab.world.utc)
    lab.world.run(10.0)
    lab.world.exit_task(task)
    await lab.leader.retention.purge()
    assert set(lab.leader.stored_sizes()) == {needed}


async def test_purge_is_skipped_but_stays_due_while_state_is_lost(lab, monkeypatch):
    retention = lab.running[0].retention
    monkeypatch.setattr(retention, "purge", AsyncMock())
    assert await retention.purge_once(is_state_lost=lambda: True) == SNAPSHOT_PRUNE_S
    retention.purge.assert_not_called()
    assert await retention.purge_once(is_state_lost=lambda: False) >= PURGE_S
    retention.purge.assert_awaited_once()


@pytest.mark.parametrize("error", [OSError("read-only file system"), StoreError("database is locked")])
async def test_failed_purge_is_tried_again_after_the_full_interval(lab, monkeypatch, error):
    retention = lab.running[0].retention
    monkeypatch.setattr(retention, "purge", AsyncMock(side_effect=error))
    monkeypatch.setattr(retention, "interval_s", lambda default_s: 1.0)  # as with a short `finished_age_max`
    assert await retention.purge_once(is_state_lost=lambda: False) == PURGE_S
