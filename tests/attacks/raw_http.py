"""Builds raw HTTP requests, and measures the daemon's peak memory."""

import json
import re
from pathlib import Path
from typing import Any

from tests.support.cluster import Daemon

RSS_BYTES_MAX = 400 << 20
CLOSED = 0  # The connection closes without a response.


def get(target: str, *headers: str) -> bytes:
    return "\r\n".join([f"GET {target} HTTP/1.1", "Host: x", *headers, "", ""]).encode("latin-1")


def post(target: str, body: bytes | str | dict[str, Any] | list[Any], *headers: str) -> bytes:
    raw = body if isinstance(body, bytes) else body.encode() if isinstance(body, str) else json.dumps(body).encode()
    head = "\r\n".join([f"POST {target} HTTP/1.1", "Host: x", f"Content-Length: {len(raw)}", *headers, "", ""])
    return head.encode("latin-1") + raw


def submit(**task: Any) -> bytes:
    return post("/v1/tasks", task)


def rss_bytes(daemon: Daemon) -> int:
    assert daemon.process is not None
    status = Path(f"/proc/{daemon.process.pid}/status").read_text()
    match = re.search(r"VmHWM:\s+(\d+) kB", status)
    assert match is not None
    return int(match[1]) << 10
