"""The leader's counters always match a recount of its tasks."""

from __future__ import annotations

from collections import Counter

from taskd.core.tasks.scheduling_class import class_key
from taskd.core.tasks.spec import Backoff, Outcome, TaskState, decode_spec
from tests.support.core_world import World, offer


def check(world: World) -> dict[str, int]:
    """Check the counters against the stored rows, and return the counts by state."""
    task_cache = world.scheduler.task_cache
    unfinished = [row for row in world.hosts[1].rows.values() if not TaskState(row.state).is_final]
    found = Counter((TaskState(row.state).display_name, row.queue) for row in unfinished)
    assert len(task_cache) == len(unfinished)
    assert task_cache.counts.as_dict() == dict(found), "the counters must match the rows exactly and contain no zeros"
    assert task_cache.counts.scheduling_classes == Counter(class_key(decode_spec(row.spec)) for row in unfinished)
    by_state: Counter[str] = Counter()
    for (state, _queue), count in found.items():
        by_state[state] += count
    return dict(by_state)


def test_counts_follow_every_way_that_a_task_can_go() -> None:
    world = World()
    world.cluster()
    slots = offer().slots
    first = world.submit(slots)
    assert check(world) == {"running": slots}
    waiting = world.submit(3, queue="later")
    early = world.submit(2, not_before_utc=world.utc + 100)
    world.submit(1, deadline_utc=world.utc + 50)
    assert check(world)["scheduled"] == 2
    world.cancel(waiting[0], early[0], first[0])
    assert check(world)["cancelling"] == 1
    world.end(first[0], Outcome.SIGNAL)
    check(world)
    (again,) = world.submit(1, retries=1, backoff=Backoff(1000.0, 1.0, 1000.0, 0.0), priority=9)
    for task in first[1:]:
        world.end(task)
        check(world)
    world.end(again, Outcome.EXIT_NONZERO)
    assert check(world)["retrying"] == 1
    world.crash(1)
    world.restart(1)
    world.run(1)
    check(world)
    world.connect(1, 11)
    world.run(60)
    check(world)
    world.cancel(*world.hosts[1].rows)
    for host in world.hosts.values():
        for key in list(host.running):
            world.end(key.task_id, Outcome.SIGNAL)
    assert check(world) == {}
