"""Stops a work that fails on this worker, until the leader knows of the failures.

The leader's circuit breaker decides what follows. But it hears of failures some milliseconds late, and a broken service
could fail hundreds of prefetched calls in that time.

A *work* is a group of tasks whose failures are counted together, such as a sweep (see tasks/work.py).
"""

from __future__ import annotations

from collections.abc import Collection, Container

from taskd.core.tasks.retry import is_failure
from taskd.core.tasks.spec import Outcome, TaskSpec, decode_report
from taskd.core.tasks.work import BadInputs, WorkKey, work_of
from taskd.protocol.messages import AttemptEnded, AttemptKey, Term

WORKS_MAX = 1000  # Beyond this, the work whose last failure is oldest is forgotten.
_OK = Outcome.OK  # Looked up once, because that is slow.


class _Failures:
    """The recent failures of one work on this worker."""

    def __init__(self) -> None:
        self.in_a_row = 0
        self.first_utc = 0.0  # when the first of that row started
        self.bad_inputs = BadInputs()

    def add_failure(self, ended: AttemptEnded) -> None:
        if not self.in_a_row:
            self.first_utc = ended.started_utc or ended.ended_utc
        self.in_a_row += 1

    def add_success(self, ended: AttemptEnded) -> None:
        """End the run of failures, unless this success proves nothing because it started before them."""
        if self.in_a_row and ended.started_utc < self.first_utc and not self.bad_inputs.count:
            return  # The attempt may have started before the worker broke.
        self.bad_inputs.add_success(self.in_a_row)
        self.in_a_row = 0


class FailingWorks:
    """The works that have failed on one worker."""

    def __init__(self) -> None:
        self._failures: dict[WorkKey, _Failures] = {}
        self._stopped_by: dict[WorkKey, AttemptKey] = {}

    def on_ended(self, ended: AttemptEnded, spec: TaskSpec, slots: int) -> None:
        """Count the end of an attempt, and stop its work after too many failures in a row or an unavailable service.

        A run of failures stops the work only once, because the leader may then decide that the inputs are at fault.
        """
        work = work_of(ended.key.task_id, spec)
        if ended.outcome == _OK:
            if (failures := self._failures.get(work)) is not None:
                failures.add_success(ended)
        elif work == ended.key.task_id:
            pass  # No other task belongs to this work.
        elif decode_report(ended.report).is_unavailable:
            self._stopped_by[work] = ended.key
        elif is_failure(Outcome(ended.outcome)):
            failures = self._failures.pop(work, None) or _Failures()  # Inserting it again makes it the newest.
            self._failures[work] = failures
            if len(self._failures) > WORKS_MAX:
                del self._failures[next(iter(self._failures))]
            failures.add_failure(ended)
            if failures.in_a_row == failures.bad_inputs.failures_max(slots):
                self._stopped_by[work] = ended.key

    def stopped(self, unacknowledged: Container[AttemptKey], term: Term | None) -> Collection[WorkKey]:
        """The works of which nothing may start, because the leader of `term` has yet to acknowledge a failure. Attempts
        of other terms stop nothing, because this leader may never learn of their tasks."""
        if self._stopped_by:
            self._stopped_by = {
                work: key for work, key in self._stopped_by.items() if key in unacknowledged and key.term == term
            }
        return self._stopped_by
