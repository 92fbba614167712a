"""Sums the resources that stored tasks' attempts reserved and used. All stores call `sum_usage` on pages of rows."""

from collections import defaultdict
from collections.abc import Iterable
from typing import Literal

import msgspec
from msgspec import Struct

from taskd.core.tasks.spec import MILLI_PER_UNIT, NOTIFY, Attempt, decode_record, decode_report

USAGE_PAGE_BYTES = 1 << 20  # Bytes of specs and records in one page. A single row may be larger.

GroupBy = Literal["user", "queue", "machine"]
# ID, owner, queue, type, finished_s, spec and record. The last two are None if the task is not part of the query.
UsageColumns = tuple[bytes, str, str, str, float, bytes | None, bytes | None]


class WorkerSize(Struct, frozen=True, array_like=True, gc=False):
    """A worker's current size. Needed because an attempt does not record the CPUs of a slot or the whole machine."""

    cpus_per_slot: float
    cpus: float
    gpus: float
    concurrency: dict[str, int]  # calls that share one slot, by handler type
    slotless_types: tuple[str, ...] = ()  # those of services with `max_concurrent`


ASSUMED_SIZE = WorkerSize(1.0, 1.0, 0.0, {})


class UsageQuery(Struct, frozen=True):
    """Which attempts to sum, and how to group them."""

    since_utc: float
    until_utc: float  # not in the future, because running attempts count until this time
    by: GroupBy
    owner: str = ""  # empty: all users
    workers: dict[int, WorkerSize] = {}  # by node ID


class UsageSums(Struct, array_like=True, gc=False):
    """The sums of one group. Amounts are multiplied by seconds; memory is in bytes."""

    tasks: int = 0
    attempts: int = 0
    cpu_reserved_s: float = 0.0
    cpu_used_s: float = 0.0
    gpu_reserved_s: float = 0.0
    memory_reserved_byte_s: float = 0.0
    memory_used_byte_s: float = 0.0
    cpu_unknown_attempts: int = 0
    memory_unknown_attempts: int = 0
    estimated_attempts: int = 0  # attempts whose reservation comes from ASSUMED_SIZE

    def add(self, other: UsageSums) -> None:
        self.tasks += other.tasks
        self.attempts += other.attempts
        self.cpu_reserved_s += other.cpu_reserved_s
        self.cpu_used_s += other.cpu_used_s
        self.gpu_reserved_s += other.gpu_reserved_s
        self.memory_reserved_byte_s += other.memory_reserved_byte_s
        self.memory_used_byte_s += other.memory_used_byte_s
        self.cpu_unknown_attempts += other.cpu_unknown_attempts
        self.memory_unknown_attempts += other.memory_unknown_attempts
        self.estimated_attempts += other.estimated_attempts


class UsagePage(Struct, frozen=True):
    """The usage sums of one page of tasks."""

    groups: dict[str | int, UsageSums]  # by user name, queue name, or worker node ID
    first_finished_utc: float | None  # earliest among these tasks, including those outside the query
    last_id: bytes | None  # cursor for the next page; None if there are no more tasks


class _ResourceRequest(Struct, gc=False):
    """The fields of a TaskSpec that are needed here."""

    resources: dict[str, int] = {}
    exclusive: bool = False


_decode_reservation = msgspec.msgpack.Decoder(_ResourceRequest).decode


def sum_usage(rows: Iterable[UsageColumns], query: UsageQuery) -> UsagePage:
    """Sum the resources reserved and used in the query's period, grouped by `query.by`.

    `rows` must be sorted by ID. Stops after reading USAGE_PAGE_BYTES. Raises msgspec.DecodeError if a row is corrupt.
    """
    groups: defaultdict[str | int, UsageSums] = defaultdict(UsageSums)
    first_finished_utc: float | None = None
    last_id: bytes | None = None
    size_bytes = 0
    for task_id, owner, queue, type, finished_s, spec, record in rows:
        last_id = task_id
        if finished_s and (first_finished_utc is None or finished_s < first_finished_utc):
            first_finished_utc = finished_s
        if spec is None or record is None or type == NOTIFY:
            continue
        reservation = _decode_reservation(spec)
        name = owner if query.by == "user" else queue
        sums = None
        for attempt in decode_record(record).attempts:
            # An attempt with no end time counts until its task finished, or else until the end of the period.
            ended_utc = attempt.ended_utc or finished_s or query.until_utc
            if 0 < attempt.started_utc < query.until_utc and ended_utc >= query.since_utc and attempt.has_launched:
                sums = groups[attempt.worker if query.by == "machine" else name]
                seconds = max(0.0, min(ended_utc, query.until_utc) - max(attempt.started_utc, query.since_utc))
                sums.attempts += 1
                _add_reserved(sums, reservation, type, query.workers.get(attempt.worker), seconds)
                _add_used(sums, attempt, seconds)
        if sums is not None:
            sums.tasks += 1  # Only for the worker of the last attempt, so that the groups add up to the total.
        size_bytes += len(spec) + len(record)
        if size_bytes >= USAGE_PAGE_BYTES:
            break
    return UsagePage(dict(groups), first_finished_utc, last_id)


def _add_reserved(
    sums: UsageSums, reservation: _ResourceRequest, type: str, worker: WorkerSize | None, seconds: float
) -> None:
    """Add the CPUs, GPUs and memory that the leader reserved for an attempt, multiplied by `seconds`.

    An exclusive task reserves all of its worker's CPUs and GPUs. A task that requests no CPUs reserves one slot's
    share, and handler calls that request nothing share that slot. This mirrors KnownWorker in
    scheduler/leader/worker_registry.py.
    """
    resources = reservation.resources
    cpus = resources.get("cpus", 0) / MILLI_PER_UNIT
    gpus = resources.get("gpus", 0) / MILLI_PER_UNIT
    if reservation.exclusive or not cpus:
        if worker is None:
            worker = ASSUMED_SIZE
            sums.estimated_attempts += 1
        if reservation.exclusive:
            cpus = max(cpus, worker.cpus)
            gpus = max(gpus, worker.gpus)
        elif type in worker.slotless_types:
            cpus = 0.0
        elif any(resources.values()):
            cpus = worker.cpus_per_slot
        else:
            cpus = worker.cpus_per_slot / worker.concurrency.get(type, 1)
    sums.cpu_reserved_s += cpus * seconds
    sums.gpu_reserved_s += gpus * seconds
    sums.memory_reserved_byte_s += resources.get("memory", 0) / MILLI_PER_UNIT * seconds


def _add_used(sums: UsageSums, attempt: Attempt, seconds: float) -> None:
    """Add an attempt's measured CPU and memory usage to `sums`, or count it as unknown if it has none.

    `seconds` is the part of the attempt within the query's period.
    """
    measured = decode_report(attempt.report)
    if measured.cpu_s > 0:
        duration_s = attempt.ended_utc - attempt.started_utc
        # Only the sum is known, so the CPU time is spread evenly over the attempt.
        sums.cpu_used_s += measured.cpu_s * seconds / duration_s if duration_s > seconds else measured.cpu_s
    else:
        sums.cpu_unknown_attempts += 1
    if measured.memory_peak_bytes > 0:
        sums.memory_used_byte_s += measured.memory_peak_bytes * seconds
    else:
        sums.memory_unknown_attempts += 1
