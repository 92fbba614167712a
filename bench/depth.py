"""`make bench NAME=depth`: the cost of a long queue in memory, throughput and restart time.

One scheduler runs with its defaults, fsync and TLS on. For each depth, that many no-op tasks are queued while no worker
is connected. The scheduler's memory is read, and it is killed and restarted. Then two workers process tasks while a
client keeps the depth constant. Runs alternate with a second scheduler that has the shortest queue, because the
machine's speed varies from second to second.

Prints a table, writes the figures as JSON, and plots throughput and memory.
"""

import argparse
import json
import os
import platform
import sys
import tempfile
import time
from contextlib import closing, nullcontext
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.table import Table

from bench.ceilings import median, sqlite_rows_per_s
from bench.client import Client, batch_of
from bench.run import HANDLERS, NOOP
from tests.support.cluster import LOOPBACK, Cluster, Daemon, eventually, free_port

RESULTS = Path(__file__).parent / "results" / "depth.json"
PLOT = RESULTS.with_suffix(".svg")
BATCH = 2000
WARM_S = 1.0
MEASURE_S = 3.0
POLL_S = 0.005
ROUNDS = 7  # The median is reported.
DEPTHS = (10_000, 100_000, 1_000_000, 5_000_000)
TIMEOUT_S = 600.0
console = Console(file=sys.stdout)
Figures = dict[str, float]


def rss_bytes(daemon: Daemon) -> int:
    """Return a daemon's resident memory, excluding its children."""
    assert daemon.process is not None
    status = Path(f"/proc/{daemon.process.pid}/status").read_text()
    (line,) = (line for line in status.splitlines() if line.startswith("VmRSS:"))
    return int(line.split()[1]) << 10


def count_unfinished(head: Daemon) -> int:
    counts: dict[str, int] = head.ok("GET", "/v1/cluster")["tasks"]
    return sum(counts.values())


def has_leader(head: Daemon) -> bool:
    try:
        view: dict[str, Any] = head.ok("GET", "/v1/cluster?own=1")
    except OSError:
        return False
    return bool(view["leader"])


def fill(head: Daemon, count: int) -> float:
    """Queue `count` tasks, and return the submission rate per second."""
    client = Client(head.socket)
    body = batch_of(NOOP, BATCH)
    started_at = time.perf_counter()
    for _ in range(count // BATCH):
        client.post("/v1/tasks", body)
    client.close()
    return count / (time.perf_counter() - started_at)


def completions_per_s(head: Daemon, depth: int, seconds: float) -> float:
    """Return completed tasks per second while refilling the queue to a constant depth."""
    client = Client(head.socket)
    body = batch_of(NOOP, BATCH)
    submitted = 0
    before = remaining = count_unfinished(head)
    started_at = time.perf_counter()
    while time.perf_counter() < started_at + seconds:
        if remaining + BATCH <= depth:
            client.post("/v1/tasks", body)
            submitted += BATCH
        else:
            time.sleep(POLL_S)
        remaining = count_unfinished(head)
    took_s = time.perf_counter() - started_at
    client.close()
    return (before + submitted - remaining) / took_s


class Queue:
    """A scheduler with `depth` queued tasks, and two workers that are drained except during measurements."""

    def __init__(self, directory: Path, depth: int) -> None:
        directory.mkdir(parents=True)
        self.depth = depth
        self.figures: Figures = {"rows into SQLite /s": sqlite_rows_per_s(directory)}
        self._cluster = Cluster(directory)
        try:
            self._set_up()
        except BaseException:
            self.close()
            raise

    def _set_up(self) -> None:
        port = free_port()
        lab = self._cluster
        lab.env = {**LOOPBACK, "TASKD_NETWORK_MDNS": "false", **HANDLERS, "TASKD_WORKER_SLOTS": "1"}
        self.head = head = lab.add("scheduler", "scheduler", "--node-id", "1", "--listen", f"127.0.0.1:{port}")
        head.start()
        fill(head, BATCH)
        empty = rss_bytes(head)
        self.figures["submissions /s"] = fill(head, self.depth - BATCH)
        full = rss_bytes(head)
        head.kill()
        started_at = time.perf_counter()
        head.start(wait=False)
        eventually(lambda: has_leader(head), TIMEOUT_S)
        self.figures |= {
            "restart to leading s": time.perf_counter() - started_at,
            "RSS MiB, queued": full / 2**20,
            "RSS MiB, after a restart": rss_bytes(head) / 2**20,
            "bytes per queued task": (full - empty) / self.depth,
        }
        assert count_unfinished(head) == self.depth
        for number in (2, 3):
            lab.add(f"worker{number}", "worker", "--join", f"127.0.0.1:{port}").start(wait=False)
        lab.wait_for_workers(2)
        self._apply_to_workers("drain")

    def _apply_to_workers(self, action: str) -> None:
        for node in self.head.ok("GET", "/v1/nodes")["nodes"]:
            if "worker" in node["roles"]:
                self.head.ok("POST", f"/v1/nodes/{node['node_id']}/{action}")

    def measure_throughput(self) -> float:
        """Resume the workers, measure completed tasks per second, and drain them again."""
        self._apply_to_workers("resume")
        completions_per_s(self.head, self.depth, WARM_S)
        rate = completions_per_s(self.head, self.depth, MEASURE_S)
        self._apply_to_workers("drain")
        return rate

    def close(self) -> None:
        self._cluster.close()


def compare(queue: Queue, shortest: Queue, rounds: int) -> Figures:
    """Return the figures of `queue`, with its throughput relative to `shortest` (which may be the same queue)."""
    rates: list[tuple[float, float]] = []
    for _ in range(rounds):
        baseline = shortest.measure_throughput()
        rates.append((queue.measure_throughput() if queue is not shortest else baseline, baseline))
    return {
        **queue.figures,
        "completed /s": median([rate for rate, _ in rates]),
        "% of the shortest queue's rate": median([100 * rate / baseline for rate, baseline in rates]),
        "RSS MiB, working": rss_bytes(queue.head) / 2**20,
    }


def plot(figures: dict[int, Figures], path: Path) -> None:
    """Plot throughput and memory against queue depth."""
    import matplotlib.pyplot as plt  # noqa: PLC0415 - nothing else needs it

    path.parent.mkdir(parents=True, exist_ok=True)
    depths = sorted(figures)
    _, rate = plt.subplots(figsize=(7, 4))
    rate.plot(depths, [figures[depth]["completed /s"] for depth in depths], "o-", label="completed /s")
    rate.set(xscale="log", xlabel="tasks queued", ylabel="tasks /s", ylim=(0, None))
    memory = rate.twinx()
    memory.plot(depths, [figures[depth]["RSS MiB, queued"] for depth in depths], "s--", color="C1", label="RSS MiB")
    memory.set(ylabel="RSS MiB of the scheduler", ylim=(0, None))
    rate.figure.legend(loc="lower right")
    rate.figure.tight_layout()
    rate.figure.savefig(path)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--depths", type=int, nargs="*", default=DEPTHS, help=f"tasks queued (default {DEPTHS})")
    parser.add_argument("--turns", type=int, default=ROUNDS, help=f"rounds per depth (default {ROUNDS})")
    parser.add_argument("--json", type=Path, default=RESULTS, help=f"output file for the results (default {RESULTS})")
    parser.add_argument("--plot", type=Path, default=PLOT, help=f"a file for a plot: PNG or SVG (default {PLOT})")
    parser.add_argument("--directory", type=Path, help="where the daemons keep their state (default: a temporary one)")
    options = parser.parse_args()
    figures: dict[int, Figures] = {}
    with (
        tempfile.TemporaryDirectory(prefix="taskd-bench-", dir=options.directory) as directory,
        closing(Queue(Path(directory) / "shortest", min(options.depths))) as shortest,
    ):
        for depth in options.depths:
            is_shortest = depth == shortest.depth
            with nullcontext(shortest) if is_shortest else closing(Queue(Path(directory) / str(depth), depth)) as queue:
                figures[depth] = compare(queue, shortest, options.turns)
            print(f"{depth:,} queued: {figures[depth]['completed /s']:,.0f} /s", file=sys.stderr)
    table = Table(title=f"Long queues on {os.cpu_count()} CPUs, Python {platform.python_version()}")
    table.add_column("queued")
    for depth in figures:
        table.add_column(f"{depth:,}", justify="right")
    for name in next(iter(figures.values())):
        values = (depth_figures[name] for depth_figures in figures.values())
        table.add_row(name, *(f"{value:,.0f}" if value >= 100 else f"{value:,.2f}" for value in values))
    console.print(table)
    options.json.parent.mkdir(parents=True, exist_ok=True)
    options.json.write_text(json.dumps(figures, indent=2) + "\n")
    plot(figures, options.plot)


if __name__ == "__main__":
    main()
