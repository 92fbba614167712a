"""The API's HTTP layer, over a real Unix socket."""

import asyncio
import os
import pwd
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from hashlib import sha256
from pathlib import Path
from typing import Any

import msgspec
import pytest

from taskd.api import failed_requests
from taskd.api.server import app, request_reader
from taskd.api.server.app import ApiServer, serve
from taskd.api.server.rate_limits import UserLimits
from taskd.api.time_slicing import FairShare
from taskd.core.tasks.spec import Report
from taskd.errors import ConfigError, Forbidden, Unavailable
from taskd.schema.cluster import EventView
from tests.api.growing import GrowingOutput
from tests.api.loops import on_both_loops
from tests.support.fake_service import ALICE, BOB, NOW_UTC, ROOT, FakeService, written


@asynccontextmanager
async def serving(service: FakeService, path: Path, **options: Any) -> AsyncIterator[ApiServer]:
    server = await serve(service, path, **options)
    try:
        yield server
    finally:
        await server.close(0.0)


class RawHttpClient:
    """A raw HTTP/1.1 client on a single connection."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer

    @classmethod
    async def open(cls, path: Path) -> RawHttpClient:
        return cls(*await asyncio.open_unix_connection(os.fspath(path)))

    def send(self, method: str, target: str, body: Any = None, **headers: str) -> None:
        raw = b"" if body is None else body if isinstance(body, bytes) else msgspec.json.encode(body)
        if body is not None:
            headers.setdefault("Content_Length", str(len(raw)))
        lines = [f"{name.replace('_', '-')}: {value}\r\n" for name, value in headers.items()]
        self.writer.write(f"{method} {target} HTTP/1.1\r\nHost: taskd\r\n{''.join(lines)}\r\n".encode() + raw)

    async def read_head(self) -> tuple[int, dict[str, str]]:
        """Read a response's status and headers. Header names are lowercased."""
        status = int((await self.reader.readline()).split()[1])
        headers = {}
        while line := (await self.reader.readline()).strip():
            name, _, value = line.decode().partition(":")
            headers[name.lower()] = value.strip()
        return status, headers

    async def read_response(self) -> tuple[int, dict[str, str], bytes]:
        status, headers = await self.read_head()
        if headers.get("transfer-encoding") == "chunked":
            return status, headers, b"".join([chunk async for chunk in self.chunks()])
        return status, headers, await self.reader.readexactly(int(headers["content-length"]))

    async def chunks(self) -> AsyncIterator[bytes]:
        """Yield the chunks of a streamed response. Raise IncompleteReadError if it is truncated."""
        while size := int(await self.reader.readuntil(b"\r\n"), 16):
            yield (await self.reader.readexactly(size + 2))[:-2]
        await self.reader.readexactly(2)

    async def request(self, method: str, target: str, body: Any = None, **headers: str) -> tuple[int, Any]:
        self.send(method, target, body, **headers)
        status, response_headers, raw = await self.read_response()
        is_json = response_headers["content-type"] == "application/json"
        return status, msgspec.json.decode(raw) if is_json else raw.decode()

    async def is_closed(self) -> bool:
        """Whether the server closed the connection without sending more data."""
        return not await self.reader.read(1)

    async def close(self) -> None:
        self.writer.close()
        with suppress(ConnectionError):
            await self.writer.wait_closed()


@asynccontextmanager
async def connected(service: FakeService, path: Path, **options: Any) -> AsyncIterator[RawHttpClient]:
    async with serving(service, path, **options):
        http = await RawHttpClient.open(path)
        try:
            yield http
        finally:
            await http.close()


# -- Requests ----------------------------------------------------------------------------------------------------------


@on_both_loops
async def test_connection_is_reused_for_sequential_requests(service: FakeService, path: Path) -> None:
    async with connected(service, path) as http:
        status, accepted = await http.request("POST", "/v1/tasks", {"argv": ["true"]})
        assert status == 200
        (task,) = accepted["ids"]
        status, detail = await http.request("GET", f"/v1/tasks/{task[-6:]}")
        assert (status, detail["id"]) == (200, task)
        assert detail["owner"] == pwd.getpwuid(os.geteuid()).pw_name
        assert (await http.request("GET", "/v1/tasks?state=queued&state=running&label=a=%C3%A4"))[0] == 200
        assert service.queries[-1].states == (3, 4, 6)
        assert service.queries[-1].labels == (("a", "ä"),)
        assert await http.request("GET", "/metrics") == (200, "taskd_is_leader 1\n")
        assert (await http.request("GET", "http://taskd/healthz"))[0] == 200, "the absolute form"


@on_both_loops
async def test_pipelined_requests_are_handled_in_order(service: FakeService, path: Path) -> None:
    async with connected(service, path) as http:
        for number in range(20):
            http.send("POST", "/v1/tasks", {"type": "count", "params": number})
        for _ in range(20):
            assert (await http.read_response())[0] == 200
    assert [new.spec.params for (new,) in service.submissions] == [b"%d" % number for number in range(20)]


@on_both_loops
async def test_large_and_chunked_bodies_are_accepted(service: FakeService, path: Path) -> None:
    async with connected(service, path) as http:
        tasks = [{"type": "blob", "params": "x" * 500_000} for _ in range(20)]
        status, accepted = await http.request("POST", "/v1/tasks", tasks)
        assert (status, len(accepted["ids"])) == (200, 20)
        http.send("POST", "/v1/tasks", None, Transfer_Encoding="chunked")
        for part in (b'{"argv":', b'["true"]}', b""):
            http.writer.write(b"%x\r\n%b\r\n" % (len(part), part))
        assert (await http.read_response())[0] == 200


@on_both_loops
async def test_expect_100_continue_is_supported(service: FakeService, path: Path) -> None:
    async with connected(service, path) as http:
        body = msgspec.json.encode({"argv": ["true"]})
        http.send("POST", "/v1/tasks", None, Content_Length=str(len(body)), Expect="100-continue")
        assert (await http.read_head())[0] == 100
        http.writer.write(body)
        assert (await http.read_response())[0] == 200


@on_both_loops
async def test_idempotency_key_header_deduplicates_submissions(service: FakeService, path: Path) -> None:
    async with connected(service, path) as http:
        responses = [
            await http.request("POST", "/v1/tasks", {"argv": ["true"]}, Idempotency_Key="nightly, 1") for _ in range(2)
        ]
        assert responses[0][1]["ids"] == responses[1][1]["ids"]
        # Routes that do not use the header ignore it.
        assert (await http.request("POST", "/v1/tasks/plan", {"argv": ["true"]}, Idempotency_Key="nightly"))[0] == 200
        status, response = await http.request("POST", "/v1/tasks", {"argv": ["true"]}, Idempotency_Key="x" * 300)
        assert (status, response["error"]["field"]) == (400, "idempotency_key")


# -- Limits and bad input ----------------------------------------------------------------------------------------------


@on_both_loops
@pytest.mark.parametrize("expect", [False, True])
async def test_oversized_body_is_rejected_before_it_is_sent(service: FakeService, path: Path, expect: bool) -> None:
    async with connected(service, path) as http:
        headers = {"Expect": "100-continue"} if expect else {}
        http.send("POST", "/v1/tasks", None, Content_Length=str(app.BODY_BYTES_MAX + 1), **headers)
        status, headers, raw = await http.read_response()
        assert (status, headers["connection"]) == (413, "close")
        assert b"a request body is limited to 16777216 bytes" in raw


@on_both_loops
async def test_oversized_chunked_body_is_rejected(service: FakeService, path: Path) -> None:
    async with connected(service, path, body_bytes_max=1000) as http:
        http.send("POST", "/v1/tasks", None, Transfer_Encoding="chunked")
        http.writer.write(b"400\r\n" + b" " * 1024 + b"\r\n")
        assert (await http.read_response())[0] == 413


@on_both_loops
async def test_incomplete_body_times_out(service: FakeService, path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(request_reader, "BODY_TIMEOUT_S", 0.01)
    async with connected(service, path) as http:
        http.send("POST", "/v1/tasks", b'{"argv"', Content_Length="100")
        status, headers, raw = await http.read_response()
        assert (status, headers["connection"]) == (408, "close")
        assert b"too_slow" in raw


async def test_reuploading_existing_archive_works_without_expect_100_continue(service: FakeService, path: Path) -> None:
    content = bytes(1 << 20)
    target = f"/v1/files/{sha256(content).hexdigest()}"
    async with connected(service, path, body_bytes_max=1000) as http:
        for _ in range(2):
            assert await http.request("PUT", target, content) == (200, {"copies": 1})
        http.send("GET", target)
        assert (await http.read_response())[2] == content


@on_both_loops
async def test_stalled_archive_download_is_disconnected(
    service: FakeService, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(app, "STALL_TIMEOUT_S", 0.01)
    service.archives["name"] = bytes(8 << 20)
    async with connected(service, path) as http:
        http.send("GET", "/v1/files/name")
        assert (await http.read_head())[0] == 200
        await asyncio.wait_for(service.download_ended.wait(), 30)
        assert len(await http.reader.read()) < 8 << 20


@on_both_loops
async def test_incomplete_headers_time_out(service: FakeService, path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # aiohttp drops its timer if it is due before the next event loop iteration, which may be late on a busy machine.
    monkeypatch.setattr(app, "IDLE_TIMEOUT_S", 1.0)
    async with connected(service, path) as http:
        http.writer.write(b"GET /healthz HTTP/1.1\r\nHost:")
        assert await http.is_closed()


@on_both_loops
@pytest.mark.parametrize(
    ("sent", "status"),
    [
        (b"hello\r\n\r\n", 400),
        (b"GET /healthz HTTP/1.1\r\n\r\n", 400),
        (b"GET /healthz HTTP/1.1\r\nHost: taskd\r\nBad Header\r\n\r\n", 400),
        (b"GET /healthz HTTP/1.1\r\nHost: taskd\r\nX: " + b"y" * 10_000 + b"\r\n\r\n", 400),
        (b"GET /" + b"y" * 10_000 + b" HTTP/1.1\r\nHost: taskd\r\n\r\n", 400),
        (b"GET /?" + b"a&" * 100 + b" HTTP/1.1\r\nHost: taskd\r\n\r\n", 400),
        (b"GET /?a=%ff HTTP/1.1\r\nHost: taskd\r\n\r\n", 400),
        (b"POST /v1/tasks HTTP/1.1\r\nHost: taskd\r\nContent-Length: x\r\n\r\n", 400),
        (b"POST /v1/tasks HTTP/1.1\r\nHost: taskd\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n", 400),
        (b"POST /v1/tasks HTTP/1.1\r\nHost: taskd\r\nContent-Encoding: gzip\r\nContent-Length: 2\r\n\r\n{}", 400),
        (b"GET /nothing HTTP/1.1\r\nHost: taskd\r\n\r\n", 404),
        (b"PUT /v1/tasks HTTP/1.1\r\nHost: taskd\r\n\r\n", 405),
    ],
)
async def test_malformed_requests_get_standard_error_format(
    service: FakeService, path: Path, sent: bytes, status: int
) -> None:
    async with connected(service, path) as http:
        http.writer.write(sent)
        actual_status, headers, raw = await http.read_response()
        assert (actual_status, headers["content-type"]) == (status, "application/json")
        assert msgspec.json.decode(raw)["error"]["message"]
        if status == 405:
            assert headers["allow"] == "POST, GET"
        # Other connections are unaffected.
        other = await RawHttpClient.open(path)
        assert (await other.request("GET", "/healthz"))[0] == 200
        await other.close()


@on_both_loops
async def test_connections_over_limit_get_429(
    service: FakeService, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(app, "CONNECTIONS_MAX", 2)
    async with connected(service, path) as first:
        assert (await first.request("GET", "/healthz"))[0] == 200
        second, third = await RawHttpClient.open(path), await RawHttpClient.open(path)
        assert (await second.request("GET", "/healthz"))[0] == 200
        status, headers, raw = await third.read_response()
        assert (status, headers["connection"]) == (429, "close")
        assert b"overloaded" in raw
        assert await third.is_closed()
        await second.close()
        # Closing a connection frees up capacity.
        while True:
            fourth = await RawHttpClient.open(path)
            fourth.send("GET", "/healthz")
            status, _, _ = await fourth.read_response()
            await fourth.close()
            if status == 200:
                break
        await third.close()


@on_both_loops
async def test_per_user_connection_limit_does_not_affect_other_users(
    service: FakeService, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(app, "USER_CONNECTIONS_MAX", 1)
    callers = iter([BOB, BOB, ALICE, ROOT, ROOT, BOB])
    monkeypatch.setattr(app.UnixAuthenticator, "admit", lambda authenticator, peer: asyncio.sleep(0, next(callers)))
    async with connected(service, path) as bob:
        assert (await bob.request("GET", "/healthz"))[0] == 200
        again = await RawHttpClient.open(path)
        assert (await again.read_response())[0] == 429
        others = [await RawHttpClient.open(path) for _ in range(3)]
        assert [(await other.request("GET", "/healthz"))[0] for other in others] == [200] * 3
        for http in (again, *others):
            await http.close()


async def test_admin_can_connect_when_users_exhaust_connection_limit(
    service: FakeService, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(app, "CONNECTIONS_MAX", 16)
    callers = iter([*[BOB, ALICE] * 8, ROOT])
    monkeypatch.setattr(app.UnixAuthenticator, "admit", lambda authenticator, peer: asyncio.sleep(0, next(callers)))
    async with connected(service, path):
        others = [await RawHttpClient.open(path) for _ in range(16)]
        assert [(await other.request("GET", "/healthz"))[0] for other in others] == [200] * 16
        for http in others:
            await http.close()


@on_both_loops
async def test_transient_errors_include_retry_after(service: FakeService, path: Path) -> None:
    service.submit_error = Unavailable()
    async with connected(service, path) as http:
        http.send("POST", "/v1/tasks", {"argv": ["true"]})
        status, headers, _ = await http.read_response()
        assert (status, headers["retry-after"]) == (503, "2")


# -- Streams -----------------------------------------------------------------------------------------------------------


@on_both_loops
async def test_submission_streams_results_as_tasks_finish(service: FakeService, path: Path) -> None:
    async with connected(service, path) as http:
        http.send("POST", "/v1/tasks?stream=1", [{"type": "a"}, {"type": "b"}])
        status, headers = await http.read_head()
        assert (status, headers["content-type"]) == (200, "application/x-ndjson")
        chunks = http.chunks()
        accepted = msgspec.json.decode(await anext(chunks))
        for task in accepted["ids"]:
            service.finish(task, Report(result=b"1"))
            assert msgspec.json.decode(await anext(chunks))["id"] == task
        assert await anext(chunks, None) is None
        assert (await http.request("GET", "/healthz"))[0] == 200, "the connection can be used again"


@on_both_loops
async def test_client_disconnect_closes_stream(service: FakeService, path: Path) -> None:
    async with serving(service, path):
        http = await RawHttpClient.open(path)
        http.send("GET", "/v1/events")
        chunks = await _first_chunk(http)
        service.event_queue.put_nowait(EventView("node.up", NOW_UTC))
        assert b"node.up" in await anext(chunks)
        assert service.open_streams == 1
        await http.close()
        await _wait_until(lambda: not service.open_streams)


@on_both_loops
async def test_client_disconnect_cancels_wait_for_task_result(service: FakeService, path: Path) -> None:
    task = await service.add()
    async with serving(service, path):
        http = await RawHttpClient.open(path)
        http.send("GET", f"/v1/tasks/{task}/result?wait=30")
        await service.has_waiter.wait()
        await http.close()
        await _wait_until(lambda: not service.watches)


@on_both_loops
async def test_error_during_output_stream_closes_connection_without_final_http_chunk(
    service: FakeService, path: Path
) -> None:
    task = await service.add()
    service.start(task)
    output = service.outputs[1, "stdout"] = GrowingOutput()

    async def read(offset: int, follow: bool) -> AsyncIterator[bytes]:
        async for part in output(offset, True):
            yield part

    service.outputs[1, "stdout"] = read
    async with connected(service, path) as http:
        output.write(b"half")
        http.send("GET", f"/v1/tasks/{task}/output")
        assert (await http.read_head())[0] == 200
        chunks = http.chunks()
        assert await anext(chunks) == b"half"
        output.write(Unavailable())
        with pytest.raises(asyncio.IncompleteReadError):
            await anext(chunks)
        assert await http.is_closed()


@on_both_loops
async def test_slow_reader_applies_backpressure_to_stream(service: FakeService, path: Path) -> None:
    task = await service.add()
    service.start(task)
    produced = 0

    async def endless(offset: int, follow: bool) -> AsyncIterator[bytes]:
        nonlocal produced
        while True:
            produced += 1
            yield bytes(1 << 16)
            await asyncio.sleep(0)

    service.outputs[1, "stdout"] = endless
    async with connected(service, path) as http:
        http.send("GET", f"/v1/tasks/{task}/output")
        assert (await http.read_head())[0] == 200
        seen = -1
        while produced != seen:  # Until the producer stalls.
            seen = produced
            for _ in range(100):
                await asyncio.sleep(0)
        assert produced < 1000, "no more than fits in the buffers"
        await http.close()
        await _wait_until(lambda: not service.open_streams)


@on_both_loops
async def test_binary_output_is_streamed_unchanged(service: FakeService, path: Path) -> None:
    task = await service.add()
    service.start(task)
    data = os.urandom(1_000_000)
    service.outputs[1, "stdout"] = written(data)
    async with connected(service, path) as http:
        http.send("GET", f"/v1/tasks/{task}/output")
        status, _, raw = await http.read_response()
        assert (status, raw) == (200, data)


@on_both_loops
async def test_http_1_0_stream_ends_by_closing_connection(service: FakeService, path: Path) -> None:
    task = await service.add()
    service.finish(task, Report(stdout_tail=b"hello", stdout_bytes=5))
    async with connected(service, path) as http:
        http.writer.write(f"GET /v1/tasks/{task}/output HTTP/1.0\r\n\r\n".encode())
        status, _ = await http.read_head()
        assert (status, await http.reader.read()) == (200, b"hello")


async def test_concurrent_large_request_bodies_over_per_user_quota_get_429(
    service: FakeService, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    user_limits = UserLimits(0)
    user_limits.bodies = FairShare(4 << 20, 1_000_000)
    body = msgspec.json.encode({"type": "resize", "params": {"text": "x" * 900_000}})
    async with serving(service, path, user_limits=user_limits):
        slow, other = await RawHttpClient.open(path), await RawHttpClient.open(path)
        slow.send("POST", "/v1/tasks", body[:-1], Content_Length=str(len(body)))
        while not user_limits.bodies._held:  # noqa: ASYNC110 - there is no event to wait for
            await asyncio.sleep(0.001)
        assert (await other.request("POST", "/v1/tasks", {"argv": ["true"]}))[0] == 200, "small ones do not wait"
        monkeypatch.setattr(request_reader, "BODY_TIMEOUT_S", 0.05)
        assert (await other.request("POST", "/v1/tasks", body))[0] == 429
        await other.close()
        for _ in range(failed_requests.CONSECUTIVE_FAILURES_MIN):
            other = await RawHttpClient.open(path)
            assert (await other.request("POST", "/v1/tasks", body))[0] == 429
            await other.close()
        assert service.failures.problems() == [], "an exhausted quota is not a daemon failure"
        slow.writer.write(body[-1:])
        assert (await slow.read_response())[0] == 200
        assert (await slow.request("POST", "/v1/tasks", body))[0] == 200
        await slow.close()


async def test_request_body_memory_quota_is_released_while_client_waits_for_results(
    service: FakeService, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A task may run for hours."""
    monkeypatch.setattr(request_reader, "BODY_TIMEOUT_S", 1.0)
    user_limits = UserLimits(0)
    user_limits.bodies = FairShare(1_000_000, 1_000_000)
    body = msgspec.json.encode({"type": "resize", "params": {"text": "x" * 900_000}})
    async with serving(service, path, user_limits=user_limits):
        waiting, other = await RawHttpClient.open(path), await RawHttpClient.open(path)
        waiting.send("POST", "/v1/tasks?stream=1", body)
        assert (await waiting.read_head())[0] == 200
        assert (await other.request("POST", "/v1/tasks", body))[0] == 200
        await waiting.close()
        await other.close()


# -- Stopping ----------------------------------------------------------------------------------------------------------


@on_both_loops
async def test_server_stops_gracefully(service: FakeService, path: Path) -> None:
    task = await service.add()
    server = await serve(service, path)
    idle, streaming, waiting, submitting = [await RawHttpClient.open(path) for _ in range(4)]
    assert (await idle.request("GET", "/healthz"))[0] == 200
    streaming.send("GET", "/v1/events")
    await _first_chunk(streaming)
    waiting.send("GET", f"/v1/tasks/{task}/result?wait=30")
    await service.has_waiter.wait()
    is_durable = asyncio.Event()
    submit = service.submit

    async def slow_submit(*arguments: Any, **options: Any) -> set[bytes]:
        service.has_waiter.clear()
        service.has_waiter.set()
        await is_durable.wait()
        return await submit(*arguments, **options)

    service.has_waiter.clear()
    service.submit = slow_submit  # type: ignore[method-assign]
    submitting.send("POST", "/v1/tasks", {"argv": ["true"]})
    await service.has_waiter.wait()

    closing = asyncio.create_task(server.close(0.2))
    assert await idle.is_closed()
    with pytest.raises(asyncio.IncompleteReadError):
        await anext(streaming.chunks())
    assert not os.path.exists(path)  # noqa: ASYNC240 (a local stat)
    is_durable.set()
    status, _, _ = await submitting.read_response()
    assert status == 200, "in-flight requests complete"
    status, headers, raw = await waiting.read_response()
    assert (status, headers["connection"]) == (503, "close")
    assert b"is stopping" in raw
    await closing
    assert (service.open_streams, service.watches) == (0, [])
    for http in (idle, streaming, waiting, submitting):
        assert await http.is_closed()
        await http.close()
    with pytest.raises(FileNotFoundError):
        await RawHttpClient.open(path)


@on_both_loops
async def test_second_daemon_cannot_bind_socket_until_first_stops(service: FakeService, path: Path) -> None:
    server = await serve(service, path)
    with pytest.raises(ConfigError, match="already in use"):
        await serve(FakeService(), path)
    http = await RawHttpClient.open(path)
    assert (await http.request("GET", "/healthz"))[0] == 200, "the first daemon keeps serving"
    await http.close()
    await server.close()
    async with connected(service, path) as again:
        assert (await again.request("GET", "/healthz"))[0] == 200


@on_both_loops
async def test_forbidden_user_gets_403_with_reason(
    service: FakeService, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def reject(self: object, peer: object) -> None:
        raise Forbidden("the user eve may not use this socket")

    monkeypatch.setattr(app.UnixAuthenticator, "admit", reject)
    async with serving(service, path):
        for target in ("/healthz", "/v1/tasks"):
            http = await RawHttpClient.open(path)
            http.send("GET", target)
            status, headers, raw = await http.read_response()
            assert (status, headers["connection"]) == (403, "close")
            assert b"eve may not" in raw
            await http.close()


async def _first_chunk(http: RawHttpClient) -> AsyncIterator[bytes]:
    """Read a stream's headers and first chunk, and return an iterator over the remaining chunks."""
    status, _ = await http.read_head()
    assert status == 200
    chunks = http.chunks()
    assert await anext(chunks)
    return chunks


async def _wait_until(condition: Any) -> None:
    """Yield to the event loop until `condition` holds. Only the test's timeout bounds the wait."""
    while not condition():  # noqa: ASYNC110 (there is no event to wait for)
        await asyncio.sleep(0)
