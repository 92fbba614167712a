"""Jobs as listed by the daemon, and the filters shared by squeue, sacct and scancel."""

import json
import pwd
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import NamedTuple

from taskd.client import endpoints
from taskd.client.errors import ConnectionLost
from taskd.client.request import Json
from taskd.client.transport import Transport
from taskd.errors import InvalidRequest
from taskd.integrations.slurm import hostlist, values
from taskd.integrations.slurm.job_ids import JobId, parse_job_ids
from taskd.integrations.slurm.parser import Option, OptionValues, flag, text_option

LIST_ATTEMPTS = 3
NUMBERS_MAX = 10_000  # The most job numbers that the API accepts per request.


class JobState(NamedTuple):
    code: str
    name: str


PENDING = JobState("PD", "PENDING")
RUNNING = JobState("R", "RUNNING")
COMPLETING = JobState("CG", "COMPLETING")
ACTIVE = (PENDING, RUNNING, COMPLETING)
# Keyed by task state. All other states map to PENDING.
_STATES = {
    "running": RUNNING,
    "cancelling": COMPLETING,
    "succeeded": JobState("CD", "COMPLETED"),
    "failed": JobState("F", "FAILED"),
    "timed_out": JobState("TO", "TIMEOUT"),
    "cancelled": JobState("CA", "CANCELLED"),
    "expired": JobState("DL", "DEADLINE"),
}
# Keyed by the outcome of a failed task's last attempt.
_FAILURE_STATES = {
    "oom": JobState("OOM", "OUT_OF_MEMORY"),
    "lost": JobState("NF", "NODE_FAIL"),
    "preempted": JobState("PR", "PREEMPTED"),
}
# Users may filter by these states, but taskd jobs never have them.
_UNUSED_STATES = (
    JobState("BF", "BOOT_FAIL"),
    JobState("CF", "CONFIGURING"),
    JobState("RD", "RESV_DEL_HOLD"),
    JobState("RF", "REQUEUE_FED"),
    JobState("RH", "REQUEUE_HOLD"),
    JobState("RQ", "REQUEUED"),
    JobState("RS", "RESIZING"),
    JobState("RV", "REVOKED"),
    JobState("S", "SUSPENDED"),
    JobState("SE", "SPECIAL_EXIT"),
    JobState("SI", "SIGNALING"),
    JobState("SO", "STAGE_OUT"),
    JobState("ST", "STOPPED"),
)
_ALL_STATES = (PENDING, *_STATES.values(), *_FAILURE_STATES.values(), *_UNUSED_STATES)


class Job(NamedTuple):
    """A job, an array task, or several pending array tasks. See JobView in taskd/schema/jobs.py."""

    id: str
    number: int
    array_number: int | None
    indexes: list[tuple[int, int]]
    max_concurrent: int
    name: str
    queue: str
    owner: str
    priority: int
    state: str
    outcome: str | None
    wait_reason: str
    reason: str
    worker_name: str | None
    submitted: float
    not_before: float | None
    started: float | None
    finished: float | None
    timeout: float
    exit_code: int | None
    signal: int | None
    attempt: int
    restarts: int
    may_requeue: bool
    resources: dict[str, float]
    exclusive: bool
    constraints: list[str]
    after: list[str]
    command: str
    directory: str
    labels: dict[str, str]
    env: dict[str, str]
    cpu_s: float
    memory_peak_bytes: int
    cancelled_by: str | None

    @property
    def slurm_state(self) -> JobState:
        """The Slurm equivalent of the task's state. Some failure causes have a dedicated state."""
        if self.state == "failed" and self.outcome in _FAILURE_STATES:
            return _FAILURE_STATES[self.outcome]
        return _STATES.get(self.state, PENDING)

    @property
    def qos(self) -> str:
        """The job's --qos, or Slurm's default."""
        return self.env.get("SLURM_JOB_QOS", "normal")

    @property
    def is_unmaterialized(self) -> bool:
        """Whether this represents array tasks that the leader has not created yet. If so, `id` is the array's ID."""
        return self.number == self.array_number

    def all_indexes(self) -> Iterator[int]:
        return (index for first, last in self.indexes for index in range(first, last + 1))


def _parse_states(text: str) -> set[JobState]:
    """Parse a list of job state codes or names, or ALL. Raises ValueError."""
    if text.upper() == "ALL":
        return set(_ALL_STATES)
    by_name = {name: state for state in _ALL_STATES for name in state}
    for name in values.split_commas(text):
        if name.upper() not in by_name:
            raise ValueError(f"{name} is not a job state: use states such as PENDING, RUNNING and FAILED, or all")
    return {by_name[name] for name in values.split_commas(text.upper())}


def states_option(name: str, short: str, aliases: Sequence[str] = (), variable: str = "") -> Option[set[JobState]]:
    """Build a Slurm command's state filter option. `variable` is an environment variable that also sets it."""
    return Option(
        name,
        short,
        read=_parse_states,
        value="STATES",
        aliases=aliases,
        variable=variable,
        help="Only jobs in these states, or all.",
    )


def list_option(name: str, short: str, noun: str, aliases: Sequence[str] = (), variable: str = "") -> Option[list[str]]:
    """Create an option that filters jobs by a comma-separated list. `noun` describes the values in the help."""
    help = f"Only jobs with one of these {noun}."
    return Option(name, short, read=values.split_commas, value="LIST", aliases=aliases, variable=variable, help=help)


def user_option(variable: str = "") -> Option[list[str]]:
    return list_option("user", "u", "owners", aliases=["users", "uid"], variable=variable)


def account_option(variable: str = "") -> Option[list[str]]:
    return list_option("account", "A", "accounts", aliases=["accounts"], variable=variable)


def qos_option(variable: str = "") -> Option[list[str]]:
    return list_option("qos", "q", "--qos values", variable=variable)


def hosts_option(short: str) -> Option[list[str]]:
    return Option("nodelist", short, read=hostlist.expand, value="HOSTS", help="Only jobs on these machines.")


JOBS = Option("jobs", "j", read=parse_job_ids, value="JOBS", accumulates=True, help="Only these jobs.")
ME = flag("me", help="Only your own jobs.")
CLUSTERS = text_option("clusters", "M", aliases=["cluster"])


class JobFilter(NamedTuple):
    """Selects the jobs that a command applies to. None matches any value."""

    ids: Sequence[JobId] | None = None
    owners: Sequence[str] | None = None
    names: Collection[str] | None = None
    accounts: Collection[str] | None = None
    qos_names: Collection[str] | None = None
    partitions: Collection[str] | None = None
    hosts: Collection[str] | None = None
    states: Collection[JobState] | None = None

    def matches(self, job: Job) -> bool:
        """Whether a job matches the fields that the daemon does not filter on."""
        pairs: list[tuple[Collection[object] | None, object]] = [
            (self.names, job.name),
            (self.accounts, job.labels.get("account", "")),
            (self.qos_names, job.qos),
            (self.partitions, job.queue),
            (self.hosts, job.worker_name),
            (self.states, job.slurm_state),
        ]
        return all(allowed is None or value in allowed for allowed, value in pairs)


def selected_owners(options: OptionValues, option: Option[list[str]]) -> list[str] | None:
    """Return the users selected by --me and --user. `option` is the command's --user option."""
    if options.get(ME):
        return ["me"]
    users = options.get(option)
    return None if users is None else [_user_name(user) for user in users]


def _user_name(user: str) -> str:
    """Resolve a --user value, which may be a numeric UID, to a name. An unknown UID is returned unchanged."""
    try:
        return pwd.getpwuid(int(user)).pw_name if user.isdecimal() else user
    except KeyError, OverflowError:
        return user


def parse_id_arguments(arguments: Iterable[str]) -> list[JobId]:
    try:
        return parse_job_ids(",".join(arguments))
    except ValueError as error:
        raise InvalidRequest(str(error)) from None


def find_jobs(transport: Transport, job_filter: JobFilter, finished_within_s: float | None = None) -> list[Job]:
    """Fetch the matching jobs in one request, oldest first.

    Args:
        finished_within_s: Omit jobs that finished longer ago than this. 0 omits all finished jobs.
    """
    if job_filter.ids == [] or job_filter.owners == []:
        return []  # An empty variable in a script must not select all jobs.
    numbers = sorted({job_id.number for job_id in job_filter.ids or ()})
    if len(numbers) > NUMBERS_MAX:
        numbers = []  # List all jobs and filter by ID below.
    lines = _fetch_job_lines(
        transport, {"numbers": numbers, "owners": job_filter.owners or [], "ended_within": finished_within_s}
    )
    jobs = [Job(*(fields[name] for name in Job._fields)) for fields in map(json.loads, lines)]
    if job_filter.ids is not None:
        jobs = list(_select_by_id(jobs, job_filter.ids))
    return sorted(
        filter(job_filter.matches, jobs), key=lambda job: (job.submitted, job.array_number or job.number, job.indexes)
    )


def _fetch_job_lines(transport: Transport, selection: Json) -> list[bytes]:
    """Request the selected jobs as JSON lines, starting over if the connection breaks, as during a failover."""
    for _ in range(LIST_ATTEMPTS - 1):
        try:
            return list(transport.lines(endpoints.jobs(selection)))
        except ConnectionLost:
            continue
    return list(transport.lines(endpoints.jobs(selection)))


def _select_by_id(jobs: Iterable[Job], ids: Sequence[JobId]) -> Iterator[Job]:
    """Yield the jobs selected by `ids`. A Job that represents several array tasks is narrowed to the given indexes."""
    whole = {job_id.number for job_id in ids if job_id.indexes is None}
    indexes: dict[int | None, set[int]] = {}
    for job_id in ids:
        indexes.setdefault(job_id.number, set()).update(job_id.indexes or ())
    for job in jobs:
        if job.number in whole or job.array_number in whole:
            yield job
        elif selected := indexes.get(job.array_number, set()).intersection(job.all_indexes()):
            yield job._replace(indexes=values.to_ranges(selected), max_concurrent=0)


def expand_array_tasks(jobs: Iterable[Job]) -> Iterator[Job]:
    """Yield one job per array task, as for `squeue --array`, by splitting unmaterialized index ranges."""
    for job in jobs:
        if job.is_unmaterialized:
            yield from (job._replace(indexes=[(index, index)], max_concurrent=0) for index in job.all_indexes())
        else:
            yield job


def collapse_pending_array_tasks(jobs: Iterable[Job]) -> list[Job]:
    """Return the jobs with each array's pending tasks merged into one item, placed after its other tasks."""
    by_job: dict[tuple[float, int], list[Job]] = {}
    for job in jobs:
        by_job.setdefault((job.submitted, job.array_number or job.number), []).append(job)
    collapsed = []
    for array_tasks in by_job.values():
        pending = [task for task in array_tasks if task.slurm_state is PENDING]
        collapsed += [task for task in array_tasks if task.slurm_state is not PENDING]
        if len(pending) > 1:
            indexes = values.merge_ranges(indexes for task in pending for indexes in task.indexes)
            max_concurrent = max(task.max_concurrent for task in pending)
            pending = [
                pending[0]._replace(number=pending[0].array_number or 0, indexes=indexes, max_concurrent=max_concurrent)
            ]
        collapsed += pending
    return collapsed
