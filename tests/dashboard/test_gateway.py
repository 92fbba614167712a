"""Tests for the gateway between browser and daemon, without a browser. See tests/attacks for rejected requests."""

import asyncio
import os
import socket
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web

from taskd.dashboard.session import CODE_TTL_S, BrowserSession
from taskd.errors import TaskdError
from tests.support.gateways import PAGE, Dashboard, dashboard

LARGE_BYTES = 32 << 20
# Limit on unread response data buffered by the kernel and two event loops. Typically 5 MiB.
BUFFERED_BYTES_MAX = 24 << 20


@pytest.fixture
async def lab(tmp_path: Path) -> AsyncIterator[Dashboard]:
    async with dashboard(tmp_path) as running:
        yield running


async def test_request_is_forwarded_without_browser_credentials(lab: Dashboard) -> None:
    body = os.urandom(300_000)
    headers = {"Idempotency-Key": "once", "Cookie": "a=b", "Content-Type": "application/json"}
    assert await lab.request("POST", "/v1/tasks?label=a&name=x+y", data=body, headers=headers) == (200, {})
    received = lab.daemon.requests[-1]
    assert (received.method, received.target, received.body) == ("POST", "/v1/tasks?label=a&name=x+y", body)
    assert received.headers["Idempotency-Key"] == "once"
    assert {"Authorization", "Cookie", "Origin"}.isdisjoint(received.headers)


async def test_daemon_errors_are_forwarded_to_page(lab: Dashboard) -> None:
    error = {"error": {"code": "overloaded", "message": "later"}}

    async def reject(request: web.BaseRequest) -> web.Response:
        return web.json_response(error, status=429, headers={"Retry-After": "1", "Set-Cookie": "a=b"})

    lab.daemon.handlers["/v1/tasks"] = reject
    async with lab.browser.get("/v1/tasks") as response:
        assert (response.status, await response.json(), response.headers["Retry-After"]) == (429, error, "1")
        assert "Set-Cookie" not in response.headers


async def test_daemon_401_becomes_bad_gateway(lab: Dashboard) -> None:
    async def reject(request: web.BaseRequest) -> web.Response:
        return web.json_response({}, status=401)

    lab.daemon.handlers["/v1/tasks"] = reject
    status, response = await lab.request("GET", "/v1/tasks")
    assert (status, response["error"]["code"]) == (502, "bad_gateway")


async def test_stream_is_unbuffered_and_closes_with_its_reader(lab: Dashboard) -> None:
    lines: asyncio.Queue[bytes] = asyncio.Queue()
    closed = asyncio.Event()

    async def stream(request: web.BaseRequest) -> web.StreamResponse:
        out = web.StreamResponse()
        await out.prepare(request)
        try:
            while True:
                await out.write(await lines.get())
        finally:
            closed.set()

    lab.daemon.handlers["/v1/events"] = stream
    async with lab.browser.get("/v1/events") as response:
        for line in (b"retry: 1000\n", b"data: 1\n"):
            lines.put_nowait(line)
            assert await response.content.readline() == line
        response.close()
    await asyncio.wait_for(closed.wait(), 10)


async def test_slow_reader_applies_backpressure_to_daemon(lab: Dashboard) -> None:
    sent = 0

    async def output(request: web.BaseRequest) -> web.StreamResponse:
        nonlocal sent
        out = web.StreamResponse()
        await out.prepare(request)
        while sent < LARGE_BYTES:
            await out.write(bytes(1 << 16))
            sent += 1 << 16
        return out

    lab.daemon.handlers["/v1/output"] = output
    with socket.create_connection(("127.0.0.1", lab.gateway.port)) as connection:
        # Otherwise the kernel buffers up to 32 MiB.
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 16)
        reader, writer = await asyncio.open_connection(sock=connection, limit=1 << 16)
        secret = lab.browser.headers["Authorization"]
        head = f"GET /v1/output HTTP/1.1\r\nHost: 127.0.0.1:{lab.gateway.port}\r\nAuthorization: {secret}\r\n"
        writer.write(f"{head}Connection: close\r\n\r\n".encode())
        before = -1
        while before < sent or not sent:  # Until the sender blocks.
            before = sent
            await asyncio.sleep(0.1)
        assert sent < BUFFERED_BYTES_MAX
        assert len(await reader.read()) > LARGE_BYTES
        writer.close()


async def test_truncated_response_is_an_error(lab: Dashboard) -> None:
    async def half(request: web.BaseRequest) -> web.StreamResponse:
        out = web.StreamResponse()
        await out.prepare(request)
        await out.write(b"half")
        assert request.transport is not None
        request.transport.abort()
        return out

    lab.daemon.handlers["/v1/output"] = half
    with pytest.raises(aiohttp.ClientError):
        async with lab.browser.get("/v1/output") as response:
            await response.read()


async def test_gateway_reconnects_after_daemon_restart(lab: Dashboard) -> None:
    assert await lab.request("GET", "/v1/tasks") == (200, {})
    await lab.daemon.stop()
    status, response = await lab.request("GET", "/v1/tasks")
    assert (status, response["error"]["code"]) == (503, "no_daemon")
    await lab.daemon.start()
    assert await lab.request("GET", "/v1/tasks") == (200, {})
    await lab.daemon.stop()
    await lab.daemon.start()
    assert await lab.request("POST", "/v1/tasks", json={}) == (200, {})


async def test_gateway_serves_200_concurrent_requests(lab: Dashboard) -> None:
    responses = await asyncio.gather(*(lab.request("GET", f"/v1/tasks?limit={number}") for number in range(200)))
    assert responses == [(200, {})] * 200


async def test_static_files_are_served(lab: Dashboard) -> None:
    for path, kind, text in (("/", "html", PAGE), ("/lib/lit.js", "javascript", "export {};\n")):
        async with lab.browser.get(path) as response:
            assert (response.status, await response.text()) == (200, text)
            assert response.content_type.endswith(kind)
    assert (await lab.request("GET", "/lib"))[0] == 404
    assert (await lab.request("POST", "/", json={}))[0] == 405
    assert (await lab.request("GET", "/session"))[0] == 405
    assert (await lab.request("POST", "/session", data=b"[1]"))[0] == 400


async def test_port_in_use_error_suggests_running_dashboard_without_port_option(lab: Dashboard) -> None:
    with pytest.raises(TaskdError, match=r"in use.*: taskd dashboard$"):
        await lab.gateway.open(lab.gateway.port)


def test_login_code_is_single_use_and_expires() -> None:
    session = BrowserSession()
    first, second = session.new_code(0.0), session.new_code(1.0)
    assert session.exchange(first, 2.0) is None, "superseded by a newer code"
    secret = session.exchange(second, 2.0)
    assert secret is not None
    assert session.exchange(second, 2.0) is None, "already used"
    assert session.exchange("", 2.0) is None
    assert session.exchange(session.new_code(3.0), 3.0 + CODE_TTL_S) is None, "expired"
    assert session.accepts(f"Bearer {secret}")
    for invalid in ("", "Bearer ", secret, f"bearer {secret}", f"Bearer {secret}, Bearer x", "Bearer \udcff"):
        assert not session.accepts(invalid)
