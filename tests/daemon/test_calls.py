"""Calls between two real endpoints connected in memory. Messages arrive on the next event loop iteration."""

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
CHUNK, WINDOW = msg.CHUNK_BYTES_MAX, msg.RESPONSE_WINDOW_BYTES


class Wire:
    """One direction of an in-memory connection. Messages are buffered while `is_held` is set."""

    def __init__(self, local_id: int, peer_id: int) -> None:
        self.local_id = local_id
        self.peer_id = peer_id
        self.peer: PeerCalls
        self.is_up = True
        self.key_role: msg.Role = "worker"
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

        def deliver() -> None:
            for message in messages:
                self.peer.on_message(self.local_id, message, self.key_role)  # type: ignore[arg-type]

        asyncio.get_running_loop().call_soon(deliver)

    async def drained(self, node_id: int) -> None:
        await asyncio.sleep(0)


class Pair:
    """A leader that serves requests with `handler`, connected to a worker that sends them."""

    def __init__(self, handler: Callable[[ApiRequest], Awaitable[ApiResponse]], group: asyncio.TaskGroup) -> None:
        self.to_worker = Wire(LEADER, WORKER)
        self.to_leader = Wire(WORKER, LEADER)
        self.leader = PeerCalls(group, self.to_worker)
        self.worker = PeerCalls(group, self.to_leader)
        self.leader.serve(handler)
        self.to_worker.peer, self.to_leader.peer = self.worker, self.leader

    async def request(self, path: str = "/v1/tasks", body: bytes = b"", **query: str) -> ApiResponse:
        return await self.worker.send(LEADER, ApiRequest("GET", path, query, Caller("ann", False), body))

    def break_connection(self) -> None:
        self.to_worker.is_up = self.to_leader.is_up = False
        self.leader.on_peer_down(WORKER)
        self.worker.on_peer_down(LEADER)

    async def wait_until_idle(self) -> None:
        """Wait until neither side has an open call."""
        async with asyncio.timeout(10):
            while self.leader.open_count or self.worker.open_count:  # noqa: ASYNC110 # there is no single event to wait on
                await asyncio.sleep(0)


@asynccontextmanager
async def connected_pair(handler: Callable[[ApiRequest], Awaitable[ApiResponse]]) -> AsyncIterator[Pair]:
    """Yield a connected pair, and check on exit that no calls remain open."""
    async with asyncio.TaskGroup() as group:
        pair = Pair(handler, group)
        yield pair
        await pair.wait_until_idle()


async def echo(request: ApiRequest) -> ApiResponse:
    return ApiResponse(201, "text/plain", f"{request.method} {request.path} {request.query}".encode() + request.body)


def echo_after(release: asyncio.Event) -> Callable[[ApiRequest], Awaitable[ApiResponse]]:
    """Return a handler that echoes the request once `release` is set."""

    async def handler(request: ApiRequest) -> ApiResponse:
        await release.wait()
        return await echo(request)

    return handler


class Source:
    """A response stream that records how much was consumed and whether it was closed."""

    def __init__(self, part: bytes, count: int) -> None:
        self.part = part
        self.remaining = count
        self.yielded = 0
        self.is_closed = asyncio.Event()

    def __aiter__(self) -> Source:
        return self

    async def __anext__(self) -> bytes:
        if not self.remaining:
            raise StopAsyncIteration
        self.remaining -= 1
        self.yielded += 1
        return self.part

    async def aclose(self) -> None:
        self.is_closed.set()

    async def handler(self, request: ApiRequest) -> ApiResponse:
        return ApiResponse(content_type="text/plain", stream=self)


async def run_loop_ticks(count: int = 50) -> None:
    """Yield to the event loop `count` times, so that pending callbacks run."""
    for _ in range(count):
        await asyncio.sleep(0)


async def read(response: ApiResponse) -> bytes:
    assert response.stream is not None
    return b"".join([part async for part in response.stream])


async def test_request_and_response_round_trip() -> None:
    seen: list[ApiRequest] = []

    async def handler(request: ApiRequest) -> ApiResponse:
        seen.append(request)
        return await echo(request)

    async with connected_pair(handler) as pair:
        response = await pair.request("/v1/tasks/a%20b#c[", b"body", state="queued,running", label="a=b&c")
    assert (response.status, response.content_type, response.stream) == (201, "text/plain", None)
    assert response.body.endswith(b"body")
    assert seen[0].path == "/v1/tasks/a%20b#c["
    assert seen[0].query == {"state": "queued,running", "label": "a=b&c"}
    assert seen[0].caller == Caller("ann", False)
    assert seen[0].first_id == b""


async def test_invalid_user_name_is_rejected_before_sending() -> None:
    async with connected_pair(echo) as pair:
        with pytest.raises(Forbidden, match="rename this user"):
            await pair.worker.send(LEADER, ApiRequest("GET", "/v1/tasks", {}, Caller("ann\x1b", False)))


async def test_forwarded_submission_preserves_preassigned_first_task_id() -> None:
    async def handler(request: ApiRequest) -> ApiResponse:
        return ApiResponse(body=request.first_id)

    request = ApiRequest("POST", "/v1/tasks", {}, Caller("ann", False), bytes(3 * CHUNK), first_id=b"f" * 16)
    async with connected_pair(handler) as pair:
        assert (await pair.worker.send(LEADER, request)).body == b"f" * 16


@pytest.mark.parametrize("key", ["worker", "scheduler"])
async def test_request_origin_role_comes_from_peer_key_not_from_request(key: msg.Role) -> None:
    async def handler(request: ApiRequest) -> ApiResponse:
        return ApiResponse(body=request.origin.encode())

    async with connected_pair(handler) as pair:
        pair.to_leader.key_role = key
        request = ApiRequest("POST", "/v1/tasks", {}, Caller("root", True), origin="scheduler")
        assert (await pair.worker.send(LEADER, request)).body == key.encode()


@pytest.mark.parametrize("size", [0, 1, CHUNK, CHUNK + 1, 3 * CHUNK, 16 << 20])
async def test_bodies_of_any_size_round_trip(size: int) -> None:
    body = bytes(range(256)) * (size // 256) + b"x" * (size % 256)

    async def handler(request: ApiRequest) -> ApiResponse:
        return ApiResponse(body=request.body)

    async with connected_pair(handler) as pair:
        response = await pair.request(body=body)
        assert (response.body if response.stream is None else await read(response)) == body


async def test_stream_applies_backpressure_without_data_loss() -> None:
    source = Source(bytes(CHUNK // 2), 64)
    async with connected_pair(source.handler) as pair:
        response = await pair.request()
        await run_loop_ticks(500)
        assert source.yielded * len(source.part) <= WINDOW + CHUNK, (
            "a stalled reader applies backpressure to the source"
        )
        assert response.stream is not None
        parts = []
        async for part in response.stream:
            parts.append(part)
            await run_loop_ticks(5)
        assert b"".join(parts) == bytes(64 * len(source.part))
    assert source.is_closed.is_set()


async def test_oversized_response_parts_are_split_into_chunks() -> None:
    source = Source(bytes(WINDOW * 2 + 1), 2)
    async with connected_pair(source.handler) as pair:
        assert len(await read(await pair.request())) == 2 * (WINDOW * 2 + 1)
    sizes = [len(message.body) for message in pair.to_worker.sent if isinstance(message, msg.ResponsePart)]
    assert max(sizes) == CHUNK


@pytest.mark.parametrize("read_parts", [0, 1])
async def test_closing_response_stream_closes_it_on_remote_node(read_parts: int) -> None:
    source = Source(b"x" * 100, 10**9)
    async with connected_pair(source.handler) as pair:
        response = await pair.request()
        assert response.stream is not None
        for _ in range(read_parts):
            await anext(response.stream)
        await response.stream.aclose()  # type: ignore[attr-defined]
        async with asyncio.timeout(10):
            await source.is_closed.wait()
        assert [part async for part in response.stream] == []


async def test_cancelling_request_cancels_remote_handler() -> None:
    is_cancelled, is_received = asyncio.Event(), asyncio.Event()

    async def handler(request: ApiRequest) -> ApiResponse:
        is_received.set()
        try:
            await asyncio.Event().wait()
        finally:
            is_cancelled.set()
        raise AssertionError

    async with connected_pair(handler) as pair:
        request_task = asyncio.ensure_future(pair.request())
        await is_received.wait()
        request_task.cancel()
        async with asyncio.timeout(10):
            await is_cancelled.wait()
        with pytest.raises(asyncio.CancelledError):
            await request_task


async def test_requests_cancelled_before_handler_starts_do_not_count_against_call_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(inbox_module, "CALLS_PER_PEER_MAX", 3)
    async with connected_pair(echo) as pair:
        for _ in range(10):
            # Request and Abandon arrive in one read, so the handler task is cancelled before it starts.
            pair.to_leader.is_held = True
            request_task = asyncio.ensure_future(pair.request())
            await run_loop_ticks(2)
            request_task.cancel()
            await run_loop_ticks(2)
            pair.to_leader.is_held = False
            pair.to_leader.release()
            await run_loop_ticks(5)
            assert request_task.cancelled()
        assert [type(message) for message in pair.to_leader.sent] == [msg.Request, msg.Abandon] * 10
        assert (await pair.request()).status == 201


async def test_per_peer_call_limit_returns_429(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(inbox_module, "CALLS_PER_PEER_MAX", 3)
    release = asyncio.Event()
    async with connected_pair(echo_after(release)) as pair:
        waiting = [asyncio.ensure_future(pair.request()) for _ in range(3)]
        await run_loop_ticks()
        rejected = await pair.request()
        assert rejected.status == 429
        assert b"3 calls" in rejected.body
        release.set()
        assert [response.status for response in await asyncio.gather(*waiting)] == [201] * 3


async def test_partially_received_request_bodies_are_size_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(inbox_module, "BODY_BYTES_MAX", 3 * CHUNK)
    monkeypatch.setattr(inbox_module, "BODIES_PER_PEER_BYTES_MAX", 4 * CHUNK)
    async with connected_pair(echo) as pair:
        assert (await pair.request(body=bytes(3 * CHUNK + 1))).status == 413
        half = msg.Request(1000, "ann", False, "POST", "/v1/tasks", bytes(CHUNK), False)
        for number in range(3):  # Three requests that the peer starts and never completes.
            pair.to_leader.send(
                LEADER, msg.Request(1000 + number, *(getattr(half, f) for f in half.__struct_fields__[1:]))
            )
        assert (await pair.request(body=bytes(2 * CHUNK))).status == 429
        assert (await pair.request(body=bytes(CHUNK // 2))).status == 201
        for number in range(3):
            pair.to_leader.send(LEADER, msg.Abandon(1000 + number, True))


class Peers:
    """Simulates any number of peers of one node, and records the response status of each call."""

    def __init__(self, group: asyncio.TaskGroup, handler: Callable[[ApiRequest], Awaitable[ApiResponse]]) -> None:
        self.calls = PeerCalls(group, self)
        self.calls.serve(handler)
        self.statuses: dict[tuple[int, int], int] = {}

    def send(self, node_id: int, message: msg.Message) -> bool:
        if isinstance(message, msg.Response):
            self.statuses[node_id, message.call] = message.status
        return True

    async def drained(self, node_id: int) -> None:
        await asyncio.sleep(0)

    def start_request(self, node_id: int, call: int, body: bytes = b"", *, last: bool = False) -> None:
        self.calls.on_message(node_id, msg.Request(call, "ann", False, "POST", "/v1/tasks", body, last), "worker")

    def send_part(self, node_id: int, call: int, body: bytes = b"", *, last: bool = False) -> None:
        self.calls.on_message(node_id, msg.RequestPart(call, body, last), "worker")


async def test_total_body_size_is_limited_across_peers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(inbox_module, "BODIES_BYTES_MAX", 4 * CHUNK)

    async def handler(request: ApiRequest) -> ApiResponse:
        return ApiResponse(201)

    async with asyncio.TaskGroup() as group:
        peers = Peers(group, handler)
        for node_id in range(10):
            peers.start_request(node_id, 1, bytes(CHUNK))
        assert peers.statuses == {(node_id, 1): 429 for node_id in range(4, 10)}, "the first calls are kept"
        assert peers.calls.open_count == 4
        peers.start_request(11, 1, last=True)  # No body, so it uses no buffer space.
        await run_loop_ticks()
        assert peers.statuses[11, 1] == 201
        for node_id in range(4):
            peers.calls.on_peer_down(node_id)
        peers.start_request(12, 1, bytes(4 * CHUNK), last=True)
        await run_loop_ticks()
        assert peers.statuses[12, 1] == 201, "a disconnect frees buffer space"
        peers.start_request(13, 1, bytes(4 * CHUNK), last=True)
        await run_loop_ticks()
        assert peers.statuses[13, 1] == 201, "a response frees buffer space"
        assert peers.calls.open_count == 0


async def test_total_call_count_is_limited_across_peers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(inbox_module, "CALLS_MAX", 3)
    async with asyncio.TaskGroup() as group:
        peers = Peers(group, echo)
        for node_id in range(4):
            peers.start_request(node_id, 1)
        assert peers.statuses == {(3, 1): 429}
        for node_id in range(3):
            peers.send_part(node_id, 1, last=True)
        await run_loop_ticks()
        assert peers.statuses == {(0, 1): 201, (1, 1): 201, (2, 1): 201, (3, 1): 429}
        peers.start_request(3, 2, last=True)
        await run_loop_ticks()
        assert peers.statuses[3, 2] == 201


async def test_stalled_request_bodies_are_dropped_to_free_buffer_space(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(inbox_module, "BODIES_BYTES_MAX", 4 * CHUNK)
    monkeypatch.setattr(inbox_module, "BODY_STALE_S", 0.0)
    release = asyncio.Event()
    async with asyncio.TaskGroup() as group:
        peers = Peers(group, echo_after(release))
        peers.start_request(1, 1, bytes(CHUNK), last=True)  # Already being handled, so it is never dropped.
        peers.start_request(2, 1, bytes(CHUNK))
        peers.start_request(3, 1, bytes(2 * CHUNK))
        peers.start_request(4, 1, bytes(CHUNK))
        assert peers.statuses == {(2, 1): 429}
        peers.send_part(2, 1, bytes(CHUNK), last=True)  # More data for the dropped call.
        peers.send_part(4, 1, bytes(CHUNK), last=True)
        assert peers.statuses == {(2, 1): 429, (3, 1): 429}
        peers.start_request(5, 1, bytes(CHUNK), last=True)
        peers.start_request(6, 1, bytes(CHUNK), last=True)
        assert peers.statuses == {(2, 1): 429, (3, 1): 429, (6, 1): 429}, "no incomplete body is left to drop"
        release.set()
        await run_loop_ticks()
        assert {node_id for (node_id, _), status in peers.statuses.items() if status == 201} == {1, 4, 5}
        assert peers.calls.open_count == 0


async def test_incomplete_body_times_out_with_408(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(inbox_module, "BODY_TIMEOUT_S", 0.0)
    release = asyncio.Event()
    async with asyncio.TaskGroup() as group:
        peers = Peers(group, echo_after(release))
        peers.start_request(1, 1)
        peers.start_request(2, 1, b"half")
        peers.send_part(2, 1, b"whole", last=True)
        peers.start_request(3, 1, b"whole", last=True)
        await run_loop_ticks()
        assert peers.statuses == {(1, 1): 408}
        peers.send_part(1, 1, b"too late", last=True)
        release.set()
        await run_loop_ticks()
        assert peers.statuses == {(1, 1): 408, (2, 1): 201, (3, 1): 201}, "the body timeout does not apply to responses"
        assert peers.calls.open_count == 0


async def test_disconnect_aborts_all_calls() -> None:
    source = Source(bytes(CHUNK), 100)
    is_cancelled = asyncio.Event()

    async def handler(request: ApiRequest) -> ApiResponse:
        if request.path == "/stream":
            return await source.handler(request)
        try:
            await asyncio.Event().wait()
        finally:
            is_cancelled.set()
        raise AssertionError

    async with connected_pair(handler) as pair:
        response = await pair.request("/stream")
        request_task = asyncio.ensure_future(pair.request("/waits"))
        await run_loop_ticks()
        pair.break_connection()
        with pytest.raises(PeerLost, match="was lost"):
            await request_task
        with pytest.raises(PeerLost, match="was lost"):
            await read(response)
        async with asyncio.timeout(10):
            await is_cancelled.wait()
            await source.is_closed.wait()


async def test_request_to_disconnected_node_fails_immediately() -> None:
    async with connected_pair(echo) as pair:
        pair.break_connection()
        with pytest.raises(PeerLost, match="not connected"):
            await pair.request()


async def test_mid_stream_error_reaches_reader() -> None:
    async def breaking() -> AsyncIterator[bytes]:
        yield b"first"
        raise NotFound("the file is gone")

    async def handler(request: ApiRequest) -> ApiResponse:
        return ApiResponse(stream=breaking())

    async with connected_pair(handler) as pair:
        response = await pair.request()
        assert response.stream is not None
        assert await anext(response.stream) == b"first"
        with pytest.raises(ResponseAborted, match="aborted its response"):
            await anext(response.stream)


@pytest.mark.parametrize("is_streaming", [False, True])
async def test_handler_exception_fails_only_its_call(is_streaming: bool) -> None:
    async def broken() -> AsyncIterator[bytes]:
        yield b"first"
        raise ZeroDivisionError

    async def handler(request: ApiRequest) -> ApiResponse:
        if request.path == "/good":
            return await echo(request)
        if is_streaming:
            return ApiResponse(stream=broken())
        raise ZeroDivisionError

    async with connected_pair(handler) as pair:
        with pytest.raises(ResponseAborted, match="aborted its response"):
            await read(await pair.request("/bad"))
        assert (await pair.request("/good")).status == 201


async def test_request_to_unresponsive_peer_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(calls_module, "FIRST_PART_TIMEOUT_S", 0.0)

    async def handler(request: ApiRequest) -> ApiResponse:
        await asyncio.Event().wait()
        raise AssertionError

    async with connected_pair(handler) as pair:
        with pytest.raises(Unavailable, match="did not respond"):
            await pair.request()


async def test_response_exceeding_flow_control_window_is_rejected() -> None:
    async def handler(request: ApiRequest) -> ApiResponse:
        await asyncio.Event().wait()
        raise AssertionError

    async with connected_pair(handler) as pair:
        request_task = asyncio.ensure_future(pair.request())
        await run_loop_ticks()
        pair.to_worker.send(WORKER, msg.ResponsePart(1, b"before its head", False))  # Ignored.
        pair.to_worker.send(WORKER, msg.Response(1, 200, "text/plain", b"", False))
        for _ in range(WINDOW // CHUNK + 2):
            pair.to_worker.send(WORKER, msg.ResponsePart(1, bytes(CHUNK), False))
        await run_loop_ticks()
        with pytest.raises(Unavailable, match="more than was requested"):
            await read(await request_task)
        assert isinstance(pair.to_leader.sent[-1], msg.Abandon)


async def test_messages_for_unknown_calls_are_ignored() -> None:
    async with connected_pair(echo) as pair:
        for message in (
            msg.RequestPart(7, b"x", True), msg.Response(7, 200, "", b"", True), msg.ResponsePart(7, b"x", True),
            msg.Taken(7, 100), msg.Abandon(7, True), msg.Abandon(7, False),
        ):  # fmt: skip
            pair.leader.on_message(WORKER, message, "worker")
        assert pair.leader.open_count == 0
        assert (await pair.request()).status == 201
