"""Helpers for simulated clusters with several schedulers."""

from taskd.core import events as ev
from taskd.core.settings import SchedulerSettings
from taskd.core.tasks.spec import Outcome, TaskSpec, encode
from tests.support.core_simulation import CoreSimulation, offer


def cluster(simulation: CoreSimulation, schedulers: int = 2, workers: int = 1, **options: object) -> CoreSimulation:
    """Add schedulers 1, 2, … (1 is the leader) and workers 11, 12, …, and wait until they are in sync."""
    settings = SchedulerSettings(**options)  # type: ignore[arg-type]
    for number in range(schedulers):
        simulation.add(1 + number, "scheduler", settings=settings)
    for number in range(workers):
        simulation.add(11 + number, "worker")
    simulation.run(2.0)
    assert leaders(simulation) == [1]
    return simulation


def leaders(simulation: CoreSimulation) -> list[int]:
    return [
        node_id
        for node_id, host in simulation.hosts.items()
        if host.exited is None and host.node.scheduler is not None and host.node.scheduler.is_leader
    ]


def submit(simulation: CoreSimulation, node_id: int, count: int = 1, **options: object) -> list[bytes]:
    """Submit tasks to the given scheduler and return their IDs."""
    spec = TaskSpec("command", argv=("true",), submitted_s=simulation.utc, **options)  # type: ignore[arg-type]
    ids = [simulation.fresh_id() for _ in range(count)]
    simulation.last_reply = simulation.request(
        lambda call: ev.Submitted(call, [ev.NewTask(task_id, spec, encode(spec)) for task_id in ids]), node_id
    )
    return ids


def merged_with_an_unstarted_attempt(type: str = "command", **options: object) -> tuple[CoreSimulation, bytes]:
    """Build a cluster whose task runs on the unreachable worker 11, after merging a higher term that dispatched it
    again without starting it.
    """
    simulation = cluster(CoreSimulation(), workers=2)
    (task,) = simulation.submit(1, type, not_before_utc=simulation.utc + 15, **options)
    for one, other in ((1, 2), (2, 11), (1, 12)):
        simulation.cut(one, other)
    simulation.run(14)
    simulation.holds_commits = True
    simulation.run(2)
    # This races with the Run message, so the worker rejects the attempt.
    simulation.post(12, ev.OfferChanged(offer(0)))
    simulation.settle()
    simulation.holds_commits = False
    for node_id in (1, 2):
        simulation.commit(node_id)
    simulation.run(1)
    simulation.cut(1, 11)
    simulation.connect(1, 2)
    simulation.run(1)
    return simulation, task


def merged_with_a_stale_deferral() -> tuple[CoreSimulation, bytes]:
    """Build a cluster where a partitioned standby deferred a task whose command then failed under the leader, with one
    retry left.
    """
    simulation = cluster(CoreSimulation())
    (task,) = simulation.submit(on_lost="fail", retries=1)
    for other in (1, 11):
        simulation.cut(2, other)
    simulation.run(60)
    simulation.exit_task(task, Outcome.EXIT_NONZERO)
    for other in (1, 11):
        simulation.connect(2, other)
    simulation.run(40)
    return simulation, task
