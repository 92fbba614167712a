"""Tests for the main dashboard pages, with real daemons."""

import re
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tests.dashboard.conftest import Visitor, fake_dashboard
from tests.support.cluster import eventually
from tests.support.replicas import Replicas

pytestmark = pytest.mark.browser
WITHOUT_PROBLEMS = re.compile("healthy|stuck")  # Earlier tests leave a stuck task in the lab.
Visit = Callable[..., Visitor]
HOSTILE = "<img src=x onerror=alert(1)>"


@pytest.fixture(scope="module")
def tasks(lab: Replicas) -> dict[str, str]:
    """Tasks in several states, by name."""
    script = f"printf '\\033[31mred\\033[0m {HOSTILE}\\n'; echo 'to stderr' >&2"
    specs = {
        "good": {"shell": script, "name": f"good {HOSTILE}"},
        "bad": {"shell": "echo 'out of memory' >&2; exit 3", "name": "bad"},
        "never": {"argv": ["true"], "cpus": 10_000, "name": "never"},
        "array": {"shell": "test $TASKD_INDEX != 3", "name": "array", "array": {"numbers": "1-40"}},
        "slow": {"shell": "echo begun; exec sleep 600", "name": "slow"},
    }
    ids = dict(zip(specs, lab.head.submit(*specs.values()), strict=True))
    lab.head.wait([ids["good"], ids["bad"], ids["array"]])
    eventually(lambda: lab.head.ok("GET", f"/v1/tasks/{ids['slow']}")["state"] == "running")
    return ids


@pytest.mark.parametrize("width", [1280, 390])
@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_all_pages_are_accessible_and_fit_viewport(
    visit: Visit, tasks: dict[str, str], scheme: str, width: int
) -> None:
    visitor = visit(width=width, color_scheme=scheme)
    pages = {
        "/": "Your tasks",
        "/tasks": "never",
        "/services": "Python handlers",
        "/nodes": "worker1",
        f"/task/{tasks['good']}": "to stderr",
        f"/task/{tasks['never']}": "stuck:",
        f"/task/{tasks['bad']}?tab=attempts": "exit 3",
        f"/task/{tasks['good']}?tab=details": "shell",
        f"/task/{tasks['array']}": "Each cell is a task",
    }
    for route, text in pages.items():
        visitor.go(route)
        visitor.page.get_by_text(text).first.wait_for()
        assert not visitor.violations(), route


def test_new_tasks_and_output_appear_live(visit: Visit, lab: Replicas, tasks: dict[str, str]) -> None:
    visitor = visit("/tasks")
    page = visitor.page
    page.get_by_text("slow").wait_for()
    [task] = lab.workers[1].submit(
        {"shell": "echo first; read line < /dev/null; sleep 1; echo second; sleep 600", "name": "fresh"}
    )
    started_at = time.monotonic()
    page.get_by_role("link", name="fresh", exact=True).wait_for()
    print(f"task appeared on the page after {time.monotonic() - started_at:.2f} s")
    page.get_by_role("link", name="fresh", exact=True).click()
    page.get_by_text("second").wait_for()
    page.get_by_role("button", name="cancel").click()
    page.get_by_role("button", name="cancel 1 task").click()
    page.get_by_text("cancelled").first.wait_for()
    assert lab.head.wait([task])[task]["state"] == "cancelled"


def test_task_list_does_not_insert_new_rows_while_hovered(visit: Visit, lab: Replicas, tasks: dict[str, str]) -> None:
    page = visit("/tasks").page
    page.get_by_role("link", name="slow", exact=True).hover()
    lab.head.submit({"argv": ["true"], "name": "later"}, {"argv": ["true"], "name": "later"})
    button = page.get_by_role("button", name="2 new")
    button.wait_for()
    assert page.get_by_role("link", name="later", exact=True).count() == 0
    button.click()
    page.get_by_role("link", name="later", exact=True).nth(1).wait_for()


def test_removed_rows_leave_no_dom_nodes(visit: Visit, lab: Replicas) -> None:
    kept, *cancelled = lab.head.submit(*({"argv": ["true"], "delay": 3600, "name": "leaving"} for _ in range(20)))
    page = visit("/tasks?name=leaving&state=scheduled").page
    page.get_by_role("link", name="leaving", exact=True).nth(19).wait_for()
    lab.head.ok("POST", "/v1/tasks/cancel", {"ids": cancelled})
    page.get_by_role("link", name="leaving", exact=True).nth(1).wait_for(state="detached")
    assert page.evaluate("document.querySelector('tbody').childNodes.length") < 10
    lab.head.ok("POST", "/v1/tasks/cancel", {"ids": [kept]})


def test_names_and_output_are_escaped(visit: Visit, tasks: dict[str, str]) -> None:
    page = visit(f"/task/{tasks['good']}").page
    page.get_by_role("heading", name=f"good {HOSTILE}").wait_for()
    page.get_by_text(f"red {HOSTILE}").wait_for()
    assert page.locator("img").count() == 0
    assert page.locator("pre .ansi-red").inner_text() == "red"


def test_page_of_concurrent_handler_task_without_output_points_to_worker_log(visit: Visit, lab: Replicas) -> None:
    (task,) = lab.head.wait(lab.head.submit({"type": "noop"}))
    page = visit(f"/task/{task}").page
    page.get_by_text("No output.").wait_for()
    page.route("**/v1/handlers", lambda route: route.fulfill(json={"handlers": [{"type": "noop", "concurrency": 9}]}))
    page.reload()
    page.get_by_text("goes to the worker's log").wait_for()


def test_tasks_that_failed_with_same_error_are_retried_with_one_button(visit: Visit, lab: Replicas) -> None:
    ids = lab.head.submit(*({"shell": "echo no license >&2; exit 7", "name": f"solve {n}"} for n in range(3)))
    lab.head.wait(ids)
    page = visit().page
    group = page.locator(".failure").filter(has_text="no license")
    group.get_by_role("button", name="list").click()
    group.get_by_role("link", name=ids[1][-8:]).wait_for()
    group.get_by_role("button", name="retry 3").click()
    page.get_by_role("dialog").get_by_role("button", name="retry 3 tasks").click()
    page.get_by_text("3 tasks resubmitted").wait_for()
    assert all(lab.head.ok("GET", f"/v1/tasks/{task}")["retried_as"] for task in ids)


def test_second_tab_reports_that_retry_has_already_succeeded(visit: Visit, lab: Replicas, tmp_path: Path) -> None:
    ledger = tmp_path / "runs"
    failed = lab.head.ok("POST", "/v1/tasks?wait=30", {"shell": f"echo >>{ledger}; [ $(wc -l <{ledger}) -gt 1 ]"})
    visitor = visit(f"/task/{failed['ids'][0]}")
    page = visitor.page
    page.get_by_role("button", name="retry").click()
    (retry,) = lab.head.ok("POST", "/v1/tasks/retry", {"ids": failed["ids"]})["ids"]
    assert lab.head.ok("POST", "/v1/tasks/wait", {"ids": [retry], "timeout": 30})["results"][0]["state"] == "succeeded"
    page.get_by_role("dialog").get_by_role("button", name="retry 1 task").click()
    page.get_by_role("heading", name="1 task not retried").wait_for()
    assert page.get_by_role("dialog").get_by_role("link", name=retry[-8:]).get_attribute("href") == f"#/task/{retry}"
    assert page.get_by_role("status").filter(has_text="1 task not retried").count() == 1
    assert ledger.read_text() == "\n\n"
    visitor.errors.clear()  # The browser logs the 409.


def test_retry_dialog_lists_dependent_tasks_that_were_not_retried(visit: Visit, lab: Replicas) -> None:
    (first,) = lab.head.ok("POST", "/v1/tasks", {"argv": ["true"]})["ids"]
    lab.head.ok("POST", "/v1/tasks?wait=60", {"argv": ["true"], "name": "summary", "after": [first]})
    page = visit(f"/task/{first}").page
    page.get_by_role("button", name="retry").click()
    page.get_by_role("dialog").get_by_role("button", name="retry 1 task").click()
    page.get_by_role("heading", name="1 dependent not retried").wait_for()
    page.get_by_role("dialog").get_by_role("link", name="summary").click()
    page.get_by_role("dialog").wait_for(state="detached")
    page.get_by_role("heading", name="summary").wait_for()


def test_keyboard_search_select_and_dismiss_retry_dialog(visit: Visit, lab: Replicas, tasks: dict[str, str]) -> None:
    page = visit().page
    page.keyboard.press("/")
    page.keyboard.type("failed name=bad\n")
    # Until then, the link could match one on the overview.
    page.locator("footer code", has_text="taskd list").wait_for()
    page.get_by_role("link", name="bad", exact=True).wait_for()
    assert page.url.endswith("#/tasks?state=failed&name=bad")
    assert page.locator("footer code").inner_text() == "taskd list --state failed --name bad"
    page.keyboard.press("j")
    page.keyboard.press("x")
    page.get_by_role("button", name="retry 1").click()
    page.get_by_role("dialog").wait_for()  # Rendered on the next frame.
    page.keyboard.press("Escape")
    page.get_by_role("dialog").wait_for(state="detached")
    assert lab.head.ok("GET", f"/v1/tasks/{tasks['bad']}")["retried_as"] is None


def test_wait_reason_links_to_waiting_task(visit: Visit, tasks: dict[str, str]) -> None:
    page = visit().page
    page.get_by_role("link", name="no connected worker could ever run it").click()
    page.get_by_role("heading", name="never").wait_for()


def test_clicking_cell_in_sweep_status_grid_opens_its_task(visit: Visit, tasks: dict[str, str]) -> None:
    page = visit(f"/task/{tasks['array']}").page
    page.get_by_role("link", name="39 succeeded").wait_for()
    page.get_by_text(".3 failed: exit code 1").wait_for()
    cross = page.locator(".map .f").bounding_box()
    page.mouse.click(cross["x"] + cross["width"] / 2, cross["y"] + cross["height"] / 2)
    page.get_by_role("heading", name="array #3").wait_for()


def test_drain_and_resume_node(visit: Visit, lab: Replicas) -> None:
    page = visit("/nodes").page
    node = page.get_by_role("group").filter(has_text="worker2")
    node.locator("summary").click()
    node.get_by_role("button", name="drain").click()
    page.get_by_label("Reason").fill("new disk")
    page.keyboard.press("Enter")
    node.get_by_text("new disk").wait_for()
    node.get_by_role("button", name="resume").click()
    page.get_by_role("button", name="resume worker2").click()
    eventually(lambda: lab.head.ok("GET", "/v1/nodes/worker2")["state"] == "up")


def test_disconnected_worker_banner_is_shown_until_worker_reconnects(visit: Visit, lab: Replicas) -> None:
    visitor = visit("/tasks")
    problems = visitor.page.get_by_role("alert", name="Problems")
    lab.workers[1].kill()
    problems.get_by_text("worker2: not connected").wait_for(timeout=30_000)
    assert visitor.violations() == []
    lab.workers[1].start()
    visitor.page.get_by_role("status").filter(has_text=WITHOUT_PROBLEMS).wait_for()
    assert problems.count() == 0


def test_machines_page_marks_leader_of_healthy_cluster(visit: Visit) -> None:
    page = visit("/nodes").page
    page.get_by_role("status").filter(has_text=WITHOUT_PROBLEMS).get_by_text("leader scheduler1").wait_for()
    assert "scheduler1" in page.locator("summary").filter(has_text="leader").inner_text()


def test_page_resumes_updates_after_failover(visit: Visit, lab: Replicas) -> None:
    visitor = visit()
    lab.schedulers[0].kill()
    started_at = time.monotonic()
    visitor.page.get_by_text("leader scheduler2").wait_for()
    visitor.page.get_by_role("status").filter(has_text="degraded").wait_for()
    print(f"live again after {time.monotonic() - started_at:.1f} s")
    visitor.errors.clear()  # Requests may fail while there is no leader.
    lab.schedulers[0].start()
    lab.wait_until_converged()


@pytest.mark.parametrize("width", [2560, 390])
def test_large_cluster_renders_without_action_buttons_for_read_only_user(browser: Any, width: int) -> None:
    with fake_dashboard("--nodes", "200", "--tasks", "1000", "--unhealthy", "--guest", "ana") as address:
        context = browser.new_context(viewport={"width": width, "height": 900})
        visitor = Visitor(context.new_page(), address)
        page = visitor.page
        page.get_by_text("new tasks are on one disk only").wait_for()
        page.wait_for_function("document.title.startsWith('⚠ degraded')")
        assert not visitor.violations()
        for route, text in {"/tasks": "someone else's task", "/nodes": "ann has GPU 1, 2 · bob has GPU 3"}.items():
            visitor.go(route)
            page.get_by_text(text).first.wait_for()
            assert not visitor.violations()
            assert page.get_by_role("checkbox").count() == 0
            assert page.get_by_role("button", name=re.compile("retry|cancel|drain")).count() == 0
        context.close()
        assert not visitor.errors
