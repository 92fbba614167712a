"""`make bench NAME=history`: listing, purging and failover with ten owners at the history limit.

The baseline is a cluster with the same number of finished tasks, all younger than `finished_age_max`. Runs alternate
between the two.
"""

import time
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from hashlib import sha256
from pathlib import Path
from statistics import median

from msgspec.structs import astuple, replace

from bench import figures
from bench.figures import Figure, time_call
from bench.takeover import NO_FAILBACK
from taskd.core.tasks.history import HAS_FILES, HISTORY_ROWS_MAX
from taskd.core.tasks.id_times import max_id_at
from taskd.core.tasks.spec import (
    Attempt,
    FilesSpec,
    Outcome,
    Record,
    Report,
    ResultFiles,
    TaskSpec,
    TaskState,
    encode,
)
from taskd.core.tasks.task import Task
from taskd.protocol.messages import CommitId, TaskRow
from taskd.store.sqlite import changes, queries, wire
from taskd.store.sqlite.schema import open_writer
from taskd.store.sqlite.store import PURGEABLE_IDS_MAX
from tests.support.replicas import Replicas, leader_at, replicas

DAY_S = 86_400.0
OWNERS = 10
PURGED = 20_000
ROUNDS = 5
LISTS = {
    "the newest tasks": "limit=100",
    "one owner's failed tasks": "owner=user3&state=failed&limit=100",
    "a name that no task has": "name=unknown",
}


def finished_rows(count: int, first_s: float, last_s: float, commit_id: CommitId) -> Iterator[TaskRow]:
    """Yield rows of finished commands with result files, spread evenly over the interval. One in seven failed."""
    for number in range(count):
        time_s = first_s + (last_s - first_s) * number / count
        files = ResultFiles(sha256(number.to_bytes(4)).hexdigest(), 1 << 20, 1)
        attempt = Attempt(1, commit_id.term, 1, 11, time_s, time_s, time_s, Outcome.OK, encode(Report(files=files)))
        spec = TaskSpec("command", owner=f"user{number % OWNERS}", argv=("train",), files=FilesSpec(fetch=("out",)))
        state = TaskState.SUCCEEDED if number % 7 else TaskState.FAILED
        task = Task(max_id_at(time_s)[:6] + b"\x70" + number.to_bytes(9), spec, encode(spec), state, Record([attempt]))
        task.finished_s = time_s
        yield task.row(commit_id)


def fill(cluster: Replicas, count: int, *, is_history: bool) -> None:
    """Stop all schedulers and write the same rows into each of their databases."""
    now_utc = time.time()
    for scheduler in reversed(cluster.schedulers):
        scheduler.stop()
    for path in cluster.stores:
        with closing(open_writer(path)) as database, database:
            commit_id = CommitId(queries.load(database).version_vector[0].term, 1)
            rows = finished_rows(count, now_utc - (360 if is_history else 6) * DAY_S, now_utc - 60, commit_id)
            if is_history:
                rows = (replace(row, notability=HAS_FILES) for row in rows)
            database.executemany(changes.INSERT, map(astuple, rows))


def purge_s(cluster: Replicas, *, reads_all: bool = False) -> float:
    """Return the database time for one pass that deletes PURGED tasks."""
    before_s = time.time() - 7 * DAY_S
    with closing(open_writer(cluster.stores[0])) as database:
        old_commits = queries.load(database).version_vector
        with database:
            rows = finished_rows(PURGED, before_s - 3600, before_s - 60, old_commits[0])
            database.executemany(changes.INSERT, map(astuple, rows))
        started_at = time.perf_counter()
        after = b"\0" if reads_all else max_id_at(before_s - DAY_S)
        while after:
            ids, after = queries.purgeable_ids(database, before_s, old_commits, after, PURGEABLE_IDS_MAX)
            with database:
                changes.apply_write(database, wire.Write(None, [], [], purged=ids))
        return time.perf_counter() - started_at


def list_s(query: str, cluster: Replicas) -> float:
    return median(time_call(cluster.head.ok, "GET", f"/v1/tasks?{query}") for _ in range(3))


def failover_s(cluster: Replicas) -> float:
    """Return the seconds from killing the leader until the standby accepts a task."""
    number = leader_at(cluster.head)
    assert number is not None
    leader, standby = cluster.schedulers if number == 1 else reversed(cluster.schedulers)
    leader.kill()
    took_s = time_call(standby.submit, {"argv": ["true"]})
    leader.start()
    cluster.wait_leader(3 - number)
    cluster.wait_in_sync(number)
    return took_s


def sqlite(directory: Path, scale: float) -> Iterator[Figure]:
    for name in ("history", "young"):
        (directory / name).mkdir()
    with (
        replicas(directory / "history", 2, 0, env=NO_FAILBACK) as history,
        replicas(directory / "young", 2, 0, env=NO_FAILBACK) as young,
    ):

        def compare(name: str, measure: Callable[[Replicas], float]) -> Figure:
            with_history, without = zip(*((measure(history), measure(young)) for _ in range(ROUNDS)), strict=True)
            return Figure(name, 1000 * median(with_history), "ms", 1000 * median(without), "young tasks")

        for cluster in (history, young):
            fill(cluster, int(OWNERS * HISTORY_ROWS_MAX * scale), is_history=cluster is history)
        yield compare(f"the purge of {PURGED:,} tasks", purge_s)
        yield compare("  once a day, over all IDs", partial(purge_s, reads_all=True))
        for cluster in (history, young):
            for scheduler in cluster.schedulers:
                scheduler.start()
            cluster.wait_until_converged()
        for name, query in LISTS.items():
            yield compare(f"a list of {name}", partial(list_s, query))
        yield compare("a failover", failover_s)


if __name__ == "__main__":
    figures.main("history", __doc__, [sqlite])
