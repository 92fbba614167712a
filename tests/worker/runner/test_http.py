"""HTTP calls against a real server."""

import asyncio
import base64
import contextlib
import gzip
import json
import os
import pwd
import signal
import socket
import struct
import sys
import uuid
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
from taskd.worker.runner.http import NO_RESPONSE, HttpRunner
from taskd.worker.runner.http_client import DirectCalls, HttpCalls
from taskd.worker.runner.http_processes import CallsAsTaskUser
from tests.support.cluster import is_listening
from tests.support.handler_harness import world_executable_python
from tests.support.runner_harness import (
    USER,
    WAIT_S,
    AttemptRecorder,
    FinishedAttempt,
    descendants,
    is_supervisor_fork,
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
        app.router.add_route("*", "/{name}", self.dispatch)
        self.server = TestServer(app)

    async def dispatch(self, request: web.Request) -> web.StreamResponse:
        self.requests.append(request)
        self.bodies.append(await request.read())
        self.is_called.set()
        response: web.StreamResponse = await getattr(self, request.match_info["name"])(request)
        return response

    async def echo(self, request: web.Request) -> web.Response:
        return web.json_response({"method": request.method, "params": json.loads(self.bodies[-1] or "null")})

    async def user(self, request: web.Request) -> web.Response:
        assert request.transport is not None
        endpoints = (request.transport.get_extra_info(name) for name in ("peername", "sockname"))
        return web.json_response(peer_uid(*endpoints))

    async def text(self, _: web.Request) -> web.Response:
        return web.Response(text="grüße\n", content_type="text/html", charset="latin-1")

    async def json_as_html(self, _: web.Request) -> web.Response:
        return web.Response(body=b'\xef\xbb\xbf{"a": 1}\n', content_type="text/html")

    async def empty(self, _: web.Request) -> web.Response:
        return web.Response(status=204)

    async def broken_json(self, _: web.Request) -> web.Response:
        return web.Response(body=b'{"a": ', content_type="application/json")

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


class HttpHarness(AttemptRecorder):
    """An HTTP runner and the service that it calls."""

    def __init__(self, calls: HttpCalls) -> None:
        super().__init__()
        self.runner = HttpRunner(self.on_progress, calls)
        self.service = Service()

    def start(self, name: str, params: bytes = b"", **call: Any) -> AttemptKey:
        url = name if ":" in name else str(self.service.server.make_url(f"/{name}"))
        return self.start_spec(TaskSpec("http", http=HttpCall(url, **call), params=params))

    def start_spec(self, spec: TaskSpec) -> AttemptKey:
        key = new_key()
        self.runner.start([LaunchRequest(key, spec)])
        return key

    async def run(self, name: str, params: bytes = b"", **call: Any) -> FinishedAttempt:
        return await self.wait_finished(self.start(name, params, **call))


@pytest.fixture
async def calls() -> AsyncIterator[HttpHarness]:
    calls = HttpHarness(DirectCalls())
    await calls.service.server.start_server()
    await calls.runner.open()
    yield calls
    await calls.runner.close()
    await calls.service.server.close()


async def test_call_sends_params_and_headers_and_returns_result(calls: HttpHarness) -> None:
    key = calls.start("echo", b'{"width": 640}', headers={"X-Api-Key": "k", "X-Taskd-Fence": "forged"})
    finished = await calls.wait_finished(key)
    assert finished.outcome is Outcome.OK
    assert json.loads(finished.report.result) == {"method": "POST", "params": {"width": 640}}
    assert 0 < finished.event.started_utc <= finished.event.ended_utc
    headers = calls.service.requests[0].headers
    assert headers["Content-Type"] == "application/json"
    assert headers["X-Taskd-Task-Id"] == key.task_text
    assert headers["X-Taskd-Attempt"] == "1"
    assert headers.getall("X-Taskd-Fence") == [key.fence]
    assert headers["X-Api-Key"] == "k"


async def test_without_params_post_sends_empty_json_object_and_get_sends_no_body(calls: HttpHarness) -> None:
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
async def test_response_body_becomes_json_result(calls: HttpHarness, name: str, result: bytes) -> None:
    finished = await calls.run(name)
    assert (finished.outcome, finished.report.result) == (Outcome.OK, result)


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
async def test_failure_reports_error_type_and_message(
    calls: HttpHarness, name: str, error_type: str, words: str
) -> None:
    finished = await calls.run(name, b'{"secret": 1}')
    assert finished.outcome is Outcome.EXCEPTION
    assert finished.error.type == error_type
    assert words in finished.error.message
    assert finished.event.started_utc > 0


@pytest.mark.parametrize(
    ("name", "result", "warning"),
    [
        ("broken_json", b'"{\\"a\\":"', "not valid JSON"),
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
async def test_success_status_with_unusable_body_succeeds_with_warning(
    calls: HttpHarness, name: str, result: bytes, warning: str
) -> None:
    finished = await calls.run(name)
    assert (finished.outcome, finished.report.result) == (Outcome.OK, result)
    assert warning in finished.report.warnings[0]


@pytest.mark.parametrize(
    "query", ["t=09%3A00&k=a%2Fb&to=a%40b", "a=%7e%41&b=%2f", "a=b+c%20d", "a[]=1&b={x}|y", "bad=%zz%", "a=1;b=2&&="]
)
async def test_url_is_sent_without_normalization(calls: HttpHarness, query: str) -> None:
    await calls.run(f"{calls.service.server.make_url('/')}%65cho?{query}#fragment")
    assert calls.service.requests[0].raw_path == f"/%65cho?{query}"


async def test_non_ascii_url_is_escaped_and_userinfo_becomes_basic_auth(calls: HttpHarness) -> None:
    await calls.run(f"http://anna:a%40b@127.0.0.1:{calls.service.server.port}/moved?to=Köln")
    assert calls.service.requests[0].raw_path == "/moved?to=K%C3%B6ln"
    assert [request.headers["Authorization"] for request in calls.service.requests] == ["Basic YW5uYTphQGI="] * 2


@pytest.mark.parametrize("password", ["ä€", "%C3%A4%E2%82%AC"])
async def test_password_in_url_is_sent_as_utf8(calls: HttpHarness, password: str) -> None:
    await calls.run(f"http://anna:{password}@127.0.0.1:{calls.service.server.port}/echo")
    assert base64.b64decode(calls.service.requests[0].headers["Authorization"].split()[1]) == "anna:ä€".encode()


async def test_only_calls_to_registered_services_have_idempotency_key(calls: HttpHarness) -> None:
    call = HttpCall(str(calls.service.server.make_url("/echo")))
    original = calls.start_spec(TaskSpec("resize", http=call))
    await calls.wait_finished(original)
    await calls.wait_finished(calls.start_spec(TaskSpec("resize", http=call, key_source=original.task_id)))
    await calls.run("echo")
    await calls.run("echo", headers={"Idempotency-Key": "order-17"})
    keys = [request.headers.get("Idempotency-Key") for request in calls.service.requests]
    assert keys == [original.task_text, original.task_text, None, "order-17"]


async def test_host_header_overrides_url_host(calls: HttpHarness) -> None:
    await calls.run("echo", headers={"host": "shop.example.org"})
    assert calls.service.requests[0].headers.getall("Host") == ["shop.example.org"]


async def test_retry_after_header_is_reported(calls: HttpHarness) -> None:
    assert (await calls.run("busy")).report.backoff_s_min == 20


async def test_error_response_body_is_truncated(calls: HttpHarness) -> None:
    finished = await calls.run("fails")
    prefix = f"POST {calls.service.server.make_url('/fails')}: 500 Internal Server Error: "
    assert finished.error.message.startswith(prefix + "oh no oh no")
    assert len(finished.error.message) <= len(prefix) + 1024


async def test_traceback_in_json_error_response_is_kept_in_task_error(calls: HttpHarness) -> None:
    assert (await calls.run("fault")).error.traceback == "printer.php:7"


async def test_expect_status_option_selects_which_http_statuses_succeed(calls: HttpHarness) -> None:
    teapot = await calls.run("teapot", expect_status=(200, 418))
    assert (teapot.outcome, teapot.report.result) == (Outcome.OK, b'"short and stout"')
    assert (await calls.run("echo", expect_status=(201,))).error.type == "HttpStatus"
    assert (await calls.run("found", expect_status=(302,))).outcome is Outcome.OK


async def test_redirect_within_the_origin_repeats_the_request(calls: HttpHarness) -> None:
    finished = await calls.run("moved", b"[1]")
    assert json.loads(finished.report.result) == {"method": "POST", "params": [1]}
    finished = await calls.run("found", method="GET")
    assert json.loads(finished.report.result)["method"] == "GET"


async def test_redirect_to_another_host_is_not_followed(calls: HttpHarness) -> None:
    other = Service()
    await other.server.start_server()
    calls.service.elsewhere = str(other.server.make_url("/echo"))
    finished = await calls.run("away")
    assert (finished.outcome, other.requests) == (Outcome.EXCEPTION, [])
    assert "which is not followed" in finished.error.message
    await other.server.close()


async def test_unfollowed_redirect_error_redacts_url_query_string(calls: HttpHarness) -> None:
    finished = await calls.run(f"{calls.service.server.make_url('/login')}?token=secret")
    assert finished.error.message.endswith("302 Found, to /form?***, which is not followed")


async def test_connect_error_after_redirect_fails_attempt_because_request_was_already_sent(calls: HttpHarness) -> None:
    async def redirect_and_stop(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"{}")
        server.close()
        writer.write(b"HTTP/1.1 307 Moved\r\nLocation: /b\r\nContent-Length: 0\r\n\r\n")
        writer.close()

    server = await asyncio.start_server(redirect_and_stop, "127.0.0.1")
    call = HttpCall(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/a")
    finished = await calls.wait_finished(calls.start_spec(TaskSpec("resize", http=call)))
    assert (finished.outcome, finished.error.type) == (Outcome.EXCEPTION, "ClientConnectorError")


@pytest.mark.parametrize("method", ["GET", "PUT", "DELETE", "POST"])
async def test_broken_connection_is_not_retried_within_attempt(calls: HttpHarness, method: str) -> None:
    finished = await calls.run("disconnects", method=method)
    assert (finished.outcome, len(calls.service.requests)) == (Outcome.EXCEPTION, 1)


async def call_raw_server(calls: HttpHarness, raw_response: bytes, *, resets: bool = False) -> FinishedAttempt:
    """Call a server that sends `raw_response`, and then closes or resets the connection."""
    loop = asyncio.get_running_loop()
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.setblocking(False)
        key = calls.start(f"http://127.0.0.1:{server.getsockname()[1]}/", method="GET")
        connection, _ = await loop.sock_accept(server)
    with connection:
        await loop.sock_recv(connection, 4096)
        await loop.sock_sendall(connection, raw_response)
        if resets:
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    return await calls.wait_finished(key)


@pytest.mark.parametrize("chunk_bytes", [RESULT_BYTES_MAX // 2, RESULT_BYTES_MAX * 2])
async def test_malformed_chunked_body_fails_call(calls: HttpHarness, chunk_bytes: int) -> None:
    head = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"
    chunk = b"%x\r\n%s\r\n" % (chunk_bytes, b"x" * chunk_bytes)  # Large, so the headers are read before the error.
    finished = await call_raw_server(calls, head + chunk + b"Traceback (most recent call last):\r\n")
    assert (finished.outcome, finished.report.is_final) == (Outcome.EXCEPTION, True)
    assert "the 200 response is not valid HTTP" in finished.error.message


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
async def test_connection_reset_fails_call_unless_body_is_complete(
    calls: HttpHarness, answer: bytes, *, resets: bool, outcome: Outcome
) -> None:
    finished = await call_raw_server(calls, answer, resets=resets)
    assert finished.outcome is outcome


async def test_truncated_headers_are_not_shown_in_error(calls: HttpHarness) -> None:
    finished = await call_raw_server(calls, b"HTTP/1.1 200 OK\r\nSet-Cookie: session=secret\r\nContent-Ty")
    assert finished.error.message.endswith("failed: the service closed the connection without a complete response")


async def test_proxy_environment_variables_are_ignored(monkeypatch: pytest.MonkeyPatch, calls: HttpHarness) -> None:
    monkeypatch.setenv("http_proxy", "http://127.0.0.1:9")
    assert (await calls.run("echo")).outcome is Outcome.OK


async def test_refused_connection_error_redacts_secrets(calls: HttpHarness) -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        port = unused.getsockname()[1]
        finished = await calls.run(f"http://user:secret@127.0.0.1:{port}/path?token=secret")
    assert finished.outcome is Outcome.EXCEPTION
    assert finished.error.type == "ClientConnectorError"
    assert finished.error.message.startswith(f"POST http://***@127.0.0.1:{port}/path?*** failed: ")
    assert "secret" not in finished.error.message


async def test_header_injection_fails_without_sending(calls: HttpHarness) -> None:
    finished = await calls.run("echo", headers={"X-Note": "a\r\nX-Admin: 1"})
    assert (finished.outcome, calls.service.requests) == (Outcome.EXCEPTION, [])


async def test_killing_http_task_closes_connection_and_reports_no_response_error(calls: HttpHarness) -> None:
    key = calls.start("hangs")
    await calls.wait_started(key)
    await calls.service.is_called.wait()
    calls.runner.terminate(key)
    calls.runner.kill(key)
    finished = await calls.wait_finished(key)
    assert (finished.outcome, finished.report.signal, finished.report.error) == (Outcome.EXCEPTION, None, NO_RESPONSE)
    calls.runner.terminate(key)
    calls.runner.kill(new_key())


async def test_kill_before_request_starts_sends_nothing(calls: HttpHarness) -> None:
    key = calls.start("hangs")
    calls.runner.kill(key)
    finished = await calls.wait_finished(key)
    assert finished.report.error == NO_RESPONSE
    assert calls.service.requests == []


async def test_closing_http_runner_aborts_all_in_flight_requests(calls: HttpHarness) -> None:
    runner = HttpRunner(calls.on_progress, DirectCalls())
    await runner.open()
    keys = [new_key() for _ in range(20)]
    call = HttpCall(str(calls.service.server.make_url("/hangs")))
    runner.start([LaunchRequest(key, TaskSpec("http", http=call)) for key in keys])
    await calls.service.is_called.wait()
    await runner.close()
    assert {calls.finished[key].report.error for key in keys} == {NO_RESPONSE}


@pytest.fixture
def readable_python() -> Iterator[None]:
    with world_executable_python():
        yield


@needs_root
@pytest.mark.usefixtures("readable_python")
async def test_configured_services_are_called_as_task_user_and_raw_urls_as_per_owner_user(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pool_uid = 64_001
    passwd = directory / "passwd"
    passwd.write_text(Path("/etc/passwd").read_text() + f"taskd-task-01:x:{pool_uid}:{pool_uid}::/:/bin/false\n")  # noqa: ASYNC240  # a small local file
    with_pool = 'mount --bind "$0" /etc/passwd && mount -t tmpfs -o mode=755 empty /var/lib && exec "$@"'
    options = ("--user", USER, "--directory", "/var/lib/taskd-tasks", "--socket", f"{directory}/service.sock")
    service = await asyncio.create_subprocess_exec(
        "unshare", "--mount", "sh", "-c", with_pool, passwd, sys.executable, "-m", "taskd", "supervisor", *options
    )
    monkeypatch.setenv("TASKD_SUPERVISOR", f"{directory}/service.sock")
    context = WorkerContext(directory, "/nowhere", uuid.uuid4().hex)
    supervisor = supervisor_client(context)
    calls = HttpHarness(CallsAsTaskUser(context, supervisor))
    await calls.service.server.start_server()
    try:
        await until(lambda: is_listening(directory / "service.sock"))
        await supervisor.open()
        call = HttpCall(str(calls.service.server.make_url("/user")))
        finished_attempts = [
            await calls.wait_finished(calls.start_spec(TaskSpec(it, owner="bob", http=call)))
            for it in ("http", "resize")
        ]
        assert [int(finished.report.result) for finished in finished_attempts] == [pool_uid, pwd.getpwnam(USER).pw_uid]
    finally:
        await calls.runner.close()
        await supervisor.close()
        await calls.service.server.close()
        service.terminate()
        await service.wait()


@needs_root
@pytest.mark.usefixtures("readable_python", "quick_hangs")
async def test_worker_running_as_root_sends_http_requests_as_unprivileged_user(directory: Path) -> None:
    context = WorkerContext(directory, "/nowhere", uuid.uuid4().hex)
    supervisor = supervisor_client(context, USER)
    await supervisor.open()
    calls = HttpHarness(CallsAsTaskUser(context, supervisor))
    await calls.service.server.start_server()
    try:
        cancelled = calls.start("hangs")
        await asyncio.wait_for(calls.service.is_called.wait(), WAIT_S)
        calls.runner.kill(cancelled)
        assert (await calls.wait_finished(cancelled)).error == NO_RESPONSE
        assert int((await calls.run("user")).report.result) == pwd.getpwnam(USER).pw_uid
        assert (await calls.run("fault")).error.type == "OutOfPaper"

        interrupted = calls.start("hangs")
        await calls.wait_started(interrupted)
        (pid,) = (pid for pid in descendants(supervisor.pid) if not is_supervisor_fork(pid))
        os.kill(pid, signal.SIGKILL)
        assert (await calls.wait_finished(interrupted)).outcome is Outcome.LOST
        assert len((await calls.run("just_fits")).report.result) == RESULT_BYTES_MAX, "a new process must take over"

        (pid,) = (pid for pid in descendants(supervisor.pid) if not is_supervisor_fork(pid))
        os.kill(pid, signal.SIGSTOP)
        assert (await calls.run("user")).error.type == "ProcessEnded", "a hung process must count as dead"
        assert (await calls.run("user")).outcome is Outcome.OK
    finally:
        await calls.runner.close()
        await supervisor.close()
        await calls.service.server.close()
