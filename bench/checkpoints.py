"""`make soak NAME=checkpoints`: a task saves 200 MB each minute; its slowdown, and the greatest size of the store.

A copy is taken in the first half of each minute. So the second half is the neighbouring turn without one.
"""

from __future__ import annotations

import argparse
import statistics
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path

from taskd.client import Client
from tests.support.replicas import replicas

PROGRAM = """
import os, sys, time
state = os.urandom(200_000_000)
def steps_in(seconds):
    steps, end = 0, time.monotonic() + seconds
    while time.monotonic() < end:
        sum(range(10_000))
        steps += 1
    return steps
for minute in range(int(sys.argv[1])):
    with open("model", "wb") as file:
        file.writelines([b"%8d" % minute, state])
    print(steps_in(30), steps_in(30))
"""


def stored_bytes(home: Path) -> int:
    total = 0
    for path in home.glob("scheduler/files/*"):
        with suppress(FileNotFoundError):
            total += path.stat().st_size
    return total


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=int, default=30)
    minutes = parser.parse_args().minutes
    with (
        tempfile.TemporaryDirectory() as directory,
        replicas(Path(directory), 2, 1, env={"TASKD_WORKER_TASK_USER": "self"}) as cluster,
        Client(cluster.head.socket, fetch=["model"], resume=True) as client,
    ):
        task = client.submit_command([sys.executable, "-c", PROGRAM, str(minutes)])
        greatest_bytes = 0
        copies = set()
        while not (detail := task.info()).is_finished:
            greatest_bytes = max(greatest_bytes, *(stored_bytes(daemon.home) for daemon in cluster.schedulers))
            copies.add(detail.copied)
            time.sleep(2)
        task.result()
        steps = [map(int, line.split()) for line in task.output().splitlines()]
    slowdowns = [2 * without / (with_copy + without) for with_copy, without in steps]
    low, median, high = statistics.quantiles(slowdowns)
    print(f"{len(copies - {None})} copies in {minutes} minutes; a store had at most {greatest_bytes / 1e6:,.0f} MB")
    print(f"the task took {median:.3f} times as long (quartiles {low:.3f} and {high:.3f})")


if __name__ == "__main__":
    main()
