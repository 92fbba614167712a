"""The leader's counters always match a recount of its tasks."""

from collections import Counter

from taskd.core.tasks.scheduling_class import class_key
from taskd.core.tasks.spec import Backoff, Outcome, TaskState, decode_spec
from tests.support.core_simulation import CoreSimulation, offer


def checked_counts(simulation: CoreSimulation) -> dict[str, int]:
    """Check the counters against the stored rows, and return the counts by state."""
    task_cache = simulation.scheduler.task_cache
    unfinished = [row for row in simulation.hosts[1].rows.values() if not TaskState(row.state).is_final]
    expected = Counter((TaskState(row.state).display_name, row.queue) for row in unfinished)
    assert len(task_cache) == len(unfinished)
    assert task_cache.counts.as_dict() == dict(expected), (
        "the counters must match the rows exactly and contain no zeros"
    )
    assert task_cache.counts.scheduling_classes == Counter(class_key(decode_spec(row.spec)) for row in unfinished)
    by_state: Counter[str] = Counter()
    for (state, _queue), count in expected.items():
        by_state[state] += count
    return dict(by_state)


def test_task_counters_track_every_state_transition() -> None:
    simulation = CoreSimulation()
    simulation.cluster()
    slots = offer().slots
    first = simulation.submit(slots)
    assert checked_counts(simulation) == {"running": slots}
    waiting = simulation.submit(3, queue="later")
    early = simulation.submit(2, not_before_utc=simulation.utc + 100)
    simulation.submit(1, deadline_utc=simulation.utc + 50)
    assert checked_counts(simulation)["scheduled"] == 2
    simulation.cancel(waiting[0], early[0], first[0])
    assert checked_counts(simulation)["cancelling"] == 1
    simulation.exit_task(first[0], Outcome.SIGNAL)
    checked_counts(simulation)
    (retried,) = simulation.submit(1, retries=1, backoff=Backoff(1000.0, 1.0, 1000.0, 0.0), priority=9)
    for task in first[1:]:
        simulation.exit_task(task)
        checked_counts(simulation)
    simulation.exit_task(retried, Outcome.EXIT_NONZERO)
    assert checked_counts(simulation)["retrying"] == 1
    simulation.crash(1)
    simulation.restart(1)
    simulation.run(1)
    checked_counts(simulation)
    simulation.connect(1, 11)
    simulation.run(60)
    checked_counts(simulation)
    simulation.cancel(*simulation.hosts[1].rows)
    for host in simulation.hosts.values():
        for key in list(host.running):
            simulation.exit_task(key.task_id, Outcome.SIGNAL)
    assert checked_counts(simulation) == {}
