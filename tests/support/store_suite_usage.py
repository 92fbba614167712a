"""Store contract tests for usage accounting: reserved and used resources, summed page by page."""

from collections import defaultdict
from typing import Any

from msgspec.structs import replace

from taskd.core.tasks.spec import Attempt, Outcome, Record, Report, TaskSpec, TaskState, encode
from taskd.protocol.messages import TaskRow, Term
from taskd.store.base import Store
from taskd.store.usage import USAGE_PAGE_BYTES, UsageQuery, UsageSums, WorkerSize
from tests.support.store_samples import commit, task_row

LARGE, SMALL, ABSENT = 1, 2, 3  # node IDs
SIZES = {LARGE: WorkerSize(4.0, 16.0, 2.0, {"fetch": 8}, ("mail",)), SMALL: WorkerSize(1.0, 2.0, 0.0, {})}
PERIOD = UsageQuery(1000.0, 2000.0, "user", workers=SIZES)


def attempt(
    started_utc: float, ended_utc: float, outcome: Outcome | None = Outcome.OK, worker: int = SMALL, **report: Any
) -> Attempt:
    return Attempt(1, Term(1, 5, 1), 1, worker, started_utc, started_utc, ended_utc, outcome, encode(Report(**report)))


def task_with_attempts(number: int, *attempts: Attempt, spec: TaskSpec | None = None, **columns: Any) -> TaskRow:
    """Return the row of a task with these attempts; it is running if the last one has not finished."""
    finished_s = attempts[-1].ended_utc
    state = TaskState.SUCCEEDED if finished_s else TaskState.RUNNING
    row = task_row(number, state, finished_s=finished_s, record=encode(Record(list(attempts))), **columns)
    return row if spec is None else replace(row, spec=encode(spec), type=spec.type)


async def sums_of(store: Store, query: UsageQuery = PERIOD) -> dict[str | int, UsageSums]:
    groups: defaultdict[str | int, UsageSums] = defaultdict(UsageSums)
    after: bytes | None = b""
    while after is not None:
        usage_page = await store.usage(query, after)
        for name, sums in usage_page.groups.items():
            groups[name].add(sums)
        after = usage_page.last_id
    return groups


async def test_failed_lost_and_running_attempts_count_toward_resource_usage(store: Store) -> None:
    spec = TaskSpec("command", resources={"cpus": 2000, "gpus": 1000, "memory": 500_000})
    failed = attempt(1100, 1200, Outcome.EXIT_NONZERO, cpu_s=150.0, memory_peak_bytes=300)
    requeued = attempt(0, 1250, Outcome.PREEMPTED)
    lost = attempt(1300, 1350, Outcome.LOST)
    running = attempt(1900, 0, None, LARGE)
    await store.commit(commit([task_with_attempts(1, failed, requeued, lost, running, spec=spec), task_row(2)]))
    expected = UsageSums(
        tasks=1,
        attempts=3,
        cpu_reserved_s=500,
        cpu_used_s=150,
        gpu_reserved_s=250,
        memory_reserved_byte_s=125_000,
        memory_used_byte_s=30_000,
        cpu_unknown_attempts=2,
        memory_unknown_attempts=2,
    )
    assert await sums_of(store) == {"ann": expected}
    by_machine = await sums_of(store, replace(PERIOD, by="machine"))
    assert {node: (sums.tasks, sums.attempts) for node, sums in by_machine.items()} == {SMALL: (0, 2), LARGE: (1, 1)}


async def test_resource_usage_of_attempts_is_prorated_to_the_reporting_period(store: Store) -> None:
    times = {
        "before": (100, 900),
        "start": (900, 1300),
        "end": (1900, 2100),
        "both": (500, 2500),
        "after": (2000, 2100),
    }
    rows = [
        task_with_attempts(number, attempt(*times[queue], cpu_s=80.0), queue=queue)
        for number, queue in enumerate(times, start=1)
    ]
    await store.commit(commit(rows))
    found = await sums_of(store, replace(PERIOD, by="queue"))
    seconds = {queue: (sums.cpu_reserved_s, sums.cpu_used_s) for queue, sums in found.items()}
    assert seconds == {"start": (300, 60), "end": (100, 40), "both": (1000, 40)}
    assert (await store.usage(PERIOD, b"")).first_finished_utc == 900


async def test_reserved_cpu_and_gpu_time_depends_on_worker_capacity(store: Store) -> None:
    specs = {
        "slot": TaskSpec("command"),
        "whole machine": TaskSpec("command", exclusive=True),
        "shared slot": TaskSpec("fetch"),
        "own slot": TaskSpec("fetch", resources={"memory": 1000}),
        "message": TaskSpec("notify"),
        "no slot": TaskSpec("mail"),
    }
    rows = [
        task_with_attempts(number, attempt(1100, 1110, worker=LARGE), spec=specs[owner], owner=owner)
        for number, owner in enumerate(specs, start=1)
    ]
    await store.commit(commit([*rows, task_with_attempts(9, attempt(1100, 1110, worker=ABSENT), owner="away")]))
    found = await sums_of(store)
    assert {name: (it.cpu_reserved_s, it.gpu_reserved_s, it.estimated_attempts) for name, it in found.items()} == {
        "slot": (40, 0, 0),
        "no slot": (0, 0, 0),
        "whole machine": (160, 20, 0),
        "shared slot": (5, 0, 0),
        "own slot": (40, 0, 0),
        "away": (10, 0, 1),
    }


async def test_corrupt_attempt_reports_do_not_distort_usage_totals(store: Store) -> None:
    corrupt = attempt(1100, 1110)
    corrupt.report = b"\xc1"
    invalid_cpu_times = [attempt(1100, 1110, cpu_s=cpu_s) for cpu_s in (float("nan"), float("inf"), -5.0)]
    nan_times = [attempt(float("nan"), 1110), attempt(1100, float("nan"))]
    await store.commit(
        commit([task_with_attempts(1, corrupt, *invalid_cpu_times, *nan_times, attempt(1100, 1110, cpu_s=7.0))])
    )
    sums = (await sums_of(store))["ann"]
    assert (sums.cpu_reserved_s, sums.cpu_used_s, sums.cpu_unknown_attempts) == (50, 7, 4)


async def test_usage_query_pages_are_size_limited_and_count_each_task_once(store: Store) -> None:
    large = attempt(1100, 1101, result=bytes(USAGE_PAGE_BYTES * 2 // 3))
    rows = [task_with_attempts(number, large) for number in range(1, 6)]
    rows += [
        task_with_attempts(number, attempt(1100, 1101), owner=("ann", "bob")[number % 2]) for number in range(6, 2506)
    ]
    await store.commit(commit(rows))
    assert (await store.usage(PERIOD, b"")).last_id == rows[1].id
    assert (await store.usage(PERIOD, rows[4].id)).last_id in [row.id for row in rows[:1005]]
    assert {name: sums.tasks for name, sums in (await sums_of(store)).items()} == {"ann": 1255, "bob": 1250}
    only_bob = await sums_of(store, replace(PERIOD, owner="bob"))
    assert {name: sums.tasks for name, sums in only_bob.items()} == {"bob": 1250}
