"""A complete taskd service over plain HTTP, with the standard library alone."""

import base64
import hmac
import http.client
import json
import os
import secrets
import signal
import socket
import threading
import traceback
from collections.abc import Callable, Mapping
from contextlib import closing
from functools import partial
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import quote

STOP_SIGNALS = {signal.SIGTERM, signal.SIGINT}

# Receives the params, the results of the upstream tasks, and a key that is the same if the work is repeated. Returns a
# JSON value.
Task = Callable[[Any, list[Any], str], Any]


class InvalidParams(ValueError):
    """Fails the task without a retry."""


def serve(name: str, tasks: Mapping[str, Task], max_concurrent: int) -> None:
    """Register the task types with the local worker, and run them. On SIGTERM or SIGINT, drain and return."""
    signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
    credentials = f"taskd:{secrets.token_hex(16)}"
    with _Server(("127.0.0.1", 0), partial(_Call, tasks, credentials)) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        url = f"http://{credentials}@127.0.0.1:{server.server_port}/"
        declaration = {"url": url, "types": list(tasks), "max_concurrent": max_concurrent, "retries": 3}
        _taskd("PUT", f"/v1/node/services/{name}", declaration)
        print(f"registered {name}: {', '.join(tasks)}", flush=True)

        signal.sigwait(STOP_SIGNALS)
        _taskd("DELETE", f"/v1/node/services/{name}?wait=15m&url={quote(url)}")
        server.shutdown()


class _Server(ThreadingHTTPServer):
    request_queue_size = 128  # With the default of 5, a burst of calls would overflow the listen backlog.


class _Call(BaseHTTPRequestHandler):
    def __init__(self, tasks: Mapping[str, Task], credentials: str, *arguments: Any) -> None:
        self._tasks = tasks
        self._authorization = b"Basic " + base64.b64encode(credentials.encode())
        super().__init__(*arguments)

    def do_POST(self) -> None:
        if not hmac.compare_digest(self.headers.get("Authorization", "").encode(), self._authorization):
            self.send_error(HTTPStatus.UNAUTHORIZED)
            return
        try:
            params = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            upstream_ids = filter(None, self.headers.get("X-Taskd-After", "").split(","))
            execute = self._tasks[self.headers["X-Taskd-Type"]]
            upstream = [_upstream_result(task_id) for task_id in upstream_ids]
            body = json.dumps(execute(params, upstream, self.headers["Idempotency-Key"]), allow_nan=False)
            status = HTTPStatus.OK
        except Exception as error:
            details = {"type": type(error).__name__, "message": str(error), "traceback": traceback.format_exc()}
            body = json.dumps({"error": details})
            is_invalid = isinstance(error, InvalidParams)
            status = HTTPStatus.UNPROCESSABLE_ENTITY if is_invalid else HTTPStatus.INTERNAL_SERVER_ERROR
        self.send_response_only(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body.encode())


def _upstream_result(task_id: str) -> Any:
    task = _taskd("GET", f"/v1/tasks/{task_id}/result")
    if task["state"] != "succeeded":
        raise RuntimeError(f"the upstream task {task_id} is {task['state']}")
    return task["result"]


def _taskd(method: str, path: str, body: Any = None) -> Any:
    with closing(http.client.HTTPConnection("taskd")) as connection:
        connection.sock = socket.socket(socket.AF_UNIX)
        connection.sock.connect(os.environ.get("TASKD_SOCKET") or "/run/taskd/taskd.sock")
        connection.request(method, path, None if body is None else json.dumps(body))
        response = connection.getresponse()
        value = json.load(response)
    if response.status != HTTPStatus.OK:
        raise RuntimeError(f"{method} {path.partition('?')[0]}: {value['error']['message']}")
    return value
