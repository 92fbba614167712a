"""`make bench NAME=dashboard`: dashboard pages with millions of tasks, and long-lived tabs."""

import shutil
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

from playwright.sync_api import sync_playwright

from bench import client, figures
from bench.figures import Figure, time_call
from bench.run import HANDLERS, NOOP, cpu_s
from tests.dashboard.conftest import Visitor, dashboard
from tests.support.cluster import Daemon, cluster

PAGES = 50
WATCHED_S = 30.0
COUNT_RESPONSES = """(seconds) => performance.getEntriesByType("resource")
    .filter((it) => it.responseStatus === 200 && it.startTime > performance.now() - 1000 * seconds).length"""


@contextmanager
def browser() -> Iterator[Any]:
    with (
        sync_playwright() as playwright,
        closing(playwright.chromium.launch(executable_path=shutil.which("chromium"))) as chromium,
    ):
        yield chromium


def busy_percent(head: Daemon) -> float:
    """Return the leader's CPU usage while one task per second runs, so that pages have updates to show."""
    before = cpu_s(head)
    for _ in range(int(WATCHED_S)):
        head.submit(NOOP)
        time.sleep(1)
    return 100 * (cpu_s(head) - before) / WATCHED_S


def millions(directory: Path, scale: float) -> Iterator[Figure]:
    """Measure pages with a million queued, a million finished and 1,000 failed tasks."""
    with cluster(directory, 2, env=HANDLERS) as lab, browser() as chromium, dashboard(lab.head) as address:
        head, context = lab.head, chromium.new_context()
        visitor = Visitor(context.new_page(), address)
        page = visitor.page
        page.goto("about:blank")
        failed = head.submit(*[{"shell": "echo no licence >&2; exit 3", "name": "solve"}] * 1000)
        head.wait(failed)
        client.throughput(head, NOOP, int(1e6 * scale))
        client.fill_paused_queue(head, NOOP, int(1e6 * scale))
        routes = {
            "/": "no licence", "/tasks": "noop", "/tasks?state=failed": "solve", "/nodes": "worker1",
            f"/task/{failed[0]}": "no licence",
        }  # fmt: skip
        for route, text in routes.items():
            took_s = time_call(page.goto, f"{visitor.address}#{route}")
            took_s += time_call(page.get_by_text(text).first.wait_for)
            yield Figure(f"page {route[:20]} is usable", took_s, "s")
            page.goto("about:blank")
        baseline = busy_percent(head)
        for route in ("/", "/tasks"):
            with ExitStack() as stack:
                for _ in range(PAGES):
                    other = stack.enter_context(chromium.new_context(storage_state=context.storage_state()))
                    # The page polls as usual but does not render: one machine cannot render this many pages.
                    other_page = Visitor(other.new_page(), f"{visitor.address}#{route}").page
                    other_page.evaluate("requestAnimationFrame = () => 1; document.body.style.display = 'none'")
                yield Figure(f"CPU of the leader, {PAGES} pages {route}", busy_percent(head), "%", baseline, "no page")
                yield Figure("  responses to one of them", other_page.evaluate(COUNT_RESPONSES, WATCHED_S), "")


def heap_mib(page: Any) -> float:
    """Return a page's JavaScript and DOM heap size after garbage collection."""
    session = page.context.new_cdp_session(page)
    session.send("HeapProfiler.collectGarbage")
    used = session.send("Runtime.getHeapUsage")
    session.detach()
    return float(used["usedSize"] + used.get("embedderHeapUsedSize", 0)) / 2**20


def tabs(directory: Path, scale: float) -> Iterator[Figure]:
    """Measure open tabs over ten minutes at 1,000 tasks per second, while one task writes 1 GiB."""
    length_s, warm_s = int(600 * scale), 45
    line = "a line of output that is as long as such lines usually are"
    script = f"for n in $(seq {length_s}); do yes {line} $n | head -c {2**30 // 601}; sleep 1; done; echo; echo done."
    with cluster(directory, 2, env=HANDLERS) as lab, browser() as chromium, dashboard(lab.head) as address:
        context = chromium.new_context()
        [task] = lab.head.submit({"shell": script, "name": "talker"})
        first = Visitor(context.new_page(), address)
        visitors = {"overview": first}
        for name, route in (("tasks", "/tasks"), ("output", f"/task/{task}")):
            visitors[name] = Visitor(context.new_page(), f"{first.address}#{route}")

        def load(duration_s: int) -> None:
            started_at = time.monotonic()
            for second in range(1, duration_s + 1):
                lab.head.submit(*[NOOP] * 1000)
                first.page.wait_for_timeout(max(0, started_at + second - time.monotonic()) * 1e3)

        load(warm_s)
        before = {name: heap_mib(visitor.page) for name, visitor in visitors.items()}
        load(length_s)
        visitors["output"].page.get_by_text("done.").wait_for(timeout=120_000)
        for name, visitor in visitors.items():
            yield Figure(f"heap of the page {name}", heap_mib(visitor.page), "MiB", before[name], "at the start")
            took_s = time_call(visitor.page.evaluate, "new Promise(requestAnimationFrame)")
            yield Figure("  its next frame", took_s * 1e3, "ms")
            assert not visitor.errors, visitor.errors


if __name__ == "__main__":
    figures.main("dashboard", __doc__, [millions, tabs])
