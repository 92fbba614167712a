"""`make bench NAME=arrays`: the cost of an array, compared with the same number of regular tasks."""

from __future__ import annotations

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
from bench.run import HANDLERS, NOOP, WARM
from bench.scale import many
from bench.workloads import TASKD
from tests.support.cluster import Daemon, cluster

ENTRIES = 100_000
LONGEST = 1_000_000
ROUNDS = 3


def rate(head: Daemon, count: int) -> float:
    """Return array tasks per second, from submission until the client sees the array finish."""
    asker = client.Client(head.socket)
    begun = time.perf_counter()
    answer = asker.post("/v1/tasks?wait=600", json.dumps({**NOOP, "array": {"numbers": f"1-{count}"}}).encode())
    seconds = time.perf_counter() - begun
    asker.close()
    assert json.loads(answer)["results"][0]["reason"] == f"{count} succeeded", answer
    return count / seconds


def acceptance(directory: Path) -> Iterator[Figure]:
    """Measure the submission of a maximum-size array to a cluster without workers."""
    with cluster(directory / "none", 0) as made:
        database = directory / "none"
        asker = client.Client(made.head.socket)
        asker.post("/v1/tasks", json.dumps(NOOP).encode())
        before = size_bytes(database)
        begun = time.perf_counter()
        asker.post("/v1/tasks", json.dumps({**NOOP, "array": {"numbers": f"1-{LONGEST}"}}).encode())
        yield Figure(f"an array of {LONGEST:,} accepted", (time.perf_counter() - begun) * 1e3, "ms")
        asker.close()
        time.sleep(5)  # Let the leader finish materializing tasks ahead.
        yield Figure("  the database grows by", (size_bytes(database) - before) / 2**20, "MiB")


def size_bytes(directory: Path) -> int:
    return sum(path.stat().st_size for path in directory.rglob("taskd.db*"))


def rates(directory: Path, count: int) -> Iterator[Figure]:
    """Compare handler throughput for array tasks and regular tasks, in alternating runs."""
    with cluster(directory / "two", 2, env={**HANDLERS, "TASKD_WORKER_SLOTS": "1"}) as made:
        client.throughput(made.head, NOOP, WARM)
        pairs = [(rate(made.head, count), client.throughput(made.head, NOOP, count)) for _ in range(ROUNDS)]
    plain = median([plain for _, plain in pairs])
    yield Figure(f"{count:,} array tasks", median([entries for entries, _ in pairs]), "/s", plain, "plain tasks")


def grid(directory: Path, entries: int) -> Iterator[Figure]:
    """Time the CLI commands for an --each grid on simulated workers."""
    (directory / "grid").mkdir()
    with many(directory / "grid", 4, 4, 0.0, result='{"loss":0.183021,"accuracy":0.95}') as made:

        def taskd(*arguments: str) -> None:
            variables = {**os.environ, "TASKD_SOCKET": str(made.head.socket)}
            subprocess.run([TASKD, *arguments], env=variables, stdout=subprocess.DEVNULL, check=True)

        each = ("--each", "lr=1-100", "--each", f"seed=1-{entries // 100}")
        submit = ("submit", *each, "--", "train", "{lr}", "{seed}")
        yield Figure(f"taskd submit --each, {entries:,} tasks", figures.seconds(taskd, *submit), "s", 1.0, "goal")
        taskd("wait", "--quiet", "last")
        took_s = median([figures.seconds(taskd, "results", "last") for _ in range(ROUNDS)])
        yield Figure("taskd results", took_s, "s", 3.0, "goal")


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.arrays", description=__doc__)
    parser.add_argument("--entries", type=int, default=ENTRIES)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="taskd-arrays-") as directory:
        found = [
            *acceptance(Path(directory)),
            *rates(Path(directory), options.entries),
            *grid(Path(directory), options.entries),
        ]
    figures.show("Arrays", found)
    figures.keep(found, figures.RESULTS / "arrays.json")
    return 0


if __name__ == "__main__":
    sys.exit(main())
