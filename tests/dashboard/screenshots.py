"""Takes dashboard screenshots: those in the manual or, with --all, every page in every state for review.

The three-machine cluster uses real daemons and real sweeps. The hundred-machine cluster is fake.
"""

import argparse
import math
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from itertools import product
from pathlib import Path
from typing import Any

from playwright.sync_api import sync_playwright

from tests.dashboard.conftest import Visitor, dashboard, fake_dashboard
from tests.dashboard.fake_sweeps import SWEEPS
from tests.support.cluster import Cluster, eventually, free_port

DOCS = Path(__file__).parents[2] / "docs"
SETTLE_MS = 2500  # Page sections load one by one.
SERVICE_LOAD_S = 180  # Long enough for the sparklines to have a shape.
SERVICE_INSTANCES = (
    ("pricing", "lab1", 2),
    ("pricing", "lab2", 8),
    ("payments", "lab2", 4),
    ("payments", "lab3", 4),
    ("receipts", "lab1", 4),
    ("receipts", "lab3", 4),
)
TRAIN = """
import json, math, os, random, sys, time
rate, layers, seconds = float(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3])
if rate > 0.5 and layers > 2:
    sys.exit("ValueError: the loss is nan")
loss = 0.1 + (math.log10(rate) + 2) ** 2 / 9 + 0.3 / layers + random.random() / 30
points = " ".join(f"{10 * step},{140 - 120 * math.exp(-step / 6):.0f}" for step in range(30))
line = f'<polyline points="{points}" fill="none" stroke="navy"/>'
open("loss.svg", "w").write(f'<svg xmlns="http://www.w3.org/2000/svg" width="300" height="150">{line}</svg>')
open("model.bin", "wb").write(os.urandom(300_000))
time.sleep(seconds)
print(json.dumps({"loss": round(loss, 4)}))
"""


@contextmanager
def three_machines(directory: Path, slots: int) -> Iterator[Cluster]:
    """Start three machines. As in a real installation, lab1 runs its scheduler and worker as two daemons."""
    address = f"127.0.0.1:{free_port()}"
    env = {"TASKD_NETWORK_MDNS": "false", "TASKD_WORKER_SLOTS": str(slots), "TASKD_WORKER_TASK_USER": "self"}
    with closing(Cluster(directory)) as lab:
        lab.add("scheduler", "scheduler", "--name", "lab1", "--listen", address, env=env).start()
        for name in ("lab1", "lab2", "lab3"):
            lab.add(name, "worker", "--join", address, env=env).start()
        lab.wait_for_workers(3)
        yield lab


def start_sweeps(lab: Cluster) -> tuple[str, str]:
    """Return the IDs of a sweep that finished with failures and one that is still running."""
    (lab.directory / "train.py").write_text(TRAIN)

    def submit(name: str, rates: str, seconds: str) -> str:
        grid = ["--name", name, "--each", f"lr={rates}", "--each", "layers=2,4,8", "--send", "train.py"]
        argv = [*grid, "--fetch", "model.bin", "--fetch", "loss.svg", "--", "python3", "train.py", "{lr}", "{layers}"]
        command = [sys.executable, "-m", "taskd", "submit", "--socket", str(lab.head.socket), *argv, seconds]
        return subprocess.check_output(command, cwd=lab.directory, text=True).strip()

    finished = submit("learning-rate", "1,0.1,0.03,0.01,0.003,0.001", "0.5")
    lab.head.wait([finished, *lab.head.submit({"name": "prepare-data", "argv": ["true"]})])
    running = submit("fine-grid", ",".join(f"{step / 5000:g}" for step in range(20, 100)), "8")
    eventually(lambda: lab.head.ok("GET", f"/v1/tasks/{running}")["count"]["succeeded"] >= 30, 120)
    return finished, running


@contextmanager
def running_trainings(lab: Cluster) -> Iterator[str]:
    """Yield the ID of a sweep whose tasks have printed a few dozen epochs."""
    shutil.copy(Path(__file__).with_name("small_training.py"), lab.directory / "train.py")
    grid = ["--name", "spirals", "--each", "lr=0.2,0.03,0.005", "--each", "seed=1-2", "--send", "train.py"]
    command = [sys.executable, "-m", "taskd", "submit", "--socket", str(lab.head.socket), *grid]
    sweep = subprocess.check_output(
        [*command, "--", "python3", "train.py", "{lr}", "{seed}"], cwd=lab.directory, text=True
    ).strip()
    eventually(lambda: lab.head.ok("GET", f"/v1/tasks/{sweep}.6")["metrics"].get("epoch", 0) > 50, 120)
    yield sweep
    lab.head.ok("POST", f"/v1/tasks/{sweep}/cancel")


@contextmanager
def running_services(lab: Cluster) -> Iterator[None]:
    """The services of `make demo`, after they have handled a varying load for some minutes."""
    workers = {daemon.home.name: daemon for daemon in lab.daemons}
    with ExitStack() as stack:
        for name, machine, capacity in SERVICE_INSTANCES:
            command = [sys.executable, str(DOCS.parent / "examples/demo_service.py"), name, str(capacity)]
            env = {**os.environ, "TASKD_SOCKET": str(workers[machine].socket)}
            process = stack.enter_context(subprocess.Popen(command, env=env, stdout=subprocess.DEVNULL))
            stack.callback(process.terminate)
        chain = [
            {"name": "price", "type": "orders.price", "params": {"quantity": 2}},
            {"name": "charge", "type": "orders.charge", "after": ["@price"]},
            {"name": "receipt", "type": "orders.receipt", "params": {"order": 17}, "after": ["@charge"]},
        ]
        for second in range(SERVICE_LOAD_S):
            lab.head.submit(*chain * round(30 + 20 * math.sin(second / 20)))
            time.sleep(1)
        lab.head.submit(*chain * 400)
        yield


def capture(visitor: Visitor, route: str, path: Path, width: int, height: int) -> None:
    visitor.page.set_viewport_size({"width": width, "height": height})
    visitor.go(route)
    visitor.page.wait_for_timeout(SETTLE_MS)
    visitor.page.screenshot(path=path)


def capture_pages(visitor: Visitor, directory: Path, **routes: str) -> None:
    """Capture each page in light and dark themes, wide and narrow."""
    directory.mkdir(parents=True, exist_ok=True)
    for name, route in {"overview": "/", "tasks": "/tasks", "machines": "/nodes", **routes}.items():
        visitor.go(route)
        visitor.page.wait_for_timeout(SETTLE_MS)
        for width, scheme in product((1440, 390), ("light", "dark")):
            visitor.page.set_viewport_size({"width": width, "height": 900})
            visitor.page.emulate_media(color_scheme=scheme)
            visitor.page.wait_for_timeout(200)
            visitor.page.screenshot(path=directory / f"{name}-{width}-{scheme}.png")


def capture_for_manual(lab: Cluster, visitor: Visitor) -> None:
    with running_trainings(lab) as sweep:
        capture(visitor, f"/task/{sweep}?sort=val_loss", DOCS / "dashboard-curves.png", 1200, 745)
    finished, _ = start_sweeps(lab)
    capture(visitor, "/", DOCS / "dashboard-overview.png", 1200, 780)
    capture(visitor, f"/task/{finished}?sort=loss", DOCS / "dashboard-sweep.png", 1200, 800)


def capture_services(lab: Cluster, visitor: Visitor) -> None:
    with running_services(lab):
        capture(visitor, "/services", DOCS / "dashboard-services.png", 1200, 680)


def capture_all_states(lab: Cluster, visitor: Visitor, browser: Any, directory: Path) -> None:
    others = {name: f"/{name}" for name in ("services", "queues", "schedules", "usage")}
    capture_pages(visitor, directory / "3-idle", **others)
    with running_trainings(lab) as sweep:
        capture_pages(visitor, directory / "3-training", sweep=f"/task/{sweep}", task=f"/task/{sweep}.3")
    finished, _ = start_sweeps(lab)
    pages = {
        "sweep": f"/task/{finished}",
        "task": f"/task/{finished}.10",
        "details": f"/task/{finished}.10?tab=details",
    }
    capture_pages(visitor, directory / "3-busy", **pages, **others)
    lab.daemons[-1].kill()
    (stuck,) = lab.head.submit({"argv": ["true"], "gpus": 1})
    eventually(lambda: lab.head.ok("GET", "/v1/cluster")["problems"], 120)
    capture_pages(visitor, directory / "3-broken", stuck=f"/task/{stuck}")
    for state, options in {"idle": ["--idle"], "busy": [], "broken": ["--unhealthy"]}.items():
        with fake_dashboard("--nodes", "100", *options) as address:
            sweep = f"/task/{SWEEPS['300'].id}"
            capture_pages(Visitor(browser.new_page(), address), directory / f"100-{state}", sweep=sweep)


@contextmanager
def visited_cluster(browser: Any, slots: int) -> Iterator[tuple[Cluster, Visitor]]:
    with (
        tempfile.TemporaryDirectory() as home,
        three_machines(Path(home), slots) as lab,
        dashboard(lab.head) as address,
    ):
        visitor = Visitor(browser.new_page(), address)
        yield lab, visitor
        print(*visitor.errors, sep="\n")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--all", type=Path, metavar="DIRECTORY", help="capture every page in every state into DIRECTORY"
    )
    directory = parser.parse_args().all
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"))
        with visited_cluster(browser, slots=2) as (lab, visitor):
            if directory is not None:
                capture_all_states(lab, visitor, browser, directory)
                return
            capture_for_manual(lab, visitor)
        with visited_cluster(browser, slots=16) as (lab, visitor):
            capture_services(lab, visitor)


if __name__ == "__main__":
    main()
