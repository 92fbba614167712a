"""Detects that a process keeps failing requests, for any reason.

Every other check covers one known cause; this one also covers unforeseen causes, so a known cause such as a full disk
can be listed twice. Each kind of request is counted separately, because the dashboard's reads would succeed between
failing submissions. An error counts unless it blames another party: a false alarm gets noticed, but a missed one does
not.
"""

from collections import Counter
from time import monotonic
from typing import NamedTuple

from taskd.errors import NoLeader, Overloaded, Stopping, TaskdError
from taskd.util.formats.problem import Problem

CONSECUTIVE_FAILURES_MIN = 3
REPORT_FOR_S = 45.0  # After the last failure. Without new requests, nothing else would clear the problem.
CONNECTIONS = "new connections"  # the request kind for connections that cannot be accepted


class _Failure(NamedTuple):
    reason: str
    at: float  # monotonic


class FailedRequests:
    """Counts consecutive failures per kind of request. Kinds are fixed strings, never client input.

    Args:
        process: Human-readable name of the process that handles the requests.
    """

    def __init__(self, process: str = "the daemon") -> None:
        self._process = process
        self._counts: Counter[str] = Counter()
        self._last: dict[str, _Failure] = {}

    def succeeded(self, kind: str) -> None:
        """Reset the count of consecutive failures for this kind of request."""
        self._counts.pop(kind, None)

    def failed(self, kind: str, error: TaskdError) -> None:
        """Count the error if this process caused it. Other errors do not reflect this process's health."""
        if is_local_failure(error):
            self._counts[kind] += 1
            self._last[kind] = _Failure(error.message, monotonic())

    def problems(self) -> list[Problem]:
        """Return one problem that lists the kinds of requests that keep failing, or an empty list.

        The last error may mention a user's task or file, so it goes into the private `detail`.
        """
        since = monotonic() - REPORT_FOR_S
        repeated = [kind for kind, count in self._counts.items() if count >= CONSECUTIVE_FAILURES_MIN]
        kinds = sorted(kind for kind in repeated if self._last[kind].at > since)
        if not kinds:
            return []
        text = f"{self._process} has failed {CONSECUTIVE_FAILURES_MIN} or more requests in a row ({', '.join(kinds)})"
        advice = (
            "fix the cause. Administrators see the last error here; for details, run on that machine: "
            "sudo journalctl -u 'taskd*'"
        )
        reason = max((self._last[kind] for kind in kinds), key=lambda failure: failure.at).reason
        return [Problem("failed_requests", text, advice, subject=self._process, detail=reason)]


def is_local_failure(error: TaskdError) -> bool:
    """Whether an error indicates a failure of this process: a server error or an overload.

    A missing leader and a shutdown do not count. Nor do errors whose details blame an `owner` who exceeded their quota,
    or another `node`.
    """
    if isinstance(error, NoLeader | Stopping) or "owner" in error.details or "node" in error.details:
        return False
    return error.status >= 500 or isinstance(error, Overloaded)
