"""The plain values that describe a task: the request (TaskSpec), its history (Record), and their enumerations.

Times are UTC seconds since 1970, durations seconds, memory bytes. Resource amounts inside the core are integers in
thousandths (`to_thousandths`), so that sums stay exact; memory too, in thousandths of a byte.
"""

from __future__ import annotations

import builtins
import re
from enum import IntEnum
from typing import Annotated, Literal, NamedTuple

import msgspec
from msgspec import Meta, Struct

from taskd.protocol.messages import (
    AttemptKey,
    AttemptOrigin,
    CheckpointCopy,
    CommitId,
    CopyStatus,
    NewestMetrics,
    OriginKind,
    Role,
    Term,
    id_text,
)

THOUSANDTHS_PER_UNIT = 1000  # The unit of a resource is one CPU, one GPU, one byte of memory, and so on.
PARAMS_BYTES_MAX = 1 << 20
RESULT_BYTES_MAX = 1 << 20
OUTPUT_TAIL_BYTES = 64 << 10
# The length limit for an error's message, and for its traceback. A record keeps up to ten errors.
ERROR_TEXT_CHARS_MAX = 16 << 10
# Prefixes of the variables in which a worker records an attempt's devices and inputs. It reads them after a restart.
WORKER_VARIABLES = ("TASKD_RESOURCE_", "TASKD_INPUTS")
# All variables that a submission cannot set, because the worker does.
SET_BY_WORKER = re.compile(
    r"TASKD_(TASK_ID|ATTEMPT|FENCE|TASK_DIR|ERROR_FILE|RESULT_FILE|PROGRESS_FILE|WORKER)$|" + "|".join(WORKER_VARIABLES)
)
RESUME_GRACE_S = 60.0  # The default of `grace_s` for a task with `resume`.
SERVICE_TIMEOUT_S = 600.0  # By default. Otherwise a frozen service would hold its calls and their slots forever.
TERM_DELAY_PART = 0.25  # With `resume`, TERM waits for the end of a save for at most this part of `grace_s`.
ORIGIN_START = "this attempt"  # The first words of `AttemptOrigin.text`.
NOTIFY = "notify"  # The type, and the queue, of the tasks that send messages.
NOTIFYING_MAX = 2  # The most `notify` tasks on one worker. They take no slots.
# The most attempts whose report stays in the record; fewer if the reports are large (see bounds.py). Earlier attempts
# keep only their outcome and times.
REPORTS_KEPT = 10
# Workers can return a task any number of times. In a record with more attempts than this, each return replaces an
# earlier one by the same worker.
RETURNS_KEPT = 50


class TaskState(IntEnum):
    """Where a task stands. The numbers are stored: never reuse one. From SUCCEEDED on a state is final."""

    SCHEDULED = 1  # waiting for its time
    WAITING = 2  # waiting for other tasks
    QUEUED = 3
    OPEN = 4  # an array whose entries have not all ended
    ASSIGNED = 5  # handed to a worker, not started
    RUNNING = 6
    RETRYING = 7  # waiting for its next attempt
    CANCELLING = 8  # a cancellation was requested, but an attempt is still open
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
    def word(self) -> str:
        """The name of the state, as users read and write it."""
        if self is TaskState.DEFERRED:
            return "waiting"
        return "running" if self is TaskState.OPEN else self.name.lower()


# Aliases for hot paths: Python 3.11 takes as long for `TaskState.QUEUED` as for a call.
(
    SCHEDULED, WAITING, QUEUED, OPEN, ASSIGNED, RUNNING, RETRYING, CANCELLING, DEFERRED, SUCCEEDED, FAILED, CANCELLED,
    TIMED_OUT, EXPIRED,
) = TaskState  # fmt: skip
FINAL = frozenset(state for state in TaskState if state.is_final)
FAILED_STATES = frozenset({FAILED, TIMED_OUT, EXPIRED})  # What counts as a failure. A cancellation never does.

_ENDED = frozenset({SUCCEEDED, FAILED, TIMED_OUT})
TRANSITIONS: dict[TaskState, frozenset[TaskState]] = {
    # A task can go straight to SUCCEEDED: an attempt succeeds that was given up, or that a leader handed out early
    # because its clock was ahead.
    SCHEDULED: frozenset({QUEUED, OPEN, CANCELLED, EXPIRED, SUCCEEDED}),
    WAITING: frozenset({SCHEDULED, QUEUED, OPEN, CANCELLED, EXPIRED, SUCCEEDED}),
    OPEN: frozenset({SUCCEEDED, FAILED, CANCELLED}),
    # To DEFERRED: a merge has closed the attempt of a task that must not run twice.
    QUEUED: frozenset({ASSIGNED, CANCELLED, EXPIRED, SUCCEEDED, DEFERRED}),
    # Back to QUEUED: taken back unstarted, or lost with a worker. A result can arrive before the report of the start.
    ASSIGNED: _ENDED | {RUNNING, QUEUED, RETRYING, CANCELLING, DEFERRED},
    RUNNING: _ENDED | {QUEUED, RETRYING, CANCELLING, DEFERRED},
    DEFERRED: _ENDED | {QUEUED, RETRYING, CANCELLED},  # An adoption passes through QUEUED.
    RETRYING: frozenset({QUEUED, CANCELLED, SUCCEEDED}),
    # A success that came first wins over the wish to cancel.
    CANCELLING: frozenset({CANCELLED, SUCCEEDED}),
    **dict.fromkeys(FINAL, frozenset()),
}


class Outcome(IntEnum):
    """How one attempt ended. The numbers are stored: never reuse one."""

    OK = 0
    EXIT_NONZERO = 1
    EXCEPTION = 2  # a handler raised, or an HTTP service answered with an error
    SIGNAL = 3  # ended by a signal
    OOM = 4  # killed because memory ran out
    TIMEOUT = 5
    LOST = 6  # its worker is gone
    SPAWN_FAILED = 7  # could not be started
    PREEMPTED = 8  # taken back by the leader, or ended because its worker stops
    RETURNED = 9  # Its worker could not start it, and none of its code has run.
    UNAVAILABLE = 10  # Its service answered 503. That uses no retry, but the work may have begun.

    @property
    def word(self) -> str:
        return self.name.lower()


SECRET_REFERENCE = re.compile(r"\$\{([A-Za-z_][A-Za-z0-9_]*)\}")  # ${NAME} in a header of an HttpCall


class HttpCall(Struct, frozen=True, omit_defaults=True, gc=False):
    """A call to a microservice. The body is the task's params as JSON; the answer's JSON body is the result."""

    url: str
    method: str = "POST"
    headers: dict[str, str] = {}
    # Which answers count as success; by default 200-299.
    expect_status: tuple[int, ...] = ()


class Backoff(Struct, frozen=True, omit_defaults=True, gc=False):
    """The wait before attempt n + 1: initial_s x factor^(n-1), at most max_s, give or take `jitter` (0..1) of it."""

    initial_s: float = 1.0
    factor: float = 2.0
    max_s: float = 300.0
    jitter: float = 0.1


class Condition(Struct, frozen=True, array_like=True, gc=False):
    """What a task waits for: the task `id`, or the sweep of that array, has ended in a way that is allowed."""

    id: bytes
    allows_failure: bool = False  # A failure is any end but success, also a cancellation.
    allows_success: bool = True

    def holds(self, has_succeeded: bool | None) -> bool:
        """Whether this end fulfils the condition. None: the task was purged, so its end is unknown."""
        if has_succeeded is None:
            return self.allows_success and self.allows_failure
        return self.allows_success if has_succeeded else self.allows_failure


class KeptCopy(Struct, frozen=True, array_like=True, gc=False):
    """A copy from which an attempt can start."""

    copy: CheckpointCopy
    work_s: float  # the run time of all attempts that has led to it


class UsedDirectory(Struct, frozen=True, array_like=True, gc=False):
    """The directory of an attempt, which its worker may still have."""

    fence: str  # the fencing token of the attempt
    copied_utc: float  # By that worker's clock: the newest copy has as much work as the attempt had done by this time.
    is_lost: bool  # The attempt was lost, perhaps by a power cut.
    is_repaired: bool = False  # It may have changes by `taskd exec` that no copy has.
    worker: int = 0  # node id


class ResumeState(Struct, frozen=True, omit_defaults=True, gc=False):
    """What the attempts of a task with `resume`, and of the tasks that it retries, have left: see checkpoints.py."""

    chain: bytes  # the id of the first of these tasks. It names the directory.
    newest: KeptCopy | None = None
    while_running: tuple[KeptCopy, ...] = ()  # the last copies of a program that was running well, newest first
    fallback: KeptCopy | None = None  # one of those, if the next attempt has to start from it
    has_fallen_back: bool = False  # An attempt has done so, and none has run for long since.
    directories: tuple[UsedDirectory, ...] = ()  # those that are at least as new as `newest`
    only_on: int = 0  # the node id of the worker that alone has the newest state; 0 if a copy will do
    work_s: float = 0.0  # as in KeptCopy, for the newest directory

    @property
    def is_repaired(self) -> bool:
        """Whether a directory may have changes by `taskd exec` that no copy has."""
        return any(directory.is_repaired for directory in self.directories)

    @property
    def displaced_on(self) -> int:
        """The node id of the worker whose directory has the state that the fallback abandons; 0 without a fallback."""
        return self.directories[-1].worker if self.fallback is not None and self.directories else 0

    @property
    def copied_work_s(self) -> float:
        """How many seconds of work the newest copy contains; 0 without a copy."""
        return self.newest.work_s if self.newest is not None else 0.0

    @property
    def copies(self) -> list[KeptCopy]:
        """All copies, newest first."""
        return list(dict.fromkeys(filter(None, (self.newest, *self.while_running))))

    @property
    def archives(self) -> set[str]:
        """The names of the archives that hold any of the copies."""
        return {name for kept in self.copies for name in kept.copy.archives}


class ResumePlan(Struct, frozen=True, array_like=True, gc=False):
    """What a worker has chosen from a ResumeState, for one attempt."""

    chain: str  # in hexadecimal
    kind: OriginKind
    text: str
    directory: str = ""  # the fencing token of the attempt in whose directory this one continues
    index: str = ""  # of the copy to restore. With `directory`, the next copy only builds on it.
    packs: tuple[str, ...] = ()
    uncopied_s: float = 0.0  # see AttemptOrigin
    is_repaired: bool = False  # see UsedDirectory
    is_fallback: bool = False  # The copy is older than the newest, so the directory that it displaces is unsaved work.


# By the name of a stored file: for each path in it, the offset at which the tar archive of that path starts.
EntryArchives = dict[str, dict[str, int]]


class ArraySpec(Struct, frozen=True, omit_defaults=True, gc=False):
    """Many tasks of one kind. What differs between them is in tasks/arrays.py."""

    numbers: tuple[tuple[int, int], ...]  # the entry numbers, as ascending ranges that include both ends
    # The most unfinished entries of the whole sweep; 0: no limit. `name` is the key in stored rows.
    max_concurrent: int = msgspec.field(default=0, name="at_once")
    max_failures: int | None = None  # more failed entries than this end the array
    # The entries' items, from number 1 on, in blocks. Each block is a compressed JSON list of up to 1,000 items.
    items: tuple[bytes, ...] = ()
    # The names of a command's parameters. If it has any, each item is a list of their values.
    names: tuple[str, ...] = ()
    send: tuple[str, ...] = ()  # paths with placeholders: each entry gets the files that they name for it
    # The archives of those paths. They are not compressed like the items, because the purge searches rows for names.
    archives: EntryArchives = {}
    sweep: bytes = b""  # for a retry: the id of the first array
    inherited: dict[int, ResumeState] = {}  # for a retry with `resume`: `FilesSpec.inherited` by the entry's number


class Entry(Struct, frozen=True, omit_defaults=True, gc=False):
    """Which entry of an array a task is."""

    array: bytes
    number: int
    item: str = ""  # the entry's item, if the task is a command
    array_job_number: int = 0  # the `job_number` of the array
    parameters: dict[str, str] = {}  # the entry's values, if its array has `names`

    def variables(self) -> dict[str, str]:
        """The environment variables by which a task knows which entry it is."""
        return {"TASKD_ARRAY_ID": id_text(self.array), "TASKD_INDEX": str(self.number), "TASKD_ITEM": self.item}


class LocalPackage(Struct, frozen=True, omit_defaults=True, gc=False):
    """A directory of the project that is installed into its environment for each attempt."""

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
    pythons: tuple[str, ...] = ()  # the versions of Python that fit, such as "3.11"; the preferred one first
    may_download_python: bool = False  # False: only workers that have one of `pythons` get the task.
    local_packages: tuple[LocalPackage, ...] = ()
    wheelhouse: str = ""  # the key in `FilesSpec.data` of the only source of packages. Empty: the worker's index
    list_directory: str = ""  # where uv runs and looks for its settings, relative to the root
    processors: tuple[str, ...] = ()  # those for which the list holds, such as "x86_64". Empty: any
    glibc: str = ""  # Only for a conda environment: the oldest version of the C library that its packages accept.


class FilesSpec(Struct, frozen=True, omit_defaults=True, gc=False):
    """Files that travel with a command. An archive is named by the SHA-256 of its bytes."""

    send: tuple[str, ...] = ()  # archives that are unpacked where the task begins
    fetch: tuple[str, ...] = ()  # patterns of the files that the task returns to its user
    input: str = ""  # the SHA-256 name of the file that is the task's standard input
    # What tasks only read, by the path of the link that a task gets: one archive, or several parts. Together they hold
    # one file or directory, with the same base name as the link.
    data: dict[str, str | tuple[str, ...]] = {}
    project: ProjectSpec | None = None
    resume: bool = False  # Each attempt finds the directory as the one before it has left it (see checkpoints.py).
    # For an entry, the archives of `ArraySpec.send`: the name of a stored file, and an offset in it.
    own: tuple[tuple[str, int], ...] = ()
    after_files: bool = False  # The task gets the files that the tasks in `TaskSpec.after` have returned.
    inherited: ResumeState | None = None  # for a retry with `resume`: the state at the end of the old task
    plan: ResumePlan | None = None  # Never submitted or stored: the worker sets it before an attempt starts.

    @property
    def environment(self) -> str:
        """The archive that describes the task's Python environment; empty if the task has none."""
        return self.project.environment if self.project is not None else ""

    @property
    def data_parts(self) -> dict[str, tuple[str, ...]]:
        """`data`, with a single archive as the only part."""
        return {link: (parts,) if isinstance(parts, str) else parts for link, parts in self.data.items()}

    @property
    def needed(self) -> tuple[str, ...]:
        """All files that the worker must have before the command starts, in the order in which a shim gets them."""
        own = [name for name, _ in self.own]
        data = [name for parts in self.data_parts.values() for name in parts]
        return (*self.send, *own, *data, *filter(None, (self.environment, self.input)))


class ReturnedFiles(Struct, frozen=True, gc=False, forbid_unknown_fields=True):
    """The archive of the files that a command returned. Other users see neither its name nor its data."""

    name: str
    bytes: Annotated[int, Meta(ge=0, le=1 << 53)]
    count: Annotated[int, Meta(ge=0, le=1 << 53)]
    data: builtins.bytes | None = None  # the gzip data of a small archive, which is not put into the file store


class LeftFiles(Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """The new and changed files that a command has left in its directory. Only its worker has their names."""

    count: Annotated[int, Meta(ge=0, le=1 << 53)]
    bytes: Annotated[int, Meta(ge=0, le=1 << 53)]
    largest_bytes: Annotated[int, Meta(ge=0, le=1 << 53)]
    # False if the user probably has what they wanted: each pattern has matched, and no more has stayed than came back.
    is_notable: bool
    is_lost: bool = False  # The worker had no room to keep the directory.


class ExecTarget(Struct, frozen=True, array_like=True, gc=False):
    """The ended task for which `taskd exec` has made a new one."""

    task: bytes
    fence: str  # the fencing token of the attempt whose directory the new task uses. Empty: none was kept.


class Notification(Struct, frozen=True, omit_defaults=True, gc=False):
    """A message that is sent when a task has ended."""

    address: str  # an Apprise URL. It may contain a password, so no answer of the API shows it.
    only_failures: bool = False
    task: bytes = b""  # the id of the `notify` task that sends the message; empty in that task's own spec


class SubmitDir(NamedTuple):
    """The submitter's working directory, and what a worker recognizes it by."""

    path: str
    inode: int
    uid: int | None = None  # the owner of the directory, if the client has named it
    is_required: bool = False  # A worker that runs the task as its submitter must not start it elsewhere.


class TaskSpec(Struct, frozen=True, omit_defaults=True, gc=False):
    """What was asked for. Written once, never changed; its msgpack travels and is stored as it is."""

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
    # Where to run. Amounts are in thousandths; cpus 0 means "one slot's share".
    resources: dict[str, int] = {}
    constraints: tuple[str, ...] = ()
    # When to run.
    not_before_utc: float = msgspec.field(default=0.0, name="not_before_s")
    # the task must have started by this time; 0: no deadline
    deadline_utc: float = msgspec.field(default=0.0, name="deadline_s")
    timeout_s: float = 0.0  # the time limit of one attempt; 0: none, but see `call_timeout_s`
    disables_timeout: bool = False  # The submitter has set the timeout to 0.
    grace_s: float = 5.0  # the time between TERM and KILL
    # Retries.
    retries: int = 0
    backoff: Backoff = Backoff()
    on_lost: Literal["retry", "fail"] = "retry"
    labels: dict[str, str] = {}
    retry_of: bytes = b""  # the id of the original task, if this task is a manual retry
    # The names of the worker's secrets, by variable. Only runners get the values.
    secrets: dict[str, str] = {}
    # The task's dependencies. An entry has the conditions of its array, which are already met.
    after: tuple[Condition, ...] = ()
    array: ArraySpec | None = None
    entry: Entry | None = None
    files: FilesSpec | None = None
    input: bytes = b""  # the standard input of a command; a larger input is sent as a file
    software: str = ""  # a name from [worker.software]; the worker puts the words configured there before the command
    submit_dir: SubmitDir | None = None
    umask: int | None = None  # the submitter's umask
    limits: dict[str, int] = {}  # by name: the most tasks with this limit that run at the same time
    many: bool = False  # if True, a handler's `params` are a list, and the handler is called with each item
    job_number: int = 0  # the number of a Slurm job; set by the leader that accepts the job (see job_numbers.py)
    parent: bytes = b""  # the id of the task that submitted this task, as the client claims (see leader/parents.py)
    notify: Notification | None = None
    exclusive: bool = False  # The task takes all CPUs and GPUs of its worker. `resources` are the least that it needs.
    terminal: bool = False  # The command starts when a client attaches, and has that client's terminal.
    port: bool = False  # The command gets a free port of its worker's loopback, which a client forwards.
    exec_of: ExecTarget | None = None
    is_from_schedule: bool = False
    # The call shares no process with others. Never submitted or stored: it follows from `Record.runs_alone`.
    runs_alone: bool = False
    # The role of the node that received the submission, from its certificate. A node with only the worker key may lie
    # about the owner.
    origin: Role = "scheduler"

    @property
    def resumes(self) -> bool:
        return self.files is not None and self.files.resume

    @property
    def term_delay_s(self) -> float:
        """For how long, at most, TERM is delayed so that a task with `resume` can finish writing a checkpoint.

        The grace period begins afterwards.
        """
        return self.grace_s * TERM_DELAY_PART if self.resumes else 0.0

    def call_timeout_s(self, default_s: float = SERVICE_TIMEOUT_S) -> float:
        """The time limit of one attempt if it is an HTTP call, given the default of its service; 0: none."""
        return self.timeout_s or (0.0 if self.disables_timeout else default_s)

    @property
    def returns_files(self) -> bool:
        return self.files is not None and bool(self.files.fetch)

    @property
    def may_start_again(self) -> bool:
        """Whether taskd may end an attempt and start another one, without being asked by the owner."""
        return not (self.on_lost == "fail" or self.terminal or self.port or self.job_number)

    @property
    def memory_bytes(self) -> int:
        """The memory that the task has reserved; 0 if none."""
        return self.resources.get("memory", 0) // THOUSANDTHS_PER_UNIT


class ErrorInfo(Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """Why an attempt failed, in words: for example type "ValueError", the message, and a traceback."""

    type: str
    message: str = ""
    traceback: str = ""


# The error types of an attempt whose worker lacks something that the task names. Another worker may have it.
PROGRAM_NOT_FOUND = "ProgramNotFound"
DIRECTORY_NOT_FOUND = "DirectoryNotFound"
SECRET_REFUSED = "SecretRefused"  # noqa: S105  # not a password
NO_SUCH_USER = "NoSuchUser"
MISSES = frozenset({PROGRAM_NOT_FOUND, DIRECTORY_NOT_FOUND, SECRET_REFUSED, NO_SUCH_USER})
# The error type of an attempt whose worker lacks a directory that cannot be a typing error. It is always returned.
NOT_MOUNTED = "NotMounted"
# The error type of an attempt that could not get the files or the results that it needs.
NO_INPUTS = "NoInputs"
# The same, if they are missing without a known reason. The leader decides what follows: see leader/missing_inputs.py.
INPUTS_MISSING = "InputsMissing"
# The error type of a process that needs the directory of an earlier attempt, which was removed.
DIRECTORY_GONE = "DirectoryGone"
# The error type of an HTTP call that should have stopped, and that its service has finished with success all the same.
LATE_SUCCESS = "LateSuccess"
# The error type of a call that was lost because the process that it shared with other calls has died or was blocked.
SHARED_PROCESS_FAILED = "SharedProcessFailed"
# The error type of an attempt that the kernel has killed for lack of memory, and not for the attempt's own limit.
MEMORY_FULL = "MemoryFull"

NOTABLE_MEMORY_BYTES = 64 << 20  # Placement ignores a smaller need.
WHOLE_MACHINE = 1 << 62  # As `Record.memory_bytes`: the task runs alone on the largest machine.


def error_info(type: str, message: str, traceback: str = "") -> ErrorInfo:
    """An error for the record, cut to its bounds: a message keeps its beginning, a traceback its end."""
    if len(message) > ERROR_TEXT_CHARS_MAX:
        message = message[: ERROR_TEXT_CHARS_MAX - 1] + "…"
    if len(traceback) > ERROR_TEXT_CHARS_MAX:
        traceback = "…" + traceback[-(ERROR_TEXT_CHARS_MAX - 1) :]
    return ErrorInfo(encodable(type[:255]), encodable(message), encodable(traceback))


def encodable(text: str) -> str:
    """Text without lone surrogates, which cannot be sent. Python makes them of file names that are not UTF-8."""
    return text if text.isascii() else text.encode(errors="backslashreplace").decode()


class Report(Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """What an attempt left behind. Output is raw bytes; tails are the last OUTPUT_TAIL_BYTES of each stream.

    Unknown fields are refused, because their values could be nested to any depth. bounds.py has the other bounds.
    So never remove a field. A new field needs a new PROTOCOL_VERSION, and a new PROTOCOL of the supervisor.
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
    files: ReturnedFiles | None = None
    copies: CopyStatus | None = None
    # None if there was nothing to keep. Also if the attempt has lost its shim: then only its worker knows.
    left: LeftFiles | None = None
    has_changed_no_file: bool = False  # only known for `taskd exec` in the directory of a task with `resume`
    # The task started in its private directory, because the worker lacks the spec's submit_dir or runs the task as
    # another user.
    missed_submit_dir: bool = False
    warnings: tuple[str, ...] = ()  # messages for the task's user that are not errors
    metrics: NewestMetrics = {}
    is_unavailable: bool = False  # The cause of the error is this worker's service, and not the task.
    is_final: bool = False  # The handler or the service does not want a retry after this error.
    retry_after_s: Annotated[float, Meta(ge=0, le=1e9)] | None = (
        None  # The handler asks for this wait, not the backoff.
    )


class Attempt(Struct, array_like=True, gc=False):
    """One attempt as the leader records it. `outcome` is None while it is open."""

    number: int
    term: Term
    lsn: int
    worker: int  # node id
    dispatched_utc: float
    started_utc: float = 0.0
    ended_utc: float = 0.0
    outcome: Outcome | None = None
    report: bytes = b""  # msgpack of a Report
    reason: str = ""  # why the attempt was lost, in words
    signature: bytes = b""  # see AttemptKey
    is_surplus: bool = False  # It is lost only because another attempt of its task was preferred.
    copies: tuple[CheckpointCopy, ...] = ()  # its last ones, oldest first. See checkpoints.py for which are kept.
    has_run_long: bool = False  # It ran for so long that the count for `crash_limit` starts again: see retry.py.
    stopped_because: str = ""  # why a leader has told it to give way, in words; empty if none has
    reserved: int = 0  # Version 0.11 stored a count here. Fields are encoded by position.
    origin: AttemptOrigin | None = None  # with `resume`, once its command has started
    snapshot_work_s: float = 0.0  # with `resume`: the work in the snapshot that it was to start from when dispatched
    # A Lamport clock that orders attempts in a merge. A new attempt inherits it, and an adoption increments it.
    generation: int = 0

    def key(self, task_id: bytes) -> AttemptKey:
        """The key of this attempt, given the id of its task."""
        return AttemptKey(task_id, self.number, self.term, self.lsn, self.signature)

    @classmethod
    def of(cls, key: AttemptKey, worker: int, dispatched_utc: float) -> Attempt:
        """The record of an attempt that another leader has made."""
        return cls(key.number, key.term, key.lsn, worker, dispatched_utc, signature=key.signature)

    @property
    def is_presumed_lost(self) -> bool:
        """Whether a leader has given the attempt up, and its worker has not reported an end."""
        return self.outcome is Outcome.LOST and not self.report

    @property
    def may_still_run(self) -> bool:
        """Whether the attempt is presumed lost, and is known to have started."""
        return self.is_presumed_lost and self.started_utc > 0

    @property
    def initial_work_s(self) -> float:
        """The seconds of earlier attempts' work from which this attempt has resumed."""
        has_started_afresh = self.origin is not None and self.origin.kind == "beginning"
        return 0.0 if has_started_afresh else self.snapshot_work_s

    @property
    def has_begun(self) -> bool:
        """Whether the attempt is known to have started, or has failed in its start."""
        return self.outcome is Outcome.SPAWN_FAILED or (self.started_utc > 0 and self.may_have_begun)

    @property
    def may_have_begun(self) -> bool:
        """Whether the attempt has started or may have started. False if it was given back without starting."""
        if self.outcome is Outcome.RETURNED:
            return False  # Its `started_utc` is when its setup began.
        return self.started_utc > 0 or self.outcome is not Outcome.PREEMPTED


# Why a task has ended, for programs. dependency: a task that it waited for has ended otherwise than it had to.
# broken_workers: all failed entries of an array ran on workers where none succeeded.
# administrator: it was cancelled, but not by its owner.
ReasonCode = Literal["", "dependency", "broken_workers", "administrator"]


class Record(Struct, array_like=True, gc=False):
    """The part of a task that changes and is stored as one value next to the spec."""

    attempts: list[Attempt]
    cancel_wanted: bool = False
    due_utc: float = 0.0  # when a SCHEDULED or RETRYING task becomes ready
    reason: str = ""  # why the task ended, if its attempts do not show that
    # The commit that accepted the task. A scheduler that has this commit but no row has purged the task.
    accepted: CommitId | None = None
    decided: CommitId | None = None  # the commit that ended the task
    reason_code: ReasonCode = ""
    cancelled_by: str = ""  # the user who has asked to cancel the task, if that was not its owner
    runs_alone: bool = False  # An attempt was lost with a shared process. It may have been the cause.
    memory_bytes: int = 0  # the room that the task gets after it was killed for lack of memory. It only grows.

    @property
    def open_attempt(self) -> Attempt | None:
        """The attempt that has not ended yet, if there is one."""
        attempts = self.attempts
        return attempts[-1] if attempts and attempts[-1].outcome is None else None

    @property
    def may_have_begun(self) -> bool:
        """Whether any attempt may have started."""
        return any(attempt.may_have_begun for attempt in self.attempts)

    @property
    def last_run(self) -> Attempt | None:
        """The last attempt that may have started."""
        return next((attempt for attempt in reversed(self.attempts) if attempt.may_have_begun), None)

    @property
    def is_last_run_lost(self) -> bool:
        last = self.last_run
        return last is not None and last.outcome is Outcome.LOST and last.started_utc > 0

    @property
    def restarts(self) -> int:
        """How many attempts before the last one have started."""
        return sum(1 for attempt in self.attempts[:-1] if attempt.started_utc and attempt.may_have_begun)


RAN_TWICE = "it was dispatched twice during a network partition"
NO_ATTEMPT = Attempt(0, Term(0, 0, 0), 0, 0, 0.0)


def deciding_attempt(record: Record) -> Attempt | None:
    """The attempt whose outcome is the task's result: the last in the list."""
    return record.attempts[-1] if record.attempts else None


_encoder = msgspec.msgpack.Encoder()
encode = _encoder.encode
decode_spec = msgspec.msgpack.Decoder(TaskSpec).decode
decode_record = msgspec.msgpack.Decoder(Record).decode
_decode_report = msgspec.msgpack.Decoder(Report).decode

NO_REPORT = Report()
# The type of the error in the report that a worker makes after a reboot. That report knows nothing of the output.
WORKER_RESTARTED = "WorkerRestarted"
UNREADABLE_REPORT = Report(error=ErrorInfo("UnreadableReport", "the report of the attempt is damaged"))


def decode_report(data: bytes) -> Report:
    """Decode a report of an attempt. Never raises: no data is NO_REPORT, and damaged data is UNREADABLE_REPORT."""
    try:
        return _decode_report(data) if data else NO_REPORT
    except (msgspec.DecodeError, UnicodeDecodeError):
        return UNREADABLE_REPORT


def is_lost_with_shared_process(report: bytes) -> bool:
    """Whether this is the report of a call that was lost with the process that it shared."""
    error = decode_report(report).error
    return error is not None and error.type == SHARED_PROCESS_FAILED


def to_thousandths(amount: float) -> int:
    """An amount in thousandths, rounded to the nearest."""
    return round(amount * THOUSANDTHS_PER_UNIT)


def sent_archives(spec: TaskSpec) -> tuple[str, ...]:
    """The archives that were sent with a task. Those of an array include the archives of all its entries."""
    common = spec.files.needed if spec.files is not None else ()
    return (*common, *spec.array.archives) if spec.array is not None else common
