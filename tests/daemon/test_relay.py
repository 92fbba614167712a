"""Requests that span a failover: the new leader responds, and the client sees a single response."""

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Any

import pytest

from taskd.api.bodies import NDJSON, error_body
from taskd.api.dispatch import error_response
from taskd.api.service import ApiRequest, ApiResponse, Caller
from taskd.daemon.relay import relay as relay_module
from taskd.daemon.relay.calls import PeerLost, ResponseAborted
from taskd.daemon.relay.relay import Relay
from taskd.daemon.subscriptions import Subscriptions
from taskd.errors import NoLeader, NotFound, Stopping, Unavailable
from taskd.protocol.messages import NodeInfo, Term

LOCAL, ONE, TWO = 9, 1, 2
CALLER = Caller("ann", False)
SUBMIT = ApiRequest("POST", "/v1/tasks", {}, CALLER, b"[]", first_id=b"f" * 16)
WAIT = ApiRequest("POST", "/v1/tasks/wait", {}, CALLER, b'{"ids":["a"],"timeout":50,"stream":true}')
EVENTS = ApiRequest("GET", "/v1/events", {}, CALLER)
FOLLOW = ApiRequest("GET", "/v1/tasks/last/output", {"follow": "1"}, CALLER)
NOT_LEADING = error_response(NoLeader())
DONE = ApiResponse(body=b"done")

ScriptedResponse = ApiResponse | Exception


class FakeShell:
    """One node's view of the current leader."""

    def __init__(self) -> None:
        self.subscriptions = Subscriptions()
        self.leader: int | None = None
        self.term: Term | None = None
        self.exited: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self.node = self
        self.info = NodeInfo(LOCAL, "own", ("scheduler",), bytes(16), 1, "1")

    def utc(self) -> float:
        return 1000.0

    def follow(self, leader: int | None) -> None:
        epoch = self.term.epoch if self.term is not None else 0
        self.leader = leader
        self.term = Term(epoch + 1, leader, 1) if leader is not None else self.term
        self.subscriptions.leader_changed()


class Cluster:
    """Serves scripted responses per node, in order. The last response repeats."""

    def __init__(self) -> None:
        self.shell = FakeShell()
        self.responses: dict[int, list[ScriptedResponse]] = {}
        self.requests: list[tuple[int, ApiRequest]] = []
        self.got_request = asyncio.Event()
        self.relay = Relay(self.shell, self, lambda request: self.send(LOCAL, request))  # type: ignore[arg-type]

    async def send(self, node_id: int, request: ApiRequest) -> ApiResponse:
        self.requests.append((node_id, request))
        self.got_request.set()
        responses = self.responses[node_id]
        response = responses.pop(0) if len(responses) > 1 else responses[0]
        if isinstance(response, Exception):
            raise response
        return response

    @property
    def order(self) -> list[int]:
        return [node_id for node_id, _ in self.requests]


@pytest.fixture
async def cluster() -> Cluster:
    cluster = Cluster()
    cluster.shell.follow(ONE)
    return cluster


def stream(*parts: bytes | Exception | Callable[[], None], lines: bool = True) -> ApiResponse:
    """Build a streaming response that yields bytes, raises exceptions and calls callables, in order."""

    async def source() -> AsyncIterator[bytes]:
        for part in parts:
            if isinstance(part, Exception):
                raise part
            if isinstance(part, bytes):
                yield part
            else:
                part()

    return ApiResponse(content_type=NDJSON if lines else "text/plain", stream=source())


async def read(response: ApiResponse) -> bytes:
    assert response.stream is not None
    return b"".join([part async for part in response.stream])


def line(letter: str) -> bytes:
    return b'{"id":"%b","state":"succeeded"}\n' % (letter.encode() * 36)


# -- Non-streaming responses -------------------------------------------------------------------------------------------


async def test_request_is_forwarded_to_leader(cluster: Cluster) -> None:
    cluster.responses[ONE] = [DONE]
    assert await cluster.relay.forward(SUBMIT) is DONE
    assert cluster.requests == [(ONE, SUBMIT)]


async def test_leader_handles_request_locally(cluster: Cluster) -> None:
    cluster.shell.follow(LOCAL)
    cluster.responses[LOCAL] = [DONE]
    assert await cluster.relay.forward(SUBMIT) is DONE


@pytest.mark.parametrize(
    "trouble", [PeerLost(), NOT_LEADING, ResponseAborted()], ids=["lost", "not leading", "aborted"]
)
async def test_identical_request_is_resent_to_next_leader(cluster: Cluster, trouble: ScriptedResponse) -> None:
    cluster.responses = {ONE: [trouble], TWO: [DONE]}
    pending = asyncio.ensure_future(cluster.relay.forward(SUBMIT))
    await cluster.got_request.wait()
    cluster.shell.follow(None)
    await asyncio.sleep(0)
    cluster.shell.follow(TWO)
    assert await pending is DONE
    assert cluster.order[-1] == TWO
    assert all(request == SUBMIT for _, request in cluster.requests)


async def test_resent_long_poll_request_waits_only_for_remaining_time(cluster: Cluster) -> None:
    cluster.responses[ONE] = [PeerLost(), DONE]
    await cluster.relay.forward(ApiRequest("GET", "/v1/tasks/last/result", {"wait": "30"}, CALLER))
    first_s, second_s = (float(request.query["wait"]) for _, request in cluster.requests)
    assert 0 < second_s < first_s == 30


async def test_same_leader_is_retried_after_transient_errors(cluster: Cluster, scale_time) -> None:
    scale_time(0.01)
    cluster.responses[ONE] = [NOT_LEADING, PeerLost(), NOT_LEADING, DONE]
    assert await cluster.relay.forward(SUBMIT) is DONE
    assert cluster.order == [ONE] * 4


async def test_aborted_response_is_not_retried_on_same_leader(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(relay_module, "LEADER_WAIT_S", 0.01)
    cluster.responses[ONE] = [ResponseAborted()]
    with pytest.raises(NoLeader):
        await cluster.relay.forward(SUBMIT)
    assert cluster.order == [ONE]


@pytest.mark.parametrize("answer", [NOT_LEADING, PeerLost(), None], ids=["not leading", "lost", "no leader"])
async def test_forwarding_raises_no_leader_if_no_leader_responds_in_time(
    cluster: Cluster, answer: ScriptedResponse | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(relay_module, "LEADER_WAIT_S", 0.01)
    if answer is None:
        cluster.shell.follow(None)
    else:
        cluster.responses[ONE] = [answer]
    with pytest.raises(NoLeader):
        await cluster.relay.forward(SUBMIT)
    assert not cluster.shell.subscriptions._leader_waiters


@pytest.mark.parametrize("error", [Unavailable("the worker does not answer"), NotFound()])
async def test_errors_unrelated_to_failover_are_returned_without_retry(cluster: Cluster, error: Exception) -> None:
    response = error_response(error)  # type: ignore[arg-type]
    cluster.responses[ONE] = [response]
    assert await cluster.relay.forward(SUBMIT) is response


async def test_shutdown_aborts_wait_for_leader(cluster: Cluster) -> None:
    cluster.shell.follow(None)
    pending = asyncio.ensure_future(cluster.relay.forward(SUBMIT))
    await asyncio.sleep(0)
    cluster.shell.exited.set_result((0, "stopped"))
    cluster.shell.subscriptions.close()
    with pytest.raises(Stopping):
        await pending


# -- Results -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "end",
    [PeerLost(), ResponseAborted(), error_body(Stopping()) + b"\n"],
    ids=["lost", "aborted", "stopping"],
)
async def test_result_stream_resumes_on_next_leader_without_duplicates(
    cluster: Cluster, end: bytes | Exception
) -> None:
    def fail_over() -> None:
        cluster.shell.follow(TWO)

    # A broken stream stops mid-line, and the next leader resends that line.
    half_line = line("c")[:20] if isinstance(end, Exception) else b""
    cluster.responses[ONE] = [stream(line("a") + line("b"), half_line, fail_over, end)]
    cluster.responses[TWO] = [stream(line("b") + line("a"), line("c"), line("d"))]
    response = await cluster.relay.forward(WAIT)
    assert await read(response) == line("a") + line("b") + line("c") + line("d")
    assert cluster.order[-1] == TWO


async def test_submission_ack_line_is_sent_once_across_failover(cluster: Cluster) -> None:
    accepted = b'{"ids":["x"],"durability":"replicated"}\n'
    request = ApiRequest("POST", "/v1/tasks", {"stream": "1", "wait": "30"}, CALLER, b"{}", first_id=b"f" * 16)
    cluster.responses[ONE] = [stream(accepted, PeerLost())]
    cluster.responses[TWO] = [stream(accepted + line("a"))]
    response = await cluster.relay.forward(request)
    cluster.shell.follow(TWO)
    assert await read(response) == accepted + line("a")
    _, resent = cluster.requests[-1]
    assert resent.first_id == request.first_id
    assert 0 < float(resent.query["wait"]) <= 30, "only the remaining time is requested"


async def test_error_from_next_leader_becomes_last_line_of_result_stream(cluster: Cluster) -> None:
    cluster.responses[ONE] = [stream(line("a"), PeerLost())]
    cluster.responses[TWO] = [error_response(NotFound("there is no such task"))]
    response = await cluster.relay.forward(WAIT)
    cluster.shell.follow(TWO)
    assert await read(response) == line("a") + error_body(NotFound("there is no such task")) + b"\n"


async def test_error_unrelated_to_failover_at_end_of_result_stream_is_forwarded(cluster: Cluster) -> None:
    last = error_body(NotFound("the task no longer exists")) + b"\n"
    cluster.responses[ONE] = [stream(line("a"), last)]
    assert await read(await cluster.relay.forward(WAIT)) == line("a") + last


# -- Other streams -----------------------------------------------------------------------------------------------------


async def test_stream_broken_before_first_chunk_is_retried(cluster: Cluster) -> None:
    cluster.responses = {ONE: [stream(PeerLost(), lines=False)], TWO: [stream(b"out", lines=False)]}
    response = await cluster.relay.forward(FOLLOW)
    cluster.shell.follow(TWO)
    assert await read(response) == b"out"


async def test_stream_broken_after_first_chunk_raises(cluster: Cluster) -> None:
    cluster.responses[ONE] = [stream(b"some", PeerLost("gone"), lines=False)]
    response = await cluster.relay.forward(FOLLOW)
    cluster.shell.follow(TWO)
    assert response.stream is not None
    assert await anext(response.stream) == b"some"
    with pytest.raises(Unavailable, match="gone"):
        await anext(response.stream)


async def test_closing_stream_closes_upstream(cluster: Cluster) -> None:
    closed: list[bool] = []

    async def source() -> AsyncIterator[bytes]:
        try:
            yield b"one"
            yield b"two"
        finally:
            closed.append(True)

    cluster.responses[ONE] = [ApiResponse(stream=source())]
    response = await cluster.relay.forward(FOLLOW)
    assert response.stream is not None
    await anext(response.stream)
    await response.stream.aclose()  # type: ignore[attr-defined]
    assert closed == [True]
    assert [part async for part in response.stream] == []


# -- Events ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_orderly", [True, False])
@pytest.mark.parametrize(
    ("query", "is_told"), [({}, True), ({"kind": "task"}, False), ({"kind": "leader"}, True), ({"task": "ffff"}, False)]
)
async def test_event_stream_continues_on_next_leader(
    cluster: Cluster, query: dict[str, str], is_told: bool, is_orderly: bool
) -> None:
    def fail_over() -> None:
        cluster.shell.follow(TWO)

    broken = () if is_orderly else (PeerLost(),)
    cluster.responses[ONE] = [stream(b"one;", fail_over, *broken, lines=False)]
    cluster.responses[TWO] = [stream(b"two;", lines=False)]
    response = await cluster.relay.forward(ApiRequest("GET", "/v1/events", query, CALLER))
    assert response.stream is not None
    parts = [await anext(response.stream) for _ in range(3 if is_told else 2)]
    assert (parts[0], parts[-1]) == (b"one;", b"two;")
    if is_told:
        assert parts[1].startswith(b"event: leader.changed\ndata: {")
        assert b'"node_id":2,"detail":"term 2"' in parts[1]
    await response.stream.aclose()  # type: ignore[attr-defined]


async def test_event_stream_survives_repeated_failovers(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(relay_module, "LEADER_WAIT_S", 0.05)
    clock = asyncio.get_running_loop().time

    def lose_leader_after_wait_expires() -> None:
        deadline = clock() + relay_module.LEADER_WAIT_S
        while clock() < deadline:
            pass
        cluster.shell.follow(None)
        asyncio.get_running_loop().call_soon(cluster.shell.follow, ONE)

    cluster.responses[ONE] = [
        stream(b"one;", lose_leader_after_wait_expires, PeerLost(), lines=False),
        stream(b"two;", lose_leader_after_wait_expires, PeerLost(), lines=False),
        stream(b"three;", lines=False),
    ]
    response = await cluster.relay.forward(ApiRequest("GET", "/v1/events", {"kind": "task"}, CALLER))
    assert response.stream is not None
    assert [await anext(response.stream) for _ in range(3)] == [b"one;", b"two;", b"three;"]
    await response.stream.aclose()  # type: ignore[attr-defined]


async def test_event_stream_closed_without_failover_is_not_resumed(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(relay_module, "STREAM_END_WAIT_S", 0.001)
    cluster.responses[ONE] = [stream(b"one;", lines=False)]
    assert await read(await cluster.relay.forward(EVENTS)) == b"one;"
    assert cluster.order == [ONE]
