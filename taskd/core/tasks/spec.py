"""The value types that describe a task: the request (TaskSpec), its history (Record), and their enums.

Times are UTC seconds since 1970, durations are in seconds, and memory is in bytes. Inside the core, resource amounts
(including memory) are integers in milli-units (`to_milli_units`), so that sums stay exact.
"""

import builtins
import re
from enum import IntEnum
from typing import Annotated, Literal, NamedTuple

import msgspec
from msgspec import Meta, Struct

from taskd.protocol.messages import (
    AttemptKey,
    AttemptOrigin,
    CommitId,
    DirectorySnapshot,
    NewestMetrics,
    OriginKind,
    Role,
    SnapshotStatus,
    Term,
    id_text,
)

MILLI_PER_UNIT = 1000  # The unit of a resource is one CPU, one GPU, one byte of memory, and so on.
PARAMS_BYTES_MAX = 1 << 20
RESULT_BYTES_MAX = 1 << 20
OUTPUT_TAIL_BYTES = 64 << 10
# The length limit for an error's message and for its traceback. A record keeps up to ten errors.
ERROR_TEXT_CHARS_MAX = 16 << 10
# Prefixes of the variables in which a worker records an attempt's devices and inputs. It reads them after a restart.
WORKER_VARIABLES = ("TASKD_RESOURCE_", "TASKD_INPUTS")
# Variables that a submission cannot set, because the worker sets them.
SET_BY_WORKER = re.compile(
    r"TASKD_(TASK_ID|ATTEMPT|FENCE|TASK_DIR|ERROR_FILE|RESULT_FILE|PROGRESS_FILE|WORKER)$|" + "|".join(WORKER_VARIABLES)
)
RESUME_GRACE_S = 60.0  # The default `grace_s` for a `resume` task.
SERVICE_TIMEOUT_S = 600.0  # The default. Without it, a hung service would hold its calls and their slots forever.
TERM_DELAY_FRACTION = 0.25  # With `resume`, SIGTERM waits up to this fraction of `grace_s` for a save to finish.
ORIGIN_TEXT_PREFIX = "this attempt"  # How `AttemptOrigin.text` starts.
# The whole text if there was nothing to resume from, which is not worth announcing.
FRESH_START_TEXT = f"{ORIGIN_TEXT_PREFIX} starts from the beginning"
NOTIFY = "notify"  # The type and queue of notification tasks.
NOTIFYING_MAX = 2  # The maximum `notify` tasks per worker. They take no slots.
# How many attempts keep their report in the record; fewer if the reports are large (see size_limits.py). Earlier
# attempts keep only their outcome and times.
REPORTS_KEPT = 10
# Workers can reject a task any number of times. Once a record has more attempts than this, each rejection replaces an
# earlier one by the same worker.
REJECTIONS_KEPT = 50


class TaskState(IntEnum):
    """A task's state. The values are stored: never reuse one. States from SUCCEEDED onward are final."""

    SCHEDULED = 1  # waiting for its start time
    WAITING = 2  # waiting for other tasks
    QUEUED = 3
    OPEN = 4  # an array with unfinished tasks
    ASSIGNED = 5  # dispatched to a worker, not started
    RUNNING = 6
    RETRYING = 7  # waiting for its next attempt
    CANCELLING = 8  # a cancellation was requested, but an attempt is still active
    DEFERRED = 9  # about to fail, unless a command that is presumed lost turns out to be alive
    SUCCEEDED = 20
    FAILED = 21
    CANCELLED = 22
    TIMED_OUT = 23
    EXPIRED = 24  # the task did not start before its deadline

    @property
    def is_final(self) -> bool:
        return self >= SUCCEEDED

    @property
    def display_name(self) -> str:
        if self is TaskState.DEFERRED:
            return "waiting"
        return "running" if self is TaskState.OPEN else self.name.lower()


# Short names for the state machines.
(
    SCHEDULED, WAITING, QUEUED, OPEN, ASSIGNED, RUNNING, RETRYING, CANCELLING, DEFERRED, SUCCEEDED, FAILED, CANCELLED,
    TIMED_OUT, EXPIRED,
) = TaskState  # fmt: skip
FINAL = frozenset(state for state in TaskState if state.is_final)
FAILED_STATES = frozenset({FAILED, TIMED_OUT, EXPIRED})  # What counts as a failure. A cancellation never does.

_ATTEMPT_RESULT_STATES = frozenset({SUCCEEDED, FAILED, TIMED_OUT})
TRANSITIONS: dict[TaskState, frozenset[TaskState]] = {
    # A task can go straight to SUCCEEDED if an abandoned attempt succeeds, or one that a leader dispatched early
    # because its clock was ahead.
    SCHEDULED: frozenset({QUEUED, OPEN, CANCELLED, EXPIRED, SUCCEEDED}),
    WAITING: frozenset({SCHEDULED, QUEUED, OPEN, CANCELLED, EXPIRED, SUCCEEDED}),
    OPEN: frozenset({SUCCEEDED, FAILED, CANCELLED}),
    # To DEFERRED: a merge closed the attempt of a task that must not run twice.
    QUEUED: frozenset({ASSIGNED, CANCELLED, EXPIRED, SUCCEEDED, DEFERRED}),
    # Back to QUEUED: recalled before starting, or lost with a worker. A result can arrive before the start report.
    ASSIGNED: _ATTEMPT_RESULT_STATES | {RUNNING, QUEUED, RETRYING, CANCELLING, DEFERRED},
    RUNNING: _ATTEMPT_RESULT_STATES | {QUEUED, RETRYING, CANCELLING, DEFERRED},
    DEFERRED: _ATTEMPT_RESULT_STATES | {QUEUED, RETRYING, CANCELLED},  # An adoption passes through QUEUED.
    RETRYING: frozenset({QUEUED, CANCELLED, SUCCEEDED}),
    # A success that came first wins over the cancellation request.
    CANCELLING: frozenset({CANCELLED, SUCCEEDED}),
    **dict.fromkeys(FINAL, frozenset()),
}


class Outcome(IntEnum):
    """How an attempt finished. The values are stored: never reuse one."""

    OK = 0
    EXIT_NONZERO = 1
    EXCEPTION = 2  # a handler raised, or an HTTP service responded with an error
    SIGNAL = 3  # killed by a signal
    OOM = 4  # killed because memory ran out
    TIMEOUT = 5
    LOST = 6  # its worker is gone
    SPAWN_FAILED = 7  # could not be started
    PREEMPTED = 8  # recalled by the leader, or stopped because its worker is shutting down
    RETURNED = 9  # Rejected: its worker could not start it, and none of its code ran.
    UNAVAILABLE = 10  # Its service responded with 503. That uses no retry, but the work may have started.

    @property
    def display_name(self) -> str:
        return self.name.lower()


SECRET_REFERENCE = re.compile(r"\$\{([A-Za-z_][A-Za-z0-9_]*)\}")  # ${NAME} in a header of an HttpCall


class HttpCall(Struct, frozen=True, omit_defaults=True, gc=False):
    """A call to a microservice. The request body is the task's params as JSON; the JSON response is the result."""

    url: str
    method: str = "POST"
    headers: dict[str, str] = {}
    # Which status codes count as success; by default 200-299.
    expect_status: tuple[int, ...] = ()


class Backoff(Struct, frozen=True, omit_defaults=True, gc=False):
    """The delay before attempt n + 1: initial_s x factor^(n-1), capped at max_s, plus or minus `jitter` (0..1)
    of it.
    """

    initial_s: float = 1.0
    factor: float = 2.0
    max_s: float = 300.0
    jitter: float = 0.1


class Condition(Struct, frozen=True, array_like=True, gc=False):
    """A dependency: the task `id` (or, for an array, its sweep) must finish in an allowed way."""

    id: bytes
    allows_failure: bool = False  # Anything but success counts, including cancellation, unless the task was skipped.
    allows_success: bool = True

    def is_satisfied(self, has_succeeded: bool | None) -> bool:
        """Whether this outcome satisfies the condition. None means neither: the task was skipped, or purged."""
        if has_succeeded is None:
            return self.allows_success and self.allows_failure
        return self.allows_success if has_succeeded else self.allows_failure


class SavedSnapshot(Struct, frozen=True, array_like=True, gc=False):
    """A snapshot from which an attempt can start."""

    snapshot: DirectorySnapshot
    work_s: float  # the total run time of the attempts that led to it


class UsedDirectory(Struct, frozen=True, array_like=True, gc=False):
    """An attempt's directory, which may still exist on its worker."""

    fence: str  # the attempt's fencing token
    snapshotted_utc: float  # The latest snapshot covers the attempt's work up to this time (worker's clock).
    is_lost: bool  # The attempt was lost, perhaps in a power failure.
    is_repaired: bool = False  # It may have `taskd exec` changes that are in no snapshot.
    worker: int = 0  # node ID


class ResumeState(Struct, frozen=True, omit_defaults=True, gc=False):
    """The state saved by the attempts of a `resume` task and of the tasks that it retries. See checkpoints.py."""

    chain: bytes  # the ID of the first of these tasks, which is also the directory's name
    newest: SavedSnapshot | None = None
    while_running: tuple[SavedSnapshot, ...] = ()  # the last snapshots of a healthy run, latest first
    fallback: SavedSnapshot | None = None  # one of those, if the next attempt must start from it
    has_fallen_back: bool = False  # An attempt used a fallback, and none has had a long run since.
    directories: tuple[UsedDirectory, ...] = ()  # those that are at least as new as `newest`
    # The node ID of the only worker with the latest state; 0 if a snapshot suffices.
    required_worker: int = msgspec.field(default=0, name="only_on")
    work_s: float = 0.0  # as in SavedSnapshot, for the latest directory

    @property
    def is_repaired(self) -> bool:
        """Whether a directory may have `taskd exec` changes that are in no snapshot."""
        return any(directory.is_repaired for directory in self.directories)

    @property
    def displaced_worker(self) -> int:
        """The worker whose newer directory is abandoned by falling back to an older snapshot; 0 without a fallback."""
        return self.directories[-1].worker if self.fallback is not None and self.directories else 0

    @property
    def snapshot_work_s(self) -> float:
        """The seconds of work in the latest snapshot, or 0 if there is none."""
        return self.newest.work_s if self.newest is not None else 0.0

    @property
    def snapshots(self) -> list[SavedSnapshot]:
        """All snapshots, newest first."""
        return list(dict.fromkeys(filter(None, (self.newest, *self.while_running))))

    @property
    def archives(self) -> set[str]:
        """The names of the archives that hold any of the snapshots."""
        return {name for saved in self.snapshots for name in saved.snapshot.archives}


class ResumePlan(Struct, frozen=True, array_like=True, gc=False):
    """The restore source that a worker chose from a ResumeState for one attempt."""

    chain: str  # in hexadecimal
    kind: OriginKind
    text: str
    directory: str = ""  # the fencing token of the attempt in whose directory this one continues
    index: str = ""  # of the snapshot to restore; with `directory`, only the base for the next snapshot
    packs: tuple[str, ...] = ()
    unsaved_s: float = 0.0  # see AttemptOrigin
    is_repaired: bool = False  # see UsedDirectory
    is_fallback: bool = False  # The snapshot is not the latest, so the directory that it displaces is unsaved work.


# Stored file name -> path -> the offset in that file at which the path's tar archive starts.
PerTaskArchives = dict[str, dict[str, int]]


class ArraySpec(Struct, frozen=True, omit_defaults=True, gc=False):
    """Describes an array of similar tasks. See tasks/arrays.py for how they differ."""

    index_ranges: tuple[tuple[int, int], ...] = msgspec.field(name="numbers")  # ascending, inclusive
    # The limit on unfinished tasks in the whole sweep; 0: no limit. `name` is the key in stored rows.
    max_concurrent: int = msgspec.field(default=0, name="at_once")
    max_failures: int | None = None  # more failed tasks than this stop the array
    # The tasks' items, starting at index 1, in blocks. Each block is a compressed JSON list of up to 1,000 items.
    items: tuple[bytes, ...] = ()
    # The names of a command's parameters. If it has any, each item is a list of their values.
    names: tuple[str, ...] = ()
    send: tuple[str, ...] = ()  # paths with placeholders that select each task's input files
    # The archives for those paths. Unlike the items they are not compressed, because the purge searches rows for names.
    archives: PerTaskArchives = {}
    sweep: bytes = b""  # for a retry: the ID of the first array
    inherited: dict[int, ResumeState] = {}  # for a `resume` retry: `FilesSpec.inherited` by index


class ArrayTask(Struct, frozen=True, omit_defaults=True, gc=False):
    """Identifies a task's place in its array."""

    array: bytes
    index: int = msgspec.field(name="number")
    item: str = ""  # only for a command
    array_job_number: int = 0  # the array's `job_number`
    parameters: dict[str, str] = {}  # only if the array has `names`

    def variables(self) -> dict[str, str]:
        """Return the environment variables that identify an array task's array, index and item."""
        return {"TASKD_ARRAY_ID": id_text(self.array), "TASKD_INDEX": str(self.index), "TASKD_ITEM": self.item}


class LocalPackage(Struct, frozen=True, omit_defaults=True, gc=False):
    """A project directory that is installed into the environment for each attempt."""

    path: str = ""  # relative to the root
    is_editable: bool = False
    name: str = ""  # Empty: only the build knows the name.
    version: str = ""  # Only for a version that comes from git, because the worker has no repository.


class ProjectSpec(Struct, frozen=True, omit_defaults=True, gc=False):
    """The project in which a task runs. Its root is the directory in which the task's archives are unpacked."""

    directory: str = ""  # where the task starts, relative to the root
    # An archive that lists all packages with exact versions: see files/environment_archive.py.
    # Empty: the project has no environment, and the fields below are not used.
    environment: str = ""
    packages: int = 0  # how many packages the environment has, for messages
    pythons: tuple[str, ...] = ()  # compatible Python versions, such as "3.11", in order of preference
    may_download_python: bool = False  # False: only workers that have one of `pythons` get the task.
    local_packages: tuple[LocalPackage, ...] = ()
    wheelhouse: str = ""  # the key in `FilesSpec.data` of the only source of packages. Empty: the worker's index
    list_directory: str = ""  # where uv runs and looks for its settings, relative to the root
    processors: tuple[str, ...] = ()  # the CPU architectures that the list is valid for, such as "x86_64". Empty: any
    glibc: str = ""  # Only for a conda environment: the minimum glibc version that its packages require.


class FilesSpec(Struct, frozen=True, omit_defaults=True, gc=False):
    """A command's input and output files. An archive's name is the SHA-256 of its contents."""

    send: tuple[str, ...] = ()  # archives unpacked in the task's working directory
    fetch: tuple[str, ...] = ()  # patterns of the files that the task returns to its user
    input: str = ""  # the SHA-256 name of the file that is the task's standard input
    # Read-only data, keyed by the path of the link that the task gets: one archive, or several parts. Together they
    # hold one file or directory, with the same base name as the link.
    data: dict[str, str | tuple[str, ...]] = {}
    project: ProjectSpec | None = None
    resume: bool = False  # Each attempt starts in the directory left by the previous one (see checkpoints.py).
    # For an array task, its archives from `ArraySpec.send`: (stored file name, offset) pairs.
    per_task: tuple[tuple[str, int], ...] = msgspec.field(default=(), name="own")
    after_files: bool = False  # The task gets the result files of the tasks in `TaskSpec.after`.
    inherited: ResumeState | None = None  # for a `resume` retry: the original task's final state
    plan: ResumePlan | None = None  # Never submitted or stored: the worker sets it before an attempt starts.

    @property
    def environment(self) -> str:
        """The archive that describes the task's Python environment; empty if the task has none."""
        return self.project.environment if self.project is not None else ""

    @property
    def data_parts(self) -> dict[str, tuple[str, ...]]:
        return {link: (parts,) if isinstance(parts, str) else parts for link, parts in self.data.items()}

    @property
    def required_archives(self) -> tuple[str, ...]:
        """All files that the worker needs before the command starts, in the order that the shim receives them."""
        per_task_names = [name for name, _ in self.per_task]
        data = [name for parts in self.data_parts.values() for name in parts]
        return (*self.send, *per_task_names, *data, *filter(None, (self.environment, self.input)))


class ResultFiles(Struct, frozen=True, gc=False, forbid_unknown_fields=True):
    """The archive of a command's result files. Other users see neither its name nor its data."""

    name: str
    bytes: Annotated[int, Meta(ge=0, le=1 << 53)]
    count: Annotated[int, Meta(ge=0, le=1 << 53)]
    data: builtins.bytes | None = None  # the gzip data of a small archive, which is not put into the file store


class LeftoverFiles(Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """The new and modified files that a command left in its directory. Only its worker has their names."""

    count: Annotated[int, Meta(ge=0, le=1 << 53)]
    bytes: Annotated[int, Meta(ge=0, le=1 << 53)]
    largest_bytes: Annotated[int, Meta(ge=0, le=1 << 53)]
    # False if the user probably got what they wanted: every pattern matched, and no more was left than returned.
    is_significant: bool
    is_lost: bool = False  # The worker did not have the space to keep the directory.


class ExecTarget(Struct, frozen=True, array_like=True, gc=False):
    """The finished task that a `taskd exec` task runs against."""

    task: bytes
    fence: str  # the fencing token of the attempt whose directory the new task uses. Empty: none was kept.


class Notification(Struct, frozen=True, omit_defaults=True, gc=False):
    """A message to send when a task finishes."""

    address: str  # an Apprise URL. It may contain a password, so API responses never include it.
    only_failures: bool = False
    task: bytes = b""  # the ID of the `notify` task that sends the message; empty in that task's own spec


class SubmitDir(NamedTuple):
    """The submitter's working directory, and the attributes that let a worker verify it is the same one."""

    path: str
    inode: int
    uid: int | None = None  # the directory's owner, if the client specified it
    is_required: bool = False  # A worker that runs the task as its submitter must not start it elsewhere.


class TaskSpec(Struct, frozen=True, omit_defaults=True, gc=False):
    """The task as submitted. It is immutable: its msgpack encoding is sent and stored unchanged."""

    type: str  # "command", "http", or the type of a handler or a service
    name: str = ""
    queue: str = "default"
    priority: int = 0  # higher first
    owner: str = ""  # the user who submitted the task
    submitted_s: float = 0.0
    # What to run: argv or shell for commands, http for calls, params (JSON text) for handlers and calls.
    argv: tuple[str, ...] = ()
    shell: str = ""
    http: HttpCall | None = None
    params: bytes = b""
    env: dict[str, str] = {}
    cwd: str = ""
    # Where to run. Amounts are in milli-units; cpus 0 means "one slot's share".
    resources: dict[str, int] = {}
    constraints: tuple[str, ...] = ()
    # When to run.
    not_before_utc: float = msgspec.field(default=0.0, name="not_before_s")
    delay_s: float = 0.0  # only with `after`: how long the task waits once its dependencies are met
    # the task must have started by this time; 0: no deadline
    deadline_utc: float = msgspec.field(default=0.0, name="deadline_s")
    timeout_s: float = 0.0  # the time limit of one attempt; 0: none, but see `call_timeout_s`
    disables_timeout: bool = False  # The submitter explicitly set the timeout to 0.
    grace_s: float = 5.0  # the time between SIGTERM and SIGKILL
    # Retries.
    retries: int = 0
    # Neither the submitter nor a known handler set `retries`, so the service or handler that ran the attempt does.
    inherits_retries: bool = False
    backoff: Backoff = Backoff()
    on_lost: Literal["retry", "fail"] = "retry"
    labels: dict[str, str] = {}
    retry_of: bytes = b""  # the ID of the original task, if this task is a manual retry
    # For a manual retry of a call that has not succeeded: the task or array whose key it keeps. See `idempotency_key`.
    key_source: bytes = b""
    # The names of the worker's secrets, by variable. Only runners get the values.
    secrets: dict[str, str] = {}
    # The task's dependencies. An array task has its array's, which are already satisfied.
    after: tuple[Condition, ...] = ()
    array: ArraySpec | None = None
    array_task: ArrayTask | None = msgspec.field(default=None, name="entry")
    files: FilesSpec | None = None
    input: bytes = b""  # the standard input of a command; a larger input is sent as a file
    software: str = ""  # a name from [worker.software]; the worker prepends the configured arguments to the command
    submit_dir: SubmitDir | None = None
    umask: int | None = None  # the submitter's umask
    limits: dict[str, int] = {}  # limit name -> maximum concurrent tasks with that limit
    many: bool = False  # if True, a handler's `params` are a list, and the handler is called with each item
    job_number: int = 0  # the number of a Slurm job; set by the leader that accepts the job (see job_numbers.py)
    parent: bytes = b""  # the ID of the task that submitted this one, as claimed by the client (see leader/parents.py)
    notify: Notification | None = None
    exclusive: bool = False  # The task takes all of its worker's CPUs and GPUs. `resources` is then a minimum.
    terminal: bool = False  # The command starts when a client attaches, and has that client's terminal.
    port: bool = False  # The command gets a free loopback port on its worker, which a client forwards.
    exec_of: ExecTarget | None = None
    is_from_schedule: bool = False
    # The call does not share a process. Never submitted or stored: derived from `Record.runs_alone`.
    runs_alone: bool = False
    # The role of the node that received the submission, from its certificate. A node with only the worker key may lie
    # about the owner.
    origin: Role = "scheduler"

    @property
    def resumes(self) -> bool:
        return self.files is not None and self.files.resume

    @property
    def term_delay_s(self) -> float:
        """The maximum time that SIGTERM is delayed so that a `resume` task can finish writing a checkpoint.

        The grace period starts afterward.
        """
        return self.grace_s * TERM_DELAY_FRACTION if self.resumes else 0.0

    def call_timeout_s(self, default_s: float = SERVICE_TIMEOUT_S) -> float:
        """Return the per-attempt timeout of an HTTP call, given its service's default. 0 means none."""
        return self.timeout_s or (0.0 if self.disables_timeout else default_s)

    @property
    def returns_files(self) -> bool:
        return self.files is not None and bool(self.files.fetch)

    @property
    def is_restartable(self) -> bool:
        """Whether taskd may stop an attempt and start another on its own initiative."""
        return not (self.on_lost == "fail" or self.terminal or self.port or self.job_number)

    @property
    def memory_bytes(self) -> int:
        """The memory that the task has reserved; 0 if none."""
        return self.resources.get("memory", 0) // MILLI_PER_UNIT


class ErrorInfo(Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """Why an attempt failed: an error type such as "ValueError", a message, and a traceback."""

    type: str
    message: str = ""
    traceback: str = ""


# Error types for an attempt whose worker is missing a prerequisite. Another worker may have it.
PROGRAM_NOT_FOUND = "ProgramNotFound"
DIRECTORY_NOT_FOUND = "DirectoryNotFound"
SECRET_REFUSED = "SecretRefused"  # noqa: S105  # not a password
NO_SUCH_USER = "NoSuchUser"
MISSING_PREREQUISITE_ERRORS = frozenset({PROGRAM_NOT_FOUND, DIRECTORY_NOT_FOUND, SECRET_REFUSED, NO_SUCH_USER})
# The worker is missing a directory, and a typo is ruled out. Such an attempt is always rejected.
NOT_MOUNTED = "NotMounted"
# The attempt could not get the files or results that it needs.
NO_INPUTS = "NoInputs"
# The same, if they are missing for no known reason. The leader decides what to do: see leader/missing_inputs.py.
INPUTS_MISSING = "InputsMissing"
# A process needs an earlier attempt's directory, which was removed.
DIRECTORY_GONE = "DirectoryGone"
# An HTTP call should have stopped, but its service completed it successfully anyway.
LATE_SUCCESS = "LateSuccess"
# A call was lost because the process that it shared with other calls died or was blocked.
SHARED_PROCESS_FAILED = "SharedProcessFailed"
# The OOM killer killed the attempt because the machine ran out of memory, not because of the attempt's own limit.
MEMORY_FULL = "MemoryFull"

SIGNIFICANT_MEMORY_BYTES = 64 << 20  # Placement ignores smaller needs.
WHOLE_MACHINE = 1 << 62  # As `Record.memory_bytes`: the task runs alone on the largest machine.


def error_info(type: str, message: str, traceback: str = "") -> ErrorInfo:
    """Build a size-limited ErrorInfo. Truncation keeps the start of the message and the end of the traceback."""
    if len(message) > ERROR_TEXT_CHARS_MAX:
        message = message[: ERROR_TEXT_CHARS_MAX - 1] + "…"
    if len(traceback) > ERROR_TEXT_CHARS_MAX:
        traceback = "…" + traceback[-(ERROR_TEXT_CHARS_MAX - 1) :]
    return ErrorInfo(escape_surrogates(type[:255]), escape_surrogates(message), escape_surrogates(traceback))


def escape_surrogates(text: str) -> str:
    """Escape lone surrogates, which cannot be sent. Python produces them for file names that are not UTF-8."""
    return text if text.isascii() else text.encode(errors="backslashreplace").decode()


class Report(Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """The results of an attempt. Output is raw bytes; tails are the last OUTPUT_TAIL_BYTES of each stream.

    Unknown fields are rejected, because their values could be nested to any depth, so never remove a field. A new field
    needs a new PROTOCOL_VERSION and a new supervisor PROTOCOL. size_limits.py has the size limits.
    """

    exit_code: int | None = None
    signal: int | None = None
    result: bytes = b""  # JSON text
    error: ErrorInfo | None = None
    stdout_tail: bytes = b""
    stderr_tail: bytes = b""
    stdout_bytes: int = 0
    stderr_bytes: int = 0
    memory_peak_bytes: int = 0
    cpu_s: Annotated[float, Meta(ge=0, le=1e12)] = 0.0
    files: ResultFiles | None = None
    snapshots: SnapshotStatus | None = msgspec.field(default=None, name="copies")
    # None if there was nothing to keep, or if the attempt lost its shim (then only its worker knows).
    leftover: LeftoverFiles | None = msgspec.field(default=None, name="left")
    # Only known for `taskd exec` in a `resume` task's directory.
    has_no_file_changes: bool = msgspec.field(default=False, name="has_changed_no_file")
    # The task started in its scratch directory, because the worker does not have the spec's submit_dir or runs the task
    # as another user.
    missed_submit_dir: bool = False
    warnings: tuple[str, ...] = ()  # messages for the task's user that are not errors
    metrics: NewestMetrics = {}
    is_unavailable: bool = False  # The error was caused by this worker's service, not by the task.
    is_final: bool = False  # The handler or service marked this error as not retryable.
    retry_after_s: Annotated[float, Meta(ge=0, le=1e9)] | None = (
        None  # The handler requests this delay instead of the backoff.
    )
    backoff_s_min: Annotated[float, Meta(ge=0, le=1e9)] = 0.0  # an HTTP `Retry-After`; never sent by a supervisor


class Attempt(Struct, array_like=True, gc=False):
    """One attempt as the leader records it. `outcome` is None while it is active."""

    number: int
    term: Term
    lsn: int
    worker: int  # node ID
    dispatched_utc: float
    started_utc: float = 0.0
    ended_utc: float = 0.0
    outcome: Outcome | None = None
    report: bytes = b""  # msgpack of a Report
    reason: str = ""  # why the attempt was lost (human-readable)
    signature: bytes = b""  # see AttemptKey
    is_surplus: bool = False  # It is lost only because another attempt of its task was preferred.
    # Its latest ones, oldest first. See checkpoints.py for which are kept.
    snapshots: tuple[DirectorySnapshot, ...] = ()
    has_run_long: bool = False  # It ran long enough to reset the count for `crash_limit`: see retry.py.
    preemption_reason: str = ""  # why a leader preempted it (human-readable); empty if none did
    reserved: int = 0  # Version 0.11 stored a count here. Fields are encoded by position.
    origin: AttemptOrigin | None = None  # with `resume`, once its command has started
    snapshot_work_s: float = 0.0  # with `resume`: the work in the snapshot that it was dispatched to start from
    # A Lamport clock that orders attempts in a merge. A new attempt inherits it, and an adoption increments it.
    generation: int = 0
    declared_retries: int = 0  # see AttemptEnded

    def key(self, task_id: bytes) -> AttemptKey:
        return AttemptKey(task_id, self.number, self.term, self.lsn, self.signature)

    @classmethod
    def from_key(cls, key: AttemptKey, worker: int, dispatched_utc: float) -> Attempt:
        """Build the record of an attempt that another leader created."""
        return cls(key.number, key.term, key.lsn, worker, dispatched_utc, signature=key.signature)

    @property
    def is_presumed_lost(self) -> bool:
        """Whether a leader gave up on the attempt and its worker has not reported an outcome."""
        return self.outcome is Outcome.LOST and not self.report

    @property
    def may_still_run(self) -> bool:
        """Whether the attempt is presumed lost, and is known to have started."""
        return self.is_presumed_lost and self.started_utc > 0

    @property
    def initial_work_s(self) -> float:
        """The seconds of earlier attempts' work that this attempt resumed from."""
        has_started_afresh = self.origin is not None and self.origin.kind == "beginning"
        return 0.0 if has_started_afresh else self.snapshot_work_s

    @property
    def has_launched(self) -> bool:
        """Whether the attempt is known to have started, or failed while starting."""
        return self.outcome is Outcome.SPAWN_FAILED or (self.started_utc > 0 and self.may_have_launched)

    @property
    def may_have_launched(self) -> bool:
        """Whether the attempt started or may have started. False if it was requeued without starting."""
        if self.outcome is Outcome.RETURNED:
            return False  # Its `started_utc` is when its setup began.
        return self.started_utc > 0 or self.outcome is not Outcome.PREEMPTED


# Machine-readable reasons that a task finished. dependency: a dependency did not finish in the required state.
# broken_workers: all of an array's failed tasks ran on workers where none succeeded. administrator: it was cancelled by
# someone other than its owner.
ReasonCode = Literal["", "dependency", "broken_workers", "administrator"]


class Record(Struct, array_like=True, gc=False):
    """The mutable part of a task, stored as one value alongside the spec."""

    attempts: list[Attempt]
    cancel_requested: bool = False
    due_utc: float = 0.0  # when a SCHEDULED or RETRYING task becomes ready
    reason: str = ""  # why the task finished, if its attempts do not show that
    # The commit that accepted the task. A scheduler that has this commit but no row has purged the task.
    accepted: CommitId | None = None
    decided: CommitId | None = None  # the commit that finished the task
    reason_code: ReasonCode = ""
    cancelled_by: str = ""  # the user who requested cancellation, if not the owner
    runs_alone: bool = False  # An attempt was lost with a shared process, and may have caused the failure.
    memory_bytes: int = 0  # the memory reserved for the task after an OOM kill. It only grows.
    is_skipped: bool = False  # It was cancelled because a task that it depends on did not fail, or was skipped.

    @property
    def active_attempt(self) -> Attempt | None:
        attempts = self.attempts
        return attempts[-1] if attempts and attempts[-1].outcome is None else None

    @property
    def may_have_launched(self) -> bool:
        return any(attempt.may_have_launched for attempt in self.attempts)

    @property
    def last_run(self) -> Attempt | None:
        """The last attempt that may have started."""
        return next((attempt for attempt in reversed(self.attempts) if attempt.may_have_launched), None)

    @property
    def is_last_run_lost(self) -> bool:
        last = self.last_run
        return last is not None and last.outcome is Outcome.LOST and last.started_utc > 0

    @property
    def has_succeeded_twice(self) -> bool:
        """Whether several attempts succeeded, as after a network partition. Only one result is kept."""
        attempts = self.attempts
        return len(attempts) > 1 and sum(attempt.outcome is Outcome.OK for attempt in attempts) > 1

    @property
    def restarts(self) -> int:
        """How many attempts before the last one have started."""
        return sum(1 for attempt in self.attempts[:-1] if attempt.started_utc and attempt.may_have_launched)


RAN_TWICE = "it was dispatched twice during a network partition"
NO_ATTEMPT = Attempt(0, Term(0, 0, 0), 0, 0, 0.0)


def deciding_attempt(record: Record) -> Attempt | None:
    """Return the attempt whose outcome is the task's result: the last in the list."""
    return record.attempts[-1] if record.attempts else None


_encoder = msgspec.msgpack.Encoder()
encode = _encoder.encode
decode_spec = msgspec.msgpack.Decoder(TaskSpec).decode
decode_record = msgspec.msgpack.Decoder(Record).decode
_decode_report = msgspec.msgpack.Decoder(Report).decode

NO_REPORT = Report()
# The error type in the report that a worker creates after a reboot. That report has no output.
WORKER_RESTARTED = "WorkerRestarted"
UNREADABLE_REPORT = Report(error=ErrorInfo("UnreadableReport", "the attempt's report is corrupt"))


def decode_report(data: bytes) -> Report:
    """Decode an attempt's report. Never raises: empty data gives NO_REPORT, and corrupt data UNREADABLE_REPORT."""
    try:
        return _decode_report(data) if data else NO_REPORT
    except msgspec.DecodeError, UnicodeDecodeError:
        return UNREADABLE_REPORT


def is_lost_with_shared_process(report: bytes) -> bool:
    """Whether this report is from a call that was lost because its shared process failed."""
    error = decode_report(report).error
    return error is not None and error.type == SHARED_PROCESS_FAILED


def to_milli_units(amount: float) -> int:
    return round(amount * MILLI_PER_UNIT)


def input_archives(spec: TaskSpec) -> tuple[str, ...]:
    """Return the names of a task's input archives. For an array, this includes those of all its tasks."""
    shared_archives = spec.files.required_archives if spec.files is not None else ()
    return (*shared_archives, *spec.array.archives) if spec.array is not None else shared_archives
