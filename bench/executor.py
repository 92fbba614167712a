"""`make bench NAME=executor`: `taskd.Executor` versus the pools of Python, joblib and Dask."""

import importlib
import json
import subprocess
import sys
import time
import tracemalloc
from collections.abc import Callable, Iterator
from concurrent import futures
from functools import partial
from pathlib import Path

import distributed
import joblib
import numpy

from bench import figures
from bench.ceilings import median
from bench.depth import rss_bytes
from bench.figures import Figure, time_call
from bench.run import HANDLERS
from taskd import Executor
from taskd.client import Client
from tests.support.cluster import cluster, eventually
from tests.support.lan import Lan, lan, lan_skip_reason
from tests.support.replicas import leader_at, replicas

SLOTS = 2
ENV = {**HANDLERS, "TASKD_WORKER_SLOTS": str(SLOTS)}


def spin(_: object) -> None:
    """Busy-loop for a millisecond."""
    deadline = time.perf_counter() + 0.001
    while time.perf_counter() < deadline:
        pass


def median_ms(work: Callable[[], object]) -> float:
    return median([time_call(work) for _ in range(300)]) * 1e3


def measure_pool(name: str, pool: futures.Executor, count: int) -> Iterator[Figure]:
    """Measure `count` calls on a pool with its default options."""
    list(pool.map(spin, range(1000)))
    yield Figure(f"{name}: map(abs), {count:,} items", count / time_call(lambda: [*pool.map(abs, range(count))]), "/s")
    rate = count / time_call(lambda: [*pool.map(spin, range(count))])
    yield Figure("  calls of 1 ms", rate, "/s", SLOTS * 1000, "two CPUs")
    took_s = time_call(lambda: [call.result() for call in [pool.submit(abs, number) for number in range(count)]])
    yield Figure("  one submit per item", count / took_s, "/s")
    yield Figure("  sequential calls", median_ms(lambda: pool.submit(abs, 1).result()), "ms")


def ours(directory: Path, scale: float) -> Iterator[Figure]:
    """Measure taskd's Executor, and handlers for comparison."""
    count = int(100_000 * scale)
    with cluster(directory, env=ENV) as lab, Client(lab.head.socket) as client:
        with Executor(socket=lab.head.socket, python=sys.executable, ship=False) as pool:
            yield from measure_pool("taskd", pool, count)
            yield Figure("  the same with a handler", median_ms(lambda: client.submit("noop").result()), "ms")
            yield Figure("  first result of a map", time_call(lambda: next(pool.map(abs, range(count)))) * 1e3, "ms")
            pid = directory / "pid"
            call = pool.submit(lambda: (pid.symlink_to(Path("/proc/self").resolve()), time.sleep(20)))  # type: ignore[func-returns-value]
            eventually(pid.exists)
            call.cancel()
            yield Figure("  until a cancelled call exits", time_call(eventually, lambda: not pid.exists()) * 1e3, "ms")
            lab.head.ok("PUT", "/v1/queues/default", {"paused": True})
            tracemalloc.start()
            pending = [pool.submit(abs, number) for number in range(count // 10)]
            eventually(lambda: pending[-1].task_id)
            yield Figure("  memory for a pending call", tracemalloc.get_traced_memory()[0] / len(pending), "bytes")
            tracemalloc.stop()
            lab.head.ok("PUT", "/v1/queues/default", {"paused": False})
        single = count / time_call(lambda: [*client.map("noop", [{}] * count)])
        chunked = count / time_call(lambda: [*client.map("noop", [{}] * count, chunk=100)])
        yield Figure("client.map(chunk=100)", chunked, "/s", single, "without chunk")


def others(_: Path, scale: float) -> Iterator[Figure]:
    """Measure single-machine pools, which write nothing to disk. They get fewer calls to save time."""
    count = int(20_000 * scale)
    with futures.ProcessPoolExecutor(SLOTS) as pool:
        yield from measure_pool("ProcessPoolExecutor", pool, count)
    with joblib.Parallel(SLOTS, backend="loky") as parallel:
        parallel(map(joblib.delayed(spin), range(1000)))
        took_s = time_call(parallel, map(joblib.delayed(abs), range(5 * count)))
        yield Figure(f"joblib with loky: abs, {5 * count:,} items", 5 * count / took_s, "/s")
        rate = count / time_call(parallel, map(joblib.delayed(spin), range(count)))
        yield Figure("  calls of 1 ms", rate, "/s", SLOTS * 1000, "two CPUs")
        yield Figure("  sequential calls", median_ms(lambda: parallel([joblib.delayed(abs)(1)])), "ms")
    with distributed.Client(n_workers=SLOTS, threads_per_worker=1, host="127.0.0.1", dashboard_address=None) as dask:
        yield from measure_pool("Dask", dask.get_executor(pure=False), count // 4)


def received_bytes(network: Lan, host: int) -> int:
    output = subprocess.check_output(["ip", "-n", network.host(host), "-j", "-s", "link", "show", "eth0"])
    return int(json.loads(output)[0]["stats64"]["rx"]["bytes"])


def array(directory: Path, scale: float) -> Iterator[Figure]:
    """Run a function that needs a shipped module and a 500 MB array on three other machines."""
    if reason := lan_skip_reason():
        print(f"skipped: {reason}", file=sys.stderr)
        return
    (directory / "rows.py").write_text("import time\ndef total(row): time.sleep(1); return row.sum()")
    sys.path.append(str(directory))
    rows = importlib.import_module("rows")
    table = numpy.random.default_rng(1).random((100, int(625_000 * scale)))
    with lan(4) as network, replicas(directory, 1, 3, network) as lab:
        before = rss_bytes(lab.head)
        with Executor(socket=lab.head.socket, python=sys.executable, ship=["rows"]) as pool:
            totals = [*pool.map(partial(lambda data, row: rows.total(data[row]), table), range(len(table)))]
        assert totals == [row.sum() for row in table]
        yield Figure("the leader's memory grows by", (rss_bytes(lab.head) - before) / 2**20, "MiB")
        for host in (2, 3, 4):
            yield Figure("a worker receives", received_bytes(network, host) / 1e6, "MB", table.nbytes / 1e6, "array")


# The global array, the argument and the result of each call are all transferred as files.
FAILOVER_PROGRAM = """
import sys, time, numpy, taskd

table = numpy.random.default_rng().random(100_000)

def scale(row, number):
    time.sleep(0.05)
    return number, table * row[0]

with taskd.Executor(socket=sys.argv[1], python=sys.executable) as executor:
    rows = [numpy.full(50_000, time.time() + number) for number in range(20)]
    results = list(executor.map(scale, rows, range(20)))
    assert [number for number, _ in results] == list(range(20))
    assert all((scaled == table * row[0]).all() for row, (_, scaled) in zip(rows, results))
    assert list(executor.map(abs, range(-2000, 0))) == list(range(2000, 0, -1))
"""
KILL_EVERY_S = 10.0
DOWN_S = 3.0


def failover(directory: Path, scale: float) -> Iterator[Figure]:
    """Run programs two at a time while repeatedly killing the leader."""
    count = max(1, int(40 * scale))
    kills = 0
    with replicas(directory, 2, 2) as lab, futures.ThreadPoolExecutor(2) as threads:
        commands = [[sys.executable, "-c", FAILOVER_PROGRAM, str(lab.workers[n % 2].socket)] for n in range(count)]
        runs = [threads.submit(subprocess.call, command, timeout=300) for command in commands]
        while futures.wait(runs, KILL_EVERY_S - DOWN_S).not_done:
            leader = lab.schedulers[eventually(lambda: leader_at(lab.workers[0]) or 0) - 1]
            leader.kill()
            kills += 1
            futures.wait(runs, DOWN_S)
            leader.start(wait=False)
    failed = sum(run.result() != 0 for run in runs)
    yield Figure(f"of {count} programs fail, with {kills} killed leaders", failed, "")
    assert not failed


if __name__ == "__main__":
    figures.main("executor", __doc__, [ours, others, array, failover])
