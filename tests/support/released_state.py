"""The cluster whose state tests/store/record_release.py records, and tests/store/test_released_state.py reopens."""

import http.client
import json
import ssl
import threading
import tomllib
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from tests.support.cluster import Cluster, eventually

RELEASES = Path(__file__).parents[1] / "store" / "releases"
# Registrations store their URL, so these ports are fixed. Each recording has its own loopback address instead.
SERVICE_PORT = 9871
API_PORT = 9872
SCHEDULER_PORT = 9873
OWNER = "ana"
KEYED_TASK = {"type": "shop.mail", "name": "keyed", "params": {"order": 17}}
KEYED_TARGET = "/v1/tasks?idempotency_key=order-17"


class RecordedCluster(Cluster):
    """A scheduler and a worker, not yet started. All their files are in `directory`."""

    def __init__(self, directory: Path, host: str, env: dict[str, str]) -> None:
        super().__init__(directory)
        self.host = host
        self.service_url = f"http://{host}:{SERVICE_PORT}/"
        self.access_file = directory / "access"
        self.env = {"TASKD_NETWORK_MDNS": "false", "TASKD_NETWORK_INTERFACES": "127.0.0.1", **env}
        address = f"{host}:{SCHEDULER_PORT}"
        self.add("head", "scheduler", "--config", f"{directory}/head.toml", "--listen", address)
        self.worker = self.add("worker", "worker", "--config", f"{directory}/worker.toml", "--join", address)

    def as_owner(self, method: str, target: str, body: Any = None) -> bytes:
        """Send a request with the owner's token, so that it does not matter which account runs the tests."""
        token = tomllib.loads(self.access_file.read_text())["token"]
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE  # The recorded certificate will expire.
        with closing(http.client.HTTPSConnection(self.host, API_PORT, timeout=60, context=context)) as connection:
            text = None if body is None else json.dumps(body)
            connection.request(method, target, text, {"Authorization": f"Bearer {token}"})
            response = connection.getresponse()
            content = response.read()
        assert response.status == 200, content
        return content

    def tasks(self) -> dict[str, Any]:
        """Return the details of all tasks and array tasks, by ID."""
        listed = self.head.ok("GET", "/v1/tasks?limit=1000")["tasks"]
        for array in [task for task in listed if task["count"]]:
            listed += self.head.ok("GET", f"/v1/tasks?in={array['id']}")["tasks"]
        return {task["id"]: self.head.ok("GET", f"/v1/tasks/{task['id']}") for task in listed}

    def wait_for_unacknowledged(self, count: int) -> None:
        """Wait until this many outcomes are only in the worker's journal."""
        line = f'taskd_worker_attempts{{state="unacknowledged"}} {count}.0'
        eventually(lambda: line in self.worker.ok("GET", "/metrics"))


class ShopService(ThreadingHTTPServer):
    """Echoes its params. It responds with 500 if they have `fail`, and only after `may_respond` if they have `hold`."""

    def __init__(self, host: str) -> None:
        super().__init__((host, SERVICE_PORT), _ShopHandler)
        self.calls = Counter[str]()  # by task ID
        self.may_respond = threading.Event()


class _ShopHandler(BaseHTTPRequestHandler):
    server: ShopService

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        params = json.loads(body)
        self.server.calls[self.headers["X-Taskd-Task-Id"]] += 1
        if "hold" in params:
            self.server.may_respond.wait()
        self.send_response(500 if "fail" in params else 200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: object) -> None:
        pass


@contextmanager
def shop_service(host: str) -> Iterator[ShopService]:
    with ShopService(host) as service:
        threading.Thread(target=service.serve_forever, args=(0.01,)).start()
        try:
            yield service
        finally:
            service.may_respond.set()
            service.shutdown()
