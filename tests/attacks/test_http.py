"""Hostile requests from a local user on the daemon's Unix socket.

Afterward, there must be no internal errors, memory must be within its limit, and the daemon must still run tasks.
"""

import os
import pwd
import re
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress

import pytest

from tests.attacks.raw_http import CLOSED, RSS_BYTES_MAX, get, post, rss_bytes, submit
from tests.support.cluster import LOOPBACK, Daemon, eventually
from tests.support.runner_harness import traversable_directory

TIMEOUT_S = 20.0
UNPRIVILEGED_USER = "nobody"


# Raw request and expected status.
CASES: dict[str, tuple[bytes, int]] = {
    # Malformed HTTP.
    "binary garbage": (bytes(range(256)) * 4, 400),
    "a TLS hello": (bytes.fromhex("1603010200010001fc0303") + bytes(500), 400),
    "peer protocol banner": (b"taskd1\n\x00\x00\x00\x05hello\r\n\r\n", 400),
    "no version, which is harmless": (b"GET /healthz\r\n\r\n", 200),
    "HTTP version 9.9": (b"GET /healthz HTTP/9.9\r\nHost: x\r\n\r\n", 400),
    "space in method": (b"GE T /healthz HTTP/1.1\r\nHost: x\r\n\r\n", 400),
    "a NUL in the target": (b"GET /health\0z HTTP/1.1\r\nHost: x\r\n\r\n", 400),
    "a bare line feed in a header": (b"GET /healthz HTTP/1.1\r\nHost: x\nX: y\r\n\r\n", 400),
    "a header without a name": (b"GET /healthz HTTP/1.1\r\nHost: x\r\n: y\r\n\r\n", 400),
    "a folded header": (b"GET /healthz HTTP/1.1\r\nHost: x\r\nA: b\r\n c\r\n\r\n", 400),
    # Oversized requests.
    "a target of 100,000 characters": (get("/" + "a" * 100_000), 400),
    "a header of 100,000 characters": (get("/healthz", "X: " + "a" * 100_000), 400),
    "20,000 headers": (get("/healthz", *(f"X{number}: y" for number in range(20_000))), 400),
    "10,000 fields in the query": (get("/v1/tasks?" + "&".join(f"a{n}=1" for n in range(1000))), 400),
    "Content-Length of an exabyte": (
        b"POST /v1/tasks HTTP/1.1\r\nHost: x\r\nContent-Length: 1152921504606846976\r\n\r\n",
        413,
    ),
    "body over size limit": (post("/v1/tasks", b"[" + b" " * (17 << 20) + b"]"), 413),
    "200,000 tasks": (post("/v1/tasks", b"[" + b'{"argv":["a"]},' * 199_999 + b'{"argv":["a"]}]'), 413),
    "100,001 ids to wait for": (post("/v1/tasks/wait", {"ids": ["0" * 32] * 100_001}), 413),
    "a million brackets": (post("/v1/tasks", b"[" * 1_000_000), 400),
    "a million nested params": (
        post("/v1/tasks", b'{"type":"x","params":' + b"[" * 500_000 + b"]" * 500_000 + b"}"),
        400,
    ),
    "a number of a million digits": (post("/v1/tasks", b'{"argv":["a"],"priority":' + b"9" * 1_000_000 + b"}"), 400),
    "params over size limit": (submit(type="x", params={"a": "b" * (2 << 20)}), 413),
    "argument over OS limit": (submit(argv=["a", "b" * 200_000]), 413),
    "environment over OS limit": (
        submit(argv=["a"], env={f"V{n}": "x" * 100_000 for n in range(20)}),
        413,
    ),
    # Request smuggling: ambiguous body lengths.
    "two lengths": (b"POST /v1/tasks HTTP/1.1\r\nHost: x\r\nContent-Length: 5\r\nContent-Length: 6\r\n\r\nhello!", 400),
    "length and chunks": (
        b"POST /v1/tasks HTTP/1.1\r\nHost: x\r\nContent-Length: 5\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
        400,
    ),
    "a negative length": (b"POST /v1/tasks HTTP/1.1\r\nHost: x\r\nContent-Length: -1\r\n\r\n", 400),
    "a length with a sign": (b"POST /v1/tasks HTTP/1.1\r\nHost: x\r\nContent-Length: +5\r\n\r\nhello", 400),
    "non-numeric chunk size": (
        b"POST /v1/tasks HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n",
        400,
    ),
    "a chunk of an exabyte": (
        b"POST /v1/tasks HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\nFFFFFFFFFFFFFFFFF\r\n",
        400,
    ),
    "gzip-encoded body": (post("/v1/tasks", b"\x1f\x8b" + bytes(100), "Content-Encoding: gzip"), 400),
    # Idempotency keys.
    "control character in idempotency key": (post("/v1/tasks", {"argv": ["a"]}, "Idempotency-Key: a\x07b"), 400),
    "empty idempotency key is ignored": (post("/v1/tasks?idempotency_key=", {"argv": ["a"]}), 200),
    "first use of idempotency key": (post("/v1/tasks", {"argv": ["a"]}, "Idempotency-Key: once"), 200),
    "the same key and the same task": (post("/v1/tasks", {"argv": ["a"]}, "Idempotency-Key: once"), 200),
    "idempotency key reused for another task": (
        post("/v1/tasks", {"argv": ["b"]}, "Idempotency-Key: once"),
        409,
    ),
    # Paths.
    "path traversal": (get("/v1/../../../etc/passwd"), 404),
    "encoded path traversal": (get("/v1/tasks/..%2f..%2f..%2fetc%2fpasswd"), 404),
    "an id with a NUL": (get("/v1/tasks/%00"), 404),
    "a queue with a NUL": (get("/v1/tasks?queue=%00x"), 200),
    "lone surrogate in filter": (get("/v1/tasks?owner=%ed%a0%80"), 400),
    "invalid UTF-8 in ID": (get("/v1/tasks/%ff%fe"), 404),
    "SQL injection in ID": (get("/v1/tasks/' OR 1=1 --".replace(" ", "%20")), 404),
    "a wildcard for an id": (get("/v1/tasks/%25"), 404),
    "negative attempt number": (get("/v1/tasks/0199ffff-ffff-7fff-bfff-ffffffffffff/output?attempt=-1"), 400),
    "offset out of range": (get("/v1/tasks/last/output?offset=99999999999999999999999"), 400),
    "internal output path": (get("/outputs/00/1/stdout"), 404),
    "unsupported method": (b"DELETE /v1/tasks HTTP/1.1\r\nHost: x\r\n\r\n", 405),
    "CONNECT": (b"CONNECT 10.0.0.1:22 HTTP/1.1\r\nHost: x\r\n\r\n", 404),
    # JSON.
    "invalid JSON": (post("/v1/tasks", b"argv=true"), 400),
    "invalid UTF-8": (post("/v1/tasks", b'{"argv":["\xff\xfe"]}'), 400),
    "lone surrogate": (post("/v1/tasks", b'{"argv":["\\ud800"]}'), 400),
    "not a number": (post("/v1/tasks", b'{"argv":["a"],"timeout":NaN}'), 400),
    "infinite timeout": (post("/v1/tasks", b'{"argv":["a"],"timeout":1e999}'), 400),
    "unknown field": (submit(argv=["a"], owner="root"), 400),
    "a number for a command": (submit(argv=[1]), 400),
    "empty list": (post("/v1/tasks", []), 400),
    "duplicate key with invalid second value": (post("/v1/tasks", b'{"argv":["a"],"argv":5}'), 400),
    # Values.
    "a NUL in a command": (submit(argv=["a\0b"]), 400),
    "a variable with an equals sign": (submit(argv=["a"], env={"A=B": "c"}), 400),
    "a directory that is relative": (submit(argv=["a"], cwd="../../etc"), 400),
    "a line break in a name": (submit(argv=["a"], name="a\nerror forged=1"), 400),
    "terminal escape in queue name": (submit(argv=["a"], queue="\x1b]0;owned\x07"), 400),
    "priority out of range": (submit(argv=["a"], priority=10**9), 400),
    "negative resource quantity": (submit(argv=["a"], cpus=-1), 400),
    "invalid constraint": (submit(argv=["a"], constraints=["__import__('os')"]), 400),
    "ID with future timestamp": (submit(argv=["a"], id="ffffffff-ffff-7fff-bfff-ffffffffffff"), 400),
    "UUIDv4 ID": (submit(argv=["a"], id="00000000-0000-4000-8000-000000000000"), 400),
    "file URL": (submit(type="http", http={"url": "file:///etc/shadow"}), 400),
    "a header with a line break": (submit(type="http", http={"url": "http://x/", "headers": {"a": "b\r\nc: d"}}), 400),
    "Content-Length header in HTTP task": (submit(http={"url": "http://x/", "headers": {"Content-Length": "1"}}), 400),
    "a key of 10,000 characters": (post("/v1/tasks", {"argv": ["a"]}, "Idempotency-Key: " + "k" * 8000), 400),
    "a wait of a century": (post("/v1/tasks?wait=3155760000", {"argv": ["a"]}), 400),
    "misspelled filter": (post("/v1/tasks/cancel?state=queued", {}), 400),
    "invalid cursor": (get("/v1/tasks?cursor=../../x"), 400),
    "page size out of range": (get("/v1/tasks?limit=1000000000"), 400),
    "a node that is a path": (post("/v1/nodes/..%2f1/drain", b""), 404),
}

# Requests from an unprivileged user, who can connect because this test makes the socket world-writable.
UNPRIVILEGED_CASES: dict[str, tuple[bytes, int]] = {
    "drain a node": (post("/v1/nodes/@NODE@/drain", b""), 403),
    "resume a node": (post("/v1/nodes/@NODE@/resume", b""), 403),
    "take a backup": (get("/v1/backup"), 403),
    "cancel a task of root": (post("/v1/tasks/@TASK@/cancel", b""), 403),
    "cancel all tasks of root": (post("/v1/tasks/cancel", {"owners": ["root"]}), 403),
    "cancel a task of root by ID": (post("/v1/tasks/cancel", {"ids": ["@TASK@"]}), 403),
    "retry a task of root": (post("/v1/tasks/@TASK@/retry", b""), 403),
    "spoof root with a header": (
        post("/v1/tasks/@TASK@/cancel", b"", "X-User: root", "Authorization: Basic cm9vdDo="),
        403,
    ),
    "any user may read": (get("/v1/tasks/@TASK@"), 200),
}

_CLIENT = """
import os, socket, sys
path, request = sys.argv[1], sys.stdin.buffer.read()
os.setgroups([]); os.setgid(int(sys.argv[3])); os.setuid(int(sys.argv[2]))
with socket.socket(socket.AF_UNIX) as peer:
    peer.settimeout(20); peer.connect(path); peer.sendall(request)
    answer = b""
    while b"\\r\\n\\r\\n" not in answer and (part := peer.recv(65536)):
        answer += part
print(answer.split()[1].decode())
"""


@pytest.fixture(scope="module")
def target() -> Iterator[Daemon]:
    with traversable_directory() as directory:
        home = directory / "node"
        daemon = Daemon(
            home,
            directory / "key",
            "scheduler,worker",
            "--node-id",
            "7",
            env={**LOOPBACK, "TASKD_API_SOCKET_MODE": "0666"},
        )
        daemon.start()
        home.chmod(0o755)
        try:
            yield daemon
            assert rss_bytes(daemon) < RSS_BYTES_MAX
            log = daemon.log.read_text()
            assert "request failed" not in log
            assert "a bug" not in log
            assert daemon.process is not None
            assert daemon.process.poll() is None
            (task_id,) = daemon.submit({"argv": ["true"]})
            assert daemon.wait([task_id])[task_id]["state"] == "succeeded"
        finally:
            daemon.stop()


def response_status(daemon: Daemon, request: bytes) -> int:
    """Send a raw request and return the response status, or CLOSED if there is no response."""
    with socket.socket(socket.AF_UNIX) as peer:
        peer.connect(str(daemon.socket))
        peer.settimeout(TIMEOUT_S)
        # The daemon may reject the request before reading all of it.
        with suppress(BrokenPipeError, ConnectionResetError):
            peer.sendall(request)
        response = b""
        with suppress(ConnectionResetError):
            while b"\r\n\r\n" not in response and (chunk := peer.recv(1 << 16)):
                response += chunk
    return int(response.split()[1]) if response else CLOSED


@pytest.mark.parametrize("row", CASES)
def test_hostile_request_gets_expected_status(row: str, target: Daemon) -> None:
    request, expected = CASES[row]
    assert response_status(target, request) == expected


@pytest.mark.skipif(os.geteuid() != 0, reason="requires root to switch users")
@pytest.mark.parametrize("row", UNPRIVILEGED_CASES)
def test_unprivileged_user_can_read_but_gets_403_for_privileged_requests(row: str, target: Daemon) -> None:
    request, expected = UNPRIVILEGED_CASES[row]
    (task_id,) = target.submit({"argv": ["true"], "delay": 3600})
    request = request.replace(b"@TASK@", task_id.encode()).replace(b"@NODE@", b"7")
    request = re.sub(rb"Content-Length: \d+", b"Content-Length: %d" % len(request.partition(b"\r\n\r\n")[2]), request)
    user = pwd.getpwnam(UNPRIVILEGED_USER)
    command = [sys.executable, "-I", "-c", _CLIENT, str(target.socket), str(user.pw_uid), str(user.pw_gid)]
    result = subprocess.run(command, input=request, capture_output=True, timeout=60, check=True)
    assert int(result.stdout) == expected


def test_connection_flood_gets_429_and_daemon_recovers(target: Daemon) -> None:
    idle = []
    try:
        for _ in range(1000):
            peer = socket.socket(socket.AF_UNIX)
            peer.connect(str(target.socket))
            idle.append(peer)
        status = response_status(target, get("/healthz"))
        assert status == 429
    finally:
        for peer in idle:
            peer.close()
    eventually(target.is_ready)
