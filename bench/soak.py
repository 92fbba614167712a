"""`make soak NAME=kills`: a long-running cluster in which a random daemon is killed every 30 seconds.

Two schedulers and three workers run as real processes. One worker is never killed, so that its memory can be tracked.
Clients submit batches of mixed tasks through all nodes at about half the cluster's capacity. Each batch has an
idempotency key and is retried on another node if its node is down. At the end, every task must exist exactly once, in
its expected state, with one result that is identical in both stores. Memory and file descriptors must not have grown.
"""

import argparse
import http.client
import itertools
import json
import os
import sys
import tempfile
import threading
import time
from collections import Counter, deque
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from random import Random
from typing import NamedTuple

from bench import client, figures
from bench.ceilings import percentile
from bench.depth import rss_bytes
from bench.figures import Figure
from bench.run import HANDLERS, NOOP
from taskd.core.tasks.spec import Outcome, TaskState
from taskd.core.tasks.task import Task
from taskd.protocol.messages import TaskRow
from taskd.store.sqlite.schema import open_reader
from tests.support.cluster import Daemon, UnixConnection
from tests.support.replicas import Replicas, replicas

BATCH = 200
CLIENTS = 8
KILL_EVERY_S = 30.0
DOWN_S = 3.0
SAMPLE_EVERY_S = 2.0
SETTLED_S = 20.0  # Younger processes are still growing.
RETRY_S = 0.1
WAIT_TIMEOUT_S = 30.0
PROBE_TASKS = 10_000
DRAIN_S = 300.0
LOG_LINES = 12  # Shown for a daemon that exited unexpectedly.
SECONDS_PER_MINUTE = 60.0
# Each kind of task: name, count per batch, task, and allowed final states.
KINDS: tuple[tuple[str, int, client.Task, frozenset[str]], ...] = (
    ("no-op", 192, NOOP, frozenset({"succeeded"})),
    ("command", 2, {"argv": ["true"]}, frozenset({"succeeded"})),
    ("failing", 1, {"argv": ["false"], "retries": 1, "backoff": {"initial": 0.2}}, frozenset({"failed"})),
    ("delayed", 3, {**NOOP, "delay": 2}, frozenset({"succeeded"})),
    ("cancelled", 2, {**NOOP, "delay": 5}, frozenset({"cancelled", "succeeded"})),
)


class Sample(NamedTuple):
    """A process's resource usage at one point of the run. Times are in seconds."""

    at: float
    age: float
    name: str
    rss_bytes: int
    descriptors: int


class ClientStats:
    """Counters and latencies that the clients collect."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.batches = 0
        self.finished = 0
        self.failures: list[str] = []
        self.submitted_s: list[float] = []
        self.result_s: list[float] = []
        self.retries = 0
        self.late_batches = 0  # started late because all clients were blocked


class Clients:
    """Threads that submit batches at a constant rate and wait for each to finish."""

    def __init__(self, nodes: list[Daemon], batches_per_s: float, seed: int) -> None:
        self.stats = ClientStats()
        self._nodes = nodes
        self._interval_s = 1 / batches_per_s
        self._random = Random(seed)
        self._numbers = itertools.count()
        self._stop = threading.Event()
        self._started_at = time.monotonic()
        self._threads = [threading.Thread(target=self._submit_batches, daemon=True) for _ in range(CLIENTS)]
        self._waiters: deque[threading.Thread] = deque()
        for thread in self._threads:
            thread.start()

    def stop(self) -> None:
        """Stop submitting, and wait for all tasks to finish."""
        self._stop.set()
        for thread in self._threads:
            thread.join(DRAIN_S)
            assert not thread.is_alive(), "a client is waiting for tasks that never finish"

    def _submit_batches(self) -> None:
        waiting: list[threading.Thread] = []
        while not self._stop.is_set():
            number = next(self._numbers)
            due = self._started_at + number * self._interval_s
            late_s = time.monotonic() - due
            if late_s < 0:
                self._stop.wait(-late_s)
            elif late_s > 1:
                with self.stats.lock:
                    self.stats.late_batches += 1
            waiter = threading.Thread(target=self._run_batch, args=(number,), daemon=True)
            waiter.start()
            waiting = [thread for thread in waiting if thread.is_alive()] + [waiter]
            while len(waiting) > 2 * CLIENTS:
                waiting.pop(0).join()
        for thread in waiting:
            thread.join(DRAIN_S)
            assert not thread.is_alive(), "tasks did not finish"

    def _run_batch(self, number: int) -> None:
        tasks = [{**task, "name": f"{name}-{number}"} for name, count, task, _ in KINDS for _ in range(count)]
        started_at = time.monotonic()
        accepted = json.loads(
            self._request("POST", f"/v1/tasks?idempotency_key=batch-{number}", json.dumps(tasks).encode())
        )
        submitted = time.monotonic()
        ids = accepted["ids"]
        # Tasks that are on only one disk are unknown while that scheduler is down.
        may_be_unknown = accepted["durability"] == "local"
        allowed_states = [states for _, count, _, states in KINDS for _ in range(count)]
        expected = dict(zip(ids, allowed_states, strict=True))
        cancelled = [task_id for task_id, states in expected.items() if "cancelled" in states]
        self._request(
            "POST", "/v1/tasks/cancel", json.dumps({"ids": cancelled}).encode(), may_be_unknown=may_be_unknown
        )
        results = self._wait_for_results(ids, may_be_unknown=may_be_unknown)
        failures = [
            f"{task_id}: {results.get(task_id)}"
            for task_id, states in expected.items()
            if results.get(task_id) not in states
        ]
        stats = self.stats
        with stats.lock:
            stats.batches += 1
            stats.finished += len(results)
            stats.failures += failures
            stats.submitted_s.append(submitted - started_at)
            stats.result_s.append(time.monotonic() - started_at)

    def _wait_for_results(self, ids: list[str], *, may_be_unknown: bool) -> dict[str, str]:
        """Return each task's final state. An interrupted wait is retried for the remaining tasks."""
        results: dict[str, str] = {}
        while len(results) < len(ids):
            missing = [task_id for task_id in ids if task_id not in results]
            body = json.dumps({"ids": missing, "timeout": WAIT_TIMEOUT_S, "stream": True}).encode()
            for line in self._request("POST", "/v1/tasks/wait", body, True, may_be_unknown).splitlines():
                result = json.loads(line) if line.endswith(b"}") else {}
                if "id" in result:
                    assert result["id"] not in results, f"a second result of {result['id']}"
                    results[result["id"]] = result["state"]
        return results

    def _request(
        self, method: str, path: str, body: bytes, allow_partial: bool = False, may_be_unknown: bool = False
    ) -> bytes:
        """Retry a request on random nodes until it succeeds, and return the body. With `may_be_unknown`, retry
        404 too.
        """
        deadline = time.monotonic() + DRAIN_S
        while True:
            node = self._random.choice(self._nodes)
            reason = ""
            try:
                with closing(UnixConnection(node.socket, 2 * WAIT_TIMEOUT_S)) as connection:
                    connection.request(method, path, body)
                    response = connection.getresponse()
                    raw = response.read()
                    if response.status == 200:
                        return raw
                    reason = f"{response.status} {raw[:200]!r}"
                    assert response.status in ((404,) if may_be_unknown else ()) + (429, 502, 503, 504), reason
            except http.client.IncompleteRead as error:
                if allow_partial:
                    return error.partial.rpartition(b"\n")[0]
                reason = repr(error)
            except (OSError, http.client.HTTPException) as error:
                reason = repr(error)
            with self.stats.lock:
                self.stats.retries += 1
            assert time.monotonic() < deadline, f"no node is responding: {reason}"
            time.sleep(RETRY_S)


class ResourceMonitor:
    """Samples the memory and file descriptors of daemons."""

    def __init__(self, daemons: list[Daemon]) -> None:
        self.samples: list[Sample] = []
        self.started: dict[str, float] = {}
        self._daemons = daemons
        self._started_at = time.monotonic()

    def sample(self) -> None:
        now = time.monotonic() - self._started_at
        for daemon in self._daemons:
            if daemon.process is None:
                continue
            name = daemon.home.name
            try:
                descriptors = len(os.listdir(f"/proc/{daemon.process.pid}/fd"))
                size = rss_bytes(daemon)
            except OSError, ValueError:
                continue
            self.samples.append(Sample(now, now - self.started.get(name, 0.0), name, size, descriptors))

    def record_restart(self, daemon: Daemon) -> None:
        self.started[daemon.home.name] = time.monotonic() - self._started_at


def growth_per_h(samples: Sequence[tuple[float, float]]) -> float:
    """Return the least-squares slope of (seconds, value) samples, per hour."""
    count = len(samples)
    if count < 2:
        return 0.0
    mean_at = sum(at for at, _ in samples) / count
    mean = sum(value for _, value in samples) / count
    sum_of_squares = sum((at - mean_at) ** 2 for at, _ in samples)
    return (
        3600 * sum((at - mean_at) * (value - mean) for at, value in samples) / sum_of_squares if sum_of_squares else 0.0
    )


def check_stores(lab: Replicas, batches: int) -> tuple[Counter[str], list[str]]:
    """Read both databases directly. Return their counts and a message for each inconsistency."""
    counts: Counter[str] = Counter()
    failures: list[str] = []
    decisions: list[dict[bytes, tuple[object, ...]]] = []
    columns = ", ".join(TaskRow.__struct_fields__)
    for path in lab.stores:
        store_decisions: dict[bytes, tuple[object, ...]] = {}
        by_batch: Counter[str] = Counter()
        with closing(open_reader(path)) as connection:
            for row in connection.execute(f"SELECT {columns} FROM tasks WHERE name <> ''"):
                task = Task.from_row(TaskRow(*row))
                by_batch[task.spec.name.rpartition("-")[2]] += 1
                successes = sum(1 for attempt in task.record.attempts if attempt.outcome is Outcome.OK)
                store_decisions[task.id] = (task.state, task.record.decided)
                if not task.state.is_final:
                    failures.append(f"{path}: {task.id.hex()} is {task.state.display_name}")
                if (task.state is TaskState.SUCCEEDED) != (successes > 0):
                    failures.append(f"{path}: {task.id.hex()} is {task.state.display_name} with {successes} results")
                counts["late results"] += max(0, successes - 1)
                counts["attempts"] += len(task.record.attempts)
        failures += [f"{path}: batch {name} has {count} tasks" for name, count in by_batch.items() if count != BATCH]
        if len(by_batch) != batches:
            failures.append(f"{path}: {len(by_batch)} batches of {batches}")
        decisions.append(store_decisions)
        counts["tasks"] = len(store_decisions)
    first, *others = decisions
    failures += [
        f"stores differ in {len(first.items() ^ other.items())} decisions" for other in others if first != other
    ]
    return counts, failures


def soak(directory: Path, minutes: float, share: float, seed: int) -> tuple[list[Figure], list[str]]:
    """Run the soak test. Return its figures and a message for each failed check."""
    random = Random(seed)
    with replicas(directory, 2, 3, env={**HANDLERS, "TASKD_WORKER_SLOTS": "2"}) as lab:
        client.throughput(lab.schedulers[0], NOOP, PROBE_TASKS)
        max_rate = client.throughput(lab.schedulers[0], NOOP, PROBE_TASKS)
        rate = max_rate * share
        log(f"{max_rate:,.0f} no-op tasks/s at most; from now on {rate:,.0f} mixed tasks/s for {minutes:g} minutes")
        monitor = ResourceMonitor(lab.daemons)
        clients = Clients(lab.daemons, rate / BATCH, seed)
        victims = [*lab.schedulers, *lab.workers[:-1]]
        kills: Counter[str] = Counter()
        unexpected_exits: list[str] = []
        started_at = time.monotonic()
        kill_at = started_at + KILL_EVERY_S
        while (now := time.monotonic()) < started_at + minutes * SECONDS_PER_MINUTE:
            monitor.sample()
            if now >= kill_at:
                kill_at += KILL_EVERY_S
                victim = random.choice(victims)
                kills[victim.home.name] += 1
                victim.kill()
                time.sleep(DOWN_S)
                monitor.record_restart(victim)
                victim.start(wait=False)
                log(
                    f"{(now - started_at) / 60:5.1f} min: {victim.home.name} killed; "
                    f"{clients.stats.finished:,} tasks finished"
                )
            time.sleep(SAMPLE_EVERY_S)
            unexpected_exits += restart_exited(lab.daemons, monitor)
        clients.stop()
        seconds = time.monotonic() - started_at
        for number in (1, 2):
            lab.schedulers[number - 1].wait_ready()
        lab.wait_until_converged()
        monitor.sample()
        stats = clients.stats
        counts, failures = check_stores(lab, stats.batches)
    expected = stats.batches * BATCH
    lost = expected - counts["tasks"]
    results = [
        Figure("tasks submitted and finished", expected, ""),
        Figure("  per second", expected / seconds, "/s", max_rate, "no-op tasks at most"),
        Figure("kills", sum(kills.values()), ""),
        Figure("lost", lost, ""),
        Figure("finished in an unexpected state", len(stats.failures), ""),
        Figure("late results of second runs", counts["late results"], ""),
        Figure("attempts", counts["attempts"] / 2, ""),
        Figure("requests retried", stats.retries, ""),
        Figure("batches started late", stats.late_batches, ""),
        Figure("submission, p50", percentile(stats.submitted_s, 50) * 1e3, "ms"),
        Figure("submission, p99", percentile(stats.submitted_s, 99) * 1e3, "ms"),
        Figure("batch finished (includes a 2 s delay), p99", percentile(stats.result_s, 99), "s"),
        *trends(monitor.samples, lab.workers[-1].home.name),
    ]
    return results, [*unexpected_exits, *stats.failures[:20], *failures[:20]]


def restart_exited(daemons: list[Daemon], monitor: ResourceMonitor) -> list[str]:
    """Restart daemons that exited unexpectedly, as a service manager would, and return their log tails."""
    messages = []
    for daemon in daemons:
        if daemon.process is not None and (code := daemon.process.poll()) is not None:
            log_tail = "".join(daemon.log.read_text().splitlines(keepends=True)[-LOG_LINES:])
            messages.append(f"{daemon.home.name} exited unexpectedly with code {code}:\n{log_tail}")
            log(messages[-1])
            daemon.process = None
            monitor.record_restart(daemon)
            daemon.start(wait=False)
    return messages


def trends(samples: list[Sample], spared: str) -> list[Figure]:
    """Return memory and descriptor trends, ignoring processes younger than SETTLED_S."""
    rows: list[Figure] = []
    for name, select in (("schedulers", "scheduler"), ("workers", "worker"), ("the spared worker", spared)):
        selected = [it for it in samples if it.name.startswith(select) and it.age > SETTLED_S]
        if not selected:
            continue
        middle = len(selected) // 2
        sizes = [(it.at, it.rss_bytes / 2**20) for it in selected]
        rows += [
            Figure(f"memory of {name}, p50 of the last half", percentile([it for _, it in sizes[middle:]], 50), "MiB"),
            Figure("  growth", growth_per_h(sizes[len(sizes) // 6 :]), "MiB/h"),
            Figure(f"descriptors of {name}, max", max(it.descriptors for it in selected), ""),
            Figure("  growth", growth_per_h([(it.at, it.descriptors) for it in selected][len(selected) // 6 :]), "/h"),
        ]
    return rows


def log(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.soak", description=__doc__)
    parser.add_argument("--minutes", type=float, default=30.0, help="duration (default 30)")
    parser.add_argument(
        "--share", type=float, default=0.5, help="load, as a fraction of the maximum throughput (default 0.5)"
    )
    parser.add_argument("--seed", type=int, default=1, help="random seed that selects the daemons to kill")
    parser.add_argument("--json", type=Path, default=figures.RESULTS / "soak.json", help="output file for the results")
    parser.add_argument("--directory", type=Path, help="where the daemons keep their state (default: a temporary one)")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="taskd-soak-", dir=options.directory) as directory:
        results, failures = soak(Path(directory), options.minutes, options.share, options.seed)
    figures.print_table("A cluster whose daemons are killed", results)
    figures.save_json(results, options.json)
    for text in failures:
        print(f"FAILED: {text}")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
