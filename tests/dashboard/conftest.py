"""The dashboard in a real browser: Debian's chromium, driven by Playwright. `make test-web` runs these tests."""

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.support.cluster import Daemon, free_port
from tests.support.replicas import Replicas, replicas

AXE = Path(__file__).resolve().parents[2] / "packaging/web/node_modules/axe-core/axe.min.js"
# The page renders on the animation frame after each change. Delaying frames makes a test that forgets to wait for one
# fail every time, not only on a busy machine.
DELAY_FRAMES = """{
  const onFrame = requestAnimationFrame;
  window.requestAnimationFrame = (draw) => setTimeout(() => onFrame(draw), 100);
}"""
OPEN_AND_DRAW = """async (place) => {
  if (location.hash === `#${place}`) return;
  location.hash = place;
  await new Promise((done) => addEventListener("hashchange", done, { once: true }));
  await new Promise(requestAnimationFrame);
}"""
START_MS = 15_000  # Allows for the browser's first page load on a busy machine.


class Visitor:
    """A browser page that records its errors."""

    has_delayed_frames = False  # True in tests, False for benchmarks and screenshots

    def __init__(self, page: Any, address: str) -> None:
        self.page = page
        self.address = address.partition("#")[0]
        self.errors: list[str] = []
        page.on("console", self._on_console)
        page.on("pageerror", lambda error: self.errors.append(f"exception: {error}"))
        page.on("response", lambda it: self.errors.append(f"{it.status} {it.url}") if it.status > 399 else None)
        page.on("request", self._on_request)
        page.set_default_timeout(START_MS)
        if self.has_delayed_frames:
            page.add_init_script(DELAY_FRAMES)
        page.goto(address)
        page.get_by_role("status").filter(has_text=re.compile("healthy|stuck|degraded")).wait_for()

    def _on_console(self, message: Any) -> None:
        if message.type in {"error", "warning"}:
            self.errors.append(f"console: {message.text}")

    def _on_request(self, request: Any) -> None:
        if not request.url.startswith((self.address, "data:", "blob:")):
            self.errors.append(f"another host: {request.url}")

    def go(self, route: str) -> None:
        """Navigate to a route (the URL fragment) and wait until it has rendered."""
        self.page.evaluate(OPEN_AND_DRAW, route)

    def violations(self) -> list[str]:
        """Return accessibility violations found by axe-core, plus any horizontal overflow."""
        self.page.evaluate(AXE.read_text())
        found = self.page.evaluate("axe.run().then(({ violations }) => violations)")
        violations = [
            f"{it['id']}: {node['html'][:120]} {node['failureSummary']}" for it in found for node in it["nodes"]
        ]
        overflow = self.page.evaluate("document.documentElement.scrollWidth - innerWidth")
        return violations if overflow <= 0 else [*violations, f"{overflow} pixels too wide"]


@pytest.fixture(scope="package")
def browser() -> Iterator[Any]:
    """Headless Chromium."""
    program = os.environ.get("CHROMIUM") or shutil.which("chromium") or shutil.which("google-chrome")
    if program is None:
        pytest.skip("chromium is missing: apt install chromium")
    playwright = pytest.importorskip("playwright.sync_api", reason="playwright is missing: pip install -e '.[web]'")
    if not AXE.exists():
        pytest.skip("axe-core is missing: make test-web installs it")
    Visitor.has_delayed_frames = True
    with playwright.sync_playwright() as started:
        opened = started.chromium.launch(executable_path=program)  # Playwright itself adds --no-sandbox.
        yield opened
        opened.close()


@pytest.fixture(scope="package")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Replicas]:
    """Two schedulers and two workers."""
    with replicas(tmp_path_factory.mktemp("lab"), 2, 2) as cluster:
        yield cluster


@contextmanager
def dashboard(daemon: Daemon) -> Iterator[str]:
    """Run `taskd dashboard` against a daemon and yield the URL that it prints."""
    command = [sys.executable, "-m", "taskd", "dashboard", "--no-open", "--socket", str(daemon.socket)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as process:
        assert process.stdout is not None
        try:
            yield process.stdout.readline().strip()
        finally:
            process.terminate()


@contextmanager
def fake_dashboard(*options: str) -> Iterator[str]:
    """Serve a fake cluster and yield its dashboard URL."""
    port = free_port()
    command = [sys.executable, "-u", "-m", "tests.dashboard.fake_cluster", "--port", str(port), *options]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        try:
            process.stdout.readline()  # Wait until it is serving.
            yield f"http://127.0.0.1:{port}/"
        finally:
            process.terminate()


@contextmanager
def signed_in(browser: Any, daemon: Daemon) -> Iterator[tuple[str, Any]]:
    """Yield a dashboard URL and the browser's storage state after signing in."""
    with dashboard(daemon) as address:
        context = browser.new_context()
        Visitor(context.new_page(), address)
        storage_state = context.storage_state()
        context.close()
        yield address.partition("#")[0], storage_state


@pytest.fixture(scope="package")
def session(browser: Any, lab: Replicas) -> Iterator[tuple[str, Any]]:
    with signed_in(browser, lab.workers[0]) as opened:
        yield opened


@pytest.fixture
def visit(browser: Any, session: tuple[str, Any]) -> Iterator[Callable[..., Visitor]]:
    """Yield a function that opens the dashboard with browser context options. Any page error fails the test."""
    address, storage_state = session
    visitors: list[Visitor] = []

    def open_page(route: str = "/", width: int = 1280, **options: Any) -> Visitor:
        size = {"width": width, "height": 800}
        context = browser.new_context(viewport=size, storage_state=storage_state, **options)
        visitors.append(Visitor(context.new_page(), f"{address}#{route}"))
        return visitors[-1]

    yield open_page
    for visitor in visitors:
        visitor.page.context.close()
    assert not [error for visitor in visitors for error in visitor.errors]
