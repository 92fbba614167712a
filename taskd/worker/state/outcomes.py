"""When a worker reports outcomes to the leader, and in which messages.

While the worker has enough attempts to run, it reports outcomes in batches. No slot is idle meanwhile, and a batch
costs the leader and the worker much less than single messages.
"""

from __future__ import annotations

from collections.abc import Iterator

from taskd.core.batches import batches
from taskd.protocol.messages import ATTEMPTS_MAX, AttemptEnded, Finished

REPORT_S = 0.02  # The minimum time between two batches.
# Outcomes are batched while more attempts wait than this factor times the unreported outcomes, plus one for each slot.
BACKLOG_FACTOR = 2
FINISHED_BYTES_MAX = 4 << 20  # Bytes of reports in one Finished message, well below the size limit of a frame.


class OutcomeBatch:
    """Outcomes that have not yet been reported to the leader."""

    def __init__(self) -> None:
        self._unreported: list[AttemptEnded] = []
        self._reported_at = -REPORT_S

    def add(self, ended: list[AttemptEnded]) -> None:
        self._unreported += ended

    def make_due(self, now: float) -> None:
        """Make the batch due now, because the leader is waiting for one of its outcomes."""
        self._reported_at = now - REPORT_S

    def forget(self) -> None:
        """Empty the batch, because the caller reports all outcomes itself."""
        self._unreported = []

    def due_at(self, waiting: int, slots: int) -> float | None:
        """When to report, given how many attempts wait to start on this worker. None if the batch is empty.

        The result is 0, which means at once, if the worker is about to run out of attempts.
        """
        if not self._unreported:
            return None
        has_enough_work = waiting > BACKLOG_FACTOR * len(self._unreported) + slots
        return self._reported_at + REPORT_S if has_enough_work else 0.0

    def take(self, now: float) -> list[AttemptEnded]:
        """The outcomes to report now."""
        outcomes = self._unreported
        self._unreported = []
        self._reported_at = now
        return outcomes


def finished_messages(ended: list[AttemptEnded]) -> Iterator[Finished]:
    """Outcomes as messages, none much larger than FINISHED_BYTES_MAX or longer than ATTEMPTS_MAX."""
    return map(Finished, batches(ended, lambda attempt: len(attempt.report), FINISHED_BYTES_MAX, ATTEMPTS_MAX))
