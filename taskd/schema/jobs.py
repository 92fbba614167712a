"""The JSON of the API about Slurm jobs. `squeue`, `sacct`, `scancel` and `scontrol` use it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Literal

from msgspec import Meta

from taskd.schema.base import RequestBody, ResponseBody
from taskd.schema.tasks import Name
from taskd.util.formats.limits import SIGNAL_MAX

JOBS_NAMED_MAX = 10_000
JOBS_CHANGED_MAX = 1000

JobNumber = Annotated[int, Meta(ge=1, le=(1 << 31) - 1)]


class JobSelection(RequestBody, frozen=True):
    """Which jobs to list. All given fields must match. Unknown numbers are left out."""

    # The number of an array selects all its entries.
    numbers: Annotated[tuple[JobNumber, ...], Meta(max_length=JOBS_NAMED_MAX)] = ()
    owners: Annotated[tuple[Name, ...], Meta(max_length=100)] = ()  # `me` is the caller.
    # Leaves out jobs that ended more than this many seconds ago. 0 lists only unfinished jobs.
    ended_within: Annotated[float, Meta(ge=0, le=1e10)] | None = None


class JobView(ResponseBody, frozen=True):
    """A job, an entry of an array, or all entries of an array that have not been created yet."""

    id: str  # for entries that have not been created: the id of their array
    number: int
    array_number: int | None
    indexes: Sequence[Sequence[int]]  # the entry numbers, as pairs of a first and a last one; empty outside of arrays
    max_concurrent: int  # for entries that have not been created: the array's limit, or 0
    name: str
    queue: str
    owner: str
    priority: int
    state: str
    outcome: str | None  # of the newest attempt
    wait_reason: str  # for a job that has not started: the `reason` of its explanation
    reason: str  # why the job ended
    worker_name: str | None
    submitted: float
    not_before: float | None
    started: float | None
    finished: float | None
    timeout: float
    exit_code: int | None
    signal: int | None
    attempt: int  # the number of the newest attempt, or 0
    restarts: int
    may_requeue: bool
    resources: dict[str, float]  # memory in bytes
    exclusive: bool
    constraints: list[str]
    after: list[str]  # the conditions, while the job waits for them
    command: str  # the script and its arguments, shortened
    directory: str
    labels: dict[str, str]
    env: dict[str, str]  # the variables SLURM_*; empty unless the caller is the owner or an administrator
    cpu_s: float
    memory_peak_bytes: int
    cancelled_by: str | None = None  # who has cancelled the job, if that was not its owner


class JobAttempts(RequestBody, frozen=True):
    """Running attempts: the id of each job, with the number of its attempt. An attempt that has ended is skipped, so a
    repeated request never reaches a later attempt."""

    attempts: Annotated[dict[Name, int], Meta(max_length=JOBS_CHANGED_MAX)]


class SignalRequest(JobAttempts, frozen=True):
    """A signal for running jobs: for the process of the `script`, for the tasks of all `steps`, or for `all`
    processes."""

    signal: Annotated[int, Meta(ge=1, le=SIGNAL_MAX)]
    target: Literal["all", "script", "steps"] = "steps"
