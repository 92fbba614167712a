"""A service that records each call in a ledger. It is a program, so that it dies and freezes with its machine.

A call appends its name to the value of the previous step in its chain. The program imports only the standard library,
to start quickly.
"""

import fcntl
import http.client
import json
import os
import socket
import struct
import sys
import threading
import time
import uuid
from contextlib import closing, suppress
from enum import StrEnum
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

TYPE = "ledger"
ADDRESS = ("127.0.0.1", 8765)  # Each machine has its own network namespace.
POLL_S = 0.2


class Mode(StrEnum):
    """How an instance behaves. A file holds the current mode."""

    WORKING = "working"
    DOWN = "down"  # It is not restarted.
    HANGING = "hanging"
    UNAVAILABLE = "unavailable"
    RESETTING = "resetting"
    TRUNCATING = "truncating"


class Instance:
    """The files of one machine's instance. All instances share the ledger and the gate."""

    def __init__(self, lab_directory: Path, machine: str) -> None:
        self.machine = machine
        self.ledger = lab_directory / "ledger.jsonl"
        self.gate = lab_directory / "gate"
        self._mode = lab_directory / f"{machine}.mode"
        self._socket = lab_directory / machine / "taskd.sock"

    @property
    def mode(self) -> Mode:
        return Mode(self._mode.read_text())

    @mode.setter
    def mode(self, mode: Mode) -> None:
        new = self._mode.with_suffix(".new")
        new.write_text(mode)
        new.replace(self._mode)

    def record(self, call: str, **fields: object) -> None:
        """Add fields to a call's entry, in one atomic append."""
        with self.ledger.open("ab", buffering=0) as ledger:
            ledger.write(json.dumps({"id": call, **fields}).encode() + b"\n")

    def request(self, method: str, path: str, body: str | None = None) -> Any:
        """Send a request to the local daemon, and repeat it for as long as taskd is unavailable."""
        while True:
            with suppress(OSError, http.client.HTTPException), closing(http.client.HTTPConnection("taskd")) as client:
                client.sock = socket.socket(socket.AF_UNIX)
                client.sock.settimeout(15)
                client.sock.connect(str(self._socket))
                client.request(method, path, body)
                response = client.getresponse()
                if response.status not in (429, 503, 507):
                    return json.load(response)
            time.sleep(POLL_S)


class _Server(ThreadingHTTPServer):
    request_queue_size = 100
    instance: Instance


class _Handler(BaseHTTPRequestHandler):
    server: _Server

    def do_POST(self) -> None:
        instance, call = self.server.instance, uuid.uuid4().hex
        params = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        instance.record(
            call,
            machine=instance.machine,
            task=self.headers["X-Taskd-Task-Id"],
            key=self.headers["Idempotency-Key"],
            started_at=time.monotonic(),
        )
        if instance.mode is Mode.UNAVAILABLE:
            instance.record(call, ended_at=time.monotonic())
            self.send_error(503)
            return
        value = self._work(call, params)
        mode = instance.mode
        # The entry comes first, so that whatever follows from the response is later in the ledger.
        instance.record(call, ended_at=time.monotonic(), has_worked=True)
        if mode is Mode.RESETTING:
            self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            os.close(self.connection.detach())
            return
        body = json.dumps({"value": value, "call": call}).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        with suppress(ConnectionError):
            self.end_headers()
            self.wfile.write(body[:-1] if mode is Mode.TRUNCATING else body)

    def _work(self, call: str, params: dict[str, Any]) -> list[str]:
        instance = self.server.instance
        value = []
        if upstream := self.headers["X-Taskd-After"]:
            response = instance.request("GET", f"/v1/tasks/{upstream}/result")
            if response.get("state") == "succeeded":
                value = response["result"]["value"]
            else:
                instance.record(call, upstream_error=json.dumps(response))
        with instance.gate.open() as gate:
            fcntl.flock(gate, fcntl.LOCK_SH)
        time.sleep(params["seconds"])
        while instance.mode is Mode.HANGING:
            time.sleep(POLL_S)
        return [*value, params["name"]]


def main(lab_directory: str, machine: str, declaration: str) -> None:
    with _Server(ADDRESS, _Handler) as server:
        server.instance = Instance(Path(lab_directory), machine)

        def register() -> None:
            print(server.instance.request("PUT", f"/v1/node/services/{TYPE}", declaration), flush=True)

        threading.Thread(target=register).start()
        server.serve_forever()


if __name__ == "__main__":
    main(*sys.argv[1:])
