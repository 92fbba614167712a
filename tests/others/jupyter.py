"""A real JupyterLab runs as a task, and a real browser runs a cell through the forwarded port."""

import os
import shutil
import sys
from pathlib import Path

import pytest

from tests.support.forwarding_ports import forwarded
from tests.support.replicas import replicas

playwright = pytest.importorskip("playwright.sync_api")
pytestmark = pytest.mark.skipif(not shutil.which("chromium"), reason="requires chromium")


def test_notebook_cell_runs_inside_the_task(tmp_path: Path) -> None:
    jupyter = [
        sys.executable,
        "-m",
        "jupyterlab",
        "--no-browser",
        "--IdentityProvider.token=secret",
        "--port",
        "{port}",
    ]
    jupyter += ["--allow-root"] if os.geteuid() == 0 else []
    with (
        replicas(tmp_path, 2, 1) as lab,
        forwarded(lab, tmp_path, "env", f"HOME={tmp_path}", *jupyter) as address,
        playwright.sync_playwright() as driver,
    ):
        page = driver.chromium.launch(executable_path=shutil.which("chromium")).new_page()
        page.set_default_timeout(60_000)
        page.goto(f"{address}lab?token=secret")
        page.locator(".jp-LauncherCard[data-category=Notebook]").first.click()
        page.get_by_text("| Idle").wait_for()
        page.locator(".jp-Cell .cm-content").click()
        page.keyboard.insert_text("import os; print('attempt', os.environ['TASKD_ATTEMPT'], 6 * 7)")
        page.keyboard.press("Shift+Enter")
        page.get_by_text("attempt 1 42").wait_for()
