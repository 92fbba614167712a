"""How snapshots get from the worker into their task's row, and which one a task resumes from."""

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
from tests.support.core_simulation import CoreSimulation, offer

RESUMING = FilesSpec(fetch=("ckpt",), resume=True)
IN_DIRECTORY = msg.AttemptOrigin("directory", "", "")


@pytest.fixture
def simulation() -> CoreSimulation:
    return CoreSimulation()


def active_attempt_key(simulation: CoreSimulation, task: bytes) -> msg.AttemptKey:
    return simulation.record(task).attempts[-1].key(task)


def make_snapshot(attempt: int, number: int, ran_s: float, *, is_final: bool = False) -> msg.DirectorySnapshot:
    return msg.DirectorySnapshot(number, f"{attempt * 100 + number:064}", (), "0" * 64, 1, ran_s, ran_s, is_final)


def report_of(key: msg.AttemptKey, number: int) -> msg.AttemptStarted:
    return msg.AttemptStarted(
        key, 1.0, snapshots=msg.SnapshotStatus(IN_DIRECTORY, make_snapshot(key.number, number, 60 * number))
    )


def take_snapshot(simulation: CoreSimulation, key: msg.AttemptKey, number: int) -> None:
    simulation.post(11, ev.Progressed([report_of(key, number)], []))
    simulation.run(0.1)


def referenced_snapshots(simulation: CoreSimulation, task: bytes, scheduler: int = 1) -> list[int]:
    """Return the snapshots that the task's row references, newest first. 203 means the third snapshot of attempt 2."""
    row = simulation.hosts[scheduler].rows[task]
    return [
        int(kept.snapshot.index)
        for kept in resume_state(task, decode_spec(row.spec), decode_record(row.record)).snapshots
    ]


def cut_power(simulation: CoreSimulation) -> None:
    simulation.crash(11)
    simulation.restart(11)
    simulation.run(2)


def test_task_is_pinned_to_worker_with_its_repaired_directory_until_next_snapshot(simulation: CoreSimulation) -> None:
    def state() -> ResumeState:
        return resume_state(task, decode_spec(simulation.hosts[1].rows[task].spec), simulation.record(task))

    simulation.cluster()
    old = SavedSnapshot(make_snapshot(0, 1, 60), 60)
    failed = ResumeState(bytes(16), old, (old,), old, directories=(UsedDirectory("fence", 60, False),), work_s=60)
    (task,) = simulation.submit(files=FilesSpec(resume=True, inherited=after_repairs(failed, {"fence": 11})))
    assert (state().fallback, state().while_running) == (None, ())
    started = msg.AttemptStarted(active_attempt_key(simulation, task), 1.0, snapshots=msg.SnapshotStatus(IN_DIRECTORY))
    simulation.post(11, ev.Progressed([started], []))
    simulation.run(0.1)
    cut_power(simulation)
    assert (state().required_worker, [it.is_repaired for it in state().directories]) == (11, [True, True])
    take_snapshot(simulation, active_attempt_key(simulation, task), 1)
    assert (state().required_worker, state().is_repaired) == (0, False)


def test_task_waits_for_worker_holding_its_only_checkpoint_while_gpu_is_unavailable(simulation: CoreSimulation) -> None:
    healthy = replace(offer(), capacity={"cpus": 2000, "gpus": 1000}, labels={"gpu.memory": "24GiB"})
    booting = replace(offer(), capacity={"cpus": 2000, "gpus": 0}, excluded_gpus=1000, excluded_reason="out of order")
    simulation.cluster(workers=2, offer=healthy)
    simulation.post(11, ev.OfferChanged(booting))
    simulation.run(1)
    old = SavedSnapshot(make_snapshot(0, 1, 60), 60)
    failed = ResumeState(bytes(16), old, (old,), old, directories=(UsedDirectory("fence", 60, False),), work_s=60)
    files = FilesSpec(resume=True, inherited=after_repairs(failed, {"fence": 11}))
    (task,) = simulation.submit(files=files, resources={"gpus": 1000}, constraints=("gpu.memory>=20GiB",))
    simulation.run(600)
    assert simulation.record(task).attempts == []
    simulation.post(11, ev.OfferChanged(healthy))
    simulation.run(1)
    assert [attempt.worker for attempt in simulation.record(task).attempts] == [11]


@pytest.mark.parametrize("is_orderly", [False, True])
@pytest.mark.parametrize("has_new_leader", [False, True])
@pytest.mark.parametrize(("offline_s", "worker"), [(REBOOT_S_MAX - 30, 11), (REBOOT_S_MAX + 30, 12)])
def test_task_waits_for_worker_holding_its_only_checkpoint_to_reboot(
    simulation: CoreSimulation, offline_s: float, worker: int, has_new_leader: bool, is_orderly: bool
) -> None:
    simulation.cluster(workers=2)
    if is_orderly:
        simulation.post(11, ev.StopRequested(5.0))
        simulation.settle()
    simulation.crash(11)
    state = ResumeState(bytes(16), directories=(UsedDirectory("fence", 60, False),), required_worker=11)
    (task,) = simulation.submit(files=FilesSpec(resume=True, inherited=state))
    if has_new_leader:
        simulation.crash(1)
        simulation.restart(1)
    simulation.run(offline_s)
    simulation.restart(11)
    simulation.run(2)
    assert [attempt.worker for attempt in simulation.record(task).attempts] == [worker]


def test_earlier_snapshots_are_retained_until_attempt_runs_ten_minutes(simulation: CoreSimulation) -> None:
    simulation.cluster()
    (task,) = simulation.submit(files=RESUMING)
    for number in (1, 2, 3):
        take_snapshot(simulation, active_attempt_key(simulation, task), number)
    cut_power(simulation)
    assert referenced_snapshots(simulation, task) == [103, 102]
    take_snapshot(simulation, active_attempt_key(simulation, task), 1)
    assert referenced_snapshots(simulation, task) == [201, 103, 102]
    take_snapshot(simulation, active_attempt_key(simulation, task), 10)
    assert referenced_snapshots(simulation, task) == [210, 201]


def test_snapshot_taken_without_leader_reaches_next_leader(simulation: CoreSimulation) -> None:
    cluster(simulation)
    (task,) = simulation.submit(files=RESUMING)
    key = active_attempt_key(simulation, task)
    take_snapshot(simulation, key, 1)
    simulation.crash(1)
    take_snapshot(simulation, key, 2)
    simulation.run(10)
    assert referenced_snapshots(simulation, task, scheduler=2) == [102, 101]


def test_snapshot_report_is_ignored_unless_attempt_is_active_and_signed(simulation: CoreSimulation) -> None:
    simulation.cluster()
    (task,) = simulation.submit(files=RESUMING)
    lost = active_attempt_key(simulation, task)
    cut_power(simulation)
    reports = (report_of(lost, 1), report_of(active_attempt_key(simulation, task).without_signature, 1))
    simulation.post(1, ev.Received(11, [msg.Started(reports)]), 11)
    simulation.run(1)
    assert referenced_snapshots(simulation, task) == []


class AttemptChain:
    """Builds the attempt history of one task. Every attempt starts at time 0."""

    def __init__(self) -> None:
        self.record = Record([])

    def run(
        self, ran_s: float, outcome: Outcome, snapshot_utc: float = 0, origin: msg.AttemptOrigin | None = IN_DIRECTORY
    ) -> ResumeState:
        number = len(self.record.attempts) + 1
        snapshots = (make_snapshot(number, 1, snapshot_utc),) if snapshot_utc else ()
        if outcome is not Outcome.LOST:
            snapshots += (make_snapshot(number, 2, ran_s, is_final=True),)
        attempt = Attempt(
            number, msg.Term(1, 1, 1), number, 11, 0, 0, ran_s, outcome, snapshots=snapshots, origin=origin
        )
        self.record.attempts.append(attempt)
        return resume_state(bytes(16), TaskSpec("command", files=RESUMING), self.record)


def test_failure_soon_after_resume_falls_back_to_last_periodic_snapshot_once() -> None:
    chain = AttemptChain()
    assert chain.run(5000, Outcome.EXIT_NONZERO, snapshot_utc=4950).fallback is None
    fallback = chain.run(10, Outcome.EXIT_NONZERO).fallback
    assert fallback is not None
    assert int(fallback.snapshot.index) == 101
    from_snapshot = msg.AttemptOrigin("copy", fallback.snapshot.index, "")
    assert chain.run(100, Outcome.EXIT_NONZERO, 60, from_snapshot).fallback is None
    assert chain.run(100, Outcome.EXIT_NONZERO, 60).fallback is None
    chain.run(700, Outcome.TIMEOUT, 660)
    assert chain.run(10, Outcome.SIGNAL).fallback is not None


def test_attempt_lost_before_start_does_not_change_fallback_snapshot() -> None:
    chain = AttemptChain()
    chain.run(5000, Outcome.EXIT_NONZERO, snapshot_utc=4950)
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
def test_no_fallback_to_periodic_snapshot_if_too_old_or_after_late_failure_timeout_oom_or_cancel(
    copied_utc: float, ran_s: float, outcome: Outcome, is_cancelled: bool
) -> None:
    chain = AttemptChain()
    chain.run(5000, Outcome.TIMEOUT, copied_utc)
    chain.record.cancel_requested = is_cancelled
    assert chain.run(ran_s, outcome).fallback is None


def test_unsnapshotted_work_of_lost_attempt_pins_task_to_its_worker() -> None:
    chain = AttemptChain()
    assert chain.run(36_000, Outcome.LOST, snapshot_utc=60).required_worker == 11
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
def test_recent_snapshot_is_preferred_over_local_directory_only_after_power_loss(
    uncopied_s: int, is_lost: bool, has_booted: bool, is_clean: bool, is_replaced: bool
) -> None:
    use = LastUse(uncopied_s, has_booted, is_clean=is_clean)
    assert should_prefer_snapshot(UsedDirectoryView("", 0, is_lost), use) == is_replaced


def test_result_snapshot_is_not_final_while_its_attempt_is_lost_or_unknown() -> None:
    task = bytes(16)
    lost = Attempt(1, msg.Term(1, 1, 1), 1, 11, 1.0, outcome=Outcome.LOST)
    later = Attempt(2, msg.Term(1, 1, 1), 2, 12, 2.0)
    later.snapshots = (msg.DirectorySnapshot(1, "index", (), "output", 1, 1.0, 1000.0, is_final=False),)
    result = SnapshotId(task.hex(), lost.key(task).fence, 0)
    assert not is_settled(result, [lost, later])
    assert not is_settled(result, [later])
    assert is_settled(result, [replace(lost, outcome=Outcome.OK), later])
