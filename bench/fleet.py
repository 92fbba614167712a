"""`make bench NAME=fleet`: 120 real workers on a LAN of network namespaces, and a sweep during which the leader dies.

All nodes find each other by mDNS. It needs root, and for each worker about 100 MiB of memory and 1 % of a core. On
two slow cores, 120 workers starve their schedulers: use `--scale 0.5` there.
"""

import math
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

from bench import figures
from bench.figures import Figure
from tests.support.cluster import Cluster, Daemon, eventually
from tests.support.lan import lan, lan_skip_reason

WORKERS = 120
SLOTS = 2
ROUNDS = 2  # Each slot runs this many tasks of a sweep.
TASK_S = 5
START_BATCH_SIZE = 10
TIMEOUT_S = 600.0
SCRIPT = f'sleep {TASK_S}; echo "$(cat input) $TASKD_INDEX" > "result-$TASKD_INDEX"'


def fleet(directory: Path, scale: float) -> Iterator[Figure]:
    count = math.ceil(WORKERS * scale)
    with lan(count + 2) as network, closing(Cluster(directory)) as cluster:
        cluster.env = {"TASKD_WORKER_SLOTS": str(SLOTS)}
        leader, standby = (
            cluster.add(f"head{number}", "scheduler", prefix=network.prefix(number)).start() for number in (1, 2)
        )
        workers = [cluster.add(f"lab{n}", "worker", prefix=network.prefix(n + 2)) for n in range(1, count + 1)]
        started_at = time.perf_counter()
        for first in range(0, count, START_BATCH_SIZE):
            for worker in [worker.start(wait=False) for worker in workers[first : first + START_BATCH_SIZE]]:
                eventually(worker.is_ready, TIMEOUT_S)
        eventually(lambda: leader.ok("GET", "/v1/cluster")["workers"] == count, TIMEOUT_S)
        yield Figure(f"{count} workers start and join", time.perf_counter() - started_at, "s")

        tasks = count * SLOTS * ROUNDS
        ideal_s = ROUNDS * TASK_S

        def kill_leader(results: Path) -> None:
            eventually(lambda: any(results.glob("result-*")), TIMEOUT_S)
            status = leader.ok("GET", "/v1/cluster")
            assert status["leader"] == status["node_id"]
            leader.kill()

        yield Figure("the first sweep", _sweep(standby, directory / "a", tasks), "s")
        yield Figure(
            f"{tasks} tasks of {TASK_S} s with files", _sweep(standby, directory / "b", tasks), "s", ideal_s, "ideal"
        )
        took_s = _sweep(standby, directory / "c", tasks, kill_leader)
        yield Figure("the same, and the leader is killed", took_s, "s", ideal_s, "ideal")


def _sweep(daemon: Daemon, directory: Path, tasks: int, meanwhile: Callable[[Path], None] = lambda _: None) -> float:
    """Run a sweep, verify its result files, and return the seconds until all of them were fetched."""
    directory.mkdir()
    (directory / "input").write_text(directory.name)
    options = ["--array", f"1-{tasks}", "--send", "input", "--fetch", "result-*", "--wait", "--shell", SCRIPT]
    variables = {**os.environ, "TASKD_SOCKET": str(daemon.socket), "XDG_CACHE_HOME": str(directory.parent / "cache")}
    command = [sys.executable, "-m", "taskd", "submit", *options]
    started_at = time.perf_counter()
    with subprocess.Popen(
        command, cwd=directory, env=variables, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL
    ) as client:
        try:
            meanwhile(directory)
            assert client.wait(TIMEOUT_S) == 0
        finally:
            client.kill()
    took_s = time.perf_counter() - started_at
    for index in range(1, tasks + 1):
        assert (directory / f"result-{index}").read_text() == f"{directory.name} {index}\n"
    return took_s


if __name__ == "__main__":
    if reason := lan_skip_reason():
        sys.exit(reason)
    figures.main("fleet", __doc__, [fleet])
