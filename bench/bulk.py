"""`make bench NAME=bulk`: how one user's maximum-size submissions affect other users.

The cluster has a leader and two standbys. One user submits 100,000 tasks per request on 64 concurrent connections.
Another user submits single tasks sequentially: first on an idle machine, then while unrelated processes saturate all
CPUs, and then alongside the bulk submissions. The second measurement is the baseline: the cost of having no free CPU.
Unless the benchmark runs as root, both users are the same.
"""

import argparse
import contextlib
import json
import multiprocessing
import os
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Iterator
from http.client import HTTPException
from pathlib import Path

from bench import figures
from bench.ceilings import median, percentile, sqlite_rows_per_s
from bench.depth import rss_bytes
from bench.figures import Figure
from bench.run import lag_ms
from tests.support.cluster import UnixConnection
from tests.support.load import Load
from tests.support.replicas import Replicas, replicas, replication

CONNECTIONS = 64
TASKS = 100_000
TASK = {"type": "noop", "params": {"path": "a.jpg"}, "labels": {"run": "17"}}
SINGLE_TASK = {"type": "noop", "params": {}}
PAUSE_S = 0.005
P99_MS_MAX = 100.0
RESPONSE_TIMEOUT_S = 600.0
NOBODY = 65534
SETTINGS = {"TASKD_API_SOCKET_MODE": "0666", "TASKD_SCHEDULER_QUEUED_MAX": "1000000000"}
_fork = multiprocessing.get_context("fork")


def submit_batches(path: Path, seconds: float, status_queue: multiprocessing.SimpleQueue[Counter[str]]) -> None:
    """Submit batches as another user on all connections for `seconds`, and report the count of each status."""
    if os.geteuid() == 0:
        os.setgroups([])
        os.setgid(NOBODY)
        os.setuid(NOBODY)
    body = json.dumps([TASK] * TASKS, separators=(",", ":")).encode()
    deadline = time.monotonic() + seconds
    status_counts: Counter[str] = Counter()

    def work() -> None:
        while time.monotonic() < deadline:
            connection = UnixConnection(path, RESPONSE_TIMEOUT_S)
            try:
                connection.request("POST", "/v1/tasks", body)
                response = connection.getresponse()
                response.read()
                status_counts[str(response.status)] += time.monotonic() < deadline
                if response.status != 200:
                    time.sleep(float(response.getheader("Retry-After") or 1))
            except (OSError, HTTPException) as error:
                status_counts[type(error).__name__] += 1
            finally:
                connection.close()

    threads = [threading.Thread(target=work, daemon=True) for _ in range(CONNECTIONS)]
    for thread in threads:
        thread.start()
    time.sleep(max(0.0, deadline - time.monotonic()))
    status_queue.put(status_counts)  # Do not wait for outstanding requests.


def burn_cpu() -> None:
    while True:
        pass


@contextlib.contextmanager
def busy_cpus() -> Iterator[None]:
    """Saturate all CPUs, with one spinning process each."""
    burners = [_fork.Process(target=burn_cpu, daemon=True) for _ in range(os.cpu_count() or 1)]
    for burner in burners:
        burner.start()
    try:
        yield
    finally:
        for burner in burners:
            burner.kill()
            burner.join()


def measure_submissions_s(lab: Replicas, seconds: float) -> list[float]:
    """Submit single tasks for `seconds`, and return the latency of each submission."""
    with Load(lab.history, lab.schedulers[0], lambda: SINGLE_TASK, pause_s=PAUSE_S) as load:
        time.sleep(seconds)
    return [responded_at - sent_at for sent_at, responded_at in load.response_times]


def bulk(directory: Path, seconds: float) -> tuple[list[Figure], list[str]]:
    """Run the benchmark. Return its figures and a message for each failed check."""
    rows_per_s = sqlite_rows_per_s(directory)
    with replicas(directory, 3, 0, env=SETTINGS) as lab:
        leader = lab.schedulers[0]
        baseline_s = min(20.0, max(5.0, seconds / 3))
        measure_submissions_s(lab, 1)
        idle = measure_submissions_s(lab, baseline_s)
        with busy_cpus():
            busy = measure_submissions_s(lab, baseline_s)
        status_queue: multiprocessing.SimpleQueue[Counter[str]] = _fork.SimpleQueue()
        bulk_submitter = _fork.Process(target=submit_batches, args=(leader.socket, seconds, status_queue))
        bulk_submitter.start()
        samples = measure_submissions_s(lab, seconds)
        status_counts = status_queue.get()
        bulk_submitter.join()
        view = leader.ok("GET", "/v1/cluster")
        in_sync = [replication(leader, number) for number in (2, 3)]
        p99_ms = percentile(samples, 99) * 1e3
        failures = [f"errors of the other user: {lab.history.errors()[:3]}"] if lab.history.errors() else []
        if (view["term"], view["leader"]) != (1, 1):
            failures.append(f"the leader changed: it is {view['leader']} in term {view['term']}")
        if not status_counts["200"]:
            failures.append("no batch was accepted")
        if p99_ms > P99_MS_MAX:
            failures.append(f"single submissions take {p99_ms:.0f} ms (p99): at most {P99_MS_MAX:.0f} are allowed")
        results = [
            Figure(
                "tasks accepted in batches",
                status_counts["200"] * TASKS / seconds,
                "/s",
                rows_per_s,
                "rows into SQLite",
            ),
            Figure("single submission when idle, p50", median(idle) * 1e3, "ms"),
            Figure("single submission when idle, p99", percentile(idle, 99) * 1e3, "ms"),
            Figure(
                "single submission under bulk load, p50", median(samples) * 1e3, "ms", median(busy) * 1e3, "busy CPUs"
            ),
            Figure("single submission under bulk load, p99", p99_ms, "ms", percentile(busy, 99) * 1e3, "busy CPUs"),
            Figure(
                "single submission under bulk load, longest", max(samples) * 1e3, "ms", max(busy) * 1e3, "busy CPUs"
            ),
            Figure("single submissions under bulk load", len(samples), ""),
            Figure("leader's event loop lag, p99 at most", lag_ms(leader), "ms"),
            Figure("leader's memory", rss_bytes(leader) / 2**20, "MiB"),
        ]
    print(
        f"responses to batches: {dict(status_counts)}; standbys: {', '.join(map(str, in_sync))}; load: "
        f"{os.getloadavg()}"
    )
    return results, failures


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.bulk", description=__doc__)
    parser.add_argument("--minutes", type=float, default=5.0, help="how long to submit batches (default 5)")
    parser.add_argument("--json", type=Path, default=figures.RESULTS / "bulk.json", help="output file for the results")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="taskd-bulk-") as directory:
        Path(directory).chmod(0o755)  # For the other user.
        results, failures = bulk(Path(directory), options.minutes * 60)
    figures.print_table("One user's large submissions", results)
    figures.save_json(results, options.json)
    for text in failures:
        print(f"FAILED: {text}")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
