"""API schemas for Slurm jobs, used by `squeue`, `sacct`, `scancel` and `scontrol`."""

from collections.abc import Sequence
from typing import Annotated, Literal

from msgspec import Meta

from taskd.schema.base import RequestBody, ResponseBody
from taskd.schema.tasks import Name
from taskd.util.formats.limits import SIGNAL_MAX

JOBS_SELECTED_MAX = 10_000
JOBS_CHANGED_MAX = 1000

JobNumber = Annotated[int, Meta(ge=1, le=(1 << 31) - 1)]


class JobSelection(RequestBody, frozen=True):
    """Selects the jobs to list. All specified fields must match. Unknown job numbers are ignored."""

    # An array's job number selects all its tasks.
    numbers: Annotated[tuple[JobNumber, ...], Meta(max_length=JOBS_SELECTED_MAX)] = ()
    owners: Annotated[tuple[Name, ...], Meta(max_length=100)] = ()  # `me` is the caller.
    # Excludes jobs that finished more than this many seconds ago. 0 lists only unfinished jobs.
    ended_within: Annotated[float, Meta(ge=0, le=1e10)] | None = None


class JobView(ResponseBody, frozen=True):
    """A job, an array task, or all of an array's tasks that have not been created yet."""

    id: str  # for array tasks not yet created: the array's ID
    number: int
    array_number: int | None
    indexes: Sequence[Sequence[int]]  # array indexes as (first, last) pairs; empty outside of arrays
    max_concurrent: int  # for array tasks not yet created: the array's limit, or 0
    name: str
    queue: str
    owner: str
    priority: int
    state: str
    outcome: str | None  # of the newest attempt
    wait_reason: str  # for a job that has not started: the `reason` of its explanation
    reason: str  # why the job finished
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
    after: list[str]  # the dependencies, while the job is waiting for them
    command: str  # the script and its arguments, truncated
    directory: str
    labels: dict[str, str]
    env: dict[str, str]  # the SLURM_* variables; empty unless the caller is the owner or an administrator
    cpu_s: float
    memory_peak_bytes: int
    cancelled_by: str | None = None  # who cancelled the job, if not its owner


class JobAttempts(RequestBody, frozen=True):
    """Running attempts, as a map from job ID to attempt number. Finished attempts are skipped, so a repeated request
    never affects a later attempt.
    """

    attempts: Annotated[dict[Name, int], Meta(max_length=JOBS_CHANGED_MAX)]


class SignalRequest(JobAttempts, frozen=True):
    """A signal to send to running jobs: to the `script` process, to the tasks of all `steps`, or to `all` processes."""

    signal: Annotated[int, Meta(ge=1, le=SIGNAL_MAX)]
    target: Literal["all", "script", "steps"] = "steps"
