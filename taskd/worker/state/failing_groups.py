"""Pauses a task group that keeps failing on this worker until the leader acknowledges the failures.

The leader's circuit breaker makes the actual decision, but it reacts a few milliseconds late. A broken service could
fail hundreds of prefetched calls in that time.
"""

from collections.abc import Collection, Container

from taskd.core.tasks.groups import FAILURE_THRESHOLD, GroupKey, task_group_key
from taskd.core.tasks.retry import is_failure
from taskd.core.tasks.spec import Outcome, TaskSpec
from taskd.protocol.messages import AttemptEnded, AttemptKey, Term

GROUPS_MAX = 1000  # Beyond this, the least recently failed group is dropped.
_OK = Outcome.OK  # Enum lookups are slow.


class FailingGroups:
    """Tracks the consecutive failures of each task group on one worker."""

    def __init__(self) -> None:
        self._failures: dict[GroupKey, int] = {}
        self._paused_by: dict[GroupKey, AttemptKey] = {}

    def record_outcome(self, finished: AttemptEnded, spec: TaskSpec) -> None:
        """Count an outcome, and pause its task group after an HTTP 503 or FAILURE_THRESHOLD consecutive failures."""
        group = task_group_key(finished.key.task_id, spec)
        if finished.outcome == _OK:
            self._failures.pop(group, None)
        elif finished.outcome == Outcome.UNAVAILABLE:
            self._paused_by[group] = finished.key
        elif is_failure(Outcome(finished.outcome)) and group != finished.key.task_id:
            self._failures[group] = self._failures.pop(group, 0) + 1
            if self._failures[group] == FAILURE_THRESHOLD:
                self._paused_by[group] = finished.key
            if len(self._failures) > GROUPS_MAX:
                del self._failures[next(iter(self._failures))]

    def paused_groups(self, unacknowledged: Container[AttemptKey], term: Term | None) -> Collection[GroupKey]:
        """Return the task groups that must not start because the leader has not yet acknowledged their failures.

        Failures from other terms do not count, because the leader of `term` may never see their tasks.
        """
        if self._paused_by:
            self._paused_by = {
                group: key for group, key in self._paused_by.items() if key in unacknowledged and key.term == term
            }
        return self._paused_by
