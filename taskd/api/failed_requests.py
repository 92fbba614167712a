"""Notices that a process keeps failing requests, whatever the reason is.

Each other check knows one cause; this one also covers the causes that nobody has thought of. So a known cause, such as
a full disk, can be listed twice. Each kind of request has its own count, because the dashboard's reads would succeed
between the submissions that fail. An error counts unless it blames somebody else: a false alarm is noticed, and a
missing alarm is not.
"""

from __future__ import annotations

from collections import Counter
from time import monotonic
from typing import NamedTuple

from taskd.errors import NoLeader, Overloaded, Stopping, TaskdError
from taskd.util.formats.problem import Problem

IN_A_ROW = 3
LISTED_S = 45.0  # After the last failure. Without more requests, nothing else would show that the cause is gone.
CONNECTIONS = "new connections"  # the kind of request for a connection that cannot be accepted


class _Failure(NamedTuple):
    reason: str
    at: float  # monotonic


class FailedRequests:
    """Counts the failures in a row for each kind of request. The kinds are fixed texts, never a client's words.

    Args:
        process: The process that answers, for people.
    """

    def __init__(self, process: str = "the daemon") -> None:
        self._process = process
        self._counts: Counter[str] = Counter()
        self._last: dict[str, _Failure] = {}

    def succeeded(self, kind: str) -> None:
        """Reset the count of consecutive failures for this kind of request."""
        self._counts.pop(kind, None)

    def failed(self, kind: str, error: TaskdError) -> None:
        """Count this error if this process has caused it. Any other error shows nothing about this process."""
        if is_own_fault(error):
            self._counts[kind] += 1
            self._last[kind] = _Failure(error.message, monotonic())

    def problems(self) -> list[Problem]:
        """A single problem that lists the kinds of requests that keep failing, or an empty list.

        The last error may name a user's task or file, so it goes into the private `detail`.
        """
        since = monotonic() - LISTED_S
        repeated = [kind for kind, count in self._counts.items() if count >= IN_A_ROW]
        kinds = sorted(kind for kind in repeated if self._last[kind].at > since)
        if not kinds:
            return []
        text = f"{self._process} has failed {IN_A_ROW} or more requests in a row ({', '.join(kinds)})"
        advice = (
            "remove the cause. Administrators see the last error here; for more, there: sudo journalctl -u 'taskd*'"
        )
        reason = max((self._last[kind] for kind in kinds), key=lambda failure: failure.at).reason
        return [Problem("failed_requests", text, advice, subject=self._process, detail=reason)]


def is_own_fault(error: TaskdError) -> bool:
    """Whether an error shows a fault of this process: a server error or an overload.

    A missing leader and a shutdown do not count. Nor do errors whose details blame an `owner`, who has used up their
    share, or another `node`.
    """
    if isinstance(error, NoLeader | Stopping) or "owner" in error.details or "node" in error.details:
        return False
    return error.status >= 500 or isinstance(error, Overloaded)
