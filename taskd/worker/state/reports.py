"""When a worker reports starts and outcomes to the leader, and in which messages.

A worker with a backlog batches its reports. No slot is idle meanwhile, and each report costs the leader a commit. The
start of an attempt that finishes within the same batch is omitted, because its outcome has the start time. The journal
is never delayed.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from taskd.core.batches import batches
from taskd.protocol.messages import ATTEMPTS_MAX, AttemptEnded, AttemptKey, Finished

REPORT_S = 0.1  # The minimum time between two batches, and so the longest delay of a report.
# Reports are batched while more attempts wait than this factor times the unreported outcomes, plus one for each slot.
BACKLOG_FACTOR = 2
FINISHED_BYTES_MAX = 4 << 20  # Bytes of reports in one Finished message, well below the size limit of a frame.


class ReportBatch:
    """The starts and outcomes that have not yet been reported to the leader."""

    def __init__(self) -> None:
        self._started: dict[AttemptKey, None] = {}
        self._ended: list[AttemptEnded] = []
        self._reported_at = -REPORT_S

    def add(self, started: Iterable[AttemptKey], ended: list[AttemptEnded]) -> None:
        for key in started:
            self._started[key] = None
        if self._started:
            for attempt in ended:
                self._started.pop(attempt.key, None)
        self._ended += ended

    def make_due(self, now: float) -> None:
        """Make the batch due now, because the leader is waiting for one of its reports."""
        self._reported_at = now - REPORT_S

    def forget(self) -> None:
        """Empty the batch, because the caller reports all starts and outcomes itself."""
        self._started = {}
        self._ended = []

    def due_at(self, waiting: int, slots: int) -> float | None:
        """When to report, given how many attempts wait to start on this worker. None if the batch is empty.

        The result is 0, which means at once, if the worker is about to run out of attempts.
        """
        if not self._started and not self._ended:
            return None
        has_backlog = waiting > BACKLOG_FACTOR * len(self._ended) + slots
        return self._reported_at + REPORT_S if has_backlog else 0.0

    def take(self, now: float) -> tuple[list[AttemptKey], list[AttemptEnded]]:
        """Empty the batch, and return the attempts that have started and still run, and the outcomes."""
        reports = list(self._started), self._ended
        self.forget()
        self._reported_at = now
        return reports


def finished_messages(ended: list[AttemptEnded]) -> Iterator[Finished]:
    """Outcomes as messages, none much larger than FINISHED_BYTES_MAX or longer than ATTEMPTS_MAX."""
    return map(Finished, batches(ended, lambda attempt: len(attempt.report), FINISHED_BYTES_MAX, ATTEMPTS_MAX))
