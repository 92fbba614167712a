"""Per-owner quotas: one owner exhausting a limited resource does not lock out other owners or administrators."""

from typing import Any

import msgspec
import pytest

from taskd.core import events as ev
from taskd.core.tasks.arrays import array_id
from taskd.core.tasks.backlog import Backlog
from taskd.core.tasks.demand import measure_demand
from taskd.core.tasks.job_numbers import SLURM_JOB
from taskd.core.tasks.schedule import Schedule
from taskd.core.tasks.scheduling_class import SchedulingClass
from taskd.core.tasks.spec import ArraySpec, Condition, TaskSpec, encode
from taskd.errors import DiskFull, Overloaded
from taskd.protocol import messages as msg
from taskd.scheduler.disk import metadata
from taskd.scheduler.election import candidate
from taskd.scheduler.leader import admission, schedules
from taskd.scheduler.leader.leader import Leader
from taskd.scheduler.leader.worker_registry import KnownWorker
from taskd.scheduler.replication import page_sender
from tests.scheduler.schedulers import cluster
from tests.support.core_simulation import CoreSimulation

LATER_S = 1e10


def try_submit(simulation: CoreSimulation, owner: str, *, is_admin: bool = False, **options: Any) -> bool:
    """Submit one task and return whether the leader accepted it."""
    spec = TaskSpec("command", argv=("true",), owner=owner, submitted_s=simulation.utc, **options)
    task_id = simulation.fresh_id() if spec.array is None else array_id(simulation.fresh_id(), simulation.fresh_id())
    tasks = [ev.NewTask(task_id, spec, encode(spec))]
    reply = simulation.request(lambda call: ev.Submitted(call, tasks, may_use_reserve=is_admin))
    assert reply == [] or isinstance(reply, Overloaded)
    return reply == []


def submit_until_rejected(simulation: CoreSimulation, owner: str, **options: Any) -> int:
    """Submit tasks until one is rejected, and return the number accepted."""
    return next(number for number in range(1000) if not try_submit(simulation, owner, **options))


def restart(simulation: CoreSimulation) -> None:
    simulation.crash(1)
    simulation.restart(1)
    simulation.run(1.0)


def try_set_schedule(simulation: CoreSimulation, owner: str, name: str, cron: str = "0 0 1 1 *") -> bool:
    """Set a schedule, or remove it if `cron` is empty, and return whether the leader accepted the change."""
    value = msgspec.json.encode(Schedule(int(simulation.utc), msgspec.Raw(b"{}"), cron)) if cron else b""
    return not isinstance(
        simulation.request(lambda call: ev.MetadataChangeRequested(call, "schedule", owner, name, value)), DiskFull
    )


# -- Tasks -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("options", [{}, {"not_before_utc": LATER_S}], ids=["queued", "delayed"])
def test_owner_may_queue_half_of_capacity_not_used_by_other_owners(options: dict[str, Any]) -> None:
    simulation = cluster(CoreSimulation(), 1, 0, queued_max=40)
    assert submit_until_rejected(simulation, "bob", **options) == 18
    restart(simulation)
    assert not try_submit(simulation, "bob")
    assert submit_until_rejected(simulation, "alice") == 9
    simulation.cancel(*simulation.hosts[1].rows)
    assert submit_until_rejected(simulation, "alice") == 18


def test_spoofed_owners_cannot_use_queue_capacity_reserved_for_admins() -> None:
    simulation = cluster(CoreSimulation(), 1, 0, queued_max=40)
    assert sum(submit_until_rejected(simulation, f"invented{number}", origin="worker") for number in range(10)) == 36
    assert submit_until_rejected(simulation, "root", is_admin=True) == 4


def test_array_tasks_count_against_owner_quota() -> None:
    simulation = cluster(CoreSimulation(), 1, 0, queued_max=40)
    for owner in ("bob", "alice"):
        assert try_submit(simulation, owner, array=ArraySpec(((1, 1000),)))
        simulation.run(1.0)
    assert [simulation.scheduler.task_cache.counts.count_for_owner(owner) for owner in ("bob", "alice")] == [18, 9]


def test_delayed_arrays_count_against_array_quota(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission, "ARRAYS_MAX", 10)
    simulation = cluster(CoreSimulation(), 1, 0)
    later = {"array": ArraySpec(((1, 2),)), "not_before_utc": LATER_S}
    assert submit_until_rejected(simulation, "bob", **later) == 5
    restart(simulation)
    assert (submit_until_rejected(simulation, "bob", **later), submit_until_rejected(simulation, "alice", **later)) == (
        0,
        2,
    )


@pytest.mark.parametrize("state", ["queued", "delayed", "waiting"])
def test_scheduling_classes_have_per_owner_quota(state: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission, "CLASSES_MAX", 20)
    simulation = cluster(CoreSimulation(), 1, 0)
    (first,) = simulation.submit(owner="bob")
    options: Any = {"queued": {}, "delayed": {"not_before_utc": LATER_S}, "waiting": {"after": (Condition(first),)}}[
        state
    ]
    accepted = [try_submit(simulation, "bob", constraints=(f"rack={number}",), **options) for number in range(10)]
    assert accepted == [True] * 8 + [False] * 2
    restart(simulation)
    assert not try_submit(simulation, "bob", constraints=("rack=new",))
    assert try_submit(simulation, "bob", constraints=("rack=0",)), (
        "more tasks of an existing scheduling class are accepted"
    )
    assert try_submit(simulation, "alice", constraints=("rack=new",))
    simulation.cancel(*simulation.hosts[1].rows)
    assert not simulation.scheduler.task_cache.counts.scheduling_classes


def test_task_with_many_constraints_uses_more_of_scheduling_class_quota(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission, "CLASSES_MAX", 100)
    simulation = cluster(CoreSimulation(), 1, 0)
    long = tuple(f"rack{number}={'x' * 200}" for number in range(20))
    assert sum(try_submit(simulation, "bob", constraints=long, queue=f"q{number}") for number in range(5)) == 2
    restart(simulation)
    assert not try_submit(simulation, "bob", constraints=long)
    simulation.cancel(*simulation.hosts[1].rows)
    assert simulation.scheduler.task_cache.counts.weight == 0


def test_new_leader_loads_scheduling_classes_in_small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(candidate, "GROUPS_PER_TICK", 2)
    simulation = cluster(CoreSimulation(), 1, 0)
    for number in range(7):
        assert try_submit(simulation, "bob", queue=f"q{number}")
    loaded: list[int] = []
    load = Leader.load

    def counted(self: Leader, backlog: Backlog, now: float) -> None:
        loaded.append(len(backlog.ready))
        load(self, backlog, now)

    monkeypatch.setattr(Leader, "load", counted)
    restart(simulation)
    assert max(loaded) == 2
    assert len(simulation.scheduler.task_cache.counts.scheduling_classes) == 7


def test_placement_skips_unsatisfiable_tasks_until_matching_worker_joins(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    simulation = cluster(CoreSimulation(), 1, 1)
    unsatisfiable = [simulation.submit(owner="bob", constraints=(f"rack={number}",))[0] for number in range(20)]
    checked_owners: set[str] = set()
    could_run = KnownWorker.could_run

    def counted(worker: KnownWorker, scheduling_class: SchedulingClass) -> bool:
        checked_owners.add(scheduling_class.owner)
        return could_run(worker, scheduling_class)

    monkeypatch.setattr(KnownWorker, "could_run", counted)
    simulation.exit_task(simulation.submit(owner="alice")[0])
    assert checked_owners == {"alice"}
    simulation.add(12, "worker", offer=msg.Offer(1, {}, {"rack": "7"}, ("command",)))
    assert simulation.workers_of(unsatisfiable[7]) == [12]
    simulation.cancel(*unsatisfiable)
    assert not any(simulation.scheduler.task_cache.queue.parked.values())


def test_concurrency_limit_names_have_per_owner_quota(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission, "LIMITS_MAX", 10)
    simulation = cluster(CoreSimulation(), 1, 0)
    assert sum(try_submit(simulation, "bob", limits={f"x{number}": 1}) for number in range(10)) == 5
    assert try_submit(simulation, "alice", limits={"matlab": 1})


# -- Tasks that are admitted before they are accepted ------------------------------------------------------------------


def try_submit_part(simulation: CoreSimulation, specs: list[TaskSpec], later: list[TaskSpec]) -> bool:
    """Submit one part of list 1 and return whether the leader accepted it."""
    tasks = [ev.NewTask(simulation.fresh_id(), spec, encode(spec)) for spec in specs]
    rest = measure_demand("bob", later) if later else None
    return not isinstance(simulation.request(lambda call: ev.Submitted(call, tasks, rest, list_id=1)), Overloaded)


DEFAULT_SPEC = TaskSpec("command", owner="bob")
OVER_QUOTA = {
    "tasks": [DEFAULT_SPEC] * 50,
    "shapes": [TaskSpec("command", owner="bob", queue=f"q{number}") for number in range(10)],
    "arrays": [TaskSpec("command", owner="bob", array=ArraySpec(((1, 2),)))] * 10,
}


@pytest.mark.parametrize("later", OVER_QUOTA.values(), ids=OVER_QUOTA)
def test_over_quota_batch_submission_is_rejected_at_first_chunk_and_reserves_nothing(
    later: list[TaskSpec], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(admission, "CLASSES_MAX", 20)
    monkeypatch.setattr(admission, "ARRAYS_MAX", 20)
    simulation = cluster(CoreSimulation(), 1, 0, queued_max=40)
    assert not try_submit_part(simulation, [DEFAULT_SPEC], later)
    assert submit_until_rejected(simulation, "alice") == 18


def test_quota_is_reserved_for_later_chunks_of_batch_submission(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission, "CLASSES_MAX", 20)
    simulation = cluster(CoreSimulation(), 1, 0)
    later = OVER_QUOTA["shapes"][:8]
    assert try_submit_part(simulation, [DEFAULT_SPEC], later)
    assert sum(try_submit(simulation, f"invented{number}") for number in range(20)) == 9
    assert try_submit_part(simulation, later, [])
    assert len(simulation.scheduler.task_cache.counts.scheduling_classes) == 18


def test_aborted_batch_submission_releases_reserved_queue_capacity() -> None:
    simulation = cluster(CoreSimulation(), 1, 0, queued_max=40)
    assert try_submit_part(simulation, [DEFAULT_SPEC], [DEFAULT_SPEC] * 17)
    assert not try_submit(simulation, "bob")
    simulation.post(1, ev.ListEnded(1))
    assert submit_until_rejected(simulation, "bob") == 17


def test_concurrent_retries_cannot_use_queue_capacity_reserved_for_admins() -> None:
    simulation = cluster(CoreSimulation(), 1, 0, queued_max=40)
    (old,) = simulation.submit()
    simulation.cancel(old)
    for call in range(700, 705):
        spec = TaskSpec("command", owner=f"invented{call}", retry_of=old)
        simulation.post(
            1, ev.Submitted(call, [ev.NewTask(simulation.fresh_id(), spec, encode(spec)) for _ in range(9)])
        )
    simulation.holds_reads = True
    simulation.settle()
    simulation.holds_reads = False
    while simulation.held_reads:
        simulation.read()
    simulation.settle()
    assert simulation.scheduler.task_cache.counts.total == 27


# -- Job numbers -------------------------------------------------------------------------------------------------------


def test_cancelled_arrays_cannot_force_job_number_wraparound() -> None:
    simulation = cluster(CoreSimulation(), 1, 0)
    huge = {"software": SLURM_JOB, "array": ArraySpec(((1, 1_000_000),)), "not_before_utc": LATER_S}
    assert submit_until_rejected(simulation, "bob", **huge) == 4
    simulation.cancel(*simulation.hosts[1].rows)
    assert not try_submit(simulation, "bob", **huge)
    assert try_submit(simulation, "bob", software=SLURM_JOB), "a single job is never rejected for its number"
    assert sum(submit_until_rejected(simulation, f"invented{number}", **huge) for number in range(10)) == 4
    assert try_submit(simulation, "root", is_admin=True, **huge)


def test_job_number_quota_resets_daily(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission, "DAY_S", 5.0)
    simulation = cluster(CoreSimulation(), 1, 0)
    huge = {"software": SLURM_JOB, "array": ArraySpec(((1, 1_000_000),)), "not_before_utc": LATER_S}
    assert submit_until_rejected(simulation, "bob", **huge) == 4
    simulation.run(6.0)
    assert try_submit(simulation, "bob", **huge)


# -- Schedules ---------------------------------------------------------------------------------------------------------


def test_schedule_quota_leaves_metadata_space_for_other_owners_and_admins(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(metadata, "TOTAL_BYTES_MAX", 100 << 10)
    simulation = cluster(CoreSimulation(), 1, 0)
    assert sum(try_set_schedule(simulation, "bob", f"job{number}") for number in range(30)) == 10
    assert try_set_schedule(simulation, "alice", "job")
    for number in range(30):
        try_set_schedule(simulation, f"invented{number}", "job")
    while simulation.set_queue(simulation.fresh_id().hex(), b"{}") is None:
        pass
    pause = b'{"paused":true}'
    assert (
        simulation.request(
            lambda call: ev.MetadataChangeRequested(call, "queue", "", "default", pause, may_use_reserve=True)
        )
        is None
    )
    assert try_set_schedule(simulation, "bob", "job0", ""), "removing always works"


def test_replaced_and_removed_schedules_leave_no_metadata(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(metadata, "TOTAL_BYTES_MAX", 40 << 10)
    simulation = cluster(CoreSimulation(), 1, 0)
    assert all(try_set_schedule(simulation, "bob", "job") for _ in range(50))
    assert try_set_schedule(simulation, "bob", "job", "")
    assert [row for row in simulation.hosts[1].metadata.values() if row.owner] == []


def test_schedules_are_replicated_to_standby_in_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(page_sender, "PAGE_BYTES", 400)
    simulation = cluster(CoreSimulation(), 1, 0)
    for number in range(20):
        try_set_schedule(simulation, "bob", f"job{number % 5}")
    simulation.add(2, "scheduler")
    simulation.run(2.0)
    assert simulation.hosts[2].metadata == simulation.hosts[1].metadata
    assert sum(bool(message.metadata) for *_, message in simulation.sent if isinstance(message, msg.Page)) > 1


def test_new_leader_computes_next_run_times_of_schedules_in_small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    simulation = cluster(CoreSimulation(), 1, 0)
    for number in range(30):
        try_set_schedule(simulation, "bob", f"job{number}")
    computed_in_tick: list[int] = []
    tick = 0
    end_tick = schedules.Schedules.end_tick

    def counted(self: schedules.Schedules, now: float) -> None:
        nonlocal tick
        tick += 1
        end_tick(self, now)

    monkeypatch.setattr(schedules.Schedules, "end_tick", counted)
    monkeypatch.setattr("tests.support.core_simulation.next_after", lambda *arguments: computed_in_tick.append(tick))
    restart(simulation)
    assert len(computed_in_tick) == 30
    assert max(map(computed_in_tick.count, computed_in_tick)) <= 5
