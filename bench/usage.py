"""`make bench NAME=usage`: how long `taskd usage` takes with a million tasks, and how much it delays other requests."""

import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from bench import client, figures
from bench.ceilings import median
from bench.figures import Figure, time_call
from bench.run import HANDLERS, NOOP
from tests.support.cluster import Daemon
from tests.support.postgres_server import ADMIN, Server
from tests.support.replicas import replicas

IDLE_S = 5.0
PAUSE_S = 0.01
CONCURRENT_REPORTS = 3
TIMEOUT_S = 600.0


def sqlite(directory: Path, scale: float) -> Iterator[Figure]:
    with replicas(directory, 1, 2, env=HANDLERS) as lab:
        yield from measure("SQLite", lab.head, scale)


def postgres(directory: Path, scale: float) -> Iterator[Figure]:
    server = Server(is_durable=True)
    try:
        with replicas(directory, 1, 2, env={**HANDLERS, "TASKD_STORE_URL": server.url(ADMIN)}) as lab:
            yield from measure("PostgreSQL", lab.head, scale)
    finally:
        server.close()


def measure(store: str, head: Daemon, scale: float) -> Iterator[Figure]:
    """Run the tasks, then time other requests: first on an idle scheduler, then during usage reports."""
    count = int(1e6 * scale)
    client.throughput(head, NOOP, count)

    def report() -> None:
        assert head.ok("GET", "/v1/usage?since=30d", timeout_s=TIMEOUT_S)["total"]["tasks"] >= count

    yield Figure(f"{store}: usage of {count:,} tasks", time_call(report), "s")
    idle_until = time.monotonic() + IDLE_S
    idle = latencies_ms(head, lambda: time.monotonic() > idle_until)
    with ThreadPoolExecutor(CONCURRENT_REPORTS) as pool:
        reports = [pool.submit(report) for _ in range(CONCURRENT_REPORTS)]
        busy = latencies_ms(head, lambda: all(report.done() for report in reports))
        for finished in reports:
            finished.result()
    for name, samples in busy.items():
        yield Figure(f"  {name}, median of {len(samples):,}", median(samples), "ms", median(idle[name]), "idle")
        yield Figure(f"  {name}, slowest", max(samples), "ms", max(idle[name]), "idle")


def latencies_ms(head: Daemon, should_stop: Callable[[], bool]) -> dict[str, list[float]]:
    """Send three kinds of requests round-robin until `should_stop`, and return the latencies of each kind."""
    requests = {
        "status": ("GET", "/v1/cluster", None),
        "list": ("GET", "/v1/tasks?limit=20", None),
        "run a task": ("POST", "/v1/tasks?wait=30", NOOP),
    }
    samples: dict[str, list[float]] = {name: [] for name in requests}
    while not should_stop():
        for name, request in requests.items():
            samples[name].append(1000 * time_call(head.ok, *request))
        time.sleep(PAUSE_S)
    return samples


if __name__ == "__main__":
    figures.main("usage", __doc__, [sqlite, postgres])
