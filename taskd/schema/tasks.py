"""API schemas for task requests and responses. The OpenAPI description is generated from these types.

Task IDs are UUIDs. Times in responses are UTC seconds since 1970; requests can also use ISO 8601 with a time zone.
Durations are seconds or strings such as "1h30m", and sizes are bytes or strings such as "2GiB".
"""

import builtins
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from taskd.schema.base import RequestBody, ResponseBody, shaped_like
from taskd.schema.problems import ProblemView
from taskd.util.formats import placeholders
from taskd.util.formats.limits import (
    AMOUNT_MAX,
    ARCHITECTURE_PATTERN,
    ARCHIVE_NAME_PATTERN,
    ARRAY_CONCURRENCY_MAX,
    ARRAY_TASKS_MAX,
    DEPENDENCIES_MAX,
    DURATION_S_MAX,
    PRIORITY_MAX,
    RETRIES_MAX,
    WAIT_S_MAX,
)

FILES_MAX = 56  # Archives per task. A worker passes them all as file descriptors in one batch.
SEND_EACH_MAX = 16
CONSTRAINTS_MAX = 32
PER_TASK_ARCHIVES_MAX = 10_000  # Stored files with per-task inputs, per array.
PER_TASK_PATHS_MAX = 100_000  # Paths in those files. Every task listing decodes them.

UNFINISHED = ("scheduled", "waiting", "queued", "assigned", "running", "retrying", "cancelling")
FINISHED = ("succeeded", "failed", "cancelled", "timed_out", "expired")

Name = Annotated[str, Meta(max_length=255)]
Choices = Annotated[tuple[Name, ...], Meta(min_length=1, max_length=1000)]
Duration = Annotated[float, Meta(ge=0, le=DURATION_S_MAX)] | Annotated[str, Meta(max_length=64)]
Size = Annotated[int, Meta(ge=0, le=1 << 50)] | Annotated[str, Meta(max_length=64)]
Instant = Annotated[float, Meta(ge=0, le=1e11)] | Annotated[str, Meta(max_length=64)]
Amount = Annotated[float, Meta(ge=0, le=AMOUNT_MAX)]
Path = Annotated[str, Meta(max_length=4096)]
ParameterName = Annotated[str, Meta(pattern=rf"^{placeholders.NAME_PATTERN}$")]
ArchiveName = Annotated[str, Meta(pattern=f"^{ARCHIVE_NAME_PATTERN}$")]
DataParts = Annotated[tuple[ArchiveName, ...], Meta(min_length=1, max_length=FILES_MAX)]
ArchiveOffsets = dict[Path, Annotated[int, Meta(ge=0, le=1 << 50)]]


# -- Requests ----------------------------------------------------------------------------------------------------------


class HttpTarget(RequestBody, frozen=True):
    """The service that an `http` task calls."""

    url: Annotated[str, Meta(max_length=8192, pattern="^https?://")]
    method: Literal["GET", "POST", "PUT", "PATCH", "DELETE"] = "POST"
    headers: Annotated[dict[Name, Annotated[str, Meta(max_length=8192)]], Meta(max_length=1000)] = {}
    expect_status: Annotated[tuple[Annotated[int, Meta(ge=100, le=599)], ...], Meta(max_length=500)] = ()


class BackoffRequest(RequestBody, frozen=True):
    """The delay before the next attempt: initial x factor^(n-1), capped at max, plus or minus a random fraction of up
    to jitter (0..1). By default, max is five minutes, or initial if that is longer.
    """

    initial: Duration = 1.0
    factor: Annotated[float, Meta(ge=1, le=100)] = 2.0
    max: Duration | None = None
    jitter: Annotated[float, Meta(ge=0, le=1)] = 0.1


class ArrayRequest(RequestBody, frozen=True):
    """Creates one task for each of `numbers`, such as "1-400,512" or "0-100:10", or for each of `items`. For a command,
    an item is a string that replaces `{}`; for other types, it is an object that is merged over the params. `packed` is
    an alternative encoding of the items: JSON lists of 1,000, each zlib-compressed and base64-encoded.

    A command can have named parameters instead. Each item is then a list of strings, one for each of `names`. They
    replace `{name}`, `{name.stem}`, `{name.name}` and `{name.dir}` in `argv`, `name`, `fetch` and the values of `env`.
    A shell receives them as variables.
    """

    numbers: str = ""
    names: Annotated[tuple[ParameterName, ...], Meta(max_length=placeholders.NAMES_MAX)] = ()
    items: msgspec.Raw = msgspec.field(default_factory=msgspec.Raw)
    packed: tuple[bytes, ...] = ()
    max_concurrent: Annotated[int, Meta(ge=0, le=ARRAY_CONCURRENCY_MAX)] = 0  # limit on unfinished tasks; 0: no limit
    max_failures: Annotated[int, Meta(ge=0, le=ARRAY_TASKS_MAX)] | None = None  # exceeding this cancels the other tasks


class SubmitDirectory(RequestBody, frozen=True):
    """The submitter's working directory.

    A command without `cwd` and without files starts there if it runs as this user, on a worker where this path has the
    same inode number and the same owner.
    """

    path: Annotated[str, Meta(max_length=4096, pattern="^/")]
    inode: Annotated[int, Meta(ge=1)]
    # The owner of the directory. If this is null, owners are not compared.
    uid: Annotated[int, Meta(ge=0, le=(1 << 32) - 1)] | None = None
    # If true, a worker without the directory rejects the task. Otherwise the command gets a scratch directory.
    required: bool = False


class LocalPackageRequest(RequestBody, frozen=True):
    """A project directory that is built and installed for each attempt."""

    path: Path = ""
    is_editable: bool = False  # True: as with `pip install -e`.
    name: Annotated[str, Meta(max_length=255, pattern="^[A-Za-z0-9._-]*$")] = ""  # may be empty
    # Passed to build plugins that would otherwise get the version from git. Empty for other packages.
    version: Annotated[str, Meta(max_length=255, pattern="^[A-Za-z0-9.!+_-]*$")] = ""


class ProjectRequest(RequestBody, frozen=True):
    """Runs a task in the project contained in its archives. Paths are relative to the root of those archives."""

    directory: Path = ""  # The task starts here, and `fetch` is relative to this directory.
    # An archive containing `environment/packages.txt` (all packages with pinned versions, in requirements.txt format)
    # and optionally a conda environment. Without it, the fields below are unused.
    environment: ArchiveName = ""
    packages: Annotated[int, Meta(ge=0, le=100_000)] = 0  # the number of packages, for messages
    # Compatible Python versions, in order of preference.
    pythons: Annotated[tuple[Annotated[str, Meta(pattern="^3[.][0-9]{1,2}$")], ...], Meta(max_length=16)] = ()
    may_download_python: bool = False  # False: only workers that have one of `pythons` get the task.
    local_packages: Annotated[tuple[LocalPackageRequest, ...], Meta(max_length=200)] = ()
    wheelhouse: Path = ""  # a key of `data`: packages come only from the wheels in that directory
    list_directory: Path = ""  # uv runs here, and reads the nearest pyproject.toml or uv.toml with settings.
    # Only workers whose `arch` label has one of these values get the task. Empty: any.
    processors: Annotated[
        tuple[Annotated[str, Meta(pattern=f"^{ARCHITECTURE_PATTERN}$")], ...], Meta(max_length=16)
    ] = ()
    glibc: Annotated[str, Meta(pattern="^([0-9][.][0-9]{1,3})?$")] = ""  # for conda: the minimum version


class Submission(RequestBody, frozen=True):
    """One task to run. `type` is `command` (with argv or shell), `http` (with http), or the type of a handler or
    service (with params). It is required only for handlers and services.
    """

    type: Annotated[str, Meta(max_length=255)] = ""
    argv: tuple[str, ...] = ()
    shell: str = ""
    http: HttpTarget | None = None
    params: msgspec.Raw = msgspec.field(default_factory=msgspec.Raw)
    # A client-chosen UUID that makes the submission idempotent.
    id: Annotated[str, Meta(max_length=36)] = ""
    name: Name = ""
    # If omitted, the handler's `queue` applies, or "default".
    queue: Annotated[str, Meta(min_length=1, max_length=255)] | msgspec.UnsetType = msgspec.UNSET
    priority: Annotated[int, Meta(ge=-PRIORITY_MAX, le=PRIORITY_MAX)] = 0  # among the tasks of one user
    limits: Annotated[tuple[Name, ...], Meta(max_length=8)] = ()  # "matlab:5": at most 5 tasks with this limit run
    cpus: Amount = 0.0
    memory: Size = 0
    gpus: Amount = 0.0
    resources: Annotated[dict[Name, Amount], Meta(max_length=32)] = {}
    exclusive: bool = False  # The task runs alone on its worker, with all CPUs and GPUs.
    # For `taskd run -t` and `--port`. Such a command defaults to a `timeout` of 12 hours and `on_lost` "fail".
    terminal: bool = False  # The command starts when a client attaches to its terminal.
    port: bool = False  # `{port}` in the command and TASKD_PORT are set to a free loopback port on the worker.
    constraints: Annotated[tuple[Name, ...], Meta(max_length=CONSTRAINTS_MAX)] = ()
    delay: Duration = 0.0  # With `after`, it counts from when the dependencies are met.
    at: Instant = 0.0
    deadline: Duration = 0.0  # the task must start within this time after its submission
    # 0: no timeout. If omitted: the handler's timeout, ten minutes for an HTTP call, and otherwise none.
    timeout: Duration | msgspec.UnsetType = msgspec.UNSET
    grace: Duration | None = None  # by default 5 s, and a minute with `resume`
    # If omitted, the `retries` of the handler, or of the service instance that runs the attempt, apply; otherwise 0.
    retries: Annotated[int, Meta(ge=0, le=RETRIES_MAX)] | msgspec.UnsetType = msgspec.UNSET
    backoff: BackoffRequest = BackoffRequest()  # If omitted, the handler's `backoff` applies.
    on_lost: Literal["retry", "fail"] | msgspec.UnsetType = msgspec.UNSET  # "retry" by default
    env: Annotated[dict[Name, str], Meta(max_length=100_000)] = {}
    # Maps an environment variable (or a ${VARIABLE} in HTTP headers) to the name of a secret.
    secrets: Annotated[dict[Name, Name], Meta(max_length=32)] = {}
    cwd: Annotated[str, Meta(max_length=4096)] = ""
    submit_dir: SubmitDirectory | None = None
    # The umask of a command or function. Null means 0o022 (18 in JSON).
    umask: Annotated[int, Meta(ge=0, le=0o777)] | None = None
    # For a command, `send` lists archives to unpack in its working directory, and `fetch` lists patterns for the files
    # to return. For a function, `send` lists all files that its params reference.
    send: Annotated[tuple[ArchiveName, ...], Meta(max_length=FILES_MAX)] = ()
    fetch: Annotated[tuple[Annotated[str, Meta(min_length=1, max_length=255)], ...], Meta(max_length=100)] = ()
    # Data unpacked once per worker, keyed by the path of the link that the task gets: one archive, or a list of parts.
    # Together they hold one file or directory, with the same base name as the link.
    data: Annotated[dict[Path, ArchiveName | DataParts], Meta(max_length=16)] = {}
    project: ProjectRequest | None = None
    resume: bool = False  # Each attempt, including those of retries, starts in the directory left by the previous one.
    # For an array of commands: paths with placeholders. Each task gets the files that the paths expand to for it.
    send_each: Annotated[tuple[Path, ...], Meta(max_length=SEND_EACH_MAX)] = ()
    # The uploaded files that hold these paths: one tar archive per path, at the given offset.
    per_task_archives: dict[ArchiveName, ArchiveOffsets] = {}
    after_files: bool = False  # Provide the files returned by the tasks in `after` under inputs/NAME or inputs/INDEX.
    # Standard input of a command: up to 1 MiB as base64 (`input`), or the name of a file that was uploaded like an
    # archive (`input_file`).
    input: bytes = b""
    input_file: ArchiveName = ""
    software: Name = ""  # the entry in the worker's [worker.software] to run the command with
    labels: Annotated[dict[Name, Name], Meta(max_length=64)] = {}
    # Tasks that must first succeed, finish in any state (`any:ID`), or finish unsuccessfully (`failed:ID`). `@name`
    # refers to the latest earlier task of that name in the same list.
    after: Annotated[tuple[Name, ...], Meta(max_length=DEPENDENCIES_MAX)] = ()
    # An Apprise URL to notify when the task finishes. Tasks in one request with the same URL share one message.
    notify: str = ""
    notify_on: Literal["end", "failure"] = "end"  # `failure`: no message is sent if all tasks succeed.
    array: ArrayRequest | None = None
    many: bool = False  # The params are a list, and one process calls the handler with each of them.
    parent: Annotated[str, Meta(max_length=36)] = ""  # the ID of the running task that submits this one

    def __post_init__(self) -> None:
        if not self.type:
            is_http = self.http is not None and not (self.argv or self.shell)
            msgspec.structs.force_setattr(self, "type", "http" if is_http else "command")


class Selection(RequestBody, frozen=True):
    """Selects tasks by ID (or an unambiguous ID suffix, or `last`), or by their properties. All specified fields must
    match; multiple values in one field are alternatives. `states` also accepts `unfinished` and `finished`.

    Without `ids` or `owners`, only the caller's own tasks are selected. `owners` also accepts `me` and `all`.

    A specified field must not be empty, so that an empty list of IDs can never select all tasks.
    """

    ids: Annotated[tuple[Name, ...], Meta(min_length=1)] = ()
    states: Choices = ()
    queues: Choices = ()
    types: Choices = ()
    owners: Choices = ()
    names: Choices = ()
    labels: Annotated[dict[Name, Name], Meta(min_length=1, max_length=64)] = {}
    # A sweep: selects its current tasks, which are otherwise excluded.
    within: Annotated[Name, Meta(min_length=1)] = msgspec.field(default="", name="in")
    ended_within: Duration | None = None  # omits tasks that finished longer ago; not for cancelling
    cursor: Annotated[str, Meta(max_length=36)] = ""  # where an earlier call stopped


class FileReplacement(RequestBody, frozen=True):
    """Replacement files for the retries of some tasks. `send`, `data` and `project` are as in a submission, and
    together replace all three on the original task. Only the tasks' owner may replace files.
    """

    ids: tuple[Name, ...]  # full IDs of the original tasks, as listed in the retry plan
    send: Annotated[tuple[ArchiveName, ...], Meta(max_length=FILES_MAX)] = ()
    data: Annotated[dict[Path, ArchiveName | DataParts], Meta(max_length=16)] = {}
    project: ProjectRequest | None = None
    per_task_archives: dict[ArchiveName, ArchiveOffsets] = {}  # Paths not listed here keep their old archives.


class RetryRequest(Selection, frozen=True):
    """The tasks to retry. A task that is not listed in `files` is retried with its original files.

    `memory` and `timeout` replace the original values. `constraints` replace existing constraints on the same labels.
    With `previous_snapshot`, `resume` tasks continue from the last snapshot taken while their program was running, if
    there is one, instead of from their final state.
    """

    files: tuple[FileReplacement, ...] = ()
    memory: Size | msgspec.UnsetType = msgspec.UNSET  # 0: none is reserved
    timeout: Duration | msgspec.UnsetType = msgspec.UNSET  # 0: no timeout
    constraints: Annotated[tuple[Name, ...], Meta(max_length=CONSTRAINTS_MAX)] = ()
    previous_snapshot: bool = False


class WaitRequest(RequestBody, frozen=True):
    """Waits up to `timeout` seconds for these tasks to finish. With `stream`, the response has one line per task, sent
    as the task finishes.
    """

    ids: tuple[Name, ...]
    timeout: Annotated[float, Meta(ge=0, le=WAIT_S_MAX)] = 30.0
    stream: bool = False


class DrainRequest(RequestBody, frozen=True):
    """The reason for draining a node."""

    reason: Annotated[str, Meta(max_length=1000)] = ""


# -- Responses ---------------------------------------------------------------------------------------------------------


class Accepted(ResponseBody, frozen=True):
    """The accepted tasks, in request order. `durability`: whether they are stored on one disk (`local`) or more
    (`replicated`).
    """

    ids: list[str]
    durability: Literal["local", "replicated"] = "local"
    existing: int = 0  # how many of the tasks already existed, matched by client-supplied ID or Idempotency-Key
    warnings: tuple[str, ...] = ()  # for example, that the result of a task in `after` is hidden


class ErrorView(ResponseBody, frozen=True):
    """Why an attempt failed."""

    type: str
    message: str = ""
    traceback: str = ""


class LeftoverFilesView(ResponseBody, frozen=True):
    """The new and modified files that were in a command's directory when it exited, and were not returned. Its worker
    retains them for a while.
    """

    count: int
    bytes: int
    largest_bytes: int
    significant: bool  # There was no `fetch`, a pattern matched nothing, or more bytes were left than returned.
    lost: bool  # The worker did not have enough disk space to retain them.


class AttemptView(ResponseBody, frozen=True):
    """One attempt of a task. `outcome` is null while it is in progress."""

    number: int
    worker: int
    worker_name: str
    dispatched: float
    started: float | None
    ended: float | None
    outcome: str | None
    fence: str  # the fencing token, also available in the task's environment
    exit_code: int | None = None
    signal: int | None = None
    error: ErrorView | None = None
    reason: str = ""
    stdout_tail: str = ""
    stderr_tail: str = ""
    stdout_bytes: int = 0
    stderr_bytes: int = 0
    memory_peak_bytes: int = 0
    cpu_s: float = 0.0
    missed_submit_dir: bool = False  # The attempt started in its scratch directory, not in `submit_dir`.
    warnings: tuple[str, ...] = ()  # for example, that leftover processes of the attempt were killed
    leftover: LeftoverFilesView | None = None  # null if there was nothing to keep, or if only the worker knows
    origin: str = ""  # with `resume`: a description of what the attempt resumed from


class FilesView(ResponseBody, frozen=True):
    """The archive of files returned by a command. A small archive is inlined in `data`, as base64-encoded gzip, instead
    of being in the file store. Other users see neither its name nor its data.
    """

    name: str
    bytes: int
    count: int
    data: builtins.bytes | None = None


class SnapshotFilesView(ResponseBody, frozen=True):
    """The newest snapshot of a `resume` task that has not succeeded. If the task returned no files, clients extract
    those that match `fetch` from this snapshot. The patterns are relative to `directory`. `index` references a file in
    the file store, in an internal format. Other users see only when the snapshot was `taken`.
    """

    taken: float
    index: str = ""
    fetch: tuple[str, ...] = ()
    directory: str = ""


class TaskResult(ResponseBody, frozen=True):
    """A task's outcome, as returned by `result`, `wait` and submissions with `wait`. `result` can be any JSON."""

    id: str
    state: str
    result: Any = None
    exit_code: int | None = None
    signal: int | None = None
    error: ErrorView | None = None
    reason: str = ""  # why the task finished in this state; for a failed command, its last line on stderr
    attempts: int = 0
    provisional: bool = False  # a scheduler has not confirmed this result, and may have a conflicting one
    name: str = ""
    index: int | None = None  # for an array task: its index
    array: str | None = None  # for an array task: the array's ID
    files: FilesView | None = None
    retried_as: str | None = None
    warnings: tuple[str, ...] = ()  # the warnings of the last attempt
    # For an array task: its named parameters, its input line as `item`, or its handler params as strings.
    parameters: dict[str, str] = {}
    # The run time of the last attempt, including the attempts that it resumed.
    seconds: float | None = None
    memory_peak: int | None = None  # bytes; null if unknown
    # `dependency`: a dependency did not finish in the required state. `broken_workers`: all of an array's failed tasks
    # ran on workers where none succeeded. `administrator`: cancelled by someone other than its owner. Otherwise empty.
    reason_code: str = ""
    leftover: LeftoverFilesView | None = None  # of the last attempt
    # Only in `results`, and only without a `result`: the latest metrics in a command's output.
    metrics: dict[str, float | str] = {}
    worker_name: str | None = None  # the worker of the last attempt. In `results`, only while the task runs.
    # Only in `results`: what is delaying a running task's command, such as installing packages.
    note: str = ""
    origins: tuple[str, ...] = ()  # with `resume`: what each attempt resumed from, if there was anything
    snapshot: SnapshotFilesView | None = None
    hidden: bool = False  # another user's task: `result` is omitted, and only the state and times are meaningful


class ProgressView(ResponseBody, frozen=True):
    """An attempt's progress: the completed fraction, from 0 to 1, and a status text. The task reports these while its
    code runs. Before and after that the worker reports them, and `phase` is `getting_files`, `unpacking`, `installing`,
    `starting`, `blocked` or `sending_results`. `idle_s` is how many seconds that phase has gone without progress.

    `snapshot_problem` explains why a `resume` task has had no snapshot for a long time, or reports that its results are
    waiting for space in the file store. `origin` is the newest line of a result's `origins`. `archive` is the name of
    the result archive while it is being uploaded. It is set only in a streamed wait for one task, and only for the
    task's owner and administrators.
    """

    fraction: float | None
    text: str
    phase: str | None = None
    idle_s: int = 0
    snapshot_problem: str = ""
    origin: str = ""
    archive: str = ""


class TaskView(ResponseBody, frozen=True):
    """A task in a list. An array has the `state`, `finished`, `reason` and `count` of its whole sweep."""

    id: str
    type: str  # empty if the caller may only see the state of this task
    name: str
    state: str
    queue: str
    priority: int
    owner: str
    submitted: float
    changed: float
    finished: float | None
    attempt: int  # the number of the last attempt; 0 if there is none
    worker: int | None  # the node ID of the newest attempt's worker
    worker_name: str | None
    started: float | None
    exit_code: int | None
    reason: str  # why the task finished in this state; for a failed command, its last line on stderr
    labels: dict[str, str]
    command: str  # the command line, URL or handler type, truncated
    provisional: bool = False  # a scheduler has not confirmed this result, and may have a conflicting one
    # The newest retry of this task. Searches by state exclude retried tasks.
    retried_as: str | None = None
    retry_of: str | None = None  # the task that this one is a retry of
    # For an array: its sweep's current task counts (total, unmaterialized, queued, running, succeeded, failed,
    # cancelled).
    count: dict[str, int] | None = None
    array: str | None = None  # for an array task: the array's ID
    index: int | None = None  # for an array task: its index
    progress: ProgressView | None = None  # what the running task last reported, if anything
    job_number: int | None = None  # the Slurm job number, which can be used in place of the ID
    array_job_number: int | None = None  # for an array task: the array's `job_number`
    cancelled_by: str | None = None  # who cancelled the task, if not its owner
    sweep: str | None = None  # for an array or array task: the ID of the sweep's first array
    snapshotted: float | None = None  # with `resume`: when the newest snapshot was taken
    earlier_seconds: float = 0.0  # with `resume`: the total run time of the earlier attempts
    attempts_begun: int = 0  # how many attempts were launched; unlike `attempt`, excludes recalled ones

    @property
    def is_finished(self) -> bool:
        """Whether the task is in a terminal state."""
        return self.state not in UNFINISHED


class StoredFiles(ResponseBody, frozen=True):
    """The status of one `kind` of a task's files: `sent`, `returned`, or the last `state` of a `resume` task.

    `status` is `stored`, `cleaned` by `taskd clean`, `evicted` to free space, `purged` because no listed task retained
    them any longer, or `missing` without a recorded reason (as sent files are after `finished_age_max`). In a sweep,
    `count` is the number of tasks with such files.
    """

    kind: str
    status: str
    count: int
    deleted: float | None  # when they were cleaned, evicted or purged


class TaskDetail(TaskView, frozen=True):
    """A task with all its fields."""

    argv: list[str] = []
    shell: str = ""
    http: Annotated[dict[str, Any], shaped_like(HttpTarget)] | None = None
    params: Any = None
    env: dict[str, str] = {}  # only the owner and administrators see the values
    secrets: dict[str, str] = {}  # names, not values
    cwd: str = ""
    submit_dir: str = ""
    resources: dict[str, float] = {}  # memory in bytes
    exclusive: bool = False
    terminal: bool = False
    port: bool = False
    constraints: list[str] = []
    not_before: float | None = None
    delay: float = 0.0  # seconds that the task waits once its dependencies are met
    deadline: float | None = None
    timeout: float = 0.0
    grace: float = 0.0
    retries: int = 0
    # The instance that runs an attempt sets `retries`. Until an attempt has a result, they are shown as 0.
    inherits_retries: bool = False
    backoff: Annotated[dict[str, Any], shaped_like(BackoffRequest)] | None = None
    on_lost: str = "retry"
    due: float | None = None  # time of the next attempt, or when the task may start
    signal: int | None = None
    error: ErrorView | None = None
    result: Any = None
    attempts: list[AttemptView] = []
    after: list[str] = []  # this task's dependencies: "ID", "any:ID" or "failed:ID"
    array_spec: dict[str, str | int | None] | None = None  # numbers, max_concurrent, max_failures, names (with commas)
    parameters: dict[str, str] = {}  # for a task of an array with `names`: its values
    item: str | None = None  # for an array task: its item
    send: list[str] = []  # only the owner and administrators see the archive names
    fetch: list[str] = []
    resume: bool = False
    send_each: list[str] = []  # for an array: the paths with placeholders that select each task's files
    after_files: bool = False
    # Archive names are hidden as for `send`, here and in the project's environment.
    data: dict[str, tuple[str, ...]] = {}
    project: Annotated[dict[str, Any], shaped_like(ProjectRequest)] | None = None
    input_bytes: int = 0
    input_file: str = ""  # shown only to the owner and administrators
    software: str = ""
    limits: list[str] = []
    unfinished_arrays: list[str] = []  # for an array: the unfinished arrays of its sweep
    time_left: float | None = None  # for a running sweep: estimated seconds, if enough of its tasks have succeeded
    newest_retry: str | None = None  # the last task in the `retried_as` chain
    notify_task: str | None = None  # the ID of the task that sends a notification when this one finishes
    exec_of: str | None = None  # the finished task in whose directory `taskd exec` started this one
    # The latest metrics in a command's output. As in a result, "NaN", "Infinity" and "-Infinity" are strings.
    metrics: dict[str, float | str] = {}
    retained: bool = False  # Once finished, the task stays listed for a year instead of `finished_age_max`.
    # For a finished task: the task and its stored files are retained at least until then. Null means indefinitely.
    safe_until: float | None = None
    stored: list[StoredFiles] = []  # only with `with_stored`. A sweep of over 20,000 tasks shows only its sent files.


class TaskPage(ResponseBody, frozen=True):
    """One page of tasks, newest first. `cursor` fetches the next page, and is null on the last page."""

    tasks: list[TaskView]
    cursor: str | None


class PlannedExample(ResponseBody, frozen=True):
    """How many tasks one item of a submission expands to, and the command of the first."""

    count: int
    command: str


class Plan(ResponseBody, frozen=True):
    """A preview of a submission, with each value as taskd interpreted it. Nothing was submitted, so there are
    no IDs.
    """

    tasks: list[TaskDetail]
    count: int = 0  # how many tasks would run, with arrays expanded
    commands: list[str] = []  # for a single array of commands: the first 20, as shell command lines
    explanation: Explanation | None = None  # for a single task: why it would wait if it were ready now
    examples: list[PlannedExample] = []  # one for each of `tasks`
    warnings: tuple[str, ...] = ()  # those that the submission would return


class Attempts(ResponseBody, frozen=True):
    """All attempts of a task, oldest first."""

    attempts: list[AttemptView]


class Waited(ResponseBody, frozen=True):
    """The results of the finished tasks, in request order, and how many tasks are still pending."""

    results: list[TaskResult]
    pending: int


class AcceptedResults(Accepted, frozen=True):
    """The response to a submission with `wait`: the accepted tasks, the results of those that finished in time, and how
    many did not.
    """

    results: list[TaskResult] = []
    pending: int = 0


class OutputPart(ResponseBody, frozen=True):
    """A chunk of an attempt's output, base64-encoded."""

    stream: Literal["stdout", "stderr"]
    data: bytes
    attempt: int
    missing: int = 0  # bytes just before `data` that the worker dropped or lost


class NewStream(ResponseBody, frozen=True):
    """A stream to an attempt on the machine `worker`. The client must connect within 10 s, on the file server's socket,
    with `GET /v1/streams/{stream}/client`.
    """

    stream: str
    worker: str


SkipReason = Literal["stale", "blocked", "other_owner", "provisional", "cancelled"]


class AffectedTasks(ResponseBody, frozen=True):
    """The tasks that a call changed or created. If the selection is too large for one call, pass `cursor` to the next
    call; otherwise it is null.
    """

    ids: list[str]
    cursor: str | None = None


class SkippedDependent(ResponseBody, frozen=True):
    """A task or sweep that depends on a retried task, directly or transitively, and was not retried with it.

    `reason` is `stale` if it uses an earlier run of its prerequisite. For a cancelled task, it is `blocked` if another
    dependency would cancel it again, `other_owner`, `provisional`, or `cancelled` if the cause was something else.
    `text` explains the reason to users."""

    id: str
    name: str
    state: str
    reason: SkipReason
    text: str


class SkippedTask(ResponseBody, frozen=True):
    """A selected task or sweep that was not retried.

    `reason` is `retry_succeeded`, or `retry_purged` if the outcome of a call's retry is no longer known; `retried_as`
    is that retry. It is `upstream_purged` if a call needs a result that was deleted. `text` explains the reason to
    users.
    """

    id: str
    name: str
    reason: Literal["retry_succeeded", "retry_purged", "upstream_purged"]
    text: str
    retried_as: str | None = None


class RetriedTasks(AffectedTasks, frozen=True):
    """The tasks created by a retry. `retry_of` lists the original task for each of `ids`.

    `old_files` lists the new tasks that run with the originally sent files, even if those have since changed.
    `without_state` counts `resume` tasks that start from scratch because their state was deleted. `without_upstream`
    counts tasks that are missing the result of an `after` dependency because it is no longer listed.

    `added` lists new tasks that were not selected: failed prerequisites, and dependents that the failure had cancelled.
    `not_retried` lists all other dependents. `ongoing` lists unfinished earlier retries of the selected tasks; those
    tasks are not retried again. `skipped` lists the selected tasks that must not or cannot be retried.
    """

    retry_of: list[str] = []
    old_files: list[str] = []
    without_state: int = 0
    without_upstream: int = 0
    added: list[str] = []
    not_retried: list[SkippedDependent] = []
    ongoing: list[str] = []
    skipped: list[SkippedTask] = []


class RetryPlan(ResponseBody, frozen=True):
    """The tasks and arrays whose files the caller can replace in a retry, each with its `sweep` or its `retry_of`."""

    with_files: dict[str, str | None]


class SnapshotView(ResponseBody, frozen=True):
    """A snapshot of a `resume` task's directory. `index` and `packs` reference files in the file store, in an internal
    format. `final`: it was taken after the command exited.
    """

    index: str
    packs: tuple[str, ...]
    bytes: int
    taken: float
    final: bool


class UsedDirectoryView(ResponseBody, frozen=True):
    """The directory of the attempt with this fencing token, which may still exist on its worker. The newest snapshot
    covers the attempt's work up to the time `snapshotted`. `lost`: the attempt was lost. `repaired`: the directory may
    contain changes made with `taskd exec` that are not in any snapshot.
    """

    fence: str
    snapshotted: float
    lost: bool
    repaired: bool = False


class Checkpoint(ResponseBody, frozen=True):
    """The sources that a `resume` task's next attempt can restore from. It uses the first one available: `fallback`,
    one of `directories`, or one of `snapshots` (newest first). `chain` is shared by a task and its retries.
    `snapshot_pending`: the last directory is newer than the snapshots, or was accessed with `exec`.
    """

    chain: str
    snapshots: list[SnapshotView]
    directories: list[UsedDirectoryView]
    fallback: SnapshotView | None = None
    snapshot_pending: bool = False


class NodeFit(ResponseBody, frozen=True):
    """Why a node is not running a task now. `ever`: whether it could if it were idle and connected; null if it is
    disconnected and its offer is unknown.
    """

    node_id: int
    name: str
    fits: bool
    ever: bool | None
    reason: str
    connected: bool = True
    runs_as_owner: bool | None = None  # whether a command runs there as its submitter; null if the offer is unknown


class Explanation(ResponseBody, frozen=True):
    """Why a task is waiting. `reason` is one of a fixed set of codes, and `text` is a human-readable explanation."""

    id: str
    state: str
    reason: str
    text: str
    position: int | None  # how many ready tasks are ahead of this task, among those that a connected worker could run
    until: float | None  # when the reason will clear on its own, if known
    nodes: list[NodeFit]
    problems: tuple[ProblemView, ...] = ()  # problems of the whole cluster; listed only while the task waits


class ErrorBody(ResponseBody, frozen=True, omit_defaults=True):
    """What is wrong, where, and what to do next. Clients should branch on `code`, `field` and `details`. `message` and
    `advice` are human-readable, and their wording can change. For `files_missing`, `details` lists the `archives` to
    upload.
    """

    code: str
    message: str
    field: str | None = None
    advice: str = ""
    details: dict[str, Any] = {}


class ErrorResponse(ResponseBody, frozen=True):
    """The body of every error response."""

    error: ErrorBody
