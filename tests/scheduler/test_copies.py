"""How snapshots get from the worker into their task's row, and which one a task resumes from."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from taskd.core import events as ev
from taskd.core.tasks.checkpoints import SnapshotId, after_repairs, is_settled, resume_state
from taskd.core.tasks.spec import (
    Attempt,
    FilesSpec,
    Outcome,
    Record,
    ResumeState,
    SavedSnapshot,
    TaskSpec,
    UsedDirectory,
    decode_record,
    decode_spec,
)
from taskd.daemon.worker.checkpoint import should_prefer_snapshot
from taskd.files.directory_query import LastUse
from taskd.protocol import messages as msg
from taskd.scheduler.leader.placement_rules import REBOOT_S_MAX
from taskd.schema.tasks import UsedDirectoryView
from tests.scheduler.schedulers import cluster
from tests.support.core_world import World, offer

RESUMING = FilesSpec(fetch=("ckpt",), resume=True)
IN_DIRECTORY = msg.AttemptOrigin("directory", "", "")


@pytest.fixture
def world() -> World:
    return World()


def open_key(world: World, task: bytes) -> msg.AttemptKey:
    return world.record(task).attempts[-1].key(task)


def copy_of(attempt: int, number: int, ran_s: float, *, is_final: bool = False) -> msg.DirectorySnapshot:
    return msg.DirectorySnapshot(number, f"{attempt * 100 + number:064}", (), "0" * 64, 1, ran_s, ran_s, is_final)


def report_of(key: msg.AttemptKey, number: int) -> msg.AttemptStarted:
    return msg.AttemptStarted(
        key, 1.0, snapshots=msg.SnapshotStatus(IN_DIRECTORY, copy_of(key.number, number, 60 * number))
    )


def take_copy(world: World, key: msg.AttemptKey, number: int) -> None:
    world.post(11, ev.Progressed([report_of(key, number)], []))
    world.run(0.1)


def named(world: World, task: bytes, scheduler: int = 1) -> list[int]:
    """Return the snapshots that the task's row references, newest first. 203 means the third snapshot of attempt 2."""
    row = world.hosts[scheduler].rows[task]
    return [
        int(kept.snapshot.index)
        for kept in resume_state(task, decode_spec(row.spec), decode_record(row.record)).snapshots
    ]


def cut_power(world: World) -> None:
    world.crash(11)
    world.restart(11)
    world.run(2)


def test_a_repair_counts_until_it_is_copied(world: World) -> None:
    def state() -> ResumeState:
        return resume_state(task, decode_spec(world.hosts[1].rows[task].spec), world.record(task))

    world.cluster()
    old = SavedSnapshot(copy_of(0, 1, 60), 60)
    failed = ResumeState(bytes(16), old, (old,), old, directories=(UsedDirectory("fence", 60, False),), work_s=60)
    (task,) = world.submit(files=FilesSpec(resume=True, inherited=after_repairs(failed, {"fence": 11})))
    assert (state().fallback, state().while_running) == (None, ())
    started = msg.AttemptStarted(open_key(world, task), 1.0, snapshots=msg.SnapshotStatus(IN_DIRECTORY))
    world.post(11, ev.Progressed([started], []))
    world.run(0.1)
    cut_power(world)
    assert (state().required_worker, [it.is_repaired for it in state().directories]) == (11, [True, True])
    take_copy(world, open_key(world, task), 1)
    assert (state().required_worker, state().is_repaired) == (0, False)


def test_the_only_state_is_waited_for_while_its_worker_has_no_gpu_driver(world: World) -> None:
    healthy = replace(offer(), capacity={"cpus": 2000, "gpus": 1000}, labels={"gpu.memory": "24GiB"})
    booting = replace(offer(), capacity={"cpus": 2000, "gpus": 0}, excluded_gpus=1000, excluded_reason="out of order")
    world.cluster(workers=2, offer=healthy)
    world.post(11, ev.OfferChanged(booting))
    world.run(1)
    old = SavedSnapshot(copy_of(0, 1, 60), 60)
    failed = ResumeState(bytes(16), old, (old,), old, directories=(UsedDirectory("fence", 60, False),), work_s=60)
    files = FilesSpec(resume=True, inherited=after_repairs(failed, {"fence": 11}))
    (task,) = world.submit(files=files, resources={"gpus": 1000}, constraints=("gpu.memory>=20GiB",))
    world.run(600)
    assert world.record(task).attempts == []
    world.post(11, ev.OfferChanged(healthy))
    world.run(1)
    assert [attempt.worker for attempt in world.record(task).attempts] == [11]


@pytest.mark.parametrize("is_orderly", [False, True])
@pytest.mark.parametrize("has_new_leader", [False, True])
@pytest.mark.parametrize(("offline_s", "worker"), [(REBOOT_S_MAX - 30, 11), (REBOOT_S_MAX + 30, 12)])
def test_the_only_state_is_waited_for_while_its_worker_reboots(
    world: World, offline_s: float, worker: int, has_new_leader: bool, is_orderly: bool
) -> None:
    world.cluster(workers=2)
    if is_orderly:
        world.post(11, ev.StopRequested(5.0))
        world.settle()
    world.crash(11)
    state = ResumeState(bytes(16), directories=(UsedDirectory("fence", 60, False),), required_worker=11)
    (task,) = world.submit(files=FilesSpec(resume=True, inherited=state))
    if has_new_leader:
        world.crash(1)
        world.restart(1)
    world.run(offline_s)
    world.restart(11)
    world.run(2)
    assert [attempt.worker for attempt in world.record(task).attempts] == [worker]


def test_earlier_copies_stay_until_an_attempt_has_run_for_ten_minutes(world: World) -> None:
    world.cluster()
    (task,) = world.submit(files=RESUMING)
    for number in (1, 2, 3):
        take_copy(world, open_key(world, task), number)
    cut_power(world)
    assert named(world, task) == [103, 102]
    take_copy(world, open_key(world, task), 1)
    assert named(world, task) == [201, 103, 102]
    take_copy(world, open_key(world, task), 10)
    assert named(world, task) == [210, 201]


def test_a_copy_that_was_taken_without_a_leader_reaches_the_next_one(world: World) -> None:
    cluster(world)
    (task,) = world.submit(files=RESUMING)
    key = open_key(world, task)
    take_copy(world, key, 1)
    world.crash(1)
    take_copy(world, key, 2)
    world.run(10)
    assert named(world, task, scheduler=2) == [102, 101]


def test_only_the_open_attempt_reports_copies_and_only_with_its_signature(world: World) -> None:
    world.cluster()
    (task,) = world.submit(files=RESUMING)
    lost = open_key(world, task)
    cut_power(world)
    reports = (report_of(lost, 1), report_of(open_key(world, task).without_signature, 1))
    world.post(1, ev.Received(11, [msg.Started(reports)]), 11)
    world.run(1)
    assert named(world, task) == []


class Chain:
    """Builds the attempt history of one task. Every attempt starts at time 0."""

    def __init__(self) -> None:
        self.record = Record([])

    def run(
        self, ran_s: float, outcome: Outcome, copied_utc: float = 0, origin: msg.AttemptOrigin | None = IN_DIRECTORY
    ) -> ResumeState:
        number = len(self.record.attempts) + 1
        copies = (copy_of(number, 1, copied_utc),) if copied_utc else ()
        if outcome is not Outcome.LOST:
            copies += (copy_of(number, 2, ran_s, is_final=True),)
        attempt = Attempt(number, msg.Term(1, 1, 1), number, 11, 0, 0, ran_s, outcome, snapshots=copies, origin=origin)
        self.record.attempts.append(attempt)
        return resume_state(bytes(16), TaskSpec("command", files=RESUMING), self.record)


def test_an_early_failure_falls_back_on_the_last_copy_of_the_running_program_once() -> None:
    chain = Chain()
    assert chain.run(5000, Outcome.EXIT_NONZERO, copied_utc=4950).fallback is None
    fallback = chain.run(10, Outcome.EXIT_NONZERO).fallback
    assert fallback is not None
    assert int(fallback.snapshot.index) == 101
    from_copy = msg.AttemptOrigin("copy", fallback.snapshot.index, "")
    assert chain.run(100, Outcome.EXIT_NONZERO, 60, from_copy).fallback is None
    assert chain.run(100, Outcome.EXIT_NONZERO, 60).fallback is None
    chain.run(700, Outcome.TIMEOUT, 660)
    assert chain.run(10, Outcome.SIGNAL).fallback is not None


def test_an_attempt_that_is_lost_before_its_start_leaves_the_fallback_as_it_was() -> None:
    chain = Chain()
    chain.run(5000, Outcome.EXIT_NONZERO, copied_utc=4950)
    state = chain.run(10, Outcome.EXIT_NONZERO)
    assert state.fallback is not None
    assert chain.run(0, Outcome.LOST, origin=None) == state


@pytest.mark.parametrize(
    ("copied_utc", "ran_s", "outcome", "is_cancelled"),
    [
        pytest.param(1000, 10, Outcome.EXIT_NONZERO, False, id="the snapshot is too old"),
        pytest.param(4950, 600, Outcome.EXIT_NONZERO, False, id="the failure is late"),
        pytest.param(4950, 10, Outcome.TIMEOUT, False, id="timeout"),
        pytest.param(4950, 10, Outcome.OOM, False, id="memory"),
        pytest.param(4950, 10, Outcome.SIGNAL, True, id="cancel"),
    ],
)
def test_no_other_end_falls_back(copied_utc: float, ran_s: float, outcome: Outcome, is_cancelled: bool) -> None:
    chain = Chain()
    chain.run(5000, Outcome.TIMEOUT, copied_utc)
    chain.record.cancel_requested = is_cancelled
    assert chain.run(ran_s, outcome).fallback is None


def test_the_uncopied_work_of_a_lost_attempt_counts() -> None:
    chain = Chain()
    assert chain.run(36_000, Outcome.LOST, copied_utc=60).required_worker == 11
    assert chain.run(30, Outcome.LOST, origin=msg.AttemptOrigin("directory", "", "", 35_000)).required_worker == 11
    assert chain.run(30, Outcome.EXIT_NONZERO).fallback is None


@pytest.mark.parametrize(
    ("uncopied_s", "is_lost", "has_booted", "is_clean", "is_replaced"),
    [
        (900, True, True, False, True),
        (901, True, True, False, False),
        (9, True, False, False, False),
        (9, True, True, True, False),
        (9, False, True, False, False),
    ],
)
def test_only_after_a_power_cut_a_recent_copy_wins(
    uncopied_s: int, is_lost: bool, has_booted: bool, is_clean: bool, is_replaced: bool
) -> None:
    use = LastUse(uncopied_s, has_booted, is_clean=is_clean)
    assert should_prefer_snapshot(UsedDirectoryView("", 0, is_lost), use) == is_replaced


def test_a_result_may_still_be_needed_if_its_attempt_is_lost_or_unknown() -> None:
    task = bytes(16)
    lost = Attempt(1, msg.Term(1, 1, 1), 1, 11, 1.0, outcome=Outcome.LOST)
    later = Attempt(2, msg.Term(1, 1, 1), 2, 12, 2.0)
    later.snapshots = (msg.DirectorySnapshot(1, "index", (), "output", 1, 1.0, 1000.0, is_final=False),)
    result = SnapshotId(task.hex(), lost.key(task).fence, 0)
    assert not is_settled(result, [lost, later])
    assert not is_settled(result, [later])
    assert is_settled(result, [replace(lost, outcome=Outcome.OK), later])
