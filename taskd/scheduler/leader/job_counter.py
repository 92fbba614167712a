"""Gives Slurm jobs their numbers. The counter is a watermark, which is written in the same commit as the job."""

from __future__ import annotations

from msgspec.structs import replace

from taskd.core.events import NewTask
from taskd.core.tasks.arrays import count_of
from taskd.core.tasks.job_numbers import COUNTER, SLURM_JOB, job_number
from taskd.core.tasks.spec import encode
from taskd.scheduler.context import SchedulerContext


def with_job_number(new: NewTask, common: SchedulerContext, now_utc: float) -> NewTask:
    """The task with the next number if it is a Slurm job, otherwise unchanged. An array takes one count for itself and
    one for each entry."""
    if new.spec.software != SLURM_JOB:
        return new
    count = int(common.metadata.watermark("", COUNTER))
    entry_count = count_of(new.spec.array) if new.spec.array is not None else 0
    common.metadata.raise_watermark("", COUNTER, float(count + 1 + entry_count), now_utc)
    spec = replace(new.spec, job_number=job_number(count, _scheduler_index(common)))
    return NewTask(new.id, spec, encode(spec))


def _scheduler_index(common: SchedulerContext) -> int:
    """This scheduler's index among all known schedulers, connected or not, in the order of their node ids.

    It becomes the last digit of job numbers, so that leaders that cannot reach each other give different numbers.
    """
    return sum("scheduler" in row.roles and row.node_id < common.node.node_id for row in common.nodes.values())
