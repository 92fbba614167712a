"""`make bench NAME=celery`: web application tasks on taskd versus Celery with a Redis that fsyncs every write."""

import importlib
import multiprocessing
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from bench import bench_handlers, figures
from bench.figures import Figure
from bench.run import HANDLERS
from taskd.client import Client
from tests.support.cluster import cluster, eventually, supervisor_pid
from tests.support.runner_harness import descendants

SUBMITTERS = 8
CALLS = 1000  # per submitter
SLOTS = 2
CONCURRENCY = 100


def memory_mib(*pids: int) -> float:
    """Return the PSS of the processes and their descendants, so that shared pages count once."""
    kibibytes = 0
    for process in set(pids).union(*map(descendants, pids)):
        lines = Path(f"/proc/{process}/smaps_rollup").read_text().splitlines()
        kibibytes += sum(int(line.split()[1]) for line in lines if line.startswith("Pss:"))
    return kibibytes / 1024


def submit_to_taskd(count: int) -> tuple[float, float]:
    """Submit tasks one at a time. Return the monotonic times of the last submission and the last result."""
    handles = [bench_handlers.noop.submit() for _ in range(count)]
    submitted = time.monotonic()
    handles[-1].result()
    return submitted, time.monotonic()


def submit_to_celery(count: int) -> tuple[float, float]:
    """See `submit_to_taskd`."""
    results = [celery_tasks().noop.delay() for _ in range(count)]
    submitted = time.monotonic()
    results[-1].get()
    return submitted, time.monotonic()


def celery_tasks() -> Any:
    return importlib.import_module("bench.celery_tasks")


def noop_rates(name: str, submit: Callable[[int], tuple[float, float]], scale: float) -> Iterator[Figure]:
    count = int(CALLS * scale)
    with ProcessPoolExecutor(SUBMITTERS, multiprocessing.get_context("spawn")) as pool:
        list(pool.map(submit, [100] * SUBMITTERS))
        start = time.monotonic()
        submitted, finished = zip(*pool.map(submit, [count] * SUBMITTERS), strict=True)
    yield Figure(f"{name}: no-ops from {SUBMITTERS} processes", count * SUBMITTERS / (max(submitted) - start), "/s")
    yield Figure("  until they have run", count * SUBMITTERS / (max(finished) - start), "/s")


def waiting_calls(directory: Path, scale: float) -> Iterator[Figure]:
    """Measure I/O-bound calls on one worker with one slot."""
    count = int(CALLS * scale)
    with cluster(directory, env={**HANDLERS, "TASKD_WORKER_SLOTS": "1"}) as lab, Client(lab.head.socket) as client:
        client.submit("wait_one_second").result()
        start = time.monotonic()
        client.wait([client.submit("wait_one_second") for _ in range(count)])
        yield Figure(f"taskd: {count:,} calls of 1 s, {CONCURRENCY} concurrent", time.monotonic() - start, "s")
        worker = lab.daemons[-1]
        assert worker.process is not None
        used = memory_mib(worker.process.pid, supervisor_pid(worker.home))
        yield Figure("  memory of the worker's processes", used, "MiB")


def noops(directory: Path, scale: float) -> Iterator[Figure]:
    with cluster(directory, env={**HANDLERS, "TASKD_WORKER_SLOTS": str(SLOTS)}) as lab:
        os.environ["TASKD_SOCKET"] = str(lab.head.socket)
        yield from noop_rates("taskd", submit_to_taskd, scale)
        del os.environ["TASKD_SOCKET"]


@contextmanager
def background_process(*command: str) -> Iterator[int]:
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            yield process.pid
        finally:
            process.terminate()


@contextmanager
def celery_worker(directory: Path, *options: str) -> Iterator[int]:
    """Start Redis and a worker, and yield the worker's PID."""
    socket = directory / "redis.sock"
    os.environ["BENCH_REDIS"] = str(socket)
    durable = ["--appendonly", "yes", "--appendfsync", "always", "--dir", str(directory)]
    with background_process("redis-server", "--port", "0", "--unixsocket", str(socket), *durable):
        eventually(socket.exists)
        with background_process(sys.executable, "-m", "celery", "--app=bench.celery_tasks", "worker", *options) as pid:
            yield pid


def celery_noops(directory: Path, scale: float) -> Iterator[Figure]:
    with celery_worker(directory, f"--concurrency={SLOTS}"):
        yield from noop_rates("Celery", submit_to_celery, scale)


def celery_waiting_calls(directory: Path, scale: float) -> Iterator[Figure]:
    """Measure I/O-bound calls on Celery's thread pool, since it has no coroutine pool."""
    count = int(CALLS * scale)
    with celery_worker(directory, "--pool=threads", f"--concurrency={CONCURRENCY}") as pid:
        celery_tasks().wait_one_second.delay().get()
        start = time.monotonic()
        for result in [celery_tasks().wait_one_second.delay() for _ in range(count)]:
            result.get()
        yield Figure(f"Celery: {count:,} calls of 1 s, {CONCURRENCY} threads", time.monotonic() - start, "s")
        yield Figure("  memory of the worker's processes", memory_mib(pid), "MiB")


if __name__ == "__main__":
    figures.main("versus_celery", __doc__, [waiting_calls, noops, celery_noops, celery_waiting_calls])
