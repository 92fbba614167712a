"""`make bench NAME=takeover`: the cost of leader changes for submitters, and the cost of a healthy or failing standby.

Real daemons run on this machine with fsync and TLS, under constant load. Leaders are killed, disconnected from the LAN
(in network namespaces, where permitted), and asked to hand over by a scheduler with a lower ID. An empty standby
catches up, and throughput is measured with and without a standby in the same cluster. Afterwards the stores are
compared with what was acknowledged to clients and what ran. Prints a table and writes the figures as JSON.
"""

from __future__ import annotations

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
from tests.support.lan import lan, why_not
from tests.support.load import Load
from tests.support.replicas import Replicas, leader_at, replicas, replication

RESULTS = Path(__file__).parent / "results" / "takeover.json"
HANDLERS = {
    "TASKD_WORKER_HANDLERS": "handlers_for_tests,bench_handlers",
    "TASKD_WORKER_HANDLER_PATH": f"{Path(__file__).parent.parent / 'tests' / 'e2e'},{Path(__file__).parent}",
}
NEVER_BACK = {**HANDLERS, "TASKD_SCHEDULER_HAND_OVER_AFTER_S": "3600"}  # The new leader never hands back.
# The default is 10. Nodes take up to 3 s to redial a restarted scheduler, so less would measure the redial.
SOON_BACK = {**HANDLERS, "TASKD_SCHEDULER_HAND_OVER_AFTER_S": "4"}
NOOP = {"type": "noop", "params": {}}
WARM_REQUESTS = 20
FILL_TASKS = 50_000  # Per round: one wait accepts at most 100,000 IDs.
COST_ROUNDS = 3
TIMEOUT_S = 120.0
console = Console(file=sys.stdout)
Figures = dict[str, float]


# -- Load --------------------------------------------------------------------------------------------------------------


@contextmanager
def under_load(made: Replicas) -> Iterator[Load]:
    """Apply about 500 tasks per second through both workers, and yield the client that measures latency.

    That client sends small requests. Two others generate work, some of it long enough to be running during a fault.
    """
    history = made.history
    first, second = made.workers
    with (
        Load(history, second, tasks_per_request=20, pause_s=0.05),
        Load(history, second, lambda: history.handler(0.2), pause_s=0.1),
        Load(history, first, pause_s=0.005) as probe,
    ):
        yield probe


def verdict(made: Replicas, name: str) -> Figures:
    """Check the stores against everything that was submitted, and return the anomaly counts."""
    report = made.history.settle(made.stores, TIMEOUT_S)
    errors = made.history.errors()
    for kind, examples in report.faults.items():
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


def spread(name: str, seconds: list[float], units_per_s: float = 1) -> Figures:
    """Return the p50, p99 and maximum of durations, in seconds (`units_per_s` 1) or milliseconds (1e3)."""
    unit = {1: "s", 1e3: "ms"}[units_per_s]
    return {
        f"{name} p50 {unit}": median(seconds) * units_per_s,
        f"{name} p99 {unit}": percentile(seconds, 99) * units_per_s,
        f"{name} max {unit}": max(seconds) * units_per_s,
    }


def number_of(made: Replicas, daemon: Daemon) -> int:
    return made.schedulers.index(daemon) + 1


# -- Leader failures ---------------------------------------------------------------------------------------------------


def failures(
    made: Replicas, count: int, strike: Callable[[Daemon], None], mend: Callable[[Daemon], object], what: str
) -> list[float]:
    """Inject a fault into the current leader `count` times, and return the duration of each outage.

    An outage lasts from the fault until a later submission through a worker is acknowledged. After each fault the other
    scheduler leads, and the repaired one becomes its standby.
    """
    outages = []
    with under_load(made) as probe:
        for round_number in range(1, count + 1):
            probe.wait_for(WARM_REQUESTS, TIMEOUT_S)
            leader, other = made.schedulers
            if leader_at(made.workers[0]) == 2:
                leader, other = other, leader
            at = time.monotonic()
            strike(leader)
            outages.append(probe.first_answer_after(at, TIMEOUT_S) - at)
            made.wait_leader(number_of(made, other), other, *made.workers)
            mend(leader)
            eventually(lambda: replication(other, number_of(made, leader)) == "in_sync", TIMEOUT_S)  # noqa: B023
            console.print(f"{what} {round_number}/{count}: {outages[-1]:.3f} s", style="dim")
    return outages


def kills(directory: Path, count: int) -> Figures:
    """Measure outages after kill -9 of the leader."""
    with replicas(directory, 2, 2, env=NEVER_BACK) as made:
        outages = failures(made, count, Daemon.kill, Daemon.start, "kill")
        return {**spread("leader killed, answered again:", outages), **verdict(made, "kills")}


def cuts(directory: Path, count: int) -> Figures:
    """Measure outages after disconnecting the leader's host from the network."""
    reason = why_not()
    if reason is not None:
        console.print(f"skipping link cuts: {reason}")
        return {}
    with lan(4) as network, replicas(directory, 2, 2, network, NEVER_BACK) as made:
        outages = failures(
            made,
            count,
            lambda leader: network.cut(number_of(made, leader)),
            lambda leader: network.mend(number_of(made, leader)),
            "cut",
        )
        return {**spread("leader cut off, answered again:", outages), **verdict(made, "cuts")}


# -- Standby failures --------------------------------------------------------------------------------------------------


def standby_kills(directory: Path, count: int) -> Figures:
    """Measure the longest stall after kill -9 of the only standby.

    Clients of the other nodes submit short tasks every 20 ms. Some wait for the acknowledgment, others for the result.
    """
    answers, results = [], []
    with replicas(directory, 2, 2, env=NEVER_BACK) as made:
        leader, standby = made.schedulers
        nodes = [leader, *made.workers]
        for round_number in range(1, count + 1):
            with ExitStack() as stack:
                asked = [stack.enter_context(Load(made.history, node, pause_s=0.02)) for node in nodes]
                ended = [
                    stack.enter_context(Load(made.history, node, pause_s=0.02, path="/v1/tasks?wait=60"))
                    for node in nodes
                ]
                for load in (*asked, *ended):
                    load.wait_for(WARM_REQUESTS, TIMEOUT_S)
                at = time.monotonic()
                standby.kill()
                for load in (*asked, *ended):
                    load.first_answer_after(at + 3, TIMEOUT_S)  # Longer than any expected stall.
            answers.append(max(longest([it for it in load.answers if it[1] > at]) for load in asked))
            results.append(max(longest([it for it in load.answers if it[1] > at]) for load in ended))
            standby.start()
            made.wait_in_sync(2)
            said = (
                f"standby killed {round_number}/{count}: submissions {answers[-1]:.3f} s, results {results[-1]:.3f} s"
            )
            console.print(said, style="dim")
        return {
            **spread("standby killed, stall of submissions:", answers),
            **spread("standby killed, stall of results:", results),
            **verdict(made, "standby killed"),
        }


# -- Planned handovers -------------------------------------------------------------------------------------------------


def hand_overs(directory: Path, count: int) -> Figures:
    """Stop the leader gracefully, restart it, and let it reclaim leadership by its lower ID.

    The stall of each handover is the longest submission latency during it.
    """
    stops, returns = [], []
    with replicas(directory, 2, 2, env=SOON_BACK) as made:
        first = made.schedulers[0]
        with under_load(made) as probe:
            for round_number in range(1, count + 1):
                probe.wait_for(WARM_REQUESTS, TIMEOUT_S)
                begun = len(probe.answers)
                first.stop()
                made.wait_leader(2)
                probe.wait_for(WARM_REQUESTS, TIMEOUT_S)
                stops.append(longest(probe.answers[begun:]))
                first.start(wait=False)
                first.wait_ready()
                begun = len(probe.answers)
                made.wait_leader(1)
                made.wait_in_sync(2)
                probe.wait_for(WARM_REQUESTS, TIMEOUT_S)
                returns.append(longest(probe.answers[begun:]))
                said = f"hand-over {round_number}/{count}: stop {stops[-1]:.3f} s, return {returns[-1]:.3f} s"
                console.print(said, style="dim")
        return {
            **spread("failback to the lower ID, stall of submissions:", returns),
            **spread("leader stops, stall of submissions:", stops),
            **verdict(made, "hand-overs"),
        }


def longest(answers: list[tuple[float, float]]) -> float:
    return max(answered - asked for asked, answered in answers)


# -- Standby catch-up and overhead -------------------------------------------------------------------------------------


def catch_up(directory: Path, tasks: int) -> Figures:
    """Measure an empty standby joining a leader that has many tasks and keeps accepting more."""
    with replicas(directory, 1, 1, env=NEVER_BACK) as made:
        leader, history = made.schedulers[0], made.history
        for _ in range(tasks // FILL_TASKS):
            throughput(made.head, NOOP, FILL_TASKS)
        standby = made.add_scheduler(2)
        with Load(history, made.workers[0], pause_s=0.002) as probe:
            alone = sample(probe)
            started_at, first = time.monotonic(), len(probe.answers)
            standby.start(wait=False)
            eventually(lambda: replication(leader, 2) in ("catching_up", "in_sync"), TIMEOUT_S)
            begun_at, begun = time.monotonic(), len(probe.answers)
            eventually(lambda: replication(leader, 2) == "in_sync", TIMEOUT_S)
            ended_at, ended = time.monotonic(), len(probe.answers)
            in_sync = sample(probe)
        copies = settled_rows(made)
        during = latencies(probe.answers[begun:ended])
        return {
            "catch-up: tasks": tasks,
            "catch-up: seconds": ended_at - begun_at,
            "catch-up: seconds, start of the process included": ended_at - started_at,
            "catch-up: rows /s": tasks / (ended_at - begun_at),
            **spread("submission, leader alone:", alone, 1e3),
            **spread("submission, a standby starts and catches up:", latencies(probe.answers[first:ended]), 1e3),
            **spread("submission, a standby catches up:", during, 1e3),
            **spread("submission, standby in sync:", in_sync, 1e3),
            "catch-up: p99 / p99 with it in sync": percentile(during, 99) / percentile(in_sync, 99),
            "catch-up: p99 / p99 of the leader alone": percentile(during, 99) / percentile(alone, 99),
            "catch-up: tasks that differ": len(copies[0] ^ copies[1]),
            "catch-up: lost": len({*history.ids} - {task_id for task_id, *_ in copies[1]}),
            "catch-up: client errors": len(history.errors()),
        }


def sample(probe: Load, requests: int = 1000) -> list[float]:
    """Return the latencies of the probe's next `requests` submissions."""
    begun = len(probe.answers)
    probe.wait_for(requests, TIMEOUT_S)
    return latencies(probe.answers[begun:])


def latencies(answers: list[tuple[float, float]]) -> list[float]:
    return [answered - asked for asked, answered in answers]


def settled_rows(made: Replicas) -> list[set[tuple[object, ...]]]:
    """Wait for the databases to converge, and return the rows of each."""
    with suppress(AssertionError):  # Any difference shows up in the figures.
        eventually(lambda: len({frozenset(rows_of(path)) for path in made.stores}) == 1)
    return [rows_of(path) for path in made.stores]


def rows_of(path: Path) -> set[tuple[object, ...]]:
    """Return the ID, state and last commit of each task in a database."""
    with closing(open_reader(path)) as connection:
        rows = connection.execute("SELECT id, state, epoch, node_id, boot, lsn FROM tasks")
        return {(str(UUID(bytes=task_id)), *rest) for task_id, *rest in rows}


def standby_cost(directory: Path, tasks: int) -> Figures:
    """Measure one cluster's throughput with and without its standby, in alternating runs."""
    replicated, local = [], []
    with replicas(directory, 2, 2, env={**NEVER_BACK, "TASKD_WORKER_SLOTS": "1"}) as made:
        leader, standby = made.schedulers
        throughput(made.head, NOOP, BATCH * 2)  # Warm-up.
        for _ in range(COST_ROUNDS):
            replicated.append(throughput(made.head, NOOP, tasks))
            standby.kill()
            eventually(lambda: leader.ok("GET", "/v1/cluster")["durability"] == "local")
            throughput(made.head, NOOP, BATCH)  # Returns once the leader stops waiting for the standby.
            local.append(throughput(made.head, NOOP, tasks))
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
