"""`make bench NAME=scale`: one leader with many workers: idle cost, throughput, and fan-out efficiency for short tasks.

The workers are simulated by bench/workers.py in one or a few processes on the same machine, so they compete with the
leader for CPU.
"""

import argparse
import json
import os
import platform
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from rich.console import Console
from rich.table import Table

from bench.ceilings import median, percentile
from bench.client import latencies_s, throughput
from bench.depth import rss_bytes
from bench.run import cpu_s
from tests.support.cluster import Cluster, free_port

RESULTS = Path(__file__).parent / "results" / "scale.json"
COUNTS = (10, 100, 1000)
TASK = {"argv": ["true"]}
JOIN_TIMEOUT_S = 300.0  # A thousand workers take half a minute on a slow machine.
IDLE_S = 10.0
WARMUP_TASKS = 5_000
FAN_OUT_WORKERS = 200
FAN_OUT_PROCESSES = 2
FAN_OUT_TASKS_S = (0.01, 0.02, 0.04)  # So that the leader's throughput permits the ideal for at least one of them.
console = Console(file=sys.stdout)
Figures = dict[str, float]


@contextmanager
def simulated_fleet(
    directory: Path, count: int, slots: int, task_s: float, processes: int = 1, result: str = ""
) -> Iterator[Cluster]:
    """Yield a cluster with a leader and `count` simulated workers, spread over `processes` processes."""
    lab = Cluster(directory)
    port = free_port()
    started: list[subprocess.Popen[bytes]] = []
    try:
        lab.add("head", "scheduler", "--listen", f"127.0.0.1:{port}", env={"TASKD_NETWORK_MDNS": "false"}).start()
        command = [
            sys.executable, "-m", "bench.workers", "--key", str(lab.key), "--join", f"127.0.0.1:{port}",
            "--count", str(count // processes), "--slots", str(slots), "--task-s", str(task_s), "--result", result,
        ]  # fmt: skip
        for first in range(0, count, count // processes):
            started.append(subprocess.Popen([*command, "--first", str(first)]))
        lab.wait_for_workers(count, JOIN_TIMEOUT_S)
        yield lab
    finally:
        for workers in started:
            workers.kill()
            workers.wait()
        lab.close()


def measure_connected(directory: Path, count: int, tasks: int) -> Figures:
    """Measure the leader with `count` workers connected."""
    with simulated_fleet(directory, count, 4, 0.0) as lab:
        time.sleep(2.0)  # Let all workers register.
        used, started_at = cpu_s(lab.head), time.perf_counter()
        time.sleep(IDLE_S)
        idle_share = (cpu_s(lab.head) - used) / (time.perf_counter() - started_at)
        throughput(lab.head, TASK, WARMUP_TASKS)
        used = cpu_s(lab.head)
        rate = throughput(lab.head, TASK, tasks)
        cost_s = (cpu_s(lab.head) - used) / tasks
        samples = latencies_s(lab.head, TASK, 200)
        return {
            "workers": count,
            "idle % of a core": 100 * idle_share,
            "tasks /s": rate,
            "scheduler CPU µs per task": cost_s * 1e6,
            "round trip p50 ms": median(samples) * 1e3,
            "round trip p99 ms": percentile(samples, 99) * 1e3,
            "scheduler RSS MiB": rss_bytes(lab.head) / (1 << 20),
        }


def measure_fan_out(directory: Path, tasks: int, task_s: float) -> Figures:
    """Time short tasks over 200 workers against two lower bounds: the tasks' run time and the leader's CPU time.

    The leader's process uses a single CPU.
    """
    with simulated_fleet(directory, FAN_OUT_WORKERS, 1, task_s, FAN_OUT_PROCESSES) as lab:
        throughput(lab.head, TASK, WARMUP_TASKS)
        used_s = cpu_s(lab.head)
        seconds = tasks / throughput(lab.head, TASK, tasks)
        used_s = cpu_s(lab.head) - used_s
    ideal_s = tasks * task_s / FAN_OUT_WORKERS
    return {
        "task duration ms": task_s * 1e3,
        "tasks": tasks,
        "s until all results are known": seconds,
        "s of the tasks themselves": ideal_s,
        "s of the leader's CPU": used_s,
        "% of the ideal": 100 * ideal_s / seconds,
        "% of what the leader's CPU allows": 100 * max(ideal_s, used_s) / seconds,
    }


def print_table(title: str, rows: list[Figures]) -> None:
    """Print a table with one column per item of `rows`, headed by its first figure."""
    heading, *names = rows[0]
    table = Table(title=title)
    table.add_column(heading)
    for row in rows:
        table.add_column(f"{row[heading]:,.0f}", justify="right")
    for name in names:
        table.add_row(name, *(f"{row[name]:,.1f}" if row[name] < 1000 else f"{row[name]:,.0f}" for row in rows))
    console.print(table)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.scale", description=__doc__)
    parser.add_argument("--counts", type=int, nargs="*", default=COUNTS, help=f"workers connected (default {COUNTS})")
    parser.add_argument("--tasks", type=int, default=30_000, help="tasks per worker count (default 30,000)")
    parser.add_argument(
        "--fan-out", type=int, default=100_000, metavar="TASKS", help="of the shortest tasks (default 100,000; 0: none)"
    )
    parser.add_argument("--json", type=Path, default=RESULTS, help=f"output file for the results (default {RESULTS})")
    options = parser.parse_args()
    rows: list[Figures] = []
    fan_out_rows: list[Figures] = []
    with tempfile.TemporaryDirectory(prefix="taskd-bench-") as directory:
        for count in options.counts:
            rows.append(measure_connected(Path(directory) / str(count), count, options.tasks))
            print(rows[-1], file=sys.stderr)
        for task_s in FAN_OUT_TASKS_S if options.fan_out else ():
            count = round(options.fan_out * FAN_OUT_TASKS_S[0] / task_s)
            fan_out_rows.append(measure_fan_out(Path(directory) / f"fan-out-{task_s}", count, task_s))
            print(fan_out_rows[-1], file=sys.stderr)
    if rows:
        print_table(f"taskd on {platform.machine()}, {os.cpu_count()} cores, Python {platform.python_version()}", rows)
    if fan_out_rows:
        print_table(f"Short tasks over {FAN_OUT_WORKERS} workers with a slot each", fan_out_rows)
    options.json.parent.mkdir(parents=True, exist_ok=True)
    options.json.write_text(json.dumps({"connected": rows, "fan-out": fan_out_rows}, indent=2) + "\n")


if __name__ == "__main__":
    main()
