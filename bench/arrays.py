"""`make bench NAME=arrays`: the cost of an array, compared with the same number of regular tasks."""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from bench import client, figures
from bench.ceilings import median
from bench.figures import Figure
from bench.run import HANDLERS, NOOP, WARMUP_TASKS
from bench.scale import simulated_fleet
from bench.workloads import TASKD
from tests.support.cluster import Daemon, cluster

ARRAY_TASKS = 100_000
ARRAY_SIZE_MAX = 1_000_000
ROUNDS = 3


def measure_array_rate(head: Daemon, count: int) -> float:
    """Return array tasks per second, from submission until the client sees the array finish."""
    connection = client.Client(head.socket)
    started_at = time.perf_counter()
    response = connection.post("/v1/tasks?wait=600", json.dumps({**NOOP, "array": {"numbers": f"1-{count}"}}).encode())
    seconds = time.perf_counter() - started_at
    connection.close()
    assert json.loads(response)["results"][0]["reason"] == f"{count} succeeded", response
    return count / seconds


def measure_submission(directory: Path) -> Iterator[Figure]:
    """Measure the submission of a maximum-size array to a cluster without workers."""
    with cluster(directory / "none", 0) as lab:
        database = directory / "none"
        connection = client.Client(lab.head.socket)
        connection.post("/v1/tasks", json.dumps(NOOP).encode())
        before = size_bytes(database)
        started_at = time.perf_counter()
        connection.post("/v1/tasks", json.dumps({**NOOP, "array": {"numbers": f"1-{ARRAY_SIZE_MAX}"}}).encode())
        yield Figure(f"an array of {ARRAY_SIZE_MAX:,} accepted", (time.perf_counter() - started_at) * 1e3, "ms")
        connection.close()
        time.sleep(5)  # Let the leader finish materializing tasks ahead.
        yield Figure("  the database grows by", (size_bytes(database) - before) / 2**20, "MiB")


def size_bytes(directory: Path) -> int:
    return sum(path.stat().st_size for path in directory.rglob("taskd.db*"))


def measure_rates(directory: Path, count: int) -> Iterator[Figure]:
    """Compare handler throughput for array tasks and regular tasks, in alternating runs."""
    with cluster(directory / "two", 2, env={**HANDLERS, "TASKD_WORKER_SLOTS": "1"}) as lab:
        client.throughput(lab.head, NOOP, WARMUP_TASKS)
        pairs = [(measure_array_rate(lab.head, count), client.throughput(lab.head, NOOP, count)) for _ in range(ROUNDS)]
    plain = median([plain for _, plain in pairs])
    yield Figure(
        f"{count:,} array tasks", median([array_rate for array_rate, _ in pairs]), "/s", plain, "regular tasks"
    )


def measure_grid(directory: Path, task_count: int) -> Iterator[Figure]:
    """Time the CLI commands for an --each grid on simulated workers."""
    (directory / "grid").mkdir()
    with simulated_fleet(directory / "grid", 4, 4, 0.0, result='{"loss":0.183021,"accuracy":0.95}') as lab:

        def taskd(*arguments: str) -> None:
            variables = {**os.environ, "TASKD_SOCKET": str(lab.head.socket)}
            subprocess.run([TASKD, *arguments], env=variables, stdout=subprocess.DEVNULL, check=True)

        each = ("--each", "lr=1-100", "--each", f"seed=1-{task_count // 100}")
        submit = ("submit", *each, "--", "train", "{lr}", "{seed}")
        yield Figure(f"taskd submit --each, {task_count:,} tasks", figures.time_call(taskd, *submit), "s", 1.0, "goal")
        taskd("wait", "--quiet", "last")
        took_s = median([figures.time_call(taskd, "results", "last") for _ in range(ROUNDS)])
        yield Figure("taskd results", took_s, "s", 3.0, "goal")


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.arrays", description=__doc__)
    parser.add_argument("--entries", type=int, default=ARRAY_TASKS)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="taskd-arrays-") as directory:
        results = [
            *measure_submission(Path(directory)),
            *measure_rates(Path(directory), options.entries),
            *measure_grid(Path(directory), options.entries),
        ]
    figures.print_table("Arrays", results)
    figures.save_json(results, figures.RESULTS / "arrays.json")
    return 0


if __name__ == "__main__":
    sys.exit(main())
