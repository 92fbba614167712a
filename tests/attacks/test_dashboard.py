"""Attacks on `taskd dashboard` by other local users and by cross-origin pages."""

import asyncio
import os
import pwd
import socket
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from taskd.dashboard.session import CODE_TTL_S
from taskd.dashboard.socket_owner import peer_uid
from tests.support.gateways import Dashboard, dashboard
from tests.support.runner_harness import USER, needs_root

POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self'; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; "
    "trusted-types lit-html"
)

# Switches user, sends stdin to a port, and prints the response. A reset prints nothing.
_CLIENT = """
import os, socket, sys
os.setgroups([]); os.setgid(int(sys.argv[3])); os.setuid(int(sys.argv[2]))
with socket.socket() as connection:
    connection.settimeout(20)
    try:
        connection.connect(("127.0.0.1", int(sys.argv[1])))
        connection.sendall(sys.stdin.buffer.read())
        print(connection.recv(65536).decode(), end="")
    except ConnectionError:
        pass
"""


@pytest.fixture
async def lab(tmp_path: Path) -> AsyncIterator[Dashboard]:
    async with dashboard(tmp_path) as instance:
        yield instance


async def request_as_user(lab: Dashboard, user: str, request: str) -> str:
    """Send a raw request as `user`, and return the response."""
    account = pwd.getpwnam(user)
    command = [sys.executable, "-I", "-c", _CLIENT, *map(str, (lab.gateway.port, account.pw_uid, account.pw_gid))]
    completed = await asyncio.to_thread(
        subprocess.run, command, input=request.encode(), capture_output=True, timeout=60, check=True
    )
    return completed.stdout.decode()


@needs_root
async def test_other_local_user_gets_no_response_even_with_valid_session_secret(lab: Dashboard) -> None:
    secret = lab.browser.headers["Authorization"]
    request = f"GET /v1/tasks HTTP/1.1\r\nHost: 127.0.0.1:{lab.gateway.port}\r\nAuthorization: {secret}\r\n\r\n"
    assert (await request_as_user(lab, "root", request)).startswith("HTTP/1.1 200 OK")
    for _ in range(2):
        assert await request_as_user(lab, USER, request) == ""
    assert len(lab.daemon.requests) == 1
    assert lab.printed == [f'refused a connection from {USER}. Start "taskd dashboard" as {USER}']


def test_peer_uid_of_closed_connection_is_none_rather_than_root() -> None:
    """The kernel reports UID 0 for sockets that no process owns."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        with socket.create_connection(listener.getsockname()) as client:
            remote = client.getsockname()
            assert peer_uid(remote, listener.getsockname()) == os.geteuid()
            client.sendall(b"GET / HTTP/1.1\r\n\r\n")
        assert peer_uid(remote, listener.getsockname()) is None
    assert peer_uid(("127.0.0.1", 1), ("127.0.0.1", 2)) is None


async def test_sign_in_code_is_single_use_and_expires(lab: Dashboard, monkeypatch: pytest.MonkeyPatch) -> None:
    code = lab.code
    assert await lab.sign_in(code)
    assert lab.printed == []
    assert await lab.sign_in(code) is None
    assert lab.printed.pop().startswith("that address works only once"), "the user gets a new one"
    assert await lab.sign_in("a guess") is None
    assert lab.printed == [], "the new one still works"
    old = lab.code
    now = asyncio.get_running_loop().time()
    monkeypatch.setattr("taskd.dashboard.gateway._now", lambda: now + CODE_TTL_S + 1)
    assert await lab.sign_in(old) is None


@pytest.mark.parametrize(
    ("host", "status"),
    [
        ("127.0.0.1:{}", 200),
        ("localhost:{}", 200),
        ("evil.example:{}", 421),
        ("127.0.0.1.evil.example:{}", 421),
        ("127.0.0.1", 421),
        ("localhost:1", 200),  # The local port of `ssh -L`.
        ("localhost:1.evil.example", 421),
        ("", 421),
    ],
)
async def test_non_localhost_host_header_is_rejected_to_prevent_dns_rebinding(
    lab: Dashboard, host: str, status: int
) -> None:
    """With DNS rebinding, the browser would treat this server as the origin evil.example."""
    for path in ("/", "/v1/tasks"):
        async with lab.browser.get(path, headers={"Host": host.format(lab.gateway.port)}) as response:
            assert response.status == status


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({"Sec-Fetch-Site": "same-origin", "Origin": "http://127.0.0.1:{}"}, 200),
        ({"Sec-Fetch-Site": "none"}, 200),
        ({"Sec-Fetch-Site": "cross-site"}, 403),
        ({"Sec-Fetch-Site": "same-site"}, 403),  # Another user's page, on another port.
        ({"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Dest": "document"}, 403),
        ({"Origin": "https://evil.example"}, 403),
        ({"Origin": "http://127.0.0.1:1"}, 403),
        ({"Origin": "null"}, 403),
    ],
)
async def test_cross_origin_requests_are_rejected(lab: Dashboard, headers: dict[str, str], status: int) -> None:
    headers = {name: value.format(lab.gateway.port) for name, value in headers.items()}
    assert (await lab.request("POST", "/v1/tasks", json={}, headers=headers))[0] == status
    assert len(lab.daemon.requests) == (status == 200)
    assert (await lab.request("POST", "/session", json={"code": lab.code}, headers=headers))[0] == status


async def test_cross_site_page_can_link_to_dashboard_but_not_embed_it(lab: Dashboard) -> None:
    for kind, status in (("document", 200), ("iframe", 403), ("script", 403)):
        headers = {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Dest": kind}
        async with lab.browser.get("/", headers=headers) as response:
            assert response.status == status


async def test_api_requests_without_valid_secret_get_401(lab: Dashboard) -> None:
    secret = lab.browser.headers.pop("Authorization")
    for headers in ({}, {"Cookie": f"Authorization={secret}"}, {"Authorization": f"{secret}x"}):
        status, response = await lab.request("GET", "/v1/tasks", headers=headers)
        assert (status, response["error"]["code"]) == (401, "unauthorized")
    assert lab.daemon.requests == []


async def test_every_response_has_security_headers(lab: Dashboard) -> None:
    for method, path in (("GET", "/"), ("GET", "/v1/tasks"), ("GET", "/missing"), ("OPTIONS", "/v1/tasks")):
        async with lab.browser.request(method, path) as response:
            assert response.headers["Content-Security-Policy"] == POLICY
            assert response.headers["X-Content-Type-Options"] == "nosniff"
            assert response.headers["Cache-Control"] == "no-store"
            assert not any(name.startswith("Access-Control") or name == "Set-Cookie" for name in response.headers)


async def test_path_traversal_returns_404(lab: Dashboard) -> None:
    (lab.daemon.path.parent / "secret").write_text("")
    for path in ("/../secret", "/%2e%2e/secret", "/..%2fsecret", "//etc/passwd", "/lib/../../secret"):
        reader, writer = await asyncio.open_connection("127.0.0.1", lab.gateway.port)
        writer.write(f"GET {path} HTTP/1.1\r\nHost: 127.0.0.1:{lab.gateway.port}\r\n\r\n".encode())
        assert (await reader.readline()).split()[1] == b"404"
        writer.close()
        await writer.wait_closed()


async def test_invalid_http_gets_400_without_terminal_output(lab: Dashboard, caplog: pytest.LogCaptureFixture) -> None:
    for garbage in (
        bytes.fromhex("1603010200010001fc0303") + bytes(500),
        bytes(range(256)),
        b"GET /\0 HTTP/1.1\r\n\r\n",
    ):
        reader, writer = await asyncio.open_connection("127.0.0.1", lab.gateway.port)
        writer.write(garbage)
        assert (await reader.readline()).split()[1] == b"400"
        writer.close()
        await writer.wait_closed()
    assert lab.printed == []
    assert not caplog.records
