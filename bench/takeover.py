"""`make bench NAME=takeover`: the cost of leader changes for submitters, and the cost of a healthy or failing standby.

Real daemons run on this machine with fsync and TLS, under constant load. Leaders are killed, disconnected from the LAN
(in network namespaces, where permitted), and asked to hand over by a scheduler with a lower ID. An empty standby
catches up, and throughput is measured with and without a standby in the same cluster. Afterwards the stores are
compared with what was acknowledged to clients and what ran. Prints a table and writes the figures as JSON.
"""

import argparse
import json
import os
import platform
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from uuid import UUID

from rich.console import Console
from rich.table import Table

from bench.ceilings import median, percentile
from bench.client import BATCH, throughput
from taskd.store.sqlite.schema import open_reader
from tests.support.cluster import Daemon, eventually
from tests.support.lan import lan, lan_skip_reason
from tests.support.load import Load
from tests.support.replicas import Replicas, leader_at, replicas, replication

RESULTS = Path(__file__).parent / "results" / "takeover.json"
HANDLERS = {
    "TASKD_WORKER_HANDLERS": "handlers_for_tests,bench_handlers",
    "TASKD_WORKER_HANDLER_PATH": f"{Path(__file__).parent.parent / 'tests' / 'e2e'},{Path(__file__).parent}",
}
NO_FAILBACK = {**HANDLERS, "TASKD_SCHEDULER_HAND_OVER_AFTER_S": "3600"}  # The new leader never hands back.
# The default is 10. Nodes take up to 3 s to redial a restarted scheduler, so less would measure the redial.
FAST_FAILBACK = {**HANDLERS, "TASKD_SCHEDULER_HAND_OVER_AFTER_S": "4"}
NOOP = {"type": "noop", "params": {}}
WARM_REQUESTS = 20
FILL_TASKS = 50_000  # Per round: one wait accepts at most 100,000 IDs.
COST_ROUNDS = 3
TIMEOUT_S = 120.0
console = Console(file=sys.stdout)
Figures = dict[str, float]


# -- Load --------------------------------------------------------------------------------------------------------------


@contextmanager
def under_load(lab: Replicas) -> Iterator[Load]:
    """Apply about 500 tasks per second through both workers, and yield the client that measures latency.

    That client sends small requests. Two others generate work, some of it long enough to be running during a fault.
    """
    history = lab.history
    first, second = lab.workers
    with (
        Load(history, second, tasks_per_request=20, pause_s=0.05),
        Load(history, second, lambda: history.handler(0.2), pause_s=0.1),
        Load(history, first, pause_s=0.005) as probe,
    ):
        yield probe


def verify_stores(lab: Replicas, name: str) -> Figures:
    """Check the stores against everything that was submitted, and return the anomaly counts."""
    report = lab.history.settle(lab.stores, TIMEOUT_S)
    errors = lab.history.errors()
    for kind, examples in report.violations.items():
        console.print(f"[red]{name}: {kind}: {examples}")
    if errors:
        console.print(f"[red]{name}: {len(errors)} client errors, such as {errors[0]}")
    return {
        f"{name}: tasks answered": report.answered,
        f"{name}: lost": len(report.lost),
        f"{name}: missing, duplicate or divergent results": len(report.unequal)
        + len(report.doubled)
        + len(report.unfinished),
        f"{name}: second runs": report.second_runs,
        f"{name}: one attempt run twice": len(report.restarted),
        f"{name}: client errors": len(errors),
    }


def summarize(name: str, seconds: list[float], units_per_s: float = 1) -> Figures:
    """Return the p50, p99 and maximum of durations, in seconds (`units_per_s` 1) or milliseconds (1e3)."""
    unit = {1: "s", 1e3: "ms"}[units_per_s]
    return {
        f"{name} p50 {unit}": median(seconds) * units_per_s,
        f"{name} p99 {unit}": percentile(seconds, 99) * units_per_s,
        f"{name} max {unit}": max(seconds) * units_per_s,
    }


def scheduler_number(lab: Replicas, daemon: Daemon) -> int:
    return lab.schedulers.index(daemon) + 1


# -- Leader failures ---------------------------------------------------------------------------------------------------


def measure_outages(
    lab: Replicas, count: int, inject_fault: Callable[[Daemon], None], repair: Callable[[Daemon], object], label: str
) -> list[float]:
    """Inject a fault into the current leader `count` times, and return the duration of each outage.

    An outage lasts from the fault until a later submission through a worker is acknowledged. After each fault the other
    scheduler leads, and the repaired one becomes its standby.
    """
    outages = []
    with under_load(lab) as probe:
        for round_number in range(1, count + 1):
            probe.wait_for(WARM_REQUESTS, TIMEOUT_S)
            leader, other = lab.schedulers
            if leader_at(lab.workers[0]) == 2:
                leader, other = other, leader
            fault_at = time.monotonic()
            inject_fault(leader)
            outages.append(probe.first_response_after(fault_at, TIMEOUT_S) - fault_at)
            lab.wait_leader(scheduler_number(lab, other), other, *lab.workers)
            repair(leader)
            eventually(lambda: replication(other, scheduler_number(lab, leader)) == "in_sync", TIMEOUT_S)  # noqa: B023
            console.print(f"{label} {round_number}/{count}: {outages[-1]:.3f} s", style="dim")
    return outages


def kills(directory: Path, count: int) -> Figures:
    """Measure outages after kill -9 of the leader."""
    with replicas(directory, 2, 2, env=NO_FAILBACK) as lab:
        outages = measure_outages(lab, count, Daemon.kill, Daemon.start, "kill")
        return {**summarize("leader killed, answered again:", outages), **verify_stores(lab, "kills")}


def cuts(directory: Path, count: int) -> Figures:
    """Measure outages after disconnecting the leader's host from the network."""
    reason = lan_skip_reason()
    if reason is not None:
        console.print(f"skipping link cuts: {reason}")
        return {}
    with lan(4) as network, replicas(directory, 2, 2, network, NO_FAILBACK) as lab:
        outages = measure_outages(
            lab,
            count,
            lambda leader: network.cut(scheduler_number(lab, leader)),
            lambda leader: network.reconnect(scheduler_number(lab, leader)),
            "cut",
        )
        return {**summarize("leader cut off, answered again:", outages), **verify_stores(lab, "cuts")}


# -- Standby failures --------------------------------------------------------------------------------------------------


def standby_kills(directory: Path, count: int) -> Figures:
    """Measure the longest stall after kill -9 of the only standby.

    Clients of the other nodes submit short tasks every 20 ms. Some wait for the acknowledgment, others for the result.
    """
    submission_stalls, result_stalls = [], []
    with replicas(directory, 2, 2, env=NO_FAILBACK) as lab:
        leader, standby = lab.schedulers
        nodes = [leader, *lab.workers]
        for round_number in range(1, count + 1):
            with ExitStack() as stack:
                submitters = [stack.enter_context(Load(lab.history, node, pause_s=0.02)) for node in nodes]
                waiters = [
                    stack.enter_context(Load(lab.history, node, pause_s=0.02, path="/v1/tasks?wait=60"))
                    for node in nodes
                ]
                for load in (*submitters, *waiters):
                    load.wait_for(WARM_REQUESTS, TIMEOUT_S)
                fault_at = time.monotonic()
                standby.kill()
                for load in (*submitters, *waiters):
                    load.first_response_after(fault_at + 3, TIMEOUT_S)  # Longer than any expected stall.
            submission_stalls.append(
                max(max_latency([it for it in load.response_times if it[1] > fault_at]) for load in submitters)
            )
            result_stalls.append(
                max(max_latency([it for it in load.response_times if it[1] > fault_at]) for load in waiters)
            )
            standby.start()
            lab.wait_in_sync(2)
            message = (
                f"standby killed {round_number}/{count}: submissions {submission_stalls[-1]:.3f} s, "
                f"results {result_stalls[-1]:.3f} s"
            )
            console.print(message, style="dim")
        return {
            **summarize("standby killed, stall of submissions:", submission_stalls),
            **summarize("standby killed, stall of results:", result_stalls),
            **verify_stores(lab, "standby killed"),
        }


# -- Planned handovers -------------------------------------------------------------------------------------------------


def hand_overs(directory: Path, count: int) -> Figures:
    """Stop the leader gracefully, restart it, and let it reclaim leadership by its lower ID.

    The stall of each handover is the longest submission latency during it.
    """
    stops, failbacks = [], []
    with replicas(directory, 2, 2, env=FAST_FAILBACK) as lab:
        first = lab.schedulers[0]
        with under_load(lab) as probe:
            for round_number in range(1, count + 1):
                probe.wait_for(WARM_REQUESTS, TIMEOUT_S)
                start_index = len(probe.response_times)
                first.stop()
                lab.wait_leader(2)
                probe.wait_for(WARM_REQUESTS, TIMEOUT_S)
                stops.append(max_latency(probe.response_times[start_index:]))
                first.start(wait=False)
                first.wait_ready()
                start_index = len(probe.response_times)
                lab.wait_leader(1)
                lab.wait_in_sync(2)
                probe.wait_for(WARM_REQUESTS, TIMEOUT_S)
                failbacks.append(max_latency(probe.response_times[start_index:]))
                message = f"hand-over {round_number}/{count}: stop {stops[-1]:.3f} s, return {failbacks[-1]:.3f} s"
                console.print(message, style="dim")
        return {
            **summarize("failback to the lower ID, stall of submissions:", failbacks),
            **summarize("leader stops, stall of submissions:", stops),
            **verify_stores(lab, "hand-overs"),
        }


def max_latency(timings: list[tuple[float, float]]) -> float:
    return max(responded_at - sent_at for sent_at, responded_at in timings)


# -- Standby catch-up and overhead -------------------------------------------------------------------------------------


def catch_up(directory: Path, tasks: int) -> Figures:
    """Measure an empty standby joining a leader that has many tasks and keeps accepting more."""
    with replicas(directory, 1, 1, env=NO_FAILBACK) as lab:
        leader, history = lab.schedulers[0], lab.history
        for _ in range(tasks // FILL_TASKS):
            throughput(lab.head, NOOP, FILL_TASKS)
        standby = lab.add_scheduler(2)
        with Load(history, lab.workers[0], pause_s=0.002) as probe:
            alone = sample_latencies(probe)
            started_at, first = time.monotonic(), len(probe.response_times)
            standby.start(wait=False)
            eventually(lambda: replication(leader, 2) in ("catching_up", "in_sync"), TIMEOUT_S)
            catch_up_at, start_index = time.monotonic(), len(probe.response_times)
            eventually(lambda: replication(leader, 2) == "in_sync", TIMEOUT_S)
            in_sync_at, end_index = time.monotonic(), len(probe.response_times)
            in_sync = sample_latencies(probe)
        store_rows = settled_rows(lab)
        during = latencies(probe.response_times[start_index:end_index])
        return {
            "catch-up: tasks": tasks,
            "catch-up: seconds": in_sync_at - catch_up_at,
            "catch-up: seconds, start of the process included": in_sync_at - started_at,
            "catch-up: rows /s": tasks / (in_sync_at - catch_up_at),
            **summarize("submission, leader alone:", alone, 1e3),
            **summarize(
                "submission, a standby starts and catches up:", latencies(probe.response_times[first:end_index]), 1e3
            ),
            **summarize("submission, a standby catches up:", during, 1e3),
            **summarize("submission, standby in sync:", in_sync, 1e3),
            "catch-up: p99 / p99 with it in sync": percentile(during, 99) / percentile(in_sync, 99),
            "catch-up: p99 / p99 of the leader alone": percentile(during, 99) / percentile(alone, 99),
            "catch-up: tasks that differ": len(store_rows[0] ^ store_rows[1]),
            "catch-up: lost": len({*history.ids} - {task_id for task_id, *_ in store_rows[1]}),
            "catch-up: client errors": len(history.errors()),
        }


def sample_latencies(probe: Load, requests: int = 1000) -> list[float]:
    """Return the latencies of the probe's next `requests` submissions."""
    start_index = len(probe.response_times)
    probe.wait_for(requests, TIMEOUT_S)
    return latencies(probe.response_times[start_index:])


def latencies(timings: list[tuple[float, float]]) -> list[float]:
    return [responded_at - sent_at for sent_at, responded_at in timings]


def settled_rows(lab: Replicas) -> list[set[tuple[object, ...]]]:
    """Wait for the databases to converge, and return the rows of each."""
    with suppress(AssertionError):  # Any difference shows up in the figures.
        eventually(lambda: len({frozenset(read_task_rows(path)) for path in lab.stores}) == 1)
    return [read_task_rows(path) for path in lab.stores]


def read_task_rows(path: Path) -> set[tuple[object, ...]]:
    """Return the ID, state and last commit of each task in a database."""
    with closing(open_reader(path)) as connection:
        rows = connection.execute("SELECT id, state, epoch, node_id, boot, lsn FROM tasks")
        return {(str(UUID(bytes=task_id)), *rest) for task_id, *rest in rows}


def standby_cost(directory: Path, tasks: int) -> Figures:
    """Measure one cluster's throughput with and without its standby, in alternating runs."""
    replicated, local = [], []
    with replicas(directory, 2, 2, env={**NO_FAILBACK, "TASKD_WORKER_SLOTS": "1"}) as lab:
        leader, standby = lab.schedulers
        throughput(lab.head, NOOP, BATCH * 2)  # Warm-up.
        for _ in range(COST_ROUNDS):
            replicated.append(throughput(lab.head, NOOP, tasks))
            standby.kill()
            eventually(lambda: leader.ok("GET", "/v1/cluster")["durability"] == "local")
            throughput(lab.head, NOOP, BATCH)  # Returns once the leader stops waiting for the standby.
            local.append(throughput(lab.head, NOOP, tasks))
            standby.start()
            eventually(lambda: replication(leader, 2) == "in_sync", TIMEOUT_S)
    return {
        "no-op tasks /s, one scheduler": median(local),
        "no-op tasks /s, with one standby": median(replicated),
        "with / without standby": median(replicated) / median(local),
    }


# -- Main --------------------------------------------------------------------------------------------------------------


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--kills", type=int, default=50, help="number of leader kills (default 50; 0: none)")
    parser.add_argument("--standby-kills", type=int, default=10, help="number of standby kills (default 10; 0: none)")
    parser.add_argument("--cuts", type=int, default=20, help="number of leader link cuts (default 20; 0: none)")
    parser.add_argument("--returns", type=int, default=20, help="planned hand-overs, there and back (default 20)")
    parser.add_argument("--catch-up", type=int, default=200_000, metavar="TASKS", help="(default 200,000; 0: none)")
    parser.add_argument("--throughput", type=int, default=20_000, metavar="TASKS", help="per round (default 20,000)")
    parser.add_argument("--json", type=Path, default=RESULTS, help=f"output file for the results (default {RESULTS})")
    parser.add_argument("--directory", type=Path, help="where the daemons keep their state (default: a temporary one)")
    options = parser.parse_args()
    parts: list[tuple[Callable[[Path, int], Figures], int]] = [
        (kills, options.kills),
        (standby_kills, options.standby_kills),
        (cuts, options.cuts),
        (hand_overs, options.returns),
        (catch_up, options.catch_up),
        (standby_cost, options.throughput),
    ]
    figures: Figures = {}
    for part, amount in parts:
        if amount:
            with tempfile.TemporaryDirectory(prefix="taskd-bench-", dir=options.directory) as directory:
                figures |= part(Path(directory), amount)
    table = Table(title=f"Leader changes on {os.cpu_count()} CPUs, Python {platform.python_version()}")
    table.add_column("figure")
    table.add_column("value", justify="right")
    for name, value in figures.items():
        table.add_row(
            name, f"{value:,}" if isinstance(value, int) else f"{value:,.0f}" if value >= 100 else f"{value:,.3f}"
        )
    console.print(table)
    options.json.parent.mkdir(parents=True, exist_ok=True)
    options.json.write_text(json.dumps(figures, indent=2) + "\n")


if __name__ == "__main__":
    main()
