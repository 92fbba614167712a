"""Sends requests to the leader, and again to the next leader if the leader changes.

A request can safely be answered twice: the ids of its new tasks follow from its `first_id`, and everything else
describes a wanted state. So clients only notice a short delay when a leader fails. Streams that have started are
handled by their kind: results are requested again and each is passed on once, events continue with those of the next
leader, and other streams end with an error.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Awaitable, Callable

from taskd.api.bodies import LINES, read_error
from taskd.api.dispatch import says_no_leader
from taskd.api.endpoints.cluster import leader_changed
from taskd.api.endpoints.wait import shortened
from taskd.api.routes import find_route
from taskd.api.service import ApiRequest, ApiResponse
from taskd.api.streams import close_stream
from taskd.daemon.relay.calls import BrokenOff, Calls, PeerLost
from taskd.daemon.relay.outputs import error_of
from taskd.daemon.shell import Shell
from taskd.errors import NoLeader, Stopping, Unavailable

LEADER_WAIT_S = 10.0  # Longer than any change of leaders. After that, the client gets the error NoLeader.
PAUSE_FIRST_S = 0.05  # The first pause before the same leader is asked again. The pause doubles each time.
PAUSE_MAX_S = 0.5
END_WAIT_S = 2.0  # Time to wait for a new leader after an event stream has ended, in case its sender no longer leads.

# Identifies the lines that must be passed on only once: a task's result, and the list of accepted tasks. Lines with
# counts can repeat, so they do not match.
_LINE_ID = re.compile(rb'^\{"(?:id":"[0-9a-f-]{36}"(?!,"count")|ids":)', re.MULTILINE)
_ERROR_LINE = re.compile(rb'^\{"error":.*\n', re.MULTILINE)


class Relay:
    """Finds answers for requests of local clients. `answer_locally` answers if this node leads."""

    def __init__(
        self, shell: Shell, calls: Calls, answer_locally: Callable[[ApiRequest], Awaitable[ApiResponse]]
    ) -> None:
        self.shell = shell
        self.calls = calls
        self.answer_locally = answer_locally

    async def ask(self, request: ApiRequest) -> ApiResponse:
        """The answer of the leader. Raises NoLeader if there is none for ten seconds, Unavailable, Stopping."""
        relayed = _RelayedRequest(self, request)
        response = await relayed.answer()
        if response.stream is None:
            return response
        parts = _stream_across_leaders(relayed, response)
        await anext(parts)  # Closing a generator that has not started would not close the answer of the leader.
        return ApiResponse(response.status, response.content_type, stream=parts)


class _RelayedRequest:
    """One request, until it is completely answered."""

    def __init__(self, relay: Relay, request: ApiRequest) -> None:
        self.request = request
        self.shell = relay.shell
        self._relay = relay
        self._clock = asyncio.get_running_loop().time
        self._started_at = self._clock()
        self._give_up_at: float | None = None
        self._pause_s = PAUSE_FIRST_S
        self._last_asked: object = None  # the term that was asked last
        self._broken_off_by: object = None  # a term that is not asked again

    @property
    def _leadership(self) -> object:
        """The current leader and its term, as a value to compare: it differs after each election."""
        return (self.shell.leader, self.shell.term)

    async def answer(self) -> ApiResponse:
        """Send the request to the leader, and retry until it or a later leader answers.

        Each time the request is repeated, its waiting time is reduced by the time that has passed since it arrived.
        Raises NoLeader, Unavailable, Stopping.
        """
        while True:
            started_at = self._clock()
            request = self.request
            if self._last_asked is not None:
                request = shortened(request, started_at - self._started_at)
            self._last_asked = self._leadership
            response = await self._ask_once(request) if self._last_asked != self._broken_off_by else None
            if response is not None:
                self._give_up_at = None  # If a stream breaks later, the time starts again.
                return response
            if self.shell.exited.done():
                raise Stopping()
            await self._wait(started_at)

    async def _ask_once(self, request: ApiRequest) -> ApiResponse | None:
        """Ask the current leader. None if there is none, if it no longer leads, or if the call breaks off."""
        leader = self.shell.leader
        try:
            if leader is None:
                return None
            if leader == self.shell.node.info.node_id:
                response = await self._relay.answer_locally(request)
            else:
                response = await self._relay.calls.ask(leader, request)
        except PeerLost:
            return None
        except BrokenOff:
            # The cause may be a bug in the leader, which another request would only trigger again.
            self._broken_off_by = self._last_asked
            return None
        return None if says_no_leader(response) else response

    async def _wait(self, started_at: float) -> None:
        """Wait for another leader, or for a moment before the same one is asked again."""
        now = self._clock()
        # If the request was being answered for a long time, this failure is a new one, and gets the full wait.
        if self._give_up_at is None or now - started_at > LEADER_WAIT_S:
            self._give_up_at = now + LEADER_WAIT_S
            self._pause_s = PAUSE_FIRST_S
        left_s = self._give_up_at - now
        if left_s <= 0:
            raise NoLeader()
        if self._leadership != self._last_asked:
            return
        may_ask_again = self.shell.leader is not None and self._last_asked != self._broken_off_by
        await self.shell.subscriptions.wait_for_leader(min(self._pause_s, left_s) if may_ask_again else left_s)
        self._pause_s = min(2 * self._pause_s, PAUSE_MAX_S)

    async def has_leader_changed(self) -> bool:
        """Whether the leader that was asked last no longer leads. Waits a moment for that."""
        if self._leadership == self._last_asked and not self.shell.exited.done():
            await self.shell.subscriptions.wait_for_leader(END_WAIT_S)
        return self._leadership != self._last_asked and not self.shell.exited.done()


async def _stream_across_leaders(relayed: _RelayedRequest, response: ApiResponse) -> AsyncIterator[bytes]:
    """Yield an empty part, and then the leader's streamed answer. If that breaks off, ask the next leader.

    Results continue without duplicates, and events continue with those of the new leader. Any other stream is requested
    again only if nothing has been passed on yet.
    """
    route, _ = find_route(relayed.request.method, relayed.request.path)
    is_event_stream = route.resumes == "events"
    results = _ResultDeduplicator() if route.resumes == "results" and response.content_type == LINES else None
    can_resume = is_event_stream or results is not None
    source = response.stream
    has_started = False
    assert source is not None
    try:
        yield b""
        while True:
            try:
                async for part in source:
                    unsent = part if results is None else results.take_new_lines(part)
                    if unsent:
                        has_started = True
                        yield unsent
                if is_event_stream:
                    # With the same leader, an event stream ends only because its reader was too slow.
                    if not await relayed.has_leader_changed():
                        return
                elif results is None or not results.has_ended_early:
                    return
            except (PeerLost, BrokenOff):
                if has_started and not can_resume:
                    raise

            await close_stream(source)
            response = await relayed.answer()
            if response.stream is None:
                if results is None and response.status != 200:
                    raise error_of(response)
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
    """The event that announces a new leader, if this request asks for such events."""
    shell = relayed.shell
    if shell.leader is None or shell.term is None:
        return b""
    return leader_changed(relayed.request, shell.leader, shell.term.epoch, shell.utc())


class _ResultDeduplicator:
    """Passes on complete lines. The result of each task is passed on once, whichever leader sends it."""

    def __init__(self) -> None:
        self.has_ended_early = False  # whether the last line was an Unavailable error
        self._sent_ids: set[bytes] = set()  # the ids of the lines that were passed on
        self._is_first_leader = True  # True while the first leader answers, so no line can be a duplicate.
        self._half_line = b""

    def restart(self) -> None:
        """The answer of another leader follows."""
        self._is_first_leader = False
        self.has_ended_early = False
        self._half_line = b""

    def take_new_lines(self, part: bytes) -> bytes:
        """Take the next part of the stream, and return the complete lines that the client has not received yet.

        An Unavailable error is not passed on. It sets `has_ended_early`, so that the request is repeated.
        """
        data = self._half_line + part
        end = data.rfind(b"\n") + 1
        lines = data[:end]
        self._half_line = data[end:]
        error_line = _ERROR_LINE.search(lines)
        if error_line is not None and read_error(error_line[0]).error.code == Unavailable.code:
            self.has_ended_early = True
            lines = lines[: error_line.start()]
        if not self._is_first_leader:
            return b"".join(line for line in lines.splitlines(keepends=True) if self._note_if_new(line))
        self._sent_ids.update(_LINE_ID.findall(lines))
        return lines

    def _note_if_new(self, line: bytes) -> bool:
        """Remember the id of a line, and return whether it was new. A line without an id always counts as new."""
        found = _LINE_ID.match(line)
        if found is None:
            return True
        is_new = found[0] not in self._sent_ids
        self._sent_ids.add(found[0])
        return is_new
