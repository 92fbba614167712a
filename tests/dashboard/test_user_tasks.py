"""Tests for a user's view of their own tasks: sweeps on the overview, and a task's files."""

import hashlib
import json
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.dashboard.conftest import Visitor
from tests.support.replicas import Replicas

pytestmark = pytest.mark.browser
Visit = Callable[..., Visitor]
SCRIPT = "<script>localStorage.owned = 1</script>"
TEXTS = {
    "page.html": SCRIPT,
    "plot.svg": f'<svg xmlns="http://www.w3.org/2000/svg" width="9" height="9" onload="alert(1)">{SCRIPT}</svg>',
    "not-a-picture.png": SCRIPT,
    "two\nlines\u202e.txt": "text",
    "<img src=x onerror=alert(1)>": "",
    "deep/er/name": "x" * 513,
}
WRITE = f"""
import hashlib, json, os, pathlib
os.makedirs("deep/er")
for name, text in json.loads({json.dumps(TEXTS)!r}).items():
    pathlib.Path(name).write_text(text)
pathlib.Path("model.bin").write_bytes(model := os.urandom(3_000_001))
print(hashlib.sha256(model).hexdigest())
"""


@pytest.fixture(scope="module")
def with_files(lab: Replicas) -> str:
    ids = lab.head.submit({"argv": [sys.executable, "-c", WRITE], "fetch": ["*"]})
    assert lab.head.wait(ids)[ids[0]]["state"] == "succeeded"
    return ids[0]


def test_downloaded_files_match_task_output(visit: Visit, lab: Replicas, with_files: str) -> None:
    page = visit(f"/task/{with_files}").page

    def downloaded(name: str) -> bytes:
        with page.expect_download() as download:
            page.get_by_role("button", name=f"download {name}").click()
        assert download.value.suggested_filename.isprintable()
        return Path(download.value.path()).read_bytes()

    for name, text in TEXTS.items():
        assert downloaded(name.replace("\n", "\\n").replace("\u202e", "\\u{202e}")) == text.encode()
    (attempt,) = lab.head.ok("GET", f"/v1/tasks/{with_files}")["attempts"]
    assert hashlib.sha256(downloaded("model.bin")).hexdigest() == attempt["stdout_tail"].strip()


@pytest.mark.parametrize(("scheme", "width"), [("light", 390), ("dark", 1280)])
def test_task_files_cannot_execute_scripts(visit: Visit, with_files: str, scheme: str, width: int) -> None:
    visitor = visit(f"/task/{with_files}", width=width, color_scheme=scheme)
    page = visitor.page
    page.on("dialog", lambda dialog: visitor.errors.append(f"dialog: {dialog.message}"))
    page.get_by_role("figure", name="not-a-picture.png").wait_for()
    page.get_by_role("button", name="show plot.svg").click()
    picture = page.get_by_role("figure", name="plot.svg").locator("img")
    assert picture.evaluate("async (it) => (await it.decode(), it.naturalWidth)") == 9
    assert (page.locator("img").count(), visitor.violations()) == (2, [])

    other = page.context.new_page()
    other.on("dialog", lambda dialog: dialog.dismiss())
    other.goto(picture.get_attribute("src"))
    assert other.goto(f"{visitor.address}files/{with_files}/0").status == 401
    assert page.evaluate("localStorage.owned") is None


def test_task_page_lists_result_files_of_small_archive(visit: Visit, lab: Replicas) -> None:
    (task,) = lab.head.submit({"shell": "sleep 1; echo 1 >a.txt", "fetch": ["a.txt"]})
    visit(f"/task/{task}").page.get_by_role("button", name="download a.txt").wait_for()


def test_files_left_on_worker_are_listed_until_task_is_cleaned(visit: Visit, lab: Replicas) -> None:
    (task,) = lab.head.submit({"shell": "seq 9000 >model.pt; echo >'<b>.log'; echo >a.txt", "fetch": ["a.txt"]})
    lab.head.wait([task])
    visitor = visit(f"/task/{task}")
    leftover = visitor.page.get_by_role("region", name="Leftover files")
    leftover.wait_for()
    assert set(leftover.locator("li > :first-child").all_inner_texts()) == {"model.pt", "<b>.log"}
    assert visitor.violations() == []
    lab.head.ok("POST", "/v1/tasks/clean", {"ids": [task]})
    visitor.page.reload()
    visitor.page.get_by_text("no longer has").wait_for()


def test_sweep_and_its_retry_share_one_row(visit: Visit, lab: Replicas, tmp_path: Path) -> None:
    grid = {"name": "fixed", "shell": f"test $TASKD_INDEX != 2 -o -e {tmp_path}/go", "array": {"numbers": "1-3"}}
    ids = lab.head.submit(grid, {"name": "taskd node add", "argv": ["true"]})
    lab.head.wait(ids)
    visitor = visit()
    rows = visitor.page.get_by_role("region", name="Your tasks").get_by_role("listitem").filter(has_text="fixed")
    rows.get_by_text("2 of 3 succeeded, 1 failed").wait_for()
    (tmp_path / "go").touch()
    lab.head.ok("POST", f"/v1/tasks/{ids[0]}/retry")
    rows.get_by_text("3 of 3 succeeded").wait_for()
    assert (rows.count(), visitor.violations()) == (1, [])
    visitor.go("/tasks")
    rows = visitor.page.get_by_role("row").filter(has_text="fixed")
    rows.get_by_text("3 of 3 succeeded").wait_for()
    assert (rows.count(), visitor.page.get_by_text("taskd node add").count()) == (1, 0)
