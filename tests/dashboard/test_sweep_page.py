"""Tests for the sweep page: its table, plot, failures and CSV export."""

import csv
import io
import json
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from taskd.client.responses import decode_result
from taskd.client.result_table import failure_lines
from tests.dashboard.conftest import Visitor, fake_dashboard
from tests.dashboard.fake_sweeps import SWEEPS
from tests.support.replicas import Replicas

pytestmark = pytest.mark.browser
Visit = Callable[..., Visitor]
HOSTILE = "<img src=x onerror=alert(1)>"
PRINTED = [
    '{"loss": 0.25, "lr": 0.1, "10": 1.0, "2": 1e-7, "long": 12345678901234567890, "ok": true}',
    '{"loss": NaN, "lr": 0.5, "state": "mine", "reason": null, "list": [1.0, {"b": "é\\"", "1": null}]}',
    '{"loss": -Infinity, "__proto__": {"a": 1}, "constructor": -0.0, "": 1e22, "lr": "0.1"}',
    json.dumps({"loss": "1e-3", HOSTILE: HOSTILE, "=key": "=cmd|' /C calc'!A0", "text": 'a,"b"\nc'}),
    '{"loss": "diverged", "text": "-5"}',
    '{"loss": 0.25}',
    "not JSON",
    '{"loss": "10 s", "val": {"loss": 9.5, "top": {"5": 1, "1": {}}}, "val.loss": 1}',
    '{"loss": "9s"}',
    '{"loss": "900 ms"}',
]


@pytest.fixture(scope="module")
def odd_results(lab: Replicas) -> str:
    """A sweep whose results exercise every table formatting rule. Tasks with lr=1 fail."""
    items = [[rate, str(index), line] for rate in ("0.1", "1") for index, line in enumerate(PRINTED)]
    script = 'test "$lr" = 1 && { echo overflow >&2; exit 3; }; printf %s "$line"'
    [array] = lab.head.submit({"shell": script, "array": {"names": ["lr", "seconds", "line"], "items": items}})
    lab.head.wait([array])
    return array


@pytest.fixture(scope="module")
def fake_dashboard_url() -> Iterator[str]:
    with fake_dashboard() as address:
        yield address


@pytest.fixture
def open_sweep(browser: Any, fake_dashboard_url: str) -> Iterator[Visit]:
    """Yield a function that opens a fake sweep and waits for all its rows."""
    context = browser.new_context(viewport={"width": 1280, "height": 800})
    visitor = Visitor(context.new_page(), fake_dashboard_url)

    def open_page(name: str) -> Visitor:
        visitor.go(f"/task/{SWEEPS[name].id}")
        visitor.page.get_by_role("heading", name=SWEEPS[name].name).wait_for()
        visitor.page.locator(".rows[aria-busy=false]").wait_for(timeout=60_000)
        return visitor

    yield open_page
    context.close()
    assert not visitor.errors


def cells_of(text: str) -> list[list[str]]:
    return list(csv.reader(io.StringIO(text, newline="")))


def test_table_and_csv_match_cli_output(visit: Visit, lab: Replicas, odd_results: str) -> None:
    page = visit(f"/task/{odd_results}").page
    page.get_by_text("all 10 with lr=1 failed: overflow (exit code 3)").wait_for()
    for order in ("ascending", "descending"):
        page.get_by_role("button", name="loss", exact=True).press("Enter")
        page.locator(f"th[aria-sort={order}]").get_by_text("loss").wait_for()
        argv = page.locator("footer code").inner_text().split()
        command = [sys.executable, "-m", *argv, "--csv", "--socket", str(lab.head.socket)]
        printed = cells_of(subprocess.run(command, capture_output=True, text=True, check=True).stdout)
        with page.expect_download() as download:
            page.get_by_role("button", name="download CSV").click()
        assert any(cell.startswith("'=") for row in printed for cell in row)
        assert cells_of(Path(download.value.path()).read_text()) == printed
        assert page.locator("td.name").all_inner_texts() == [row[0] for row in printed[1:]]


@pytest.mark.parametrize(("scheme", "width"), [("light", 390), ("dark", 1280)])
def test_result_keys_and_values_are_escaped(visit: Visit, odd_results: str, scheme: str, width: int) -> None:
    visitor = visit(f"/task/{odd_results}", width=width, color_scheme=scheme)
    page = visitor.page
    page.get_by_role("columnheader", name=HOSTILE).wait_for()
    page.get_by_role("cell", name=HOSTILE, exact=True).wait_for()
    for column in page.get_by_label("y axis", exact=True).locator("option").all_inner_texts():
        page.get_by_label("y axis", exact=True).select_option(label=column)
        page.get_by_role("img", name=f"{column} over").wait_for()
    assert page.locator("img").count() == 0
    assert not visitor.violations()
    page.get_by_role("link", name="11", exact=True).click()
    page.get_by_role("list", name="Parameters").get_by_text("lr 1").wait_for()
    assert not visitor.violations()


def test_result_column_with_same_value_in_all_rows_is_shown_once_outside_table(visit: Visit, lab: Replicas) -> None:
    [array] = lab.head.submit({"shell": "echo score=$n acc=1", "array": {"names": ["n"], "items": [["1"], ["2"]]}})
    page = visit(f"/task/{array}").page
    page.get_by_text("In all rows: acc=1").wait_for()
    assert [page.get_by_role("columnheader", name=name).count() for name in ("score", "acc")] == [1, 0]


def test_only_unfinished_tasks_are_refetched(visit: Visit, lab: Replicas, tmp_path: Path) -> None:
    script = f"""
        test $n = 1 -a ! -e {tmp_path}/fixed && exit 1
        while test $n = 3 -a ! -e {tmp_path}/go; do sleep 0.1; done
        echo '{{"loss": '$n'.125}}'"""
    [array] = lab.head.submit({"shell": script, "array": {"names": ["n"], "items": [["1"], ["2"], ["3"]]}})
    page = visit(f"/task/{array}").page
    page.get_by_text("2 of 3 finished").wait_for()
    page.locator(".rows[aria-busy=false]").get_by_role("cell", name="2.125").wait_for()
    page.get_by_role("cell", name="failed").wait_for()
    queries: list[str] = []
    page.on("request", lambda request: queries.append(request.url.partition("/results?")[2]))
    (tmp_path / "go").touch()
    page.get_by_role("cell", name="3.125").wait_for()
    assert set(queries) - {""} == {"numbers=3-3"}

    (tmp_path / "fixed").touch()
    page.get_by_role("button", name="retry 1 failed").click()
    page.get_by_role("button", name="retry 1 task").click()
    page.get_by_role("cell", name="1.125").wait_for()
    page.get_by_role("link", name="3 succeeded").wait_for()
    page.get_by_role("button", name="retry 1 failed").wait_for(state="detached")


def test_cancel_the_rest_button_also_cancels_unstarted_sweep_tasks(visit: Visit, lab: Replicas) -> None:
    [array] = lab.head.submit({"argv": ["sleep", "600"], "array": {"numbers": "1-300", "max_concurrent": 1}})
    page = visit(f"/task/{array}").page
    page.get_by_text("No task has succeeded yet").wait_for()
    page.get_by_role("button", name="cancel the rest").click()
    page.get_by_role("button", name="cancel 300 tasks").click()
    page.get_by_role("link", name="300 cancelled").wait_for()
    page.locator(".map .w").wait_for(state="detached")
    assert page.get_by_role("button", name="cancel the rest").count() == 0


def test_sweep_page_shows_python_project_input_data_and_resume_option(open_sweep: Visit) -> None:
    page = open_sweep("12").page
    page.get_by_text("reads images").wait_for()
    page.get_by_role("link", name="details").click()
    page.get_by_text("starts in its root, 31 packages, Python 3.12").wait_for()
    page.get_by_text("each attempt starts with the previous attempt's files").wait_for()


def test_plot_picks_default_axes_and_persists_choices(open_sweep: Visit) -> None:
    page = open_sweep("300").page
    page.get_by_role("img", name="loss over lr, 207 points").wait_for()
    assert page.get_by_label("log x axis").is_checked()
    assert not page.get_by_label("log y axis").is_checked()
    assert page.get_by_label("color").input_value() == "batch"
    page.get_by_label("y axis", exact=True).select_option("accuracy")
    page.reload()
    page.get_by_role("img", name="accuracy over lr").wait_for()

    open_sweep("texts")
    assert not page.get_by_label("log x axis").is_checked()
    page.get_by_label("x axis", exact=True).select_option("codec")
    page.get_by_role("img", name="ratio over codec").wait_for()
    assert page.locator(".plot .x").all_text_contents() == ["gzip", "brotli", "zstd", "xz"]

    visitor = open_sweep("plain")
    page.get_by_role("img", name="time over task").wait_for()
    assert not visitor.violations()


def test_plot_point_has_tooltip_and_opens_its_task(open_sweep: Visit) -> None:
    page = open_sweep("12").page
    line = page.locator(".plot .line.series3").bounding_box()  # The line starts at its lowest point.
    page.mouse.move(line["x"], line["y"] + line["height"])
    page.get_by_text("lr=0.001 seed=4: loss 0.175636").wait_for()
    page.mouse.click(line["x"], line["y"] + line["height"])
    page.get_by_role("heading", name="#12").wait_for()


def test_failure_summary_matches_cli(open_sweep: Visit) -> None:
    for name in ("12", "300", "plain"):
        results = [
            decode_result(json.dumps({"id": "", **array_task}).encode()) for array_task in SWEEPS[name].array_tasks
        ]
        page = open_sweep(name).page
        assert page.locator(".reasons li").all_inner_texts() == failure_lines(results, 3)


def test_sweep_page_shows_remaining_time_estimated_by_daemon(open_sweep: Visit) -> None:
    open_sweep("300").page.get_by_text("about 17 min left").wait_for()


def test_large_table_renders_only_visible_rows(open_sweep: Visit) -> None:
    page = open_sweep("100000").page
    table = page.get_by_role("region", name="Table of results")
    last = int(table.locator("a").last.inner_text())
    table.locator("a").last.focus()
    table.get_by_role("link", name=str(last + 1), exact=True).wait_for()
    page.keyboard.press("j")
    assert page.locator(":focus").inner_text() == str(last + 1)
    table.press("End")
    table.get_by_role("link", name="100000").wait_for()
    assert page.locator("tbody tr").count() < 100
    assert page.locator("table").get_attribute("aria-rowcount") == "100001"
    assert page.evaluate("document.querySelector('.plot').outerHTML.length") < 500_000
