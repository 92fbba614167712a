"""`make bench NAME=curves`: the latency from a printed line to the browser, and a task page with 1 GB of output."""

import shutil
import statistics
import sys
import tempfile
import time
from pathlib import Path

from playwright.sync_api import sync_playwright

from tests.dashboard.conftest import Visitor, dashboard
from tests.support.cluster import Daemon, cluster, eventually

TASKS = 50
SAMPLES = 200
# Prints 2,000 steps immediately, then ten per second. `clock` is the time of printing.
TRAINING = """
import itertools, random, time
for step in itertools.count():
    loss = 1 / (step + 9) + random.random() / 99
    print(f"step={step} loss={loss:.4f} acc={random.random():.3f} clock={time.time() - %f:.2f}")
    time.sleep(0.1 * (step > 2000))
"""
# Records the oldest clock across all chart lines on every redraw.
WATCH_CHARTS = """async () => {
  const { prototype } = (await import("/sweep/charts.js")).Charts;
  const { view } = prototype;
  prototype.view = function (...given) {
    window.oldestLine = Math.min(...[...this.curves.tasks.values()].map((task) => task.curves.clock?.y.at(-1)));
    return view.apply(this, given);
  };
}"""
OLDEST_CLOCKS = """() => {
  const cells = [...document.querySelectorAll(".results tbody tr")].map((row) => row.querySelectorAll(".printed")[3]);
  return [window.oldestLine, Math.min(...cells.map((cell) => parseFloat(cell.textContent))), Date.now() / 1000];
}"""
FLOOD = """awk 'BEGIN { for (i = 0; i < 1e7; i++) printf "step=%08d loss=%.5f %72s\\n", i, rand(), "." }'"""


def measure_delay(head: Daemon, visitor: Visitor) -> None:
    start_s = time.time()
    (sweep,) = head.submit({"argv": [sys.executable, "-c", TRAINING % start_s], "array": {"numbers": f"1-{TASKS}"}})
    eventually(lambda: head.ok("GET", f"/v1/tasks/{sweep}.{TASKS}")["metrics"].get("step", 0) > 2050, 120)
    visitor.go(f"/task/{sweep}")
    visitor.page.get_by_role("img", name=f"clock over step, {TASKS} lines").wait_for()
    visitor.page.evaluate(WATCH_CHARTS)
    visitor.page.wait_for_timeout(8000)
    ages_s: dict[str, list[float]] = {"curves": [], "table": []}
    for _ in range(SAMPLES):
        line_s, row_s, now_utc = visitor.page.evaluate(OLDEST_CLOCKS)
        ages_s["curves"].append(now_utc - start_s - line_s)
        ages_s["table"].append(now_utc - start_s - row_s)
        visitor.page.wait_for_timeout(100)
    for part, ages in ages_s.items():
        print(
            f"{part}: the slowest of {TASKS} tasks is {statistics.median(ages):.1f} s behind, at most {max(ages):.1f} s"
        )
    visitor.go("/")
    head.ok("POST", f"/v1/tasks/{sweep}/cancel")
    head.wait([sweep])


def measure_long_output(daemons: list[Daemon], visitor: Visitor) -> None:
    (task,) = daemons[0].submit({"shell": FLOOD})
    daemons[0].wait([task], 300)
    started_at = time.monotonic()
    visitor.go(f"/task/{task}")
    visitor.page.locator("main > pre div").first.wait_for()
    print(f"1 GB: output after {time.monotonic() - started_at:.1f} s")
    visitor.page.locator(".charts figure").wait_for()
    print(f"1 GB: first curve after {time.monotonic() - started_at:.1f} s")
    slowest_s = 0.0
    while "to go" in visitor.page.locator(".curves .tools").inner_text():
        for daemon in daemons:
            requested_at = time.monotonic()
            daemon.is_ready()
            slowest_s = max(slowest_s, time.monotonic() - requested_at)
        visitor.page.wait_for_timeout(200)
    print(f"1 GB: all read after {time.monotonic() - started_at:.0f} s; slowest daemon response {slowest_s:.3f} s")


def main() -> None:
    settings = {"TASKD_WORKER_SLOTS": str(TASKS // 2)}
    with (
        tempfile.TemporaryDirectory() as home,
        cluster(Path(home), 2, env=settings) as lab,
        dashboard(lab.head) as address,
        sync_playwright() as playwright,
    ):
        visitor = Visitor(playwright.chromium.launch(executable_path=shutil.which("chromium")).new_page(), address)
        measure_delay(lab.head, visitor)
        measure_long_output(lab.daemons, visitor)


if __name__ == "__main__":
    main()
