"""HTTP helpers shared by both clients: requests, deadlines, retries, and response lines and errors."""

import errno
import json
import math
import shlex
import time
from collections.abc import Callable, Sequence
from typing import Any, BinaryIO, NamedTuple

from taskd.client.errors import ApiError, ConnectionLost, NoDaemon, ProtocolError, TaskdError

Json = dict[str, Any]  # a JSON object in a request or a response

TIMEOUT_S = 30.0  # A daemon that is silent for this long when it should respond immediately counts as dead.
# How long the Python clients retry a request by default: longer than a scheduler's restart or a leader election.
RETRY_TIMEOUT_S = 10.0
IDLE_CONNECTIONS_MAX = 8  # Maximum idle connections that Client keeps for reuse.
CONCURRENT_REQUESTS_MAX = 32  # Per AsyncClient, each on its own connection. More would not be faster.
# How long to wait for the end of a response after its last line. After this time, a new connection is cheaper.
FINISH_S = 0.1
ERROR_BYTES_MAX = 1 << 20  # How much of the body of an error response is read.
# The longest line in a response. A result and its error are a few MiB, even with every character escaped.
LINE_BYTES_MAX = 64 << 20
DELAY_FIRST_S = 0.05
DELAY_MAX_S = 1.0
OVERLOADED_DELAY_S = 0.2  # Delay between attempts to submit to an overloaded daemon.
# Minimum time allowed for a response, even after the caller's deadline, because polls have a timeout of 0.
RESPONSE_S_MIN = 1.0
BUFFERED_READ_S = 0.001  # A timeout that is just long enough to read data that has already arrived.
STEP_S_MAX = 86_400.0  # The system limits one wait for a socket, so longer waits are made in steps.

CLOSED_MESSAGE = "the client is closed"  # The ValueError for calls after close().

# These errors resolve themselves: the leader is changing, or the connection to it broke.
_TRANSIENT_CODES = frozenset({"no_leader", "unavailable"})
_RATE_LIMITED = "rate_limited"


class HttpRequest(NamedTuple):
    """One request.

    `is_repeatable` means that it is idempotent. `timeout_s` limits how long the
    daemon may be silent before its response and, if the response is read as a whole, within it; None means no limit.
    `send` writes a body of `size` bytes, and is supported by the blocking client only.
    """

    method: str
    target: str
    body: bytes = b""
    is_repeatable: bool = True
    timeout_s: float | None = TIMEOUT_S
    send: Callable[[BinaryIO], object] | None = None
    size: int = 0


class Deadline:
    """The expiry time of a caller's timeout. It never expires if `timeout_s` is None or infinite."""

    def __init__(self, timeout_s: float | None) -> None:
        """Start a deadline `timeout_s` from now. None or infinity means no deadline. Raises ValueError for NaN."""
        if timeout_s is not None and math.isnan(timeout_s):
            raise ValueError("the timeout is not a number of seconds: NaN")
        self._deadline: float | None = None
        if timeout_s is not None and timeout_s != math.inf:
            self._deadline = time.monotonic() + timeout_s

    @property
    def is_expired(self) -> bool:
        return self._deadline is not None and self._deadline <= time.monotonic()

    def remaining_s(self) -> float | None:
        """Return the time remaining, at most STEP_S_MAX. Raises TimeoutError if the deadline has passed."""
        if self.is_expired:
            raise TimeoutError("the tasks did not finish in time")
        return self.read_timeout_s(0.0)

    def read_timeout_s(self, minimum_s: float) -> float | None:
        """Return how long to wait for data: the time remaining, but at least `minimum_s` and at most STEP_S_MAX."""
        return None if self._deadline is None else min(max(self._deadline - time.monotonic(), minimum_s), STEP_S_MAX)

    def cap_delay_s(self, delay_s: float) -> float:
        """Return `delay_s`, or the time remaining if that is less. Raises TimeoutError if the deadline has passed."""
        remaining_s = self.remaining_s()
        return delay_s if remaining_s is None else min(delay_s, remaining_s)

    def limit_timeout(self, request: HttpRequest) -> HttpRequest:
        """Return the request with its timeout reduced to the time remaining, but not below RESPONSE_S_MIN."""
        silence_s = self.read_timeout_s(RESPONSE_S_MIN)
        if silence_s is None or (request.timeout_s is not None and request.timeout_s <= silence_s):
            return request
        return request._replace(timeout_s=silence_s)


NO_DEADLINE = Deadline(None)


class RetryBudget:
    """Exponential backoff for reconnecting to a daemon, within a time budget that starts at the first failure."""

    def __init__(self, budget_s: float) -> None:
        self._budget_s = budget_s
        self._was_denied = False
        self._exhausted_at: float | None = None
        self._delay_s = DELAY_FIRST_S

    def next_delay_s(self, now: float) -> float | None:
        """Return the delay before the next attempt, or None if the budget is exhausted. `now` is monotonic."""
        if self._exhausted_at is None:
            self._exhausted_at = now + self._budget_s
        remaining_s = self._exhausted_at - now
        if remaining_s <= 0:
            return None
        delay_s = min(self._delay_s, remaining_s)
        self._delay_s = min(self._delay_s * 2, DELAY_MAX_S)
        return delay_s

    def delay_or_raise(
        self, error: ApiError | NoDaemon, deadline: Deadline, is_repeatable: bool = True, has_responded: bool = True
    ) -> float:
        """Return the seconds to wait before resending a failed request. See `is_retryable` for the flags.

        Raises the error if a retry cannot help or the budget is used up, and TimeoutError after the deadline.
        """
        # Denied access is retried only once: waiting does not help, except that a new socket is briefly private.
        is_denied = bool(error.details.get("is_denied"))
        if is_denied and self._was_denied:
            raise error
        self._was_denied = is_denied
        should_retry = is_retryable(error, is_repeatable, has_responded)
        delay_s = self.next_delay_s(time.monotonic()) if should_retry else None
        if delay_s is None:
            raise error
        return deadline.cap_delay_s(delay_s)

    def reset(self) -> None:
        """Reset the budget and the delay, because the daemon responded."""
        self._was_denied = False
        self._exhausted_at = None
        self._delay_s = DELAY_FIRST_S


class LineSplitter:
    """Splits a byte stream into lines. Results and output arrive as one JSON document per line."""

    def __init__(self) -> None:
        self._partial_line = b""

    def feed(self, data: bytes) -> list[bytes]:
        """Add bytes, and return the complete non-empty lines.

        Raises ApiError if the last line reports a daemon error.
        """
        *lines, self._partial_line = (self._partial_line + data).split(b"\n")
        if len(self._partial_line) > LINE_BYTES_MAX:
            raise ProtocolError("a line of the response is too long")
        if lines and lines[-1].startswith(b'{"error":'):
            raise parse_error(503, lines[-1])
        return [line for line in lines if line]


def is_retryable(error: TaskdError, is_repeatable: bool, has_responded: bool) -> bool:
    """Whether to resend a failed request.

    `has_responded` means that the daemon responded to earlier requests, so it is probably restarting rather than
    absent.
    """
    if isinstance(error, ApiError):
        # The daemon does not process a rate-limited request.
        return error.code == _RATE_LIMITED or (is_repeatable and error.code in _TRANSIENT_CODES)
    if isinstance(error, ConnectionLost):
        return is_repeatable
    return isinstance(error, NoDaemon) and has_responded  # Nothing was sent, so any request can be repeated.


def connect_error(error: OSError, fallback: NoDaemon) -> NoDaemon | OSError:
    """Return the error for a failed connection attempt: `fallback`, unless file descriptors are exhausted."""
    if error.errno not in (errno.EMFILE, errno.ENFILE):
        return fallback
    subject = "this process" if error.errno == errno.EMFILE else "this machine"
    return OSError(
        error.errno, f"{subject} has too many files open to connect to the daemon: raise the open file limit"
    )


def parse_error(status: int, body: bytes) -> ApiError:
    """Parse the error in a response body. If the body is not a taskd error, the message quotes its start."""
    error = None
    try:
        document = json.loads(body)
    except ValueError:
        document = None
    if isinstance(document, dict):
        error = document.get("error")
    if not isinstance(error, dict):
        text = body[:200].decode("utf-8", "replace").strip()
        message = f"the daemon responded with status {status}" + (f": {text}" if text else "")
        return ApiError(status, f"http_{status}", message)
    code, problem, advice = (str(error.get(key, "")) for key in ("code", "message", "advice"))
    details = error.get("details")
    return ApiError(status, code, problem, error.get("field"), advice, details if isinstance(details, dict) else None)


def split_command(command: Sequence[object] | str) -> list[str]:
    """Return a task's `argv` as strings, or split its `shell` line roughly as a shell would."""
    if not isinstance(command, str):
        return [str(arg) for arg in command]
    try:
        return shlex.split(command)
    except ValueError:  # A quote is not closed.
        return command.split()
