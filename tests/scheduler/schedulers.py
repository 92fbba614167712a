"""Helpers for simulated clusters with several schedulers."""

from __future__ import annotations

from taskd.core import events as ev
from taskd.core.settings import SchedulerSettings
from taskd.core.tasks.spec import Outcome, TaskSpec, encode
from tests.support.core_world import World, offer


def cluster(world: World, schedulers: int = 2, workers: int = 1, **options: object) -> World:
    """Add schedulers 1, 2, … (1 is the leader) and workers 11, 12, …, and wait until they are in sync."""
    settings = SchedulerSettings(**options)  # type: ignore[arg-type]
    for number in range(schedulers):
        world.add(1 + number, "scheduler", settings=settings)
    for number in range(workers):
        world.add(11 + number, "worker")
    world.run(2.0)
    assert leaders(world) == [1]
    return world


def leaders(world: World) -> list[int]:
    return [
        node_id
        for node_id, host in world.hosts.items()
        if host.exited is None and host.node.scheduler is not None and host.node.scheduler.is_leader
    ]


def submit(world: World, node_id: int, count: int = 1, **options: object) -> list[bytes]:
    """Submit tasks to the given scheduler and return their IDs."""
    spec = TaskSpec("command", argv=("true",), submitted_s=world.utc, **options)  # type: ignore[arg-type]
    ids = [world.fresh_id() for _ in range(count)]
    world.last_reply = world.ask(
        lambda call: ev.Submitted(call, [ev.NewTask(task_id, spec, encode(spec)) for task_id in ids]), node_id
    )
    return ids


def merged_with_an_unstarted_attempt(type: str = "command", **options: object) -> tuple[World, bytes]:
    """Build a cluster whose task runs on the unreachable worker 11, after merging a higher term that dispatched it
    again without starting it.
    """
    world = cluster(World(), workers=2)
    (task,) = world.submit(1, type, not_before_utc=world.utc + 15, **options)
    for one, other in ((1, 2), (2, 11), (1, 12)):
        world.cut(one, other)
    world.run(14)
    world.holds_commits = True
    world.run(2)
    world.post(12, ev.OfferChanged(offer(0)))  # This races with the Run message, so the worker rejects the attempt.
    world.settle()
    world.holds_commits = False
    for node_id in (1, 2):
        world.commit(node_id)
    world.run(1)
    world.cut(1, 11)
    world.connect(1, 2)
    world.run(1)
    return world, task


def merged_with_a_stale_deferral() -> tuple[World, bytes]:
    """Build a cluster where a partitioned standby deferred a task whose command then failed under the leader, with one
    retry left.
    """
    world = cluster(World())
    (task,) = world.submit(on_lost="fail", retries=1)
    for other in (1, 11):
        world.cut(2, other)
    world.run(60)
    world.end(task, Outcome.EXIT_NONZERO)
    for other in (1, 11):
        world.connect(2, other)
    world.run(40)
    return world, task
