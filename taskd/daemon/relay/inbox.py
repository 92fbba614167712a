"""Calls from other nodes while they arrive and are answered. Limits their number, the memory for their bodies, and the
time until they are complete: for one body, for one peer, and for all peers together.

One worker key can be used by any number of peers, so only the limits for all of them protect the memory.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from taskd.api.server.request_reader import BODY_TIMEOUT_S
from taskd.errors import Overloaded, TaskdError, TooLarge, TooSlow
from taskd.protocol import messages as msg

CALLS_PER_PEER_MAX = 1024  # Twice the limit of a node's socket.
CALLS_MAX = 16_384  # Open calls of all peers together. Each call takes some kilobytes while it is answered.
BODY_BYTES_MAX = 64 << 20
BODIES_PER_PEER_BYTES_MAX = 128 << 20  # Total size of the request bodies of one peer's open calls.
BODIES_BYTES_MAX = 256 << 20  # The same total for all peers. Decoded JSON takes a few times as much memory.
# An incomplete body older than this is dropped when memory is short. Nodes relay only complete requests, so a body
# normally arrives in a fraction of a second.
BODY_STALE_S = 5.0


class Incoming:
    """A call from a peer: its body as it arrives, then the task that answers it."""

    def __init__(self, node_id: int, request: msg.Request) -> None:
        self.node_id = node_id
        self.request = request
        self.started_at = asyncio.get_running_loop().time()
        self.body: bytes | bytearray = request.body  # One buffer, because many tiny parts would need far more memory.
        self.size_bytes = 0
        self.timer: asyncio.TimerHandle | None = None  # while the body is incomplete
        self.task: asyncio.Task[None] | None = None
        self.ahead_bytes = 0  # bytes of the answer that were sent but not read yet
        self.may_send = asyncio.Event()


class Inbox:
    """The calls of all peers. `refuse` is called with the reason for each call that is not answered."""

    def __init__(self, refuse: Callable[[int, int, TaskdError], None]) -> None:
        self._refuse = refuse
        self._calls: dict[int, dict[int, Incoming]] = {}
        self._unfinished: dict[Incoming, None] = {}  # oldest first
        self.open = 0  # the number of calls in progress
        self._size_bytes = 0

    def get(self, node_id: int, call: int) -> Incoming | None:
        """A call in progress."""
        return self._calls.get(node_id, {}).get(call)

    def begin(self, node_id: int, request: msg.Request) -> Incoming | None:
        """Add a new call. Returns it if it is complete."""
        calls = self._calls.get(node_id, {})
        if request.call in calls:
            return None  # A call number must be used only once, so this request cannot be answered.
        if len(calls) >= CALLS_PER_PEER_MAX or self.open >= CALLS_MAX:
            whose = f"{len(calls)} calls of this node" if self.open < CALLS_MAX else f"{CALLS_MAX} calls of other nodes"
            self._refuse(node_id, request.call, Overloaded(f"{whose} are in progress"))
            return None
        incoming = Incoming(node_id, request)
        self._calls.setdefault(node_id, {})[request.call] = incoming
        self.open += 1
        if not request.last:
            loop = asyncio.get_running_loop()
            incoming.timer = loop.call_later(BODY_TIMEOUT_S, self._give_up, incoming, TooSlow())
            self._unfinished[incoming] = None
        return self._admit_bytes(incoming, len(request.body), is_whole=request.last)

    def add_part(self, node_id: int, part: msg.RequestPart) -> Incoming | None:
        """Add more of a call's body. Returns the call if it is complete."""
        incoming = self.get(node_id, part.call)
        if incoming is None or incoming not in self._unfinished:
            return None
        if not isinstance(incoming.body, bytearray):
            incoming.body = bytearray(incoming.body)
        incoming.body += part.body
        return self._admit_bytes(incoming, len(part.body), is_whole=part.last)

    def _admit_bytes(self, incoming: Incoming, by_bytes: int, *, is_whole: bool) -> Incoming | None:
        """Count received bytes, and refuse the call if they exceed a limit. Returns the call if it is complete."""
        incoming.size_bytes += by_bytes
        self._size_bytes += by_bytes
        error = self._enforce_limits(incoming) if incoming.size_bytes else None
        if error is not None:
            self._give_up(incoming, error)
            return None
        if not is_whole:
            return None
        self._stop_receiving(incoming)
        return incoming

    def _enforce_limits(self, incoming: Incoming) -> TaskdError | None:
        """Return the error if this call exceeds a size limit.

        If all bodies together are too large, other calls that have been incomplete for too long are dropped first.
        """
        if incoming.size_bytes > BODY_BYTES_MAX:
            return TooLarge(f"a relayed body is limited to {BODY_BYTES_MAX} bytes")
        if sum(other.size_bytes for other in self._calls[incoming.node_id].values()) > BODIES_PER_PEER_BYTES_MAX:
            return Overloaded("this node's pending requests are too large together", advice="try again later")
        while self._size_bytes > BODIES_BYTES_MAX:
            oldest = next(iter(self._unfinished), incoming)
            age_s = asyncio.get_running_loop().time() - oldest.started_at
            full = Overloaded("the pending requests are too large together", advice="try again later")
            if oldest is incoming or age_s < BODY_STALE_S:
                return full
            self._give_up(oldest, full)
        return None

    def _give_up(self, incoming: Incoming, error: TaskdError) -> None:
        self.remove(incoming)
        self._refuse(incoming.node_id, incoming.request.call, error)

    def remove(self, incoming: Incoming) -> None:
        """A call has ended or is no longer wanted. Can be called more than once."""
        calls = self._calls.get(incoming.node_id, {})
        if calls.get(incoming.request.call) is not incoming:
            return
        del calls[incoming.request.call]
        if not calls:
            del self._calls[incoming.node_id]
        self._stop_receiving(incoming)
        self.open -= 1
        self._size_bytes -= incoming.size_bytes

    def _stop_receiving(self, incoming: Incoming) -> None:
        """Stop waiting for the rest of this call's body."""
        self._unfinished.pop(incoming, None)
        if incoming.timer is not None:
            incoming.timer.cancel()
            incoming.timer = None

    def cancel(self, incoming: Incoming) -> None:
        """Remove a call whose caller no longer waits, and stop answering it."""
        self.remove(incoming)
        if incoming.task is not None:
            incoming.task.cancel()

    def peer_down(self, node_id: int) -> None:
        """All calls of a peer have ended."""
        for incoming in list(self._calls.get(node_id, {}).values()):
            self.cancel(incoming)
