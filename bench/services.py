"""`make bench NAME=services`: three PHP instances of which one breaks, behind taskd and behind HAProxy.

Each instance has four processes, and a worker with four slots. HAProxy gets twelve concurrent calls. Each row has 1,000
separate calls of 20 ms, and its own instances and cluster or proxy. The fault begins while the calls run. taskd's times
include submission and its default retry backoff. `.ci/setup --all` installs the servers.
"""

import asyncio
import signal
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from statistics import median

import aiohttp

from bench import figures
from bench.figures import Figure, time_call
from bench.service_servers import SLOTS, Gearman, PhpInstance, haproxy
from tests.support.cluster import Cluster, Daemon, eventually, free_port
from tests.support.replicas import replication

INSTANCES = 3
CALLS = 1000
CALL_MS = 20
WARM_CALLS = 120  # After these, the leader knows that the calls are short and prefetches them.
SHARE_BEFORE_FAULT = 0.1
OUTAGE_S = 60.0
BAD_INPUTS = 40
CALLS_AFTER_BAD_INPUTS = 100
SEQUENTIAL_CALLS = 60
REGISTERED_TYPES = 200
ROUNDS = 8
TIMEOUT_S = 900.0

GOOD = {"wait_ms": CALL_MS}
HEALTHY_JOBS = ((f"calls of {CALL_MS} ms", CALLS, CALL_MS), ("instant calls", 2 * CALLS, 0))  # name, calls, wait_ms
DIRECT = "direct calls"

Params = dict[str, int]  # `wait_ms`, or the `status` that a bad input gets
Caller = Callable[[Sequence[Params]], int]  # Makes the calls and returns the failure count, excluding bad inputs.
Balancer = Callable[[Path, Sequence[PhpInstance], int], AbstractContextManager[Caller]]


def answers_500(directory: Path, scale: float) -> Iterator[Figure]:
    return _one_breaks(directory, scale, "500", "one returns 500")


def answers_404(directory: Path, scale: float) -> Iterator[Figure]:
    return _one_breaks(directory, scale, "404", "one returns 404")


def answers_503(directory: Path, scale: float) -> Iterator[Figure]:
    return _one_breaks(directory, scale, "503", "one returns 503")


def closed(directory: Path, scale: float) -> Iterator[Figure]:
    return _one_breaks(directory, scale, "closed", "one is closed")


def slow(directory: Path, scale: float) -> Iterator[Figure]:
    return _one_breaks(directory, scale, "slow", "one is ten times slower")


def flaps(directory: Path, scale: float) -> Iterator[Figure]:
    """One instance alternates between returning 500 and working, for a quarter of a second each."""
    return _one_breaks(directory, scale, "flaps", "one flaps")


def half_broken(directory: Path, scale: float) -> Iterator[Figure]:
    return _one_breaks(directory, scale, "half", "one fails half of its calls")


def sequential(directory: Path, scale: float) -> Iterator[Figure]:
    """Each call starts when the one before it has finished."""
    for fault, name, retries in (
        ("slow", "one is ten times slower, no retry", 0),
        ("half", "one fails half of its calls, no retry", 0),
        ("half", "one fails half of its calls, one retry", 1),
    ):
        measure = partial(_measure_sequential, directory, round(SEQUENTIAL_CALLS * scale), fault, retries)
        yield from _compare(f"sequential, {name}", measure)


def bad_inputs(directory: Path, scale: float) -> Iterator[Figure]:
    """Bad inputs precede good calls, while one worker is full of other work. The first row is the control."""
    for status in (0, 422, 500, 502):
        bad = [{"status": status}] * BAD_INPUTS if status else []
        calls = bad + [GOOD] * round(CALLS_AFTER_BAD_INPUTS * scale)
        name = f"{BAD_INPUTS} bad inputs ({status})" if status else "no bad inputs"
        yield from _compare(f"one is busy, {name}", partial(_measure_with_full_worker, directory, calls))


def outage(directory: Path, scale: float) -> Iterator[Figure]:
    """All instances return 503 for a minute. A proxy cannot queue calls, so it is expected to fail them."""
    name = f"all return 503 for {OUTAGE_S:.0f} s, no retry"
    return _compare(name, partial(_measure, directory, scale, "503", retries=0, affects_all=True))


def healthy(directory: Path, scale: float) -> Iterator[Figure]:
    """Tasks and direct calls alternate, so that both see the same machine load."""
    return _healthy(directory, scale, "healthy", registered_types=0)


def alternatives(directory: Path, scale: float) -> Iterator[Figure]:
    """The same calls made directly, and through HAProxy, taskd and Gearman."""
    for job, seconds_by_tool in time_alternatives(directory, scale).items():
        for tool, tool_s in seconds_by_tool.items():
            yield Figure(f"{job}: {tool}", tool_s, "s", seconds_by_tool[DIRECT], DIRECT)


def time_alternatives(directory: Path, scale: float) -> dict[str, dict[str, float]]:
    """Return the median seconds by job and tool. The tools alternate, and each runs twelve concurrent calls."""
    with _instances(directory) as (home, instances), ExitStack() as stack:
        gearman = Gearman(stack, home / "gearman", INSTANCES * SLOTS)

        def through_gearman(calls: Sequence[Params]) -> int:
            gearman.run(calls, TIMEOUT_S)
            return 0

        callers: dict[str, Caller] = {
            DIRECT: partial(_call_urls, [instance.url for instance in instances] * SLOTS),
            "HAProxy": stack.enter_context(_behind_haproxy(home, instances, 0)),
            "taskd": stack.enter_context(_behind_taskd(home, instances, 0)),
            "taskd with a standby": stack.enter_context(_behind_taskd(home / "pair", instances, 0, has_standby=True)),
            "Gearman": through_gearman,
        }
        jobs = {}
        for name, calls, wait_ms in HEALTHY_JOBS:
            count = round(calls * scale)
            for call in callers.values():
                _call_healthy(call, WARM_CALLS, wait_ms)
            timings = [
                {tool: time_call(_call_healthy, call, count, wait_ms) for tool, call in callers.items()}
                for _ in range(ROUNDS)
            ]
            jobs[f"{count:,} {name}"] = {tool: median(timing[tool] for timing in timings) for tool in callers}
        return jobs


def many_types(directory: Path, scale: float) -> Iterator[Figure]:
    """Like `healthy`, but each worker also has many idle registered services."""
    return _healthy(directory, scale, f"{REGISTERED_TYPES} registered types", REGISTERED_TYPES)


def _healthy(directory: Path, scale: float, title: str, registered_types: int) -> Iterator[Figure]:
    with (
        _instances(directory) as (home, instances),
        _behind_taskd(home, instances, 0, registered_types=registered_types) as tasks,
    ):
        direct = partial(_call_urls, [instance.url for instance in instances] * SLOTS)
        for name, calls, wait_ms in HEALTHY_JOBS:
            count = round(calls * scale)
            _call_healthy(tasks, count, wait_ms)
            taskd_s: list[float] = []
            direct_s: list[float] = []
            for _ in range(ROUNDS):
                taskd_s.append(time_call(_call_healthy, tasks, count, wait_ms))
                direct_s.append(time_call(_call_healthy, direct, count, wait_ms))
            ratio = median(
                taskd_round_s / direct_round_s for taskd_round_s, direct_round_s in zip(taskd_s, direct_s, strict=True)
            )
            yield Figure(f"{title}, {count:,} {name}", median(taskd_s), "s", median(direct_s), "directly")
            yield Figure(f"{title}, {name}: median ratio of adjacent rounds", ratio, "times as long")


def _one_breaks(directory: Path, scale: float, fault: str, name: str) -> Iterator[Figure]:
    for retries, retry_label in enumerate(("no retry", "one retry")):
        yield from _compare(f"{name}, {retry_label}", partial(_measure, directory, scale, fault, retries=retries))


def _compare(name: str, measure: Callable[[Balancer], tuple[int, float]]) -> Iterator[Figure]:
    proxy_failed, proxy_s = measure(_behind_haproxy)
    failed, total_s = measure(_behind_taskd)
    yield Figure(f"{name}: failed", failed, "calls", proxy_failed, "HAProxy")
    yield Figure(f"{name}: time", total_s, "s", proxy_s, "HAProxy")


def _measure(
    directory: Path, scale: float, fault: str, balancer: Balancer, *, retries: int, affects_all: bool = False
) -> tuple[int, float]:
    """Inject `fault` during a run. Return the number of failed calls and the seconds until all calls finished."""
    count = round(CALLS * scale)
    with (
        _instances(directory) as (home, instances),
        balancer(home, instances, retries) as call,
        ThreadPoolExecutor(1) as thread,
    ):
        while not all(instance.calls() for instance in instances):
            _call_healthy(call, WARM_CALLS, CALL_MS)
        calls_at_fault = sum(instance.calls() for instance in instances) + count * SHARE_BEFORE_FAULT
        started_at = time.perf_counter()
        failed = thread.submit(call, [GOOD] * count)
        eventually(lambda: sum(instance.calls() for instance in instances) >= calls_at_fault)
        if affects_all:
            for instance in instances:
                instance.set_fault(fault)
            wait([failed], OUTAGE_S)
            for instance in instances:
                instance.set_fault("")
        else:
            instances[0].set_fault(fault)
        return failed.result(), time.perf_counter() - started_at


def _measure_sequential(directory: Path, count: int, fault: str, retries: int, balancer: Balancer) -> tuple[int, float]:
    with _instances(directory) as (home, instances), balancer(home, instances, retries) as call:
        _call_healthy(call, WARM_CALLS, CALL_MS)
        instances[0].set_fault(fault)
        started_at = time.perf_counter()
        return sum(call([GOOD]) for _ in range(count)), time.perf_counter() - started_at


def _measure_with_full_worker(directory: Path, calls: Sequence[Params], balancer: Balancer) -> tuple[int, float]:
    with _instances(directory) as (home, instances):
        used = instances[1:]  # A proxy is unaware of other work, so it gets one instance fewer.
        if balancer is _behind_taskd:
            balancer = partial(_behind_taskd, other_tasks=1)
            used = instances
        with balancer(home, used, 0) as call:
            _call_healthy(call, WARM_CALLS, CALL_MS)
            started_at = time.perf_counter()
            return call(calls), time.perf_counter() - started_at


def _call_healthy(call: Caller, count: int, wait_ms: int) -> None:
    failed = call([{"wait_ms": wait_ms}] * count)
    assert failed == 0, f"{failed} calls to healthy instances failed"


@contextmanager
def _instances(directory: Path) -> Iterator[tuple[Path, list[PhpInstance]]]:
    """Yield a new directory and the PHP instances started in it."""
    home = Path(tempfile.mkdtemp(dir=directory))
    with ExitStack() as stack:
        yield home, [PhpInstance(stack, home / f"php{number}") for number in range(INSTANCES)]


@contextmanager
def _behind_taskd(
    home: Path,
    instances: Sequence[PhpInstance],
    retries: int,
    *,
    other_tasks: int = 0,
    registered_types: int = 0,
    has_standby: bool = False,
) -> Iterator[Caller]:
    """`other_tasks` is the number of long commands, each of which occupies a whole worker."""
    address = f"127.0.0.1:{free_port()}"
    with closing(Cluster(home)) as cluster:
        cluster.env = {**cluster.env, "TASKD_NETWORK_MDNS": "false"}
        head = cluster.add("head", "scheduler", "--listen", address, "--node-id", "100").start()
        for number, instance in enumerate(instances, start=1):
            config = home / f"worker{number}.toml"
            config.write_text(f'[worker]\nslots = {SLOTS}\ntask_user = "self"\nservices.work = "{instance.url}"\n')
            options = ("--join", address, "--config", str(config), "--node-id", str(number))
            cluster.add(f"worker{number}", "worker", *options).start(wait=False)
        cluster.wait_for_workers(len(instances))
        for worker, instance in zip(cluster.daemons[1:], instances, strict=True):
            for number in range(registered_types):
                worker.ok("PUT", f"/v1/node/services/other{number}", {"url": instance.url, "max_concurrent": 2})
        if has_standby:
            standby = cluster.add("standby", "scheduler", "--join", address, "--node-id", "101").start()
            eventually(lambda: replication(standby, 101) == "in_sync")
        for _ in range(other_tasks):
            head.submit({"argv": ["sleep", f"{TIMEOUT_S:.0f}"], "exclusive": True})

        def call(calls: Sequence[Params]) -> int:
            ids = head.submit(*({"type": "work", "params": params, "retries": retries} for params in calls))
            results = head.wait(ids, TIMEOUT_S)
            good = (task for task, params in zip(ids, calls, strict=True) if "status" not in params)
            return sum(results[task]["state"] != "succeeded" for task in good)

        yield call


@contextmanager
def _behind_haproxy(home: Path, instances: Sequence[PhpInstance], retries: int) -> Iterator[Caller]:
    with haproxy(home, instances, has_retry=retries > 0) as url:
        yield partial(_call_urls, [url] * len(instances) * SLOTS)


def _call_urls(urls: Sequence[str], calls: Sequence[Params]) -> int:
    """Make the calls with one concurrent caller per URL, and return the failure count.

    Each call opens a new connection, as a worker's calls do.
    """
    remaining = iter(calls)

    async def caller(session: aiohttp.ClientSession, url: str) -> int:
        failed = 0
        for params in remaining:
            async with session.post(url, json=params) as response:
                await response.read()
                if not response.ok and "status" not in params:
                    failed += 1
        return failed

    async def all_callers() -> int:
        async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(force_close=True)) as session:
            return sum(await asyncio.gather(*(caller(session, url) for url in urls)))

    return asyncio.run(all_callers())


if __name__ == "__main__":
    Daemon.is_forked = True  # Each row starts four daemons.
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # PHP-FPM leaves our process group, so we must stop it.
    one_breaks = [answers_500, answers_404, answers_503, closed, slow, flaps, half_broken]
    figures.main("services", __doc__, [*one_breaks, sequential, bad_inputs, outage, healthy, alternatives, many_types])
