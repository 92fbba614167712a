"""Batches a worker's reports of starts and outcomes to the leader.

A worker with a backlog batches its reports, because each report costs the leader a commit and no slot sits idle in the
meantime. The start of an attempt that finishes within the same batch is omitted, since its outcome includes the start
time. Journal writes are never delayed.
"""

from collections.abc import Iterable, Iterator

from taskd.core.batches import batches
from taskd.protocol.messages import ATTEMPTS_MAX, AttemptEnded, AttemptKey, Finished

REPORT_S = 0.1  # Minimum interval between batches, and thus the maximum delay of a report.
# Batch reports while waiting attempts > BACKLOG_FACTOR * unreported outcomes + slots.
BACKLOG_FACTOR = 2
FINISHED_BYTES_MAX = 4 << 20  # Bytes of reports in one Finished message, well below the size limit of a frame.


class ReportBatch:
    """The starts and outcomes that have not yet been reported to the leader."""

    def __init__(self) -> None:
        self._started: dict[AttemptKey, None] = {}
        self._finished: list[AttemptEnded] = []
        self._reported_at = -REPORT_S

    def add(self, started: Iterable[AttemptKey], finished: list[AttemptEnded]) -> None:
        """Queue starts and outcomes for the next report. An outcome supersedes its attempt's unsent start."""
        for key in started:
            self._started[key] = None
        if self._started:
            for attempt in finished:
                self._started.pop(attempt.key, None)
        self._finished += finished

    def make_due(self, now: float) -> None:
        """Make the batch due now, because the leader is waiting for one of its reports."""
        self._reported_at = now - REPORT_S

    def clear(self) -> None:
        """Discard the batch, for example when the caller reports all starts and outcomes itself."""
        self._started = {}
        self._finished = []

    def due_at(self, waiting_count: int, slots: int) -> float | None:
        """Return when to send the batch, or None if it is empty.

        Returns 0 (immediately) if `waiting_count` shows that the worker is about to run out of attempts.
        """
        if not self._started and not self._finished:
            return None
        has_backlog = waiting_count > BACKLOG_FACTOR * len(self._finished) + slots
        return self._reported_at + REPORT_S if has_backlog else 0.0

    def pop_all(self, now: float) -> tuple[list[AttemptKey], list[AttemptEnded]]:
        """Clear the batch and return (started attempts that are still running, outcomes)."""
        reports = list(self._started), self._finished
        self.clear()
        self._reported_at = now
        return reports


def finished_messages(finished: list[AttemptEnded]) -> Iterator[Finished]:
    """Split outcomes into messages of at most ATTEMPTS_MAX attempts and about FINISHED_BYTES_MAX."""
    return map(Finished, batches(finished, lambda attempt: len(attempt.report), FINISHED_BYTES_MAX, ATTEMPTS_MAX))
