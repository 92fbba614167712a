"""Forwards requests to the leader, and retries them with the next leader after a failover.

Requests are idempotent: the IDs of new tasks derive from `first_id`, and everything else describes a desired state.
Clients therefore see only a short delay when a leader fails. Streams in progress are handled by kind: results are
requested again and deduplicated, events continue from the next leader, and other streams end with an error.
"""

import asyncio
import re
from collections.abc import AsyncIterator, Awaitable, Callable

from taskd.api.bodies import NDJSON, read_error
from taskd.api.dispatch import is_no_leader_response
from taskd.api.endpoints.cluster import encode_leader_changed_event
from taskd.api.endpoints.wait import with_remaining_wait
from taskd.api.routes import find_route
from taskd.api.service import ApiRequest, ApiResponse
from taskd.api.streams import close_stream
from taskd.daemon.relay.calls import PeerCalls, PeerLost, ResponseAborted
from taskd.daemon.relay.outputs import error_from_response
from taskd.daemon.shell import Shell
from taskd.errors import NoLeader, Stopping, Unavailable
from taskd.util.system.time_scale import scaled

LEADER_WAIT_S = 10.0  # Longer than any failover. After that, the client gets NoLeader.
BACKOFF_INITIAL_S = 0.05  # Delay before retrying the same leader. It doubles each time.
BACKOFF_S_MAX = 0.5
STREAM_END_WAIT_S = 2.0  # How long to wait for a new leader after an event stream ends, in case its sender was deposed.

# Matches the lines to deduplicate: a task's result, and the list of accepted tasks. Lines with counts can repeat, so
# they do not match.
_LINE_ID = re.compile(rb'^\{"(?:id":"[0-9a-f-]{36}"(?!,"count")|ids":)', re.MULTILINE)
_ERROR_LINE = re.compile(rb'^\{"error":.*\n', re.MULTILINE)


class Relay:
    """Forwards local clients' requests to the leader. `handle_locally` is used if this node is the leader."""

    def __init__(
        self, shell: Shell, calls: PeerCalls, handle_locally: Callable[[ApiRequest], Awaitable[ApiResponse]]
    ) -> None:
        self.shell = shell
        self.calls = calls
        self.handle_locally = handle_locally

    async def forward(self, request: ApiRequest) -> ApiResponse:
        """Send a client's request to the leader and return the response, retrying across failovers.

        Raises NoLeader after ten seconds without a leader, Unavailable, Stopping.
        """
        relayed = _RelayedRequest(self, request)
        response = await relayed.send()
        if response.stream is None:
            return response
        parts = _stream_across_leaders(relayed, response)
        await anext(parts)  # Closing an unstarted generator would not close the leader's response.
        return ApiResponse(response.status, response.content_type, stream=parts)


class _RelayedRequest:
    """The retry state of one relayed request."""

    def __init__(self, relay: Relay, request: ApiRequest) -> None:
        self.request = request
        self.shell = relay.shell
        self._relay = relay
        self._clock = asyncio.get_running_loop().time
        self._started_at = self._clock()
        self._deadline: float | None = None
        self._backoff_s = BACKOFF_INITIAL_S
        self._last_tried_leadership: object = None
        self._aborted_leadership: object = None  # never retried

    @property
    def _leadership(self) -> object:
        """The current leader and term, as an opaque value that changes with each election."""
        return (self.shell.leader, self.shell.term)

    async def send(self) -> ApiResponse:
        """Send the request to the leader, retrying until it or a later leader responds.

        On each retry, the request's wait time is reduced by the time since it arrived. Raises NoLeader, Unavailable,
        Stopping.
        """
        while True:
            started_at = self._clock()
            request = self.request
            if self._last_tried_leadership is not None:
                request = with_remaining_wait(request, started_at - self._started_at)
            self._last_tried_leadership = self._leadership
            response = (
                await self._send_once(request) if self._last_tried_leadership != self._aborted_leadership else None
            )
            if response is not None:
                self._deadline = None  # If a stream breaks later, the timeout starts over.
                return response
            if self.shell.exited.done():
                raise Stopping()
            await self._wait_before_retry(started_at)

    async def _send_once(self, request: ApiRequest) -> ApiResponse | None:
        """Send the request to the current leader. Return None if there is none, it was deposed, or the call failed."""
        leader = self.shell.leader
        try:
            if leader is None:
                return None
            if leader == self.shell.node.info.node_id:
                response = await self._relay.handle_locally(request)
            else:
                response = await self._relay.calls.send(leader, request)
        except PeerLost:
            return None
        except ResponseAborted:
            # The cause may be a bug in the leader, which a retry would only trigger again.
            self._aborted_leadership = self._last_tried_leadership
            return None
        return None if is_no_leader_response(response) else response

    async def _wait_before_retry(self, started_at: float) -> None:
        """Wait for a new leader, or back off before retrying the same one."""
        now = self._clock()
        # If the request ran for a long time before failing, treat this as a new failure with the full timeout.
        if self._deadline is None or now - started_at > LEADER_WAIT_S:
            self._deadline = now + LEADER_WAIT_S
            self._backoff_s = BACKOFF_INITIAL_S
        remaining_s = self._deadline - now
        if remaining_s <= 0:
            raise NoLeader()
        if self._leadership != self._last_tried_leadership:
            return
        can_retry = self.shell.leader is not None and self._last_tried_leadership != self._aborted_leadership
        await self.shell.subscriptions.wait_for_leader(
            min(scaled(self._backoff_s), remaining_s) if can_retry else remaining_s
        )
        self._backoff_s = min(2 * self._backoff_s, BACKOFF_S_MAX)

    async def has_leader_changed(self) -> bool:
        """Whether the leader changed since the request was last sent. Waits briefly for a change."""
        if self._leadership == self._last_tried_leadership and not self.shell.exited.done():
            await self.shell.subscriptions.wait_for_leader(STREAM_END_WAIT_S)
        return self._leadership != self._last_tried_leadership and not self.shell.exited.done()


async def _stream_across_leaders(relayed: _RelayedRequest, response: ApiResponse) -> AsyncIterator[bytes]:
    """Yield the leader's streamed response, resuming with the next leader if a failover interrupts it.

    The first part is empty; the caller consumes it to start the generator, so that closing it cleans up. Results
    continue without duplicates, and events continue from the new leader. Any other stream is retried only if nothing
    has been forwarded yet.
    """
    route, _ = find_route(relayed.request.method, relayed.request.path)
    is_event_stream = route.resumes == "events"
    results = _ResultDeduplicator() if route.resumes == "results" and response.content_type == NDJSON else None
    can_resume = is_event_stream or results is not None
    source = response.stream
    has_started = False
    assert source is not None
    try:
        yield b""
        while True:
            try:
                async for part in source:
                    unsent = part if results is None else results.filter_new_lines(part)
                    if unsent:
                        has_started = True
                        yield unsent
                if is_event_stream:
                    # With the same leader, an event stream ends only because its reader was too slow.
                    if not await relayed.has_leader_changed():
                        return
                elif results is None or not results.has_ended_early:
                    return
            except PeerLost, ResponseAborted:
                if has_started and not can_resume:
                    raise

            await close_stream(source)
            response = await relayed.send()
            if response.stream is None:
                if results is None and response.status != 200:
                    raise error_from_response(response)
                yield response.body if results is None else response.body + b"\n"  # An error is the last line.
                return
            source = response.stream
            if results is not None:
                results.restart()
            if is_event_stream and (change := _leader_change_event(relayed)):
                yield change
    finally:
        await close_stream(source)


def _leader_change_event(relayed: _RelayedRequest) -> bytes:
    """Return the event that announces a new leader, or b"" if the request does not subscribe to such events."""
    shell = relayed.shell
    if shell.leader is None or shell.term is None:
        return b""
    return encode_leader_changed_event(relayed.request, shell.leader, shell.term.epoch, shell.utc())


class _ResultDeduplicator:
    """Forwards complete lines, emitting each task's result only once across leaders."""

    def __init__(self) -> None:
        self.has_ended_early = False  # whether the last line was an Unavailable error
        self._sent_ids: set[bytes] = set()  # IDs of the forwarded lines
        self._is_first_leader = True  # The first leader's lines cannot be duplicates.
        self._partial_line = b""

    def restart(self) -> None:
        """Prepare for a response from another leader."""
        self._is_first_leader = False
        self.has_ended_early = False
        self._partial_line = b""

    def filter_new_lines(self, part: bytes) -> bytes:
        """Consume the next part of the stream, and return the complete lines that the client has not received yet.

        An Unavailable error is not forwarded. It sets `has_ended_early`, so that the request is retried.
        """
        data = self._partial_line + part
        end = data.rfind(b"\n") + 1
        lines = data[:end]
        self._partial_line = data[end:]
        error_line = _ERROR_LINE.search(lines)
        if error_line is not None and read_error(error_line[0]).error.code == Unavailable.code:
            self.has_ended_early = True
            lines = lines[: error_line.start()]
        if not self._is_first_leader:
            return b"".join(line for line in lines.splitlines(keepends=True) if self._record_if_new(line))
        self._sent_ids.update(_LINE_ID.findall(lines))
        return lines

    def _record_if_new(self, line: bytes) -> bool:
        """Record the task ID in a streamed result line, and return whether the client has yet to receive it.

        A stream that is restarted on a new leader repeats results. A line without an ID always counts as new.
        """
        id_match = _LINE_ID.match(line)
        if id_match is None:
            return True
        is_new = id_match[0] not in self._sent_ids
        self._sent_ids.add(id_match[0])
        return is_new
