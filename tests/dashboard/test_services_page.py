"""Tests for the Services page and the search by type. They use real daemons and services unless they need history."""

import json
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import pytest
from msgspec.structs import replace

from tests.dashboard.conftest import Visitor, signed_in
from tests.dashboard.fake_services import (
    FAILED_TASK,
    instance_view,
    many_services,
    service_list,
    statistics,
    type_view,
)
from tests.support.cluster import Daemon, eventually
from tests.support.replicas import Replicas, replicas

pytestmark = pytest.mark.browser
Visit = Callable[..., Visitor]
HOSTILE = "<img src=x onerror=alert(1)>"
# Reads table rows as objects keyed by heading. One script reads them all, so they come from the same refresh.
READ_ROWS = """(rows) => rows.map((row) => Object.fromEntries([...row.cells].map((cell) =>
  [cell.dataset.head ?? "name", cell.innerText.trim().replace(/\\s+/g, " ")])))"""


class HttpService(ThreadingHTTPServer):
    """Sleeps, waits for `released`, and then fails if it has an `error` or if the params have one."""

    request_queue_size = 64

    def __init__(self, sleep_s: float) -> None:
        super().__init__(("127.0.0.1", 0), CallHandler)
        self.sleep_s = sleep_s
        self.error = ""
        self.calls: list[Any] = []
        self.released = threading.Event()
        self.released.set()


class CallHandler(BaseHTTPRequestHandler):
    server: HttpService

    def do_POST(self) -> None:
        params = json.loads(self.rfile.read(int(self.headers.get("Content-Length", 0))) or "{}") or {}
        self.server.calls.append(params)
        time.sleep(self.server.sleep_s)
        self.server.released.wait()
        error = self.server.error or params.get("error")
        body = json.dumps({"error": {"type": "ShopError", "message": error}} if error else "done").encode()
        self.send_response(500 if error else 200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *arguments: Any, **options: Any) -> None:
        pass


Register = Callable[..., HttpService]


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Replicas]:
    """A separate cluster, so that the tasks of other modules take no slots and add no calls."""
    with replicas(tmp_path_factory.mktemp("shop"), 1, 2, env={"TASKD_WORKER_SLOTS": "16"}) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def session(browser: Any, shop: Replicas) -> Iterator[tuple[str, Any]]:
    with signed_in(browser, shop.workers[0]) as opened:
        yield opened


@pytest.fixture
def register(shop: Replicas) -> Iterator[Register]:
    """Yield a function that starts a service and registers it with a worker until the test ends."""

    def is_up(name: str, url: str) -> bool:
        instances = shop.head.ok("GET", "/v1/services")["instances"]
        return (name, url, "up") in [(it["name"], it["url"], it["health"]) for it in instances]

    def start(worker: Daemon, name: str, types: list[str], max_concurrent: int = 4, sleep_s: float = 0) -> HttpService:
        service = stack.enter_context(HttpService(sleep_s))
        threading.Thread(target=service.serve_forever, args=(0.05,), daemon=True).start()
        stack.callback(service.shutdown)
        url = f"http://127.0.0.1:{service.server_port}/"
        worker.ok("PUT", f"/v1/node/services/{name}", {"url": url, "types": types, "max_concurrent": max_concurrent})
        stack.callback(worker.ok, "DELETE", f"/v1/node/services/{name}")
        stack.callback(service.released.set)
        eventually(lambda: is_up(name, url))
        return service

    with ExitStack() as stack:
        yield start


def run_calls(cluster: Replicas, task_type: str, count: int, **params: str) -> list[str]:
    ids = cluster.head.submit(*[{"type": task_type, "params": params}] * count)
    cluster.head.wait(ids)
    return ids


def rows_of(page: Any, table: str) -> list[dict[str, str]]:
    rows: list[dict[str, str]] = page.get_by_role("region", name=table).locator("tbody tr").evaluate_all(READ_ROWS)
    return rows


def wait_for_row(page: Any, table: str, expected: dict[str, str]) -> dict[str, str]:
    """Wait until a row has these cells, and return all its cells."""
    try:
        return eventually(lambda: [row for row in rows_of(page, table) if expected.items() <= row.items()])[0]
    except AssertionError:
        pytest.fail(f"no row has {expected}: {rows_of(page, table)}")


def seconds_of(latency: str) -> float:
    value, unit = latency.split()[:2]
    return float(value) * {"ms": 0.001, "s": 1}[unit]


def finding(page: Any, text: str) -> Any:
    item = page.get_by_role("region", name="Needs attention").get_by_role("listitem").filter(has_text=text)
    item.wait_for()
    return item


def search(visitor: Visitor, text: str) -> str:
    """Search from the overview, and return the footer's command for the resulting task list."""
    visitor.go("/")
    visitor.page.get_by_label("Find tasks").fill(text)
    visitor.page.keyboard.press("Enter")
    command: str = visitor.page.locator("footer code", has_text="taskd list").inner_text()
    return command


def show_response(visitor: Visitor, response: Any) -> None:
    visitor.page.route("**/v1/services", lambda route: route.fulfill(json=response))
    visitor.go("/services")


def test_call_counts_error_rate_and_latency_match_generated_load(
    visit: Visit, shop: Replicas, register: Register
) -> None:
    register(shop.workers[0], "orders", ["orders.ship", "orders.bill"], sleep_s=0.1)
    page = visit().page
    page.keyboard.press("v")
    wait_for_row(page, "Types", {"name": "orders.ship", "calls": "0"})
    failed = []
    for _ in range(2):  # Consecutive failures would open the circuit breaker.
        failed += run_calls(shop, "orders.ship", 1, error="no such address")
        run_calls(shop, "orders.ship", 7)
    run_calls(shop, "orders.bill", 4)

    ship = wait_for_row(page, "Types", {"name": "orders.ship", "calls": "16", "open calls": "0 of 4"})
    assert (ship["health"], ship["backlog"], ship["error rate"]) == ("up 1 of 1 healthy", "0", "13 %")
    assert ship["failures"] == f"2 {failed[1][-8:]} {failed[0][-8:]}"
    assert 0.095 <= seconds_of(ship["median"]) <= seconds_of(ship["p95"])  # The API is accurate to 5 %.
    wait_for_row(page, "Types", {"name": "orders.bill", "calls": "4", "error rate": "0 %", "failures": "0"})
    instance = wait_for_row(page, "Instances", {"calls": "20", "error rate": "10 %", "health": "up"})
    assert (instance["name"].split()[0], instance["machine"].split()[0]) == ("orders", "worker1")
    page.get_by_text("Statistics since").wait_for()
    assert page.locator("footer code").inner_text() == "taskd service list"

    page.get_by_role("region", name="Instances").get_by_role("link", name=failed[1][-8:]).click()
    page.get_by_text("no such address").first.wait_for()
    assert page.url.endswith(f"#/task/{failed[1]}")


def test_calls_beyond_capacity_count_as_backlog(visit: Visit, shop: Replicas, register: Register) -> None:
    services = [
        register(shop.workers[0], "video", ["video.encode"], max_concurrent=2),
        register(shop.workers[1], "video", ["video.encode"], max_concurrent=3),
    ]
    for service in services:
        service.released.clear()
    ids = shop.head.submit(*[{"type": "video.encode"}] * 12)
    page = visit("/services?filter=video").page
    wait_for_row(page, "Types", {"name": "video.encode", "open calls": "5 of 5", "backlog": "7", "calls": "0"})
    assert [row["open calls"] for row in rows_of(page, "Instances")] == ["2 of 2", "3 of 3"]
    for service in services:
        service.released.set()
    shop.head.wait(ids)
    wait_for_row(page, "Types", {"name": "video.encode", "open calls": "0 of 5", "backlog": "0", "calls": "12"})


def test_slow_instance_is_flagged(visit: Visit, shop: Replicas, register: Register) -> None:
    fast = register(shop.workers[0], "images", ["images.resize"], sleep_s=0.01)
    slow = register(shop.workers[1], "images", ["images.resize"], sleep_s=1.5)
    while min(len(fast.calls), len(slow.calls)) < 5:
        run_calls(shop, "images.resize", 16)
    visitor = visit("/services?filter=images")
    finding(visitor.page, "images on worker2 may be slow")
    rows = rows_of(visitor.page, "Instances")
    assert [row["health"] for row in rows] == ["up", "up slow"]
    assert seconds_of(rows[1]["median"]) >= 1.4
    assert not visitor.violations()


def test_failing_task_type_shows_error_and_its_tasks_can_be_retried(
    visit: Visit, shop: Replicas, register: Register
) -> None:
    services = [register(worker, "shop", ["shop.mail", "shop.index"]) for worker in shop.workers]
    run_calls(shop, "shop.index", 10)
    run_calls(shop, "shop.mail", 10)
    visitor = visit("/services?filter=shop")
    page = visitor.page
    wait_for_row(page, "Types", {"name": "shop.mail", "calls": "10"})
    assert page.get_by_role("region", name="Needs attention").count() == 0

    for service in services:
        service.error = f"template {HOSTILE} is missing"
    failed = run_calls(shop, "shop.mail", 8)
    item = finding(page, "shop.mail is failing")
    item.get_by_role("link", name=f"template {HOSTILE} is missing").wait_for()
    assert [row["name"] for row in rows_of(page, "Types")] == ["shop.mail", "shop.index"]
    assert page.locator("img").count() == 0
    assert not visitor.violations()

    for service in services:
        service.error = ""
    item.get_by_role("link", name="List the failed tasks").click()
    page.get_by_role("checkbox").nth(7).check()
    assert page.get_by_role("checkbox").count() == 8
    assert page.locator("footer code").inner_text().endswith("--ended-within 15m --owner all")
    with page.expect_request("**/v1/tasks/retry") as request:
        page.get_by_role("button", name="retry all").click()
        page.get_by_role("button", name="retry 8 tasks").click()
    assert request.value.post_data_json["ended_within"] == "15m"
    assert request.value.post_data_json["owners"] == ["all"]
    page.get_by_text("8 tasks resubmitted").wait_for()
    assert all(shop.head.ok("GET", f"/v1/tasks/{task}")["retried_as"] for task in failed)


def test_queued_task_type_without_service_instance_is_flagged(visit: Visit, shop: Replicas) -> None:
    ids = shop.head.submit(*[{"type": "typo.mail"}] * 3)
    page = visit("/services?filter=typo").page
    item = finding(page, "typo.mail has a backlog of 3 tasks and no instance")
    wait_for_row(page, "Types", {"name": "typo.mail", "health": "no instance", "backlog": "3"})
    item.get_by_role("link", name="3 tasks").click()
    page.get_by_role("checkbox").nth(2).wait_for()
    shop.head.ok("POST", "/v1/tasks/cancel", {"ids": ids})


def test_cancel_all_button_is_hidden_when_filtering_by_finish_time(visit: Visit, shop: Replicas) -> None:
    shop.head.wait(shop.head.submit({"type": "noop", "name": "recent"}))
    page = visit("/tasks?name=recent&ended_within=15m").page
    page.get_by_role("checkbox").check()
    page.get_by_role("button", name="retry all").wait_for()
    assert page.get_by_role("button", name="cancel all").count() == 0


def test_search_finds_tasks_by_task_type_or_service_name(visit: Visit, shop: Replicas, register: Register) -> None:
    register(shop.workers[0], "news", ["feed", "news.send"])
    visitor = visit()
    assert search(visitor, "news.send") == "taskd list --type news.send"
    assert search(visitor, "feed state=failed") == "taskd list --type feed --state failed"  # Also a valid task ID.
    assert search(visitor, "news") == "taskd list --type feed --type news.send"
    assert search(visitor, "news.se") == "taskd list --name news.se"
    visitor.page.route("**/v1/services", lambda route: route.abort())
    assert search(visitor, "news.send") == "taskd list --name news.send"
    visitor.errors.clear()  # The browser logs the aborted request.


def test_services_page_polls_without_live_stream_and_stops_after_navigating_away(visit: Visit) -> None:
    visitor = visit()
    page = visitor.page
    page.route("**/v1/live", lambda route: None)  # The request stays pending.
    page.reload()
    page.get_by_role("link", name="Services").click()
    for _ in range(3):
        page.wait_for_event("response", lambda response: response.url.endswith("/v1/services"))
    visitor.go("/queues")
    requests: list[str] = []
    page.on("request", lambda request: requests.append(request.url))
    page.wait_for_timeout(3000)  # Longer than the refresh interval. There is no event for a request that is not sent.
    assert not [url for url in requests if url.endswith("/v1/services")]


# -- With fake responses -----------------------------------------------------------------------------------------------


def test_recent_failures_and_slowdowns_are_flagged_despite_healthy_15_minute_average(visit: Visit) -> None:
    types = [type_view("a.fine", statistics()), type_view("b.broken", statistics(failing_steps=2))]
    instances = [
        instance_view("app", 1, ["a.fine"], statistics()),
        instance_view("app", 2, ["a.fine"], statistics(slow_steps=3)),
        instance_view("heavy", 1, ["c.heavy"], statistics(5)),  # It has no peers.
    ]
    old = {"type": "b.broken", "reason": "an old cause", "newest": time.time() - 3600, "ids": [FAILED_TASK]}
    visitor = visit("/queues")
    page = visitor.page
    page.route("**/v1/failures", lambda route: route.fulfill(json={"failures": [old], "more": False}))
    with page.expect_response("**/v1/failures"):
        show_response(visitor, service_list(types, instances))
    assert "started within the last 1 min" in finding(page, "b.broken has many failures").inner_text()
    assert rows_of(page, "Types")[0]["error rate"].endswith("last min: 100 %")
    finding(page, "app on web2 may be slow")
    assert [row["health"] for row in rows_of(page, "Instances")] == ["up", "up slow", "up"]
    assert not visitor.violations()
    assert page.get_by_text("an old cause").count() == 0


def test_service_instance_with_unusually_long_running_call_is_flagged_as_hung(visit: Visit) -> None:
    instances = [
        replace(instance_view("app", 1, ["mail"], statistics()), oldest_call=45.0),
        replace(instance_view("video", 2, ["video"], statistics(60)), oldest_call=200.0),
    ]
    visitor = visit()
    show_response(visitor, service_list([], instances))
    finding(visitor.page, "app on web1 may be hung")
    assert visitor.page.get_by_text("may be hung").count() == 1


def test_abandoned_calls_count_toward_capacity(visit: Visit) -> None:
    visitor = visit()
    instance = replace(instance_view("app", 1, ["mail"], statistics()), abandoned_calls=2)
    show_response(visitor, service_list([], [instance]))
    eventually(lambda: rows_of(visitor.page, "Instances"))
    assert rows_of(visitor.page, "Instances")[0]["open calls"] == "5 of 8 2 abandoned"


def test_resolved_outage_and_slowdown_are_not_flagged(visit: Visit) -> None:
    outage = statistics(failing_steps=3)
    rolled_back = replace(outage, failures_series=[*outage.failures_series[:-1], 0])
    fast_again = replace(statistics(), median=0.6)
    instances = [instance_view("app", 1, ["mail"], statistics()), instance_view("app", 2, ["mail"], fast_again)]
    visitor = visit()
    show_response(visitor, service_list([type_view("mail", rolled_back)], instances))
    wait_for_row(visitor.page, "Instances", {"median": "600 ms", "health": "up"})
    assert visitor.page.get_by_role("region", name="Needs attention").count() == 0


@pytest.mark.parametrize(("width", "scheme"), [(1280, "light"), (1280, "dark"), (720, "light"), (390, "dark")])
def test_200_task_types_fit_on_page_and_can_be_filtered(visit: Visit, width: int, scheme: str) -> None:
    visitor = visit(width=width, color_scheme=scheme)
    page = visitor.page
    show_response(visitor, many_services())
    finding(page, "search on web2 may be slow")
    assert rows_of(page, "Types")[0]["name"] == "shop.job24"
    assert not visitor.violations()
    page.get_by_role("button", name="show all 200 types").click()
    eventually(lambda: len(rows_of(page, "Types")) == 200)
    page.get_by_label("Filter by type").fill("billing")
    eventually(lambda: (len(rows_of(page, "Types")), len(rows_of(page, "Instances"))) == (25, 3))


def test_hostile_names_are_escaped(visit: Visit) -> None:
    name = f'"&state=x#{HOSTILE}'
    types = [type_view(name, None, "failing"), type_view("w" * 255, None)]
    visitor = visit(width=390)
    show_response(visitor, service_list(types, [instance_view(HOSTILE, 1, [name], None)]))
    page = visitor.page
    finding(page, f"{name} is failing")
    wait_for_row(page, "Instances", {"name": f"{HOSTILE} {name}", "calls": "n/a"})
    assert page.locator("img").count() == 0
    assert not visitor.violations()
    address = page.get_by_role("link", name=name, exact=True).get_attribute("href")
    assert page.evaluate("(address) => [...new URLSearchParams(address.split('?')[1])]", address) == [["type", name]]


def test_empty_page_shows_how_to_register_service(visit: Visit) -> None:
    visitor = visit(width=390)
    show_response(visitor, service_list([], []))
    visitor.page.get_by_text("taskd service register NAME --url URL").wait_for()
    assert not visitor.violations()
