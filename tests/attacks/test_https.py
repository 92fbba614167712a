"""Hostile requests from the network on the HTTPS listener.

Afterward, there must be no internal errors, memory must be within its limit, and the daemon must still run tasks.
"""

import itertools
import json
import socket
import ssl
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any

import pytest

from taskd.api.server.tokens import PREFIX, TokenFile
from tests.attacks.raw_http import CLOSED, RSS_BYTES_MAX, get, post, rss_bytes, submit
from tests.support.cluster import LOOPBACK, Daemon, eventually, free_port

TIMEOUT_S = 20.0
# Each case uses its own source address, because failed authentications are counted per address.
_addresses = itertools.count(2)


def with_header(request: bytes, line: str) -> bytes:
    head, _, body = request.partition(b"\r\n\r\n")
    return head + b"\r\n" + line.encode("latin-1") + b"\r\n\r\n" + body


# Requests without valid authentication, and the expected status. Placeholders such as @USER@ are replaced by tokens.
UNAUTHENTICATED_CASES: dict[str, tuple[bytes, int]] = {
    "no token": (get("/v1/tasks"), 401),
    "health check": (get("/healthz"), 401),
    "readiness check": (get("/readyz"), 401),
    "metrics": (get("/metrics"), 401),
    "OpenAPI document": (get("/openapi.json"), 401),
    "the root": (get("/"), 401),
    "unknown path is not revealed": (get("/secret"), 401),
    "a method that does not exist": (b"DELETE /v1/tasks HTTP/1.1\r\nHost: x\r\n\r\n", 401),
    "CORS preflight": (
        b"OPTIONS /v1/tasks HTTP/1.1\r\nHost: x\r\nOrigin: https://evil.example\r\n"
        b"Access-Control-Request-Method: POST\r\n\r\n",
        401,
    ),
    "proxy CONNECT": (b"CONNECT 10.0.0.1:22 HTTP/1.1\r\nHost: x\r\n\r\n", 401),
    "an upgrade": (get("/v1/events", "Connection: Upgrade", "Upgrade: websocket"), 401),
    "HTTP/1.0": (b"GET /v1/tasks HTTP/1.0\r\n\r\n", 401),
    "submit": (submit(argv=["true"]), 401),
    "large body is not read": (
        b"POST /v1/tasks HTTP/1.1\r\nHost: x\r\nContent-Length: 16000000\r\n\r\n",
        401,
    ),
    "the token in the query": (get("/v1/tasks?token=@USER@"), 401),
    "the token as a password": (get("/v1/tasks", "Authorization: Basic @USER@"), 401),
    "the token without its scheme": (get("/v1/tasks", "Authorization: @USER@"), 401),
    "the token in a cookie": (get("/v1/tasks", "Cookie: token=@USER@"), 401),
    "an empty token": (get("/v1/tasks", "Authorization: Bearer "), 401),
    "half a token": (get("/v1/tasks", "Authorization: Bearer @HALF@"), 401),
    "token with swapped case": (get("/v1/tasks", "Authorization: Bearer @UPPER@"), 401),
    "unknown token": (get("/v1/tasks", f"Authorization: Bearer {PREFIX}{'a' * 43}"), 401),
    "digest instead of token": (get("/v1/tasks", "Authorization: Bearer @DIGEST@"), 401),
    "a token that has expired": (get("/v1/tasks", "Authorization: Bearer @OLD@"), 401),
    "a token that was revoked": (get("/v1/tasks", "Authorization: Bearer @GONE@"), 401),
    "a token of 8,000 characters": (get("/v1/tasks", "Authorization: Bearer " + "a" * 8000), 401),
    "non-ASCII token": (get("/v1/tasks", "Authorization: Bearer \xff\xfe\x80"), 401),
    "spoof root with a header": (get("/v1/tasks", "X-Forwarded-User: root", "X-Real-IP: 127.0.0.1"), 401),
    "a header of 100,000 characters": (get("/v1/tasks", "X: " + "a" * 100_000), 400),
    "length and chunks": (
        b"POST /v1/tasks HTTP/1.1\r\nHost: x\r\nContent-Length: 5\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
        400,
    ),
    "binary garbage": (bytes(range(256)) * 4, 400),
}

# Authenticated requests: token name, raw request, expected status.
AUTHENTICATED_CASES: dict[str, tuple[str, bytes, int]] = {
    "a user reads": ("USER", get("/v1/tasks"), 200),
    "a user submits": ("USER", submit(argv=["true"]), 200),
    "a user cancels another user's task": ("USER", post("/v1/tasks/@TASK@/cancel", b""), 403),
    "a user cancels all": ("USER", post("/v1/tasks/cancel", {"ids": ["@TASK@"]}), 403),
    "a user drains a node": ("USER", post("/v1/nodes/7/drain", b""), 403),
    "a user takes a backup": ("USER", get("/v1/backup"), 403),
    "a user specifies another owner": ("USER", submit(argv=["true"], owner="root"), 400),
    "a user sends a gzip-encoded body": ("USER", post("/v1/tasks", b"\x1f\x8b", "Content-Encoding: gzip"), 400),
    "a user sends an oversized body": ("USER", post("/v1/tasks", b"[" + b" " * (17 << 20) + b"]"), 413),
    "a user requests an internal path": ("USER", get("/outputs/00/1/stdout"), 404),
    "a user sends two tokens": ("USER", get("/v1/tasks", "Authorization: Bearer @ADMIN@"), 401),
    "a user sends a cross-site Origin header": ("USER", get("/v1/tasks", "Origin: https://evil.example"), 200),
    "a user sends two Host headers": ("USER", get("/v1/tasks", "Host: evil.example"), 400),
    "a user sends no Host header": ("USER", b"GET /v1/tasks HTTP/1.1\r\nX: y\r\n\r\n", 400),
    "a reader reads": ("READER", get("/v1/tasks/@TASK@"), 200),
    "a reader submits": ("READER", submit(argv=["true"]), 403),
    "a reader cancels": ("READER", post("/v1/tasks/@TASK@/cancel", b""), 403),
    "a reader retries": ("READER", post("/v1/tasks/@TASK@/retry", b""), 403),
    "a reader drains a node": ("READER", post("/v1/nodes/7/drain", b""), 403),
    "a reader takes a backup": ("READER", get("/v1/backup"), 403),
    "an administrator cancels another user's task": ("ADMIN", post("/v1/tasks/@TASK@/cancel", b""), 200),
    "auth scheme is case-insensitive": ("", get("/v1/tasks", "Authorization: bEARER @USER@"), 200),
}


class Target:
    """A daemon with an HTTPS listener, and tokens for it."""

    def __init__(self, directory: Path, requests_per_s: int = 50) -> None:
        self.port = free_port()
        self.tokens = TokenFile(directory / "tokens.json")
        env = {
            **LOOPBACK,
            "TASKD_API_LISTEN": f"127.0.0.1:{self.port}",
            "TASKD_API_TOKENS_FILE": str(self.tokens.path),
            "TASKD_API_REQUESTS_PER_S_MAX": str(requests_per_s),
        }
        self.daemon = Daemon(directory / "node", directory / "key", "scheduler,worker", "--node-id", "7", env=env)
        now_utc = time.time()
        self.secrets = {
            "USER": self.tokens.create("laptop", "ana", "user", now_utc, 0.0),
            "ADMIN": self.tokens.create("desk", "root", "admin", now_utc, 0.0),
            "READER": self.tokens.create("board", "board", "read-only", now_utc, 0.0),
            "GONE": self.tokens.create("lost", "ana", "user", now_utc, 0.0),
        }
        self.tokens.revoke("lost")
        self.secrets["HALF"] = self.secrets["USER"][:-8]
        self.secrets["UPPER"] = self.secrets["USER"].swapcase()
        self.secrets["DIGEST"] = self.tokens.load()[0].sha256
        self.secrets["OLD"] = self.tokens.create("old", "ana", "user", now_utc - 100.0, now_utc - 1.0)

    def connect(self, host: str = "") -> socket.socket:
        """Open a TCP connection without TLS."""
        source = host or f"127.0.0.{next(_addresses)}"
        return socket.create_connection(("127.0.0.1", self.port), TIMEOUT_S, source_address=(source, 0))

    def open(self, host: str = "") -> ssl.SSLSocket:
        """Open a TLS connection without sending a request."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        return context.wrap_socket(self.connect(host))

    def send(self, request: bytes, token: str = "", host: str = "") -> tuple[int, bytes]:
        """Send a raw request. Return the status, and the response headers with the start of the body."""
        if token:
            request = with_header(request, f"Authorization: Bearer @{token}@")
        for token_name, text in self.secrets.items():
            request = request.replace(b"@%s@" % token_name.encode(), text.encode())
        response = b""
        with closing(self.open(host)) as peer:
            with suppress(BrokenPipeError, ConnectionResetError, ssl.SSLError):
                peer.sendall(request)
            with suppress(ConnectionResetError, ssl.SSLEOFError):
                while b"\r\n\r\n" not in response and (chunk := peer.recv(1 << 16)):
                    response += chunk
        return (int(response.split()[1]) if response else CLOSED), response


@pytest.fixture(scope="module")
def target(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Target]:
    target = Target(tmp_path_factory.mktemp("https"))
    target.daemon.start()
    try:
        yield target
        daemon = target.daemon
        assert rss_bytes(daemon) < RSS_BYTES_MAX
        log = daemon.log.read_text()
        assert "request failed" not in log
        assert "a bug" not in log
        audit = next(daemon.home.rglob("audit.log")).read_text()
        assert "token laptop from 127.0.0." in audit
        secrets = [text for token_name, text in target.secrets.items() if token_name != "DIGEST"]
        assert not any(text in log or text in audit for text in secrets)
        (task_id,) = daemon.submit({"argv": ["true"]})
        assert daemon.wait([task_id])[task_id]["state"] == "succeeded"
    finally:
        target.daemon.stop()


@pytest.mark.parametrize("row", UNAUTHENTICATED_CASES)
def test_unauthenticated_request_is_rejected(row: str, target: Target) -> None:
    request, expected = UNAUTHENTICATED_CASES[row]
    status, response = target.send(request)
    assert status == expected
    assert b"aiohttp" not in response
    assert b"Access-Control" not in response
    if status == 401:
        assert b'WWW-Authenticate: Bearer realm="taskd"' in response


@pytest.mark.parametrize("row", AUTHENTICATED_CASES)
def test_token_grants_only_permissions_of_its_role(row: str, target: Target) -> None:
    token, request, expected = AUTHENTICATED_CASES[row]
    (task_id,) = target.daemon.submit({"argv": ["true"], "delay": 3600})
    request = request.replace(b"@TASK@", task_id.encode())
    body = request.partition(b"\r\n\r\n")[2]
    request = b"\r\n".join(
        b"Content-Length: %d" % len(body) if line.startswith(b"Content-Length") else line
        for line in request.split(b"\r\n")
    )
    assert target.send(request, token)[0] == expected


def test_token_guessing_is_throttled_but_valid_token_works(target: Target) -> None:
    wrong = get("/v1/tasks", f"Authorization: Bearer {PREFIX}{'b' * 43}")
    statuses = [target.send(wrong, host="127.0.0.100")[0] for _ in range(30)]
    assert statuses[0] == 401
    assert 429 in statuses
    assert target.send(get("/v1/tasks"), "USER", host="127.0.0.100")[0] == 200
    assert target.send(wrong, host="127.0.0.101")[0] == 401


def test_token_is_valid_from_creation_until_revocation(target: Target) -> None:
    target.secrets["NEW"] = target.tokens.create("new", "eva", "user", time.time(), 0.0)
    assert target.send(submit(argv=["true"]), "NEW")[0] == 200
    target.tokens.revoke("new")
    assert target.send(get("/v1/tasks"), "NEW")[0] == 401


def test_rate_limit_is_per_user(tmp_path: Path, request: pytest.FixtureRequest) -> None:
    target = Target(tmp_path, requests_per_s=2)  # Low enough that even a heavily loaded machine exceeds it.
    target.daemon.start()
    request.addfinalizer(target.daemon.stop)
    target.secrets["LOUD"] = target.tokens.create("loud", "max", "user", time.time(), 0.0)
    # Not root, which may have exhausted its rate limit while waiting for the daemon to start.
    target.secrets["ADMIN"] = target.tokens.create("office", "ida", "admin", time.time(), 0.0)
    health_request = with_header(get("/healthz"), f"Authorization: Bearer {target.secrets['LOUD']}")
    response = b""
    with closing(target.open()) as peer:
        peer.sendall(health_request * 100)
        while b'"rate_limited"' not in response:
            chunk = peer.recv(1 << 16)
            assert chunk, response[-1000:]
            response += chunk
    assert b" 429 " in response
    assert b"Retry-After: 1" in response
    assert [target.send(get("/healthz"), token)[0] for token in ("USER", "READER", "ADMIN")] == [200, 200, 200]


def test_task_is_owned_by_token_user(target: Target) -> None:
    status, response = target.send(submit(argv=["true"], name="by-token"), "USER")
    assert status == 200
    (task,) = target.daemon.ok("GET", "/v1/tasks?name=by-token")["tasks"]
    assert (task["owner"], response.count(task["id"].encode())) == ("ana", 1)


@pytest.mark.parametrize(
    "sent",
    [get("/healthz"), bytes(range(256)) * 8, b"taskd1\n", b"\x16\x03\x01\x02\x00" + bytes(512)],
    ids=["plain HTTP", "nonsense", "peer protocol banner", "truncated ClientHello"],
)
def test_non_tls_input_gets_no_http_response(sent: bytes, target: Target) -> None:
    with closing(target.connect()) as peer:
        peer.sendall(sent)
        response = b""
        with suppress(ConnectionResetError):
            while chunk := peer.recv(1 << 16):
                response += chunk
    assert b"HTTP" not in response  # At most a TLS alert.


def test_tls_1_2_is_rejected(target: Target) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    with closing(target.connect()) as peer, pytest.raises((ssl.SSLError, ConnectionResetError)):
        context.wrap_socket(peer)


def test_stalled_handshakes_do_not_block_clients(target: Target) -> None:
    with ExitStack() as idle:
        for number in range(320):
            idle.enter_context(closing(target.connect(f"127.0.0.{110 + number % 8}")))
        assert [target.send(get("/healthz"), "USER", host="127.0.0.103")[0] for _ in range(5)] == [200] * 5


def test_unauthenticated_connections_do_not_block_clients(target: Target) -> None:
    with ExitStack() as idle:
        for number in range(520):
            idle.enter_context(closing(target.open(f"127.0.0.{120 + number % 2}")))
        assert [target.send(get("/healthz"), "USER", host="127.0.0.104")[0] for _ in range(5)] == [200] * 5
        assert target.send(get("/healthz"), "USER", host="127.0.0.120")[0] == 200


def open_events(target: Target, name: str, lifetime_s: float) -> tuple[ssl.SSLSocket, float]:
    """Open the event stream with a new token. Return the connection and the token's expiration time.

    If the machine is so busy that the token expires first, retry with twice the lifetime.
    """
    expires_utc = time.time() + lifetime_s
    secret = target.tokens.create(name, "eve", "read-only", time.time(), expires_utc)
    peer = target.open()
    peer.sendall(get("/v1/events", f"Authorization: Bearer {secret}"))
    received = b""
    with suppress(ConnectionResetError, ssl.SSLEOFError):
        while b" 401 " not in received and (chunk := peer.recv(1 << 16)):
            received += chunk
            if b"retry:" in received:
                assert b"200 OK" in received
                return peer, expires_utc
    peer.close()
    assert time.time() > expires_utc, received
    return open_events(target, name, 2 * lifetime_s)


@pytest.mark.parametrize("is_revoked", [True, False], ids=["revoked", "expired"])
def test_stream_closes_when_token_is_revoked_or_expires(is_revoked: bool, target: Target) -> None:
    peer, expires_utc = open_events(target, f"stream{is_revoked}", 3600.0 if is_revoked else 0.25)
    with closing(peer):
        if is_revoked:
            target.tokens.revoke(f"stream{is_revoked}")
        else:
            eventually(lambda: time.time() > expires_utc)
        (task_id,) = target.daemon.submit({"argv": ["true"]})
        rest = b""
        with suppress(ConnectionResetError, ssl.SSLEOFError):
            while chunk := peer.recv(1 << 16):
                rest += chunk
    assert task_id.encode() not in rest


def test_each_pipelined_request_needs_token(target: Target) -> None:
    with_token = get("/v1/cluster", f"Authorization: Bearer {target.secrets['USER']}")
    with closing(target.open()) as peer:
        peer.sendall(with_token + get("/v1/tasks"))
        response = b""
        with suppress(ConnectionResetError, ssl.SSLEOFError):
            while chunk := peer.recv(1 << 16):
                response += chunk
    assert (response.count(b"HTTP/1.1 200 "), response.count(b"HTTP/1.1 401 ")) == (1, 1)


def test_token_and_key_files_are_private(target: Target) -> None:
    def group_and_other_bits(path: Path) -> int:
        return path.stat().st_mode & 0o077

    key = target.tokens.path.parent / "api.key"
    assert group_and_other_bits(target.tokens.path) == group_and_other_bits(key) == 0
    stored: list[dict[str, Any]] = json.loads(target.tokens.path.read_text())
    assert not any(target.secrets["USER"] in str(token) for token in stored)
    text = target.tokens.path.read_text()
    target.tokens.path.chmod(0o644)
    target.tokens.path.write_text(text + " ")
    # A file that others can read is not trusted: they might have written it too.
    assert target.send(get("/healthz"), "USER")[0] == 401
    target.tokens.path.chmod(0o600)
    assert target.send(get("/healthz"), "USER")[0] == 200


def test_https_attack_tables_have_at_least_25_cases() -> None:
    assert len(UNAUTHENTICATED_CASES) + len(AUTHENTICATED_CASES) >= 25
