"""Tests for the training curves of a running sweep and its tasks."""

import json
import shlex
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.dashboard.conftest import Visitor
from tests.support.replicas import Replicas

pytestmark = pytest.mark.browser
Visit = Callable[..., Visitor]
HOSTILE = "<img src=x onerror=alert(1)>"
MIDDLE_OF_LINE = """(path) => {
  const { x, y } = path.getPointAtLength(path.getTotalLength() / 2).matrixTransform(path.getScreenCTM());
  return [x, y];
}"""


@pytest.fixture
def sweep(lab: Replicas, tmp_path: Path) -> Iterator[str]:
    """Two running tasks that print a fourth epoch and rewrite their files once the file `go` exists."""
    script = f"""
        for i in 1 2 3; do echo "epoch $i loss=$lr.$i"; done; echo old >'plot[1].png'
        until test -e {tmp_path}/go; do sleep 0.1; done
        echo "epoch 4 loss=$lr.75"; echo new >'plot[1].png'; head -c 300000 /dev/zero >model; exec sleep 600"""
    (array,) = lab.head.submit({"shell": script, "array": {"names": ["lr"], "items": [["1"], ["5"]]}})
    yield array
    lab.head.ok("POST", f"/v1/tasks/{array}/cancel")
    lab.head.wait([array])


def test_sweep_task_selected_in_chart_can_be_cancelled_retried_and_compared(
    visit: Visit, sweep: str, tmp_path: Path
) -> None:
    visitor = visit(f"/task/{sweep}")
    page = visitor.page
    page.get_by_role("img", name="loss over epoch, 2 lines").wait_for()
    (tmp_path / "go").touch()
    page.get_by_role("cell", name="5.75").wait_for()
    page.locator(".charts text.x").get_by_text("4", exact=True).wait_for()
    point = page.locator(".trace.series1").evaluate(MIDDLE_OF_LINE)
    page.mouse.move(*point)
    page.locator("tr.marked").get_by_text("5.75").wait_for()
    page.mouse.click(*point)
    page.get_by_role("button", name="cancel 1").click()
    page.get_by_role("button", name="cancel 1 task").click()
    page.get_by_role("row").filter(has_text="cancelled").get_by_text("5.75").wait_for()
    page.get_by_label("select 2").click()
    page.get_by_role("button", name="retry 1").click()
    page.get_by_role("button", name="retry 1 task").click()
    page.get_by_role("row").filter(has_text="running").get_by_text("5.75").wait_for()
    page.get_by_label("select 1").click()
    page.get_by_role("button", name="compare").click()
    page.get_by_role("img", name="loss over epoch, 1 line").wait_for()
    assert not visitor.violations()
    page.get_by_role("button", name="show all 2").click()
    page.get_by_role("img", name="loss over epoch, 2 lines").wait_for()


def test_running_task_shows_latest_files(visit: Visit, sweep: str, tmp_path: Path) -> None:
    page = visit(f"/task/{sweep}.1").page
    page.get_by_role("img", name="loss over epoch, 1 line").wait_for()
    page.locator("img[src$='b2xkCg==']").wait_for(state="attached")
    (tmp_path / "go").touch()
    page.locator("img[src$='bmV3Cg==']").wait_for(state="attached")
    with page.expect_download() as download:
        page.get_by_role("button", name="download model").click()
    assert Path(download.value.path()).read_bytes() == bytes(300_000)


@pytest.mark.parametrize(("scheme", "width"), [("light", 390), ("dark", 1280)])
def test_hostile_metric_names_and_values_render_safely(visit: Visit, lab: Replicas, scheme: str, width: int) -> None:
    values = (1.7e308, -1.7e308, 5e-324, float("nan"), 0, float("inf"))
    lines = [json.dumps({HOSTILE: it, "__proto__": 1, "state": abs(it), "none": float("nan")}) for it in values]
    (array,) = lab.head.submit({"shell": shlex.join(["printf", "%s\n", *lines]), "array": {"numbers": "1-2"}})
    visitor = visit(width=width, color_scheme=scheme)
    for place in array, f"{array}.1":
        visitor.go(f"/task/{place}")
        visitor.page.get_by_label(f"log scale for {HOSTILE}").click()
        visitor.page.get_by_role("img", name="__proto__ over point").hover()
        assert (visitor.page.locator("img").count(), visitor.violations()) == (0, [])
