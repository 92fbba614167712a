"""Assigns Slurm job numbers from a watermark counter that is written in the same commit as the job."""

from msgspec.structs import replace

from taskd.core.events import NewTask
from taskd.core.tasks.arrays import array_size
from taskd.core.tasks.job_numbers import JOB_COUNTER_NAME, SLURM_JOB, job_number
from taskd.core.tasks.spec import encode
from taskd.scheduler.context import SchedulerContext


def with_job_number(new: NewTask, scheduler: SchedulerContext, now_utc: float) -> NewTask:
    """Return the task with the next job number if it is a Slurm job, otherwise unchanged.

    An array consumes one counter value for itself and one per array task.
    """
    if new.spec.software != SLURM_JOB:
        return new
    count = int(scheduler.metadata.watermark("", JOB_COUNTER_NAME))
    array_task_count = array_size(new.spec.array) if new.spec.array is not None else 0
    scheduler.metadata.raise_watermark("", JOB_COUNTER_NAME, float(count + 1 + array_task_count), now_utc)
    spec = replace(new.spec, job_number=job_number(count, _scheduler_index(scheduler)))
    return NewTask(new.id, spec, encode(spec))


def _scheduler_index(scheduler: SchedulerContext) -> int:
    """Return this scheduler's index among all known schedulers (connected or not), ordered by node ID.

    The index is the last digit of a job number, so partitioned leaders never assign the same number.
    """
    return sum("scheduler" in row.roles and row.node_id < scheduler.node.node_id for row in scheduler.nodes.values())
