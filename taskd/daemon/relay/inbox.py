"""Tracks incoming calls from other nodes, and limits their number, body size and time to arrive.

Limits apply per body, per peer, and across all peers. Any number of peers can share one worker key, so only the global
limits actually bound memory use.
"""

import asyncio
from collections.abc import Callable

from taskd.api.server.request_reader import BODY_TIMEOUT_S
from taskd.errors import Overloaded, TaskdError, TooLarge, TooSlow
from taskd.protocol import messages as msg

CALLS_PER_PEER_MAX = 1024  # Twice the limit of a node's socket.
CALLS_MAX = 16_384  # Open calls across all peers. Each takes a few kilobytes while it is handled.
BODY_BYTES_MAX = 64 << 20
BODIES_PER_PEER_BYTES_MAX = 128 << 20  # Total size of the request bodies of one peer's open calls.
BODIES_BYTES_MAX = 256 << 20  # The same total for all peers. Decoded JSON takes a few times as much memory.
# Under memory pressure, incomplete bodies older than this are dropped. Nodes relay only complete requests, so a body
# normally arrives in a fraction of a second.
BODY_STALE_S = 5.0


class IncomingCall:
    """A call from a peer: its body as it arrives, then the task that handles it."""

    def __init__(self, node_id: int, request: msg.Request) -> None:
        self.node_id = node_id
        self.request = request
        self.started_at = asyncio.get_running_loop().time()
        self.body: bytes | bytearray = request.body  # One buffer, because many tiny parts would need far more memory.
        self.size_bytes = 0
        self.timer: asyncio.TimerHandle | None = None  # while the body is incomplete
        self.task: asyncio.Task[None] | None = None
        self.unacked_bytes = 0  # response bytes sent but not yet read
        self.window_open = asyncio.Event()


class Inbox:
    """The incoming calls of all peers. `reject` is called with the error for each call that is not handled."""

    def __init__(self, reject: Callable[[int, int, TaskdError], None]) -> None:
        self._reject = reject
        self._calls: dict[int, dict[int, IncomingCall]] = {}
        self._incomplete: dict[IncomingCall, None] = {}  # oldest first
        self.open_count = 0  # the number of calls in progress
        self._size_bytes = 0

    def get(self, node_id: int, call_id: int) -> IncomingCall | None:
        return self._calls.get(node_id, {}).get(call_id)

    def add(self, node_id: int, request: msg.Request) -> IncomingCall | None:
        """Register the first message of a peer's call. Return the call if its body is complete and it can be handled.

        Returns None if more of the body will follow, or if the call was rejected for exceeding a limit.
        """
        calls = self._calls.get(node_id, {})
        if request.call in calls:
            return None  # A call ID must not be reused, so there is no way to respond.
        if len(calls) >= CALLS_PER_PEER_MAX or self.open_count >= CALLS_MAX:
            description = (
                f"{len(calls)} calls from this node"
                if self.open_count < CALLS_MAX
                else f"{CALLS_MAX} calls from other nodes"
            )
            self._reject(node_id, request.call, Overloaded(f"{description} are in progress"))
            return None
        incoming = IncomingCall(node_id, request)
        self._calls.setdefault(node_id, {})[request.call] = incoming
        self.open_count += 1
        if not request.last:
            loop = asyncio.get_running_loop()
            incoming.timer = loop.call_later(BODY_TIMEOUT_S, self._abort, incoming, TooSlow())
            self._incomplete[incoming] = None
        return self._admit_bytes(incoming, len(request.body), is_complete=request.last)

    def add_part(self, node_id: int, part: msg.RequestPart) -> IncomingCall | None:
        """Append a chunk to a call's body, and return the call if that completes it.

        Returns None otherwise, including when the call is unknown, already complete, or rejected for its size.
        """
        incoming = self.get(node_id, part.call)
        if incoming is None or incoming not in self._incomplete:
            return None
        if not isinstance(incoming.body, bytearray):
            incoming.body = bytearray(incoming.body)
        incoming.body += part.body
        return self._admit_bytes(incoming, len(part.body), is_complete=part.last)

    def _admit_bytes(self, incoming: IncomingCall, added_bytes: int, *, is_complete: bool) -> IncomingCall | None:
        """Count received body bytes, and reject the call if they exceed a limit.

        Returns the call if it is complete and was not rejected.
        """
        incoming.size_bytes += added_bytes
        self._size_bytes += added_bytes
        error = self._enforce_limits(incoming) if incoming.size_bytes else None
        if error is not None:
            self._abort(incoming, error)
            return None
        if not is_complete:
            return None
        self._stop_receiving(incoming)
        return incoming

    def _enforce_limits(self, incoming: IncomingCall) -> TaskdError | None:
        """Return an error if this call exceeds a size limit.

        If the global limit is exceeded, stale incomplete calls are dropped first.
        """
        if incoming.size_bytes > BODY_BYTES_MAX:
            return TooLarge(f"a relayed body is limited to {BODY_BYTES_MAX} bytes")
        if sum(other.size_bytes for other in self._calls[incoming.node_id].values()) > BODIES_PER_PEER_BYTES_MAX:
            return Overloaded("this node's pending requests exceed the total size limit", advice="try again later")
        while self._size_bytes > BODIES_BYTES_MAX:
            oldest = next(iter(self._incomplete), incoming)
            age_s = asyncio.get_running_loop().time() - oldest.started_at
            overloaded = Overloaded("the pending requests exceed the total size limit", advice="try again later")
            if oldest is incoming or age_s < BODY_STALE_S:
                return overloaded
            self._abort(oldest, overloaded)
        return None

    def _abort(self, incoming: IncomingCall, error: TaskdError) -> None:
        self.remove(incoming)
        self._reject(incoming.node_id, incoming.request.call, error)

    def remove(self, incoming: IncomingCall) -> None:
        """Remove a finished or abandoned call. Idempotent."""
        calls = self._calls.get(incoming.node_id, {})
        if calls.get(incoming.request.call) is not incoming:
            return
        del calls[incoming.request.call]
        if not calls:
            del self._calls[incoming.node_id]
        self._stop_receiving(incoming)
        self.open_count -= 1
        self._size_bytes -= incoming.size_bytes

    def _stop_receiving(self, incoming: IncomingCall) -> None:
        """Stop waiting for the rest of a call's body, and cancel its timeout."""
        self._incomplete.pop(incoming, None)
        if incoming.timer is not None:
            incoming.timer.cancel()
            incoming.timer = None

    def cancel(self, incoming: IncomingCall) -> None:
        """Remove a call that its caller abandoned, and cancel its handler."""
        self.remove(incoming)
        if incoming.task is not None:
            incoming.task.cancel()

    def on_peer_down(self, node_id: int) -> None:
        for incoming in list(self._calls.get(node_id, {}).values()):
            self.cancel(incoming)
