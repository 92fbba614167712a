"""Tests for the queues, schedules and usage pages, with real daemons."""

import csv
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.dashboard.conftest import Visitor
from tests.support.cluster import eventually
from tests.support.replicas import Replicas

pytestmark = pytest.mark.browser
Visit = Callable[..., Visitor]
LONG_NAME = "a-queue-with-a-name-that-is-much-too-long-for-the-screen"


@pytest.fixture(scope="module", autouse=True)
def _queues_and_schedules(lab: Replicas) -> Iterator[None]:
    head = lab.head
    queues = {"mail": {"rate": 10 / 60, "max_concurrent": 2, "priority": 5}, LONG_NAME: {"paused": True}}
    schedules = {
        "nightly": {"cron": "30 2 * * *", "zone": "Europe/Berlin", "tasks": {"shell": "echo '<img src=x>' backup"}},
        "sync": {"every": "90m", "paused": True, "tasks": [{"argv": ["true"]}, {"type": "noop"}]},
    }
    for name, settings in queues.items():
        head.ok("PUT", f"/v1/queues/{name}", settings)
    for name, schedule in schedules.items():
        head.ok("PUT", f"/v1/schedules/{name}", schedule)
    head.wait(head.submit({"argv": ["sleep", "0.2"], "queue": "render"}, {"type": "noop", "queue": "calls"}))
    waiting = head.submit(*[{"argv": ["true"], "queue": LONG_NAME, "limits": ["licence:2"]}] * 3)
    yield
    head.ok("POST", "/v1/tasks/cancel", {"ids": waiting})
    for name in queues:
        head.ok("DELETE", f"/v1/queues/{name}")
    for name in schedules:
        head.ok("DELETE", f"/v1/schedules/{name}")


def row_of(page: Any, name: str) -> Any:
    row = page.get_by_role("row").filter(has=page.get_by_role("cell", name=name, exact=True))
    row.wait_for()
    return row


def cells_of(page: Any, name: str) -> list[str]:
    return [" ".join(text.split()) for text in row_of(page, name).get_by_role("cell").all_inner_texts()]


@pytest.mark.parametrize(("width", "scheme"), [(1280, "light"), (720, "light"), (390, "dark")])
def test_pages_are_accessible_and_escape_html(visit: Visit, width: int, scheme: str) -> None:
    visitor = visit(width=width, color_scheme=scheme)
    for route, text in {"/queues": "10/min", "/schedules": "Europe/Berlin", "/usage?by=queue": "render"}.items():
        visitor.go(route)
        visitor.page.get_by_text(text).first.wait_for()
        assert not visitor.violations(), route
        assert visitor.page.locator("img").count() == 0


def test_pausing_queue_preserves_its_settings(visit: Visit, lab: Replicas) -> None:
    page = visit().page
    page.keyboard.press("q")
    assert cells_of(page, "mail") == ["mail", "0", "0", "2", "10/min", "5", "open pause"]
    before = lab.head.ok("GET", "/v1/queues/mail")
    page.get_by_role("button", name="pause mail").click()
    page.get_by_role("button", name="pause the queue").click()
    row_of(page, "mail").get_by_text("paused").wait_for()
    assert lab.head.ok("GET", "/v1/queues/mail") == {**before, "paused": True}
    page.get_by_role("button", name="resume mail").click()
    page.get_by_role("button", name="resume the queue").click()
    eventually(lambda: lab.head.ok("GET", "/v1/queues/mail") == before)


def test_run_now_button_triggers_schedule_and_links_to_task(visit: Visit) -> None:
    page = visit("/schedules").page
    page.get_by_role("button", name="run now: sync").wait_for()  # Appears once the current user has loaded.
    assert cells_of(page, "sync")[2:] == ["true and 1 more", "every 1 h 30 min", "paused run now", "not yet"]
    page.get_by_role("button", name="run now: nightly").click()
    page.get_by_role("button", name="start a run").click()
    row_of(page, "nightly").get_by_role("link", name="succeeded").click()
    page.locator("pre").get_by_text("<img src=x> backup").wait_for()


def test_usage_is_shown_by_queue_and_saved_as_csv(visit: Visit, lab: Replicas) -> None:
    page = visit("/usage").page
    page.get_by_role("link", name="30 days").click()
    page.get_by_text("kept for only 7d").wait_for()
    page.get_by_role("link", name="by queue").click()
    assert cells_of(page, "calls") == ["calls", "1", "1", "<0.01", "unknown*", "0", "0", "unknown*"]
    assert page.locator("footer code").inner_text() == "taskd usage --since 30d --by queue"
    with page.expect_download() as download:
        page.get_by_role("button", name="CSV").click()
    saved = {line["queue"]: line for line in csv.DictReader(Path(download.value.path()).read_text().splitlines())}
    rows = {row["name"]: row for row in lab.head.ok("GET", "/v1/usage?by=queue")["rows"]}
    assert float(saved["render"]["cpu_hours_reserved"]) == rows["render"]["cpu_hours_reserved"]
    assert saved["calls"]["cpu_hours_used"] == ""
