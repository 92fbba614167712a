"""Calls between two real endpoints connected in memory. Messages arrive on the next event loop iteration."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import pytest

from taskd.api.service import ApiRequest, ApiResponse, Caller
from taskd.daemon.relay import calls as calls_module
from taskd.daemon.relay import inbox as inbox_module
from taskd.daemon.relay.calls import PeerCalls, PeerLost, ResponseAborted
from taskd.errors import Forbidden, NotFound, Unavailable
from taskd.protocol import messages as msg

LEADER, WORKER = 1, 2
CHUNK, AHEAD = msg.CHUNK_BYTES_MAX, msg.RESPONSE_WINDOW_BYTES


class Wire:
    """One direction of an in-memory connection. Messages are buffered while `is_held` is set."""

    def __init__(self, own_id: int, peer_id: int) -> None:
        self.own_id = own_id
        self.peer_id = peer_id
        self.peer: PeerCalls
        self.is_up = True
        self.own_key: msg.Role = "worker"
        self.is_held = False
        self.sent: list[msg.Message] = []
        self.held: list[msg.Message] = []

    def send(self, node_id: int, message: msg.Message) -> bool:
        assert node_id == self.peer_id
        if self.is_up:
            self.sent.append(message)
            self.held.append(message)
            if not self.is_held:
                self.release()
        return self.is_up

    def release(self) -> None:
        """Deliver the buffered messages on the next loop iteration in one batch, as if from a single socket read."""
        messages, self.held = self.held, []

        def arrive() -> None:
            for message in messages:
                self.peer.on_message(self.own_id, message, self.own_key)  # type: ignore[arg-type]

        asyncio.get_running_loop().call_soon(arrive)

    async def drained(self, node_id: int) -> None:
        await asyncio.sleep(0)


class Pair:
    """A leader that serves requests with `handler`, connected to a worker that sends them."""

    def __init__(self, answer: Callable[[ApiRequest], Awaitable[ApiResponse]], group: asyncio.TaskGroup) -> None:
        self.to_worker = Wire(LEADER, WORKER)
        self.to_leader = Wire(WORKER, LEADER)
        self.leader = PeerCalls(group, self.to_worker)
        self.worker = PeerCalls(group, self.to_leader)
        self.leader.serve(answer)
        self.to_worker.peer, self.to_leader.peer = self.worker, self.leader

    async def ask(self, path: str = "/v1/tasks", body: bytes = b"", **query: str) -> ApiResponse:
        return await self.worker.send(LEADER, ApiRequest("GET", path, query, Caller("ann", False), body))

    def break_connection(self) -> None:
        self.to_worker.is_up = self.to_leader.is_up = False
        self.leader.on_peer_down(WORKER)
        self.worker.on_peer_down(LEADER)

    async def settled(self) -> None:
        """Wait until neither side has an open call."""
        async with asyncio.timeout(10):
            while self.leader.open_count or self.worker.open_count:  # noqa: ASYNC110 # there is no single event to wait on
                await asyncio.sleep(0)


@asynccontextmanager
async def joined(answer: Callable[[ApiRequest], Awaitable[ApiResponse]]) -> AsyncIterator[Pair]:
    """Yield a connected pair, and check on exit that no calls remain open."""
    async with asyncio.TaskGroup() as group:
        pair = Pair(answer, group)
        yield pair
        await pair.settled()


async def echo(request: ApiRequest) -> ApiResponse:
    return ApiResponse(201, "text/plain", f"{request.method} {request.path} {request.query}".encode() + request.body)


def echo_after(release: asyncio.Event) -> Callable[[ApiRequest], Awaitable[ApiResponse]]:
    """Return a handler that echoes the request once `release` is set."""

    async def answer(request: ApiRequest) -> ApiResponse:
        await release.wait()
        return await echo(request)

    return answer


class Source:
    """A response stream that records how much was consumed and whether it was closed."""

    def __init__(self, part: bytes, count: int) -> None:
        self.part = part
        self.left = count
        self.given = 0
        self.is_closed = asyncio.Event()

    def __aiter__(self) -> Source:
        return self

    async def __anext__(self) -> bytes:
        if not self.left:
            raise StopAsyncIteration
        self.left -= 1
        self.given += 1
        return self.part

    async def aclose(self) -> None:
        self.is_closed.set()

    async def answer(self, request: ApiRequest) -> ApiResponse:
        return ApiResponse(content_type="text/plain", stream=self)


async def loop_turns(count: int = 50) -> None:
    """Yield to the event loop `count` times, so that pending callbacks run."""
    for _ in range(count):
        await asyncio.sleep(0)


async def read(response: ApiResponse) -> bytes:
    assert response.stream is not None
    return b"".join([part async for part in response.stream])


async def test_a_request_comes_whole_and_its_answer_too() -> None:
    seen: list[ApiRequest] = []

    async def answer(request: ApiRequest) -> ApiResponse:
        seen.append(request)
        return await echo(request)

    async with joined(answer) as pair:
        response = await pair.ask("/v1/tasks/a%20b#c[", b"body", state="queued,running", label="a=b&c")
    assert (response.status, response.content_type, response.stream) == (201, "text/plain", None)
    assert response.body.endswith(b"body")
    assert seen[0].path == "/v1/tasks/a%20b#c["
    assert seen[0].query == {"state": "queued,running", "label": "a=b&c"}
    assert seen[0].caller == Caller("ann", False)
    assert seen[0].first_id == b""


async def test_a_user_name_that_would_close_the_connection_is_not_sent() -> None:
    async with joined(echo) as pair:
        with pytest.raises(Forbidden, match="rename this user"):
            await pair.worker.send(LEADER, ApiRequest("GET", "/v1/tasks", {}, Caller("ann\x1b", False)))


async def test_a_request_keeps_the_id_that_names_its_tasks() -> None:
    async def answer(request: ApiRequest) -> ApiResponse:
        return ApiResponse(body=request.first_id)

    request = ApiRequest("POST", "/v1/tasks", {}, Caller("ann", False), bytes(3 * CHUNK), first_id=b"f" * 16)
    async with joined(answer) as pair:
        assert (await pair.worker.send(LEADER, request)).body == b"f" * 16


@pytest.mark.parametrize("key", ["worker", "scheduler"])
async def test_the_origin_of_a_request_comes_from_the_key_of_the_peer(key: msg.Role) -> None:
    async def answer(request: ApiRequest) -> ApiResponse:
        return ApiResponse(body=request.origin.encode())

    async with joined(answer) as pair:
        pair.to_leader.own_key = key
        request = ApiRequest("POST", "/v1/tasks", {}, Caller("root", True), origin="scheduler")
        assert (await pair.worker.send(LEADER, request)).body == key.encode()


@pytest.mark.parametrize("size", [0, 1, CHUNK, CHUNK + 1, 3 * CHUNK, 16 << 20])
async def test_bodies_of_any_size_pass_both_ways(size: int) -> None:
    body = bytes(range(256)) * (size // 256) + b"x" * (size % 256)

    async def answer(request: ApiRequest) -> ApiResponse:
        return ApiResponse(body=request.body)

    async with joined(answer) as pair:
        response = await pair.ask(body=body)
        assert (response.body if response.stream is None else await read(response)) == body


async def test_a_stream_goes_at_its_readers_pace_and_loses_nothing() -> None:
    source = Source(bytes(CHUNK // 2), 64)
    async with joined(source.answer) as pair:
        response = await pair.ask()
        await loop_turns(500)
        assert source.given * len(source.part) <= AHEAD + CHUNK, "a stalled reader applies backpressure to the source"
        assert response.stream is not None
        parts = []
        async for part in response.stream:
            parts.append(part)
            await loop_turns(5)
        assert b"".join(parts) == bytes(64 * len(source.part))
    assert source.is_closed.is_set()


async def test_parts_larger_than_a_frame_are_cut() -> None:
    source = Source(bytes(AHEAD * 2 + 1), 2)
    async with joined(source.answer) as pair:
        assert len(await read(await pair.ask())) == 2 * (AHEAD * 2 + 1)
    sizes = [len(message.body) for message in pair.to_worker.sent if isinstance(message, msg.ResponsePart)]
    assert max(sizes) == CHUNK


@pytest.mark.parametrize("read_parts", [0, 1])
async def test_a_stream_that_is_left_is_let_go_at_the_other_end(read_parts: int) -> None:
    source = Source(b"x" * 100, 10**9)
    async with joined(source.answer) as pair:
        response = await pair.ask()
        assert response.stream is not None
        for _ in range(read_parts):
            await anext(response.stream)
        await response.stream.aclose()  # type: ignore[attr-defined]
        async with asyncio.timeout(10):
            await source.is_closed.wait()
        assert [part async for part in response.stream] == []


async def test_a_request_whose_client_goes_is_abandoned() -> None:
    is_cancelled, is_asked = asyncio.Event(), asyncio.Event()

    async def answer(request: ApiRequest) -> ApiResponse:
        is_asked.set()
        try:
            await asyncio.Event().wait()
        finally:
            is_cancelled.set()
        raise AssertionError

    async with joined(answer) as pair:
        asking = asyncio.ensure_future(pair.ask())
        await is_asked.wait()
        asking.cancel()
        async with asyncio.timeout(10):
            await is_cancelled.wait()
        with pytest.raises(asyncio.CancelledError):
            await asking


async def test_requests_abandoned_before_they_start_free_their_slots(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(inbox_module, "CALLS_PER_PEER_MAX", 3)
    async with joined(echo) as pair:
        for _ in range(10):
            # Request and Abandon arrive in one read, so the handler task is cancelled before it starts.
            pair.to_leader.is_held = True
            asking = asyncio.ensure_future(pair.ask())
            await loop_turns(2)
            asking.cancel()
            await loop_turns(2)
            pair.to_leader.is_held = False
            pair.to_leader.release()
            await loop_turns(5)
            assert asking.cancelled()
        assert [type(message) for message in pair.to_leader.sent] == [msg.Request, msg.Abandon] * 10
        assert (await pair.ask()).status == 201


async def test_too_many_calls_of_one_peer_are_refused_in_words(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(inbox_module, "CALLS_PER_PEER_MAX", 3)
    release = asyncio.Event()
    async with joined(echo_after(release)) as pair:
        waiting = [asyncio.ensure_future(pair.ask()) for _ in range(3)]
        await loop_turns()
        refused = await pair.ask()
        assert refused.status == 429
        assert b"3 calls" in refused.body
        release.set()
        assert [response.status for response in await asyncio.gather(*waiting)] == [201] * 3


async def test_bodies_that_never_end_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(inbox_module, "BODY_BYTES_MAX", 3 * CHUNK)
    monkeypatch.setattr(inbox_module, "BODIES_PER_PEER_BYTES_MAX", 4 * CHUNK)
    async with joined(echo) as pair:
        assert (await pair.ask(body=bytes(3 * CHUNK + 1))).status == 413
        half = msg.Request(1000, "ann", False, "POST", "/v1/tasks", bytes(CHUNK), False)
        for number in range(3):  # Three requests that the peer starts and never completes.
            pair.to_leader.send(
                LEADER, msg.Request(1000 + number, *(getattr(half, f) for f in half.__struct_fields__[1:]))
            )
        assert (await pair.ask(body=bytes(2 * CHUNK))).status == 429
        assert (await pair.ask(body=bytes(CHUNK // 2))).status == 201
        for number in range(3):
            pair.to_leader.send(LEADER, msg.Abandon(1000 + number, True))


class Peers:
    """Simulates any number of peers of one node, and records the response status of each call."""

    def __init__(self, group: asyncio.TaskGroup, answer: Callable[[ApiRequest], Awaitable[ApiResponse]]) -> None:
        self.calls = PeerCalls(group, self)
        self.calls.serve(answer)
        self.statuses: dict[tuple[int, int], int] = {}

    def send(self, node_id: int, message: msg.Message) -> bool:
        if isinstance(message, msg.Response):
            self.statuses[node_id, message.call] = message.status
        return True

    async def drained(self, node_id: int) -> None:
        await asyncio.sleep(0)

    def begin(self, node_id: int, call: int, body: bytes = b"", *, last: bool = False) -> None:
        self.calls.on_message(node_id, msg.Request(call, "ann", False, "POST", "/v1/tasks", body, last), "worker")

    def go_on(self, node_id: int, call: int, body: bytes = b"", *, last: bool = False) -> None:
        self.calls.on_message(node_id, msg.RequestPart(call, body, last), "worker")


async def test_many_peers_together_hold_no_more_than_all_may(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(inbox_module, "BODIES_BYTES_MAX", 4 * CHUNK)

    async def answer(request: ApiRequest) -> ApiResponse:
        return ApiResponse(201)

    async with asyncio.TaskGroup() as group:
        peers = Peers(group, answer)
        for node_id in range(10):
            peers.begin(node_id, 1, bytes(CHUNK))
        assert peers.statuses == {(node_id, 1): 429 for node_id in range(4, 10)}, "the first calls are kept"
        assert peers.calls.open_count == 4
        peers.begin(11, 1, last=True)  # No body, so it uses no buffer space.
        await loop_turns()
        assert peers.statuses[11, 1] == 201
        for node_id in range(4):
            peers.calls.on_peer_down(node_id)
        peers.begin(12, 1, bytes(4 * CHUNK), last=True)
        await loop_turns()
        assert peers.statuses[12, 1] == 201, "a disconnect frees buffer space"
        peers.begin(13, 1, bytes(4 * CHUNK), last=True)
        await loop_turns()
        assert peers.statuses[13, 1] == 201, "a response frees buffer space"
        assert peers.calls.open_count == 0


async def test_many_peers_together_have_no_more_calls_than_all_may(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(inbox_module, "CALLS_MAX", 3)
    async with asyncio.TaskGroup() as group:
        peers = Peers(group, echo)
        for node_id in range(4):
            peers.begin(node_id, 1)
        assert peers.statuses == {(3, 1): 429}
        for node_id in range(3):
            peers.go_on(node_id, 1, last=True)
        await loop_turns()
        assert peers.statuses == {(0, 1): 201, (1, 1): 201, (2, 1): 201, (3, 1): 429}
        peers.begin(3, 2, last=True)
        await loop_turns()
        assert peers.statuses[3, 2] == 201


async def test_stalled_bodies_are_dropped_to_make_space(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(inbox_module, "BODIES_BYTES_MAX", 4 * CHUNK)
    monkeypatch.setattr(inbox_module, "BODY_STALE_S", 0.0)
    release = asyncio.Event()
    async with asyncio.TaskGroup() as group:
        peers = Peers(group, echo_after(release))
        peers.begin(1, 1, bytes(CHUNK), last=True)  # Already being handled, so it is never dropped.
        peers.begin(2, 1, bytes(CHUNK))
        peers.begin(3, 1, bytes(2 * CHUNK))
        peers.begin(4, 1, bytes(CHUNK))
        assert peers.statuses == {(2, 1): 429}
        peers.go_on(2, 1, bytes(CHUNK), last=True)  # More data for the dropped call.
        peers.go_on(4, 1, bytes(CHUNK), last=True)
        assert peers.statuses == {(2, 1): 429, (3, 1): 429}
        peers.begin(5, 1, bytes(CHUNK), last=True)
        peers.begin(6, 1, bytes(CHUNK), last=True)
        assert peers.statuses == {(2, 1): 429, (3, 1): 429, (6, 1): 429}, "no incomplete body is left to drop"
        release.set()
        await loop_turns()
        assert {node_id for (node_id, _), status in peers.statuses.items() if status == 201} == {1, 4, 5}
        assert peers.calls.open_count == 0


async def test_a_body_that_does_not_end_in_time_is_given_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(inbox_module, "BODY_TIMEOUT_S", 0.0)
    release = asyncio.Event()
    async with asyncio.TaskGroup() as group:
        peers = Peers(group, echo_after(release))
        peers.begin(1, 1)
        peers.begin(2, 1, b"half")
        peers.go_on(2, 1, b"whole", last=True)
        peers.begin(3, 1, b"whole", last=True)
        await loop_turns()
        assert peers.statuses == {(1, 1): 408}
        peers.go_on(1, 1, b"too late", last=True)
        release.set()
        await loop_turns()
        assert peers.statuses == {(1, 1): 408, (2, 1): 201, (3, 1): 201}, "the body timeout does not apply to responses"
        assert peers.calls.open_count == 0


async def test_a_connection_that_breaks_ends_all_calls_on_it() -> None:
    source = Source(bytes(CHUNK), 100)
    is_cancelled = asyncio.Event()

    async def answer(request: ApiRequest) -> ApiResponse:
        if request.path == "/stream":
            return await source.answer(request)
        try:
            await asyncio.Event().wait()
        finally:
            is_cancelled.set()
        raise AssertionError

    async with joined(answer) as pair:
        response = await pair.ask("/stream")
        asking = asyncio.ensure_future(pair.ask("/waits"))
        await loop_turns()
        pair.break_connection()
        with pytest.raises(PeerLost, match="gone"):
            await asking
        with pytest.raises(PeerLost, match="gone"):
            await read(response)
        async with asyncio.timeout(10):
            await is_cancelled.wait()
            await source.is_closed.wait()


async def test_a_node_that_is_not_connected_is_not_waited_for() -> None:
    async with joined(echo) as pair:
        pair.break_connection()
        with pytest.raises(PeerLost, match="not connected"):
            await pair.ask()


async def test_an_answer_that_breaks_is_seen_to_break() -> None:
    async def breaking() -> AsyncIterator[bytes]:
        yield b"first"
        raise NotFound("the file is gone")

    async def answer(request: ApiRequest) -> ApiResponse:
        return ApiResponse(stream=breaking())

    async with joined(answer) as pair:
        response = await pair.ask()
        assert response.stream is not None
        assert await anext(response.stream) == b"first"
        with pytest.raises(ResponseAborted, match="aborted its response"):
            await anext(response.stream)


@pytest.mark.parametrize("is_streaming", [False, True])
async def test_a_bug_in_one_answer_costs_that_call_alone(is_streaming: bool) -> None:
    async def broken() -> AsyncIterator[bytes]:
        yield b"first"
        raise ZeroDivisionError

    async def answer(request: ApiRequest) -> ApiResponse:
        if request.path == "/good":
            return await echo(request)
        if is_streaming:
            return ApiResponse(stream=broken())
        raise ZeroDivisionError

    async with joined(answer) as pair:
        with pytest.raises(ResponseAborted, match="aborted its response"):
            await read(await pair.ask("/bad"))
        assert (await pair.ask("/good")).status == 201


async def test_a_silent_peer_is_not_waited_for_for_ever(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(calls_module, "FIRST_PART_TIMEOUT_S", 0.0)

    async def answer(request: ApiRequest) -> ApiResponse:
        await asyncio.Event().wait()
        raise AssertionError

    async with joined(answer) as pair:
        with pytest.raises(Unavailable, match="did not respond"):
            await pair.ask()


async def test_an_answer_beyond_the_flow_control_window_is_refused() -> None:
    async def answer(request: ApiRequest) -> ApiResponse:
        await asyncio.Event().wait()
        raise AssertionError

    async with joined(answer) as pair:
        asking = asyncio.ensure_future(pair.ask())
        await loop_turns()
        pair.to_worker.send(WORKER, msg.ResponsePart(1, b"before its head", False))  # Ignored.
        pair.to_worker.send(WORKER, msg.Response(1, 200, "text/plain", b"", False))
        for _ in range(AHEAD // CHUNK + 2):
            pair.to_worker.send(WORKER, msg.ResponsePart(1, bytes(CHUNK), False))
        await loop_turns()
        with pytest.raises(Unavailable, match="more than was requested"):
            await read(await asking)
        assert isinstance(pair.to_leader.sent[-1], msg.Abandon)


async def test_messages_for_unknown_calls_are_ignored() -> None:
    async with joined(echo) as pair:
        for message in (
            msg.RequestPart(7, b"x", True), msg.Response(7, 200, "", b"", True), msg.ResponsePart(7, b"x", True),
            msg.Taken(7, 100), msg.Abandon(7, True), msg.Abandon(7, False),
        ):  # fmt: skip
            pair.leader.on_message(WORKER, message, "worker")
        assert pair.leader.open_count == 0
        assert (await pair.ask()).status == 201
