"""The leader's statistics stay bounded regardless of what is submitted."""

from taskd.core.tasks.spec import SUCCEEDED, Outcome
from taskd.scheduler.stats import NAMES_MAX, OTHER, Stats


def test_queues_beyond_the_limit_are_counted_as_other() -> None:
    stats = Stats()
    for number in range(NAMES_MAX + 5):
        stats.count_submitted("command", f"queue{number}")
        stats.count_finished("command", f"queue{number}", SUCCEEDED, Outcome.OK)
    stats.count_submitted("command", "queue0")
    assert len(stats.submitted) == len(stats.finished) == NAMES_MAX + 1
    assert stats.submitted["command", "queue0"] == 2
    assert stats.submitted[OTHER, OTHER] == stats.finished[OTHER, OTHER, SUCCEEDED, Outcome.OK] == 5
