"""HTTP calls against a real server."""

from __future__ import annotations

import asyncio
import contextlib
import gzip
import json
import os
import pwd
import signal
import socket
import struct
import sys
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from taskd.core.effects import LaunchRequest
from taskd.core.tasks.spec import RESULT_BYTES_MAX, HttpCall, Outcome, TaskSpec
from taskd.dashboard.socket_owner import peer_uid
from taskd.protocol.messages import AttemptKey
from taskd.worker.runner.base import WorkerContext
from taskd.worker.runner.http import NO_RESPONSE, DirectCalls, HttpCalls, HttpRunner
from taskd.worker.runner.http_processes import CallsAsTaskUser
from tests.support.cluster import is_listening
from tests.support.handler_stage import python_for_everybody
from tests.support.stage import (
    USER,
    WAIT_S,
    Audience,
    End,
    descendants,
    is_ours,
    needs_root,
    new_key,
    supervisor_client,
    until,
)


class Service:
    """An HTTP service with one path per kind of response."""

    def __init__(self) -> None:
        self.requests: list[web.Request] = []
        self.bodies: list[bytes] = []
        self.is_called = asyncio.Event()
        self.elsewhere = ""
        app = web.Application(client_max_size=1 << 22)
        app.router.add_route("*", "/{name}", self.answer)
        self.server = TestServer(app)

    async def answer(self, request: web.Request) -> web.StreamResponse:
        self.requests.append(request)
        self.bodies.append(await request.read())
        self.is_called.set()
        response: web.StreamResponse = await getattr(self, request.match_info["name"])(request)
        return response

    async def echo(self, request: web.Request) -> web.Response:
        return web.json_response({"method": request.method, "params": json.loads(self.bodies[-1] or "null")})

    async def user(self, request: web.Request) -> web.Response:
        assert request.transport is not None
        ends = (request.transport.get_extra_info(name) for name in ("peername", "sockname"))
        return web.json_response(peer_uid(*ends))

    async def text(self, _: web.Request) -> web.Response:
        return web.Response(text="grüße\n", content_type="text/html", charset="latin-1")

    async def json_as_html(self, _: web.Request) -> web.Response:
        return web.Response(body=b'\xef\xbb\xbf{"a": 1}\n', content_type="text/html")

    async def empty(self, _: web.Request) -> web.Response:
        return web.Response(status=204)

    async def broken_json(self, _: web.Request) -> web.Response:
        return web.Response(body=b'{"a": ', content_type="application/json")

    async def deep_json(self, _: web.Request) -> web.Response:
        return web.Response(body=b"[" * 100_000, content_type="application/json")

    async def binary(self, _: web.Request) -> web.Response:
        return web.Response(body=b"\xff\xfe\x00", content_type="image/png")

    async def huge(self, _: web.Request) -> web.Response:
        return web.Response(body=b'"' + b"x" * RESULT_BYTES_MAX + b'"')

    async def just_fits(self, _: web.Request) -> web.Response:
        return web.Response(body=b'"' + b"x" * (RESULT_BYTES_MAX - 2) + b'"')

    async def long_text(self, _: web.Request) -> web.Response:
        return web.Response(body=b"\n." * (RESULT_BYTES_MAX // 2))

    async def fails(self, _: web.Request) -> web.Response:
        return web.Response(status=500, text="oh no " * 1000)

    async def fault(self, _: web.Request) -> web.Response:
        error = {"type": "OutOfPaper", "message": "tray 2 is empty", "traceback": "printer.php:7", "code": 11}
        return web.json_response({"error": error}, status=422)

    async def busy(self, _: web.Request) -> web.Response:
        return web.Response(status=429, headers={"Retry-After": "20"})

    async def teapot(self, _: web.Request) -> web.Response:
        return web.json_response("short and stout", status=418)

    async def foreign_fault(self, _: web.Request) -> web.Response:
        return web.json_response({"error": {"type": "parse_exception", "reason": "no"}}, status=400)

    async def latin_failure(self, _: web.Request) -> web.Response:
        return web.Response(text="grüße", charset="iso-8859-1", status=500)

    async def hangs(self, request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse()
        await response.prepare(request)
        await response.write(b"[1,")
        await asyncio.Event().wait()
        return response

    async def breaks(self, request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse(headers={"Content-Length": "100"})
        await response.prepare(request)
        await response.write(b"[1,")
        assert request.transport is not None
        request.transport.abort()
        return response

    async def disconnects(self, request: web.Request) -> web.Response:
        assert request.transport is not None
        request.transport.abort()
        return web.Response()

    async def endless(self, request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse()
        await response.prepare(request)
        with contextlib.suppress(ConnectionError):
            while True:
                await response.write(bytes(1 << 20))
        return response

    async def bad_gzip(self, _: web.Request) -> web.Response:
        return web.Response(body=b"no gzip at all", headers={"Content-Encoding": "gzip"})

    async def gzipped(self, _: web.Request) -> web.Response:
        return web.Response(body=gzip.compress(b"[1]"), headers={"Content-Encoding": "gzip", "X-Long": "x" * 12_000})

    async def cut_gzip(self, _: web.Request) -> web.Response:
        return web.Response(body=gzip.compress(b"some words")[:-9], headers={"Content-Encoding": "gzip"})

    async def brotli(self, _: web.Request) -> web.Response:
        return web.Response(body=b"\x0b\x01\x80[1]\x03", headers={"Content-Encoding": "br"})

    async def version(self, _: web.Request) -> web.Response:
        return web.Response(text="1.10")

    async def punycode(self, _: web.Request) -> web.Response:
        return web.Response(body=b"a-" + b"z" * 900_000 + b"\xff", content_type="text/plain", charset="punycode")

    async def login(self, request: web.Request) -> web.Response:
        raise web.HTTPFound(f"/form?{request.query_string}", text=f"see /form?{request.query_string}")

    async def moved(self, _: web.Request) -> web.Response:
        return web.Response(status=307, headers={"Location": "/echo"})

    async def found(self, _: web.Request) -> web.Response:
        return web.Response(status=302, headers={"Location": "/echo"})

    async def away(self, _: web.Request) -> web.Response:
        return web.Response(status=307, headers={"Location": self.elsewhere})

    async def circle(self, _: web.Request) -> web.Response:
        return web.Response(status=308, headers={"Location": "/circle"})


class Calls(Audience):
    """An HTTP runner and the service that it calls."""

    def __init__(self, calls: HttpCalls) -> None:
        super().__init__()
        self.kind = HttpRunner(self.on_progress, calls)
        self.service = Service()

    def start(self, name: str, params: bytes = b"", **call: Any) -> AttemptKey:
        url = name if ":" in name else str(self.service.server.make_url(f"/{name}"))
        return self.start_spec(TaskSpec("http", http=HttpCall(url, **call), params=params))

    def start_spec(self, spec: TaskSpec) -> AttemptKey:
        key = new_key()
        self.kind.start([LaunchRequest(key, spec)])
        return key

    async def run(self, name: str, params: bytes = b"", **call: Any) -> End:
        return await self.end_of(self.start(name, params, **call))


@pytest.fixture
async def calls() -> AsyncIterator[Calls]:
    calls = Calls(DirectCalls())
    await calls.service.server.start_server()
    await calls.kind.open()
    yield calls
    await calls.kind.close()
    await calls.service.server.close()


async def test_params_go_out_and_the_result_comes_back(calls: Calls) -> None:
    key = calls.start("echo", b'{"width": 640}', headers={"X-Api-Key": "k", "X-Taskd-Fence": "forged"})
    end = await calls.end_of(key)
    assert end.outcome is Outcome.OK
    assert json.loads(end.report.result) == {"method": "POST", "params": {"width": 640}}
    assert 0 < end.told.started_utc <= end.told.ended_utc
    headers = calls.service.requests[0].headers
    assert headers["Content-Type"] == "application/json"
    assert headers["X-Taskd-Task-Id"] == key.task_text
    assert headers["X-Taskd-Attempt"] == "1"
    assert headers.getall("X-Taskd-Fence") == [key.fence]
    assert headers["X-Api-Key"] == "k"


async def test_call_without_params(calls: Calls) -> None:
    posted = await calls.run("echo", headers={"content-type": "application/problem+json"})
    fetched = await calls.run("echo", method="GET")
    assert json.loads(posted.report.result)["params"] == {}
    assert json.loads(fetched.report.result) == {"method": "GET", "params": None}
    assert calls.service.requests[0].headers.getall("Content-Type") == ["application/problem+json"]


@pytest.mark.parametrize(
    ("name", "result"),
    [
        ("text", '"grüße"'.encode()),
        ("json_as_html", b'{"a":1}'),
        ("empty", b""),
        ("gzipped", b"[1]"),
        ("version", b'"1.10"'),
        ("just_fits", b'"' + b"x" * (RESULT_BYTES_MAX - 2) + b'"'),
    ],
)
async def test_answers_become_json(calls: Calls, name: str, result: bytes) -> None:
    end = await calls.run(name)
    assert (end.outcome, end.report.result) == (Outcome.OK, result)


@pytest.mark.parametrize(
    ("name", "error_type", "words"),
    [
        ("fault", "OutOfPaper", "tray 2 is empty"),
        ("teapot", "HttpStatus", '418 I\'m a Teapot: "short and stout"'),
        ("foreign_fault", "parse_exception", '400 Bad Request: {"error": {"type": "parse_exception", "reason": "no"}}'),
        ("latin_failure", "HttpStatus", "500 Internal Server Error: grüße"),
        ("breaks", "ClientPayloadError", "failed"),
        ("found", "HttpStatus", "302 Found, to /echo, which is not followed"),
        ("circle", "TooManyRedirects", "more than 5 times"),
    ],
)
async def test_failures_say_why(calls: Calls, name: str, error_type: str, words: str) -> None:
    end = await calls.run(name, b'{"secret": 1}')
    assert end.outcome is Outcome.EXCEPTION
    assert end.error.type == error_type
    assert words in end.error.message
    assert end.told.started_utc > 0


@pytest.mark.parametrize(
    ("name", "result", "warning"),
    [
        ("broken_json", b'"{\\"a\\":"', "not valid JSON"),
        ("deep_json", b'"' + b"[" * 100_000 + b'"', "not valid JSON"),
        ("binary", b"", "neither JSON nor text"),
        ("huge", b"", "larger than 1 MiB"),
        ("long_text", b"", "larger than 1 MiB"),
        ("endless", b"", "larger than 1 MiB"),
        ("bad_gzip", b"", "cannot be decompressed"),
        ("cut_gzip", b"", "cannot be decompressed"),
        ("brotli", b"", "cannot be decompressed"),
        ("punycode", b"", "neither JSON nor text"),
    ],
    ids=lambda value: value[:12],
)
async def test_a_good_status_is_a_success_whatever_the_body(
    calls: Calls, name: str, result: bytes, warning: str
) -> None:
    end = await calls.run(name)
    assert (end.outcome, end.report.result) == (Outcome.OK, result)
    assert warning in end.report.warnings[0]


@pytest.mark.parametrize(
    "query", ["t=09%3A00&k=a%2Fb&to=a%40b", "a=%7e%41&b=%2f", "a=b+c%20d", "a[]=1&b={x}|y", "bad=%zz%", "a=1;b=2&&="]
)
async def test_the_url_arrives_as_it_was_given(calls: Calls, query: str) -> None:
    await calls.run(f"{calls.service.server.make_url('/')}%65cho?{query}#fragment")
    assert calls.service.requests[0].raw_path == f"/%65cho?{query}"


async def test_letters_that_http_cannot_carry_are_escaped_and_a_password_is_sent(calls: Calls) -> None:
    await calls.run(f"http://anna:a%40b@127.0.0.1:{calls.service.server.port}/moved?to=Köln")
    assert calls.service.requests[0].raw_path == "/moved?to=K%C3%B6ln"
    assert [request.headers["Authorization"] for request in calls.service.requests] == ["Basic YW5uYTphQGI="] * 2


async def test_a_host_header_replaces_that_of_the_url(calls: Calls) -> None:
    await calls.run("echo", headers={"host": "shop.example.org"})
    assert calls.service.requests[0].headers.getall("Host") == ["shop.example.org"]


async def test_a_service_can_ask_for_a_wait_before_the_retry(calls: Calls) -> None:
    assert (await calls.run("busy")).report.retry_after_s == 20


async def test_failing_answer_is_shown_in_part(calls: Calls) -> None:
    end = await calls.run("fails")
    prefix = f"POST {calls.service.server.make_url('/fails')}: 500 Internal Server Error: "
    assert end.error.message.startswith(prefix + "oh no oh no")
    assert len(end.error.message) <= len(prefix) + 1024


async def test_fault_keeps_its_traceback(calls: Calls) -> None:
    assert (await calls.run("fault")).error.traceback == "printer.php:7"


async def test_expected_status_decides(calls: Calls) -> None:
    teapot = await calls.run("teapot", expect_status=(200, 418))
    assert (teapot.outcome, teapot.report.result) == (Outcome.OK, b'"short and stout"')
    assert (await calls.run("echo", expect_status=(201,))).error.type == "HttpStatus"
    assert (await calls.run("found", expect_status=(302,))).outcome is Outcome.OK


async def test_redirect_within_the_origin_repeats_the_request(calls: Calls) -> None:
    end = await calls.run("moved", b"[1]")
    assert json.loads(end.report.result) == {"method": "POST", "params": [1]}
    end = await calls.run("found", method="GET")
    assert json.loads(end.report.result)["method"] == "GET"


async def test_redirect_to_another_host_is_not_followed(calls: Calls) -> None:
    other = Service()
    await other.server.start_server()
    calls.service.elsewhere = str(other.server.make_url("/echo"))
    end = await calls.run("away")
    assert (end.outcome, other.requests) == (Outcome.EXCEPTION, [])
    assert "which is not followed" in end.error.message
    await other.server.close()


async def test_a_redirect_does_not_show_the_query(calls: Calls) -> None:
    end = await calls.run(f"{calls.service.server.make_url('/login')}?token=secret")
    assert end.error.message.endswith("302 Found, to /form?***, which is not followed")


async def test_a_call_that_was_redirected_counts_as_sent(calls: Calls) -> None:
    async def redirect_and_stop(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"{}")
        server.close()
        writer.write(b"HTTP/1.1 307 Moved\r\nLocation: /b\r\nContent-Length: 0\r\n\r\n")
        writer.close()

    server = await asyncio.start_server(redirect_and_stop, "127.0.0.1")
    call = HttpCall(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/a")
    end = await calls.end_of(calls.start_spec(TaskSpec("resize", http=call)))
    assert (end.outcome, end.error.type) == (Outcome.EXCEPTION, "ClientConnectorError")


@pytest.mark.parametrize("method", ["GET", "PUT", "DELETE", "POST"])
async def test_an_attempt_sends_one_request_when_the_connection_breaks(calls: Calls, method: str) -> None:
    end = await calls.run("disconnects", method=method)
    assert (end.outcome, len(calls.service.requests)) == (Outcome.EXCEPTION, 1)


async def call_raw_server(calls: Calls, answer: bytes, *, resets: bool = False) -> End:
    """Call a server that sends `raw_response`, and then closes or resets the connection."""
    loop = asyncio.get_running_loop()
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.setblocking(False)
        key = calls.start(f"http://127.0.0.1:{server.getsockname()[1]}/", method="GET")
        connection, _ = await loop.sock_accept(server)
    with connection:
        await loop.sock_recv(connection, 4096)
        await loop.sock_sendall(connection, answer)
        if resets:
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    return await calls.end_of(key)


@pytest.mark.parametrize("chunk_bytes", [RESULT_BYTES_MAX // 2, RESULT_BYTES_MAX * 2])
async def test_a_malformed_body_ends_the_call(calls: Calls, chunk_bytes: int) -> None:
    head = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"
    chunk = b"%x\r\n%s\r\n" % (chunk_bytes, b"x" * chunk_bytes)  # Large, so the headers are read before the error.
    end = await call_raw_server(calls, head + chunk + b"Traceback (most recent call last):\r\n")
    assert end.outcome is Outcome.EXCEPTION
    assert end.error.message.endswith("the response body is not valid HTTP")


@pytest.mark.parametrize(
    ("answer", "resets", "outcome"),
    [
        (b"HTTP/1.0 200 OK\r\n\r\n12", False, Outcome.OK),
        (b"HTTP/1.0 200 OK\r\n\r\n12", True, Outcome.EXCEPTION),
        (b"HTTP/1.0 204 No Content\r\n\r\n", True, Outcome.OK),
        (b"HTTP/1.0 200 OK\r\nContent-Length: 2\r\n\r\n12", True, Outcome.OK),
        (b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\n12\r\n0\r\n\r\n", True, Outcome.OK),
    ],
)
async def test_a_reset_fails_the_call_unless_the_body_is_known_to_be_complete(
    calls: Calls, answer: bytes, *, resets: bool, outcome: Outcome
) -> None:
    end = await call_raw_server(calls, answer, resets=resets)
    assert end.outcome is outcome


async def test_headers_that_are_cut_off_are_not_shown(calls: Calls) -> None:
    end = await call_raw_server(calls, b"HTTP/1.1 200 OK\r\nSet-Cookie: session=secret\r\nContent-Ty")
    assert end.error.message.endswith("failed: the service closed the connection without a complete response")


async def test_proxies_of_the_environment_are_not_used(monkeypatch: pytest.MonkeyPatch, calls: Calls) -> None:
    monkeypatch.setenv("http_proxy", "http://127.0.0.1:9")
    assert (await calls.run("echo")).outcome is Outcome.OK


async def test_a_refused_connection_fails_without_showing_secrets(calls: Calls) -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        port = unused.getsockname()[1]
        end = await calls.run(f"http://user:secret@127.0.0.1:{port}/path?token=secret")
    assert end.outcome is Outcome.EXCEPTION
    assert end.error.type == "ClientConnectorError"
    assert end.error.message.startswith(f"POST http://***@127.0.0.1:{port}/path?*** failed: ")
    assert "secret" not in end.error.message


async def test_header_that_cannot_be_sent(calls: Calls) -> None:
    end = await calls.run("echo", headers={"X-Note": "a\r\nX-Admin: 1"})
    assert (end.outcome, calls.service.requests) == (Outcome.EXCEPTION, [])


async def test_kill_closes_the_connection_and_reports_no_signal(calls: Calls) -> None:
    key = calls.start("hangs")
    await calls.start_of(key)
    await calls.service.is_called.wait()
    calls.kind.terminate(key)
    calls.kind.kill(key)
    end = await calls.end_of(key)
    assert (end.outcome, end.report.signal, end.report.error) == (Outcome.EXCEPTION, None, NO_RESPONSE)
    calls.kind.terminate(key)
    calls.kind.kill(new_key())


async def test_a_kill_before_the_request_starts_sends_nothing(calls: Calls) -> None:
    key = calls.start("hangs")
    calls.kind.kill(key)
    end = await calls.end_of(key)
    assert end.report.error == NO_RESPONSE
    assert calls.service.requests == []


async def test_close_breaks_off_all(calls: Calls) -> None:
    kind = HttpRunner(calls.on_progress, DirectCalls())
    await kind.open()
    keys = [new_key() for _ in range(20)]
    call = HttpCall(str(calls.service.server.make_url("/hangs")))
    kind.start([LaunchRequest(key, TaskSpec("http", http=call)) for key in keys])
    await calls.service.is_called.wait()
    await kind.close()
    assert {calls.ended[key].report.error for key in keys} == {NO_RESPONSE}


@pytest.fixture
def readable_python() -> Iterator[None]:
    with python_for_everybody():
        yield


@needs_root
@pytest.mark.usefixtures("readable_python")
async def test_the_password_of_a_service_is_in_no_process_of_a_lent_user(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    lent_uid = 64_001
    passwd = directory / "passwd"
    passwd.write_text(Path("/etc/passwd").read_text() + f"taskd-task-01:x:{lent_uid}:{lent_uid}::/:/bin/false\n")  # noqa: ASYNC240  # a small local file
    with_pool = 'mount --bind "$0" /etc/passwd && mount -t tmpfs -o mode=755 empty /var/lib && exec "$@"'
    options = ("--user", USER, "--directory", "/var/lib/taskd-tasks", "--socket", f"{directory}/service.sock")
    service = await asyncio.create_subprocess_exec(
        "unshare", "--mount", "sh", "-c", with_pool, passwd, sys.executable, "-m", "taskd", "supervisor", *options
    )
    monkeypatch.setenv("TASKD_SUPERVISOR", f"{directory}/service.sock")
    place = WorkerContext(directory, "/nowhere", "0" * 32)
    supervisor = supervisor_client(place)
    calls = Calls(CallsAsTaskUser(place, supervisor))
    await calls.service.server.start_server()
    try:
        await until(lambda: is_listening(directory / "service.sock"))
        await supervisor.open()
        call = HttpCall(str(calls.service.server.make_url("/user")))
        ends = [await calls.end_of(calls.start_spec(TaskSpec(it, owner="bob", http=call))) for it in ("http", "resize")]
        assert [int(end.report.result) for end in ends] == [lent_uid, pwd.getpwnam(USER).pw_uid]
    finally:
        await calls.kind.close()
        await supervisor.close()
        await calls.service.server.close()
        service.terminate()
        await service.wait()


@needs_root
@pytest.mark.usefixtures("readable_python", "quick_hangs")
async def test_a_worker_of_root_calls_as_the_task_user(directory: Path) -> None:
    place = WorkerContext(directory, "/nowhere", "0" * 32)
    supervisor = supervisor_client(place, USER)
    await supervisor.open()
    calls = Calls(CallsAsTaskUser(place, supervisor))
    await calls.service.server.start_server()
    try:
        cancelled = calls.start("hangs")
        await asyncio.wait_for(calls.service.is_called.wait(), WAIT_S)
        calls.kind.kill(cancelled)
        assert (await calls.end_of(cancelled)).error == NO_RESPONSE
        assert int((await calls.run("user")).report.result) == pwd.getpwnam(USER).pw_uid
        assert (await calls.run("fault")).error.type == "OutOfPaper"

        interrupted = calls.start("hangs")
        await calls.start_of(interrupted)
        (pid,) = (pid for pid in descendants(supervisor.pid) if not is_ours(pid))
        os.kill(pid, signal.SIGKILL)
        assert (await calls.end_of(interrupted)).error.type == "ProcessEnded"
        assert len((await calls.run("just_fits")).report.result) == RESULT_BYTES_MAX, "a new process must take over"

        (pid,) = (pid for pid in descendants(supervisor.pid) if not is_ours(pid))
        os.kill(pid, signal.SIGSTOP)
        assert (await calls.run("user")).error.type == "ProcessEnded", "a hung process must count as dead"
        assert (await calls.run("user")).outcome is Outcome.OK
    finally:
        await calls.kind.close()
        await supervisor.close()
        await calls.service.server.close()
