"""The example applications, and the recipes of docs/how-to/web-applications.md, with the real frameworks."""

import gzip
import json
import os
import re
import shutil
import subprocess
import sys
import threading
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import chdir, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
from fastapi import Depends, Query, Security
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest

from taskd import Client
from taskd.client.handler.hints import Parameters, UnusableHint
from tests.support.cluster import Cluster, Daemon, eventually, free_port
from tests.support.postgres_server import ADMIN, Server, find_postgres_bin

ROOT = Path(__file__).parents[2]


@contextmanager
def worker_in(directory: Path, module: str, variables: dict[str, str]) -> Iterator[Daemon]:
    """Run `taskd start --handlers` as in the guide, and add the variables that the application needs to `variables`."""
    lab = Cluster(directory.parent)
    options = ("--listen", "127.0.0.1:0", "--handlers", module)
    daemon = lab.add("node", "scheduler,worker", *options, env={"TASKD_NETWORK_MDNS": "false", **variables})
    daemon.is_forked = False
    variables |= {"TASKD_SOCKET": str(daemon.socket), "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    try:
        with chdir(directory):
            daemon.start()
        eventually(daemon.offers_handlers)
        yield daemon
    finally:
        lab.close()


@contextmanager
def background_command(line: str, directory: Path, variables: dict[str, str]) -> Iterator[None]:
    with subprocess.Popen(["sh", "-c", f"exec {line}"], cwd=directory, env=os.environ | variables) as process:
        try:
            yield
        finally:
            process.terminate()


def run(line: str, directory: Path, variables: dict[str, str]) -> None:
    subprocess.run(["sh", "-c", line], cwd=directory, env=os.environ | variables, check=True, timeout=60)


def http_request(url: str, data: bytes | None = None) -> tuple[int, Any]:
    try:
        with urllib.request.urlopen(url, data, timeout=30) as response:
            return response.status, json.load(response)
    except urllib.error.HTTPError as error:
        with error:
            return error.code, None
    except OSError:
        return 0, None


@pytest.fixture
def database() -> Iterator[Server]:
    if find_postgres_bin() is None:
        pytest.skip("PostgreSQL is not installed: apt install postgresql")
    server = Server(is_durable=True)
    yield server
    server.close()


SHOPS = {
    "django": ("shop.tasks", "gunicorn --preload --workers 2 --bind 127.0.0.1:{port} shop.wsgi"),
    "fastapi": ("shop", "uvicorn --port {port} shop:app"),
}


@pytest.mark.parametrize("framework", SHOPS)
def test_web_request_submits_task_on_commit_even_after_database_or_daemon_restart(
    framework: str, database: Server, tmp_path: Path
):
    module, server = SHOPS[framework]
    directory = Path(shutil.copytree(ROOT / f"examples/{framework}_shop", tmp_path / "shop"))
    variables = {"DATABASE_URL": database.url(ADMIN), "TASKD_WORKER_SLOTS": "1"}
    if framework == "django":
        variables["DJANGO_SETTINGS_MODULE"] = "shop.settings"
    port = free_port()
    orders = f"http://127.0.0.1:{port}/orders"

    def order(item: str) -> tuple[int, Any]:
        return http_request(f"{orders}?item={item}", f"email=ann@example.org&item={item}".encode())

    def order_and_wait() -> None:
        status, body = order("tea")
        assert status == 200
        eventually(lambda: http_request(f"{orders}/{body['order']}")[1] == {"is_confirmed": True})

    with (
        worker_in(directory, module, variables) as daemon,
        background_command(server.format(port=port), directory, variables),
    ):
        if framework == "django":
            run("django-admin migrate --pythonpath . --run-syncdb", directory, variables)
        eventually(lambda: http_request(f"{orders}/0")[0] == 404)
        assert order("gold")[0] == 409
        order_and_wait()
        database.stop()
        database.start()
        order_and_wait()
        eventually(lambda: daemon.ok("GET", "/v1/tasks?state=unfinished")["tasks"] == [])
        daemon.kill()
        with chdir(directory):
            daemon.start(wait=False)
        order_and_wait()  # The request waits for the daemon.
        with Client(daemon.socket) as client:
            eventually(lambda: [(task.state, task.attempt) for task in client.tasks()] == [("succeeded", 1)] * 3)


ASYNC_QUERIES = """
import asyncio
from django.test import TestCase
from shop.models import Order
from taskd import task
from taskd.testing import recorded_tasks

@task(concurrency=20)
async def export(pause_s: float):
    await Order.objects.abulk_create(Order(email="a") for _ in range(10))
    return len([await asyncio.sleep(pause_s) async for _ in Order.objects.all()[:10].aiterator(chunk_size=2)])

@task
async def count():
    return await Order.objects.acount()

class InTransaction(TestCase):
    def test(self):
        Order.objects.create(email="a")
        with recorded_tasks():
            assert count.submit().result() == 1
"""


def test_async_handlers_use_separate_database_connections_except_in_django_tests(database: Server, tmp_path: Path):
    directory = Path(shutil.copytree(ROOT / "examples/django_shop", tmp_path / "shop"))
    (directory / "queries.py").write_text(ASYNC_QUERIES)
    variables = {"DATABASE_URL": database.url(ADMIN), "DJANGO_SETTINGS_MODULE": "shop.settings"}
    with worker_in(directory, "queries", variables) as daemon, Client(daemon.socket) as client:
        run("django-admin migrate --pythonpath . --run-syncdb", directory, variables)
        handles = client.submit_many("queries.export", [{"pause_s": 0.1}, {"pause_s": 0.01}])
        assert [handle.result() for handle in handles] == [10, 10]
        run("python -m django test queries", directory, variables)


def test_django_example_tests_need_no_daemon(tmp_path: Path) -> None:
    variables = {"DJANGO_SETTINGS_MODULE": "shop.settings", "TASKD_SOCKET": "/nowhere", "PYTHONDONTWRITEBYTECODE": "1"}
    run(f"{sys.executable} -m django test shop", ROOT / "examples/django_shop", variables)


def recipe(heading: str, language: str = "python") -> str:
    """Return the first code block below a heading of the guide."""
    guide = (ROOT / "docs/how-to/web-applications.md").read_text()
    match = re.search(rf"# {heading}\n.*?```{language}\n(.*?)```", guide, re.DOTALL)
    assert match is not None
    return match[1]


@contextmanager
def collector() -> Iterator[tuple[int, list[tuple[str, bytes]]]]:
    """Run an HTTP server. Yield its port and a list that collects the path and body of each request."""
    received: list[tuple[str, bytes]] = []

    class CollectingHandler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            received.append((self.path, gzip.decompress(body) if self.headers["Content-Encoding"] == "gzip" else body))
            self.send_response(200)
            self.send_header("Content-Length", "0")
            self.end_headers()

    with ThreadingHTTPServer(("127.0.0.1", 0), CollectingHandler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server.server_port, received
        server.shutdown()


TRACED_TASKS = """
import reporting, tracing
from taskd import task

@task
def divide(by: int):
    return 1 / by

@task(concurrency=10)
async def look_up(key: str):
    return {}[key]
"""
TRACED_REQUEST = """
from tasks import divide, look_up
from tracing import traced, tracer

with tracer.start_as_current_span("request"):
    traced(divide).submit(0).exception()
    traced(look_up).submit("missing").exception()
"""


def test_documented_sentry_and_opentelemetry_setups_report_exceptions_and_propagate_trace(tmp_path: Path) -> None:
    directory = tmp_path / "app"
    directory.mkdir()
    files = {"reporting": recipe("Sentry"), "tracing": recipe("OpenTelemetry"), "tasks": TRACED_TASKS}
    for name, text in (files | {"request": TRACED_REQUEST}).items():
        (directory / f"{name}.py").write_text(text)

    def spans() -> dict[str, Any]:
        requests = [ExportTraceServiceRequest.FromString(body) for path, body in received if path == "/v1/traces"]
        scopes = [scope for request in requests for spans in request.resource_spans for scope in spans.scope_spans]
        return {span.name: span for scope in scopes for span in scope.spans}

    def errors() -> dict[str, str]:
        events = [json.loads(body.splitlines()[-1]) for path, body in received if "envelope" in path]
        return {it["transaction"]: it["exception"]["values"][-1]["type"] for it in events if "exception" in it}

    with collector() as (port, received):
        variables = {
            "SENTRY_DSN": f"http://key@127.0.0.1:{port}/1",
            "OTEL_EXPORTER_OTLP_ENDPOINT": f"http://127.0.0.1:{port}",
            "OTEL_BSP_SCHEDULE_DELAY": "100",
        }
        with worker_in(directory, "tasks", variables):
            run("python request.py", directory, variables)
            eventually(lambda: len(spans()) == 3 and len(errors()) == 2)
    assert errors() == {"tasks.divide": "ZeroDivisionError", "tasks.look_up": "KeyError"}
    request = spans()["request"]
    for span in (spans()["tasks.divide"], spans()["tasks.look_up"]):
        assert (span.trace_id, span.parent_span_id) == (request.trace_id, request.span_id)
        assert [event.name for event in span.events] == ["exception"]


def test_watchfiles_reloads_handlers(tmp_path: Path) -> None:
    directory = tmp_path / "app"
    directory.mkdir()
    module = "from taskd import task\n@task\ndef version(): return {!r}\n"
    (directory / "tasks.py").write_text(module.format("old"))
    variables: dict[str, str] = {}
    with (
        worker_in(directory, "tasks", variables) as daemon,
        background_command(recipe("Reload when a file changes", "sh"), directory, variables),
        Client(daemon.socket) as client,
    ):
        eventually(lambda: "handlers reloaded" in daemon.log.read_text())  # watchfiles runs the command at its start.
        (directory / "tasks.py").write_text(module.format("newer"))
        eventually(lambda: client.submit("tasks.version").result() == "newer")


@pytest.mark.parametrize("marker", [Depends(bool), Security(bool), Query(False)], ids=lambda it: type(it).__name__)
def test_fastapi_marker_is_rejected_as_handler_default(marker: Any) -> None:
    def purge(dry_run: bool = marker) -> None: ...

    with pytest.raises(UnusableHint, match=rf"`dry_run: bool = {type(marker).__name__}\(...\)` cannot be used"):
        Parameters(purge, takes_params=False)
