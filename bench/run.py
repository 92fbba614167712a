"""`make bench NAME=run`: taskd's throughput and latency, durable and over TLS, compared with the machine's raw limits.

The daemons are real processes on loopback with default settings: every submission and result is on disk before it is
acknowledged. Prints a table and writes the figures as JSON.
"""

import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import uvloop

from bench import ceilings, client, figures
from bench.ceilings import median, percentile
from bench.figures import Figure
from tests.support.cluster import Daemon, cluster
from tests.support.postgres_server import ADMIN, Server, find_postgres_bin
from tests.support.replicas import replicas, store_of

HANDLERS = {"TASKD_WORKER_HANDLERS": "bench_handlers", "TASKD_WORKER_HANDLER_PATH": str(Path(__file__).parent)}
NOOP: client.Task = {"type": "noop", "params": {}}
TRUE: client.Task = {"argv": ["/bin/true"]}
WARMUP_TASKS = 5_000
CONCURRENT_CLIENTS = 64  # Each has one task in flight.
LOAD = 0.5
SHELL_RUNS = 20
ROUNDS = 5  # For commands; the median is reported.
DATABASE_ROUNDS = 3


def cpu_s(daemon: Daemon) -> float:
    """Return the CPU seconds that a daemon has used, excluding its children."""
    assert daemon.process is not None
    fields = Path(f"/proc/{daemon.process.pid}/stat").read_text().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def lag_ms(daemon: Daemon) -> float:
    """Return an upper bound on the p99 event loop lag, from the daemon's histogram."""
    _, text = daemon.request("GET", "/metrics")
    counts = {}
    for line in text.splitlines():
        if line.startswith("taskd_event_loop_lag_seconds_bucket"):
            bound = line.partition('le="')[2].partition('"')[0]
            counts[float(bound)] = float(line.rpartition(" ")[2])
    total = max(counts.values())
    return min(bound for bound, count in counts.items() if count >= 0.99 * total) * 1e3


def percentile_figures(name: str, samples: list[float], ceiling: list[float], ceiling_name: str) -> Iterator[Figure]:
    """Yield latency percentiles in milliseconds, each with the same percentile of `ceiling`."""
    for percent in (50, 99, 99.9):
        value, baseline = percentile(samples, percent) * 1e3, percentile(ceiling, percent) * 1e3
        yield Figure(f"{name}, p{percent:g}", value, "ms", baseline, f"{ceiling_name} p{percent:g}")


def rates(directory: Path, scale: float) -> Iterator[Figure]:
    """Measure throughput."""
    count = max(client.BATCH, int(60_000 * scale))
    rows_per_s = ceilings.sqlite_rows_per_s(directory)
    ceiling = rows_per_s, "rows into SQLite"
    with cluster(directory / "one", 1, env={**HANDLERS, "TASKD_WORKER_SLOTS": "2"}) as lab:
        client.throughput(lab.head, NOOP, WARMUP_TASKS)
        rate = client.throughput(lab.head, NOOP, count)
        yield Figure("durable no-ops, one worker", rate, "/s", *ceiling)
    with cluster(directory / "two", 2, env={**HANDLERS, "TASKD_WORKER_SLOTS": "1"}) as lab:
        client.throughput(lab.head, NOOP, WARMUP_TASKS)
        used = cpu_s(lab.head)
        without_standby = client.throughput(lab.head, NOOP, count)
        yield Figure("durable no-ops, two workers", without_standby, "/s", *ceiling)
        yield Figure("  leader CPU per task", (cpu_s(lab.head) - used) / count * 1e6, "µs")
        yield Figure("  event loop lag, p99 at most", lag_ms(lab.head), "ms")
        yield Figure("durable submissions in bulk", client.submissions_per_s(lab.head, 2 * count), "/s", *ceiling)
    with replicas(directory / "standby", 2, 2, env={**HANDLERS, "TASKD_WORKER_SLOTS": "1"}) as lab:
        client.throughput(lab.head, NOOP, WARMUP_TASKS)
        rate = client.throughput(lab.head, NOOP, count)
        yield Figure("two workers and a standby", rate, "/s", without_standby, "without it")


def postgres(directory: Path, scale: float) -> Iterator[Figure]:
    """Compare a local PostgreSQL store with the scheduler's embedded database, in alternating runs."""
    if find_postgres_bin() is None:
        return
    count, samples = max(client.BATCH, int(40_000 * scale)), max(100, int(1_000 * scale))
    rates: dict[bool, list[float]] = {True: [], False: []}
    latencies_ms: dict[bool, list[float]] = {True: [], False: []}
    for round_index in range(2 * DATABASE_ROUNDS):
        with ExitStack() as stack:
            is_shared, env = round_index % 2 == 1, {**HANDLERS, "TASKD_WORKER_SLOTS": "2"}
            if is_shared:
                server = Server(is_durable=True)
                stack.callback(server.close)
                env["TASKD_STORE_URL"] = server.url(ADMIN)
            lab = stack.enter_context(replicas(directory / f"database{round_index}", 1, 1, env=env))
            assert store_of(lab.head).exists() != is_shared
            client.throughput(lab.head, NOOP, WARMUP_TASKS)
            rates[is_shared].append(client.throughput(lab.head, NOOP, count))
            latencies_ms[is_shared].append(median(client.latencies_s(lab.head, NOOP, samples)) * 1e3)
    yield Figure("no-ops, tasks in PostgreSQL", median(rates[True]), "/s", median(rates[False]), "SQLite")
    yield Figure("  sequential, p50", median(latencies_ms[True]), "ms", median(latencies_ms[False]), "SQLite")


def limits(directory: Path, scale: float) -> Iterator[Figure]:
    """Compare tasks that use one of many limits (never reached) with tasks that use none."""
    count = max(client.BATCH, int(6_000 * scale))
    with cluster(directory / "limits", 2, env={**HANDLERS, "TASKD_WORKER_SLOTS": "4"}) as lab:
        client.throughput(lab.head, NOOP, WARMUP_TASKS)
        without_limits = client.throughput(lab.head, NOOP, 10 * count)
        for names in (1, 100, 1_000):
            tasks = [{**NOOP, "limits": [f"licence{number % names}:8"]} for number in range(count)]
            with closing(client.Client(lab.head.socket)) as connection:
                took_s = figures.time_call(
                    connection.count_streamed_lines, "/v1/tasks?stream=1", json.dumps(tasks).encode()
                )
            yield Figure(f"no-ops with one of {names:,} limits", count / took_s, "/s", without_limits, "without limits")


def latencies(directory: Path, scale: float) -> Iterator[Figure]:
    """Measure single-task latency, when idle and at half of the maximum closed-loop throughput."""
    syncs = ceilings.fdatasync_s(directory)
    echoes = uvloop.run(ceilings.tls_echo_s())
    with cluster(directory / "latency", 2, env={**HANDLERS, "TASKD_WORKER_SLOTS": "1"}) as lab:
        client.throughput(lab.head, NOOP, WARMUP_TASKS)
        samples = client.latencies_s(lab.head, NOOP, max(100, int(3_000 * scale)))
        yield from percentile_figures("sequential tasks", samples, syncs, "fdatasync")
        max_rate = uvloop.run(client.closed_loop_per_s(lab.head, NOOP, CONCURRENT_CLIENTS, 5 * min(scale, 1)))
        yield Figure(f"one task per request, {CONCURRENT_CLIENTS} clients", max_rate, "/s")
        count = max(500, int(15_000 * scale))
        samples = uvloop.run(client.open_loop_s(lab.head, NOOP, LOAD * max_rate, 4 * CONCURRENT_CLIENTS, count))
        yield from percentile_figures(f"at {LOAD:.0%} of that, open loop", samples, echoes, "TLS echo")


def commands(directory: Path, scale: float) -> Iterator[Figure]:
    """Compare no-op commands with bare process spawns. Runs alternate, because machine speed varies by the second."""
    count = max(client.BATCH, int(4_000 * scale))
    rates, spawns = [], [ceilings.spawns_per_s()]
    with cluster(directory / "commands", 1, env={"TASKD_WORKER_SLOTS": "4"}) as lab:
        client.throughput(lab.head, TRUE, client.BATCH)
        for _ in range(ROUNDS):
            rates.append(client.throughput(lab.head, TRUE, count))
            spawns.append(ceilings.spawns_per_s())
    yield Figure("commands (true)", median(rates), "/s", median(spawns), "fork+exec of true")


def shell(directory: Path, scale: float) -> Iterator[Figure]:
    """Compare the wall time of `taskd submit` with that of an empty Python program."""
    taskd = str(Path(sys.executable).with_name("taskd"))
    with cluster(directory / "shell", 1) as lab:
        line = [taskd, "submit", "--socket", str(lab.head.socket), "--", "true"]
        submit = wall_ms(line)
    bare = wall_ms([sys.executable, "-c", "pass"])
    yield Figure(f"taskd submit, median of {SHELL_RUNS}", submit, "ms", bare, "python -c pass")


def wall_ms(command: list[str]) -> float:
    """Return a command's median wall time over SHELL_RUNS runs."""
    samples = []
    for _ in range(SHELL_RUNS):
        started_at = time.perf_counter()
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
        samples.append(time.perf_counter() - started_at)
    return median(samples) * 1e3


if __name__ == "__main__":
    figures.main("run", __doc__, [rates, postgres, limits, latencies, commands, shell])
