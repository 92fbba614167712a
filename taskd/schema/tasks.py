"""The JSON of the API about tasks: requests and answers. The OpenAPI description is made from these types.

Task ids are UUIDs. Times in answers are UTC seconds since 1970; requests can also use ISO 8601 with a time zone.
Durations are seconds or text such as "1h30m", sizes are bytes or text such as "2GiB".
"""

from __future__ import annotations

import builtins
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from taskd.schema.base import RequestBody, ResponseBody, shaped_like
from taskd.schema.problems import ProblemView
from taskd.util.formats import placeholders
from taskd.util.formats.limits import (
    AMOUNT_MAX,
    ARCHIVE_NAME_PATTERN,
    ARRAY_CONCURRENCY_MAX,
    DEPENDENCIES_MAX,
    DURATION_S_MAX,
    ENTRIES_MAX,
    PRIORITY_MAX,
    PROCESSOR_PATTERN,
    RETRIES_MAX,
    WAIT_S_MAX,
)

FILES_MAX = 56  # Archives of one task. A worker passes them on as open files, all at once.
SEND_EACH_MAX = 16
CONSTRAINTS_MAX = 32
ENTRY_ARCHIVES_MAX = 10_000  # Stored files for the entries of one array.
ENTRY_PATHS_MAX = 100_000  # Paths in these files. Each list of tasks decodes them.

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
    """The wait before the next attempt: initial x factor^(n-1), at most max, plus or minus a random part of up to
    jitter (0..1). By default, max is five minutes, or initial if that is longer."""

    initial: Duration = 1.0
    factor: Annotated[float, Meta(ge=1, le=100)] = 2.0
    max: Duration | None = None
    jitter: Annotated[float, Meta(ge=0, le=1)] = 0.1


class ArrayRequest(RequestBody, frozen=True):
    """Makes many tasks: for each of `numbers`, such as "1-400,512" or "0-100:10", or for each of `items`. An item is
    text for a command, which replaces `{}`, and for other types an object that is merged over the params. `packed` are
    the same items as base64 of JSON lists of 1,000, each compressed with zlib.

    A command can have named parameters instead. Then each item is a list of texts, one for each of `names`. They
    replace `{name}`, `{name.stem}`, `{name.name}` and `{name.dir}` in `argv`, `name`, `fetch` and the values of `env`.
    A shell gets them as variables."""

    numbers: str = ""
    names: Annotated[tuple[ParameterName, ...], Meta(max_length=placeholders.NAMES_MAX)] = ()
    items: msgspec.Raw = msgspec.field(default_factory=msgspec.Raw)
    packed: tuple[bytes, ...] = ()
    max_concurrent: Annotated[int, Meta(ge=0, le=ARRAY_CONCURRENCY_MAX)] = 0  # limit on unfinished entries; 0: no limit
    max_failures: Annotated[int, Meta(ge=0, le=ENTRIES_MAX)] | None = None  # more failures cancel the other entries


class SubmitDirectory(RequestBody, frozen=True):
    """The submitter's working directory.

    A command without `cwd` and without files starts there if it runs as this user, on a worker where this path has the
    same inode number and the same owner.
    """

    path: Annotated[str, Meta(max_length=4096, pattern="^/")]
    inode: Annotated[int, Meta(ge=1)]
    # The owner of the directory. If this is null, owners are not compared.
    uid: Annotated[int, Meta(ge=0, le=(1 << 32) - 1)] | None = None
    # If true, such a worker returns the task while it lacks the directory. Otherwise the command gets a private one.
    required: bool = False


class LocalPackageRequest(RequestBody, frozen=True):
    """A directory of the project that is built and installed for each attempt."""

    path: Path = ""
    is_editable: bool = False  # True: as with `pip install -e`.
    name: Annotated[str, Meta(max_length=255, pattern="^[A-Za-z0-9._-]*$")] = ""  # may be empty
    # Given to build plugins that would ask git for the version. Empty for other packages.
    version: Annotated[str, Meta(max_length=255, pattern="^[A-Za-z0-9.!+_-]*$")] = ""


class ProjectRequest(RequestBody, frozen=True):
    """Runs a task in the project that its archives contain. Paths are relative to the root of these archives."""

    directory: Path = ""  # The task starts here, and `fetch` is relative to this directory.
    # An archive with `environment/packages.txt`, which lists all packages with exact versions as a requirements.txt
    # does, and perhaps with a conda environment. Without it, the fields below are not used.
    environment: ArchiveName = ""
    packages: Annotated[int, Meta(ge=0, le=100_000)] = 0  # how many packages that are, for messages
    # The versions of Python that fit, the preferred one first.
    pythons: Annotated[tuple[Annotated[str, Meta(pattern="^3[.][0-9]{1,2}$")], ...], Meta(max_length=16)] = ()
    may_download_python: bool = False  # False: only workers that have one of `pythons` get the task.
    local_packages: Annotated[tuple[LocalPackageRequest, ...], Meta(max_length=200)] = ()
    wheelhouse: Path = ""  # a key of `data`: packages come only from the wheels in that directory
    list_directory: Path = ""  # uv runs here, and reads the nearest pyproject.toml or uv.toml with settings.
    # Only workers with one of these values of the label `arch` get the task. Empty: any
    processors: Annotated[tuple[Annotated[str, Meta(pattern=f"^{PROCESSOR_PATTERN}$")], ...], Meta(max_length=16)] = ()
    glibc: Annotated[str, Meta(pattern="^([0-9][.][0-9]{1,3})?$")] = ""  # for conda: the oldest version that will do


class Submission(RequestBody, frozen=True):
    """One task to run. `type` is `command` (with argv or shell), `http` (with http), or the type of a handler or
    a service (with params). Only the last kind has to name its type."""

    type: Annotated[str, Meta(max_length=255)] = ""
    argv: tuple[str, ...] = ()
    shell: str = ""
    http: HttpTarget | None = None
    params: msgspec.Raw = msgspec.field(default_factory=msgspec.Raw)
    # A UUID that the client chose: sending it again does not make a second task.
    id: Annotated[str, Meta(max_length=36)] = ""
    name: Name = ""
    # If this field is missing, the handler's `queue` applies, or "default".
    queue: Annotated[str, Meta(min_length=1, max_length=255)] | msgspec.UnsetType = msgspec.UNSET
    priority: Annotated[int, Meta(ge=-PRIORITY_MAX, le=PRIORITY_MAX)] = 0  # among the tasks of one user
    limits: Annotated[tuple[Name, ...], Meta(max_length=8)] = ()  # "matlab:5": at most 5 tasks that name matlab run
    cpus: Amount = 0.0
    memory: Size = 0
    gpus: Amount = 0.0
    resources: Annotated[dict[Name, Amount], Meta(max_length=32)] = {}
    exclusive: bool = False  # The task runs alone on its worker, with all CPUs and GPUs.
    # For `taskd run -t` and `--port`. The defaults of such a command are a `timeout` of 12 hours and `on_lost` "fail".
    terminal: bool = False  # The command starts when a client attaches to its terminal.
    port: bool = False  # `{port}` in the command, and TASKD_PORT, are a free port of the worker's loopback.
    constraints: Annotated[tuple[Name, ...], Meta(max_length=CONSTRAINTS_MAX)] = ()
    delay: Duration = 0.0
    at: Instant = 0.0
    deadline: Duration = 0.0  # the task must start within this time after its submission
    # 0: no timeout. Missing: the handler's timeout, ten minutes for an HTTP call, and otherwise none.
    timeout: Duration | msgspec.UnsetType = msgspec.UNSET
    grace: Duration | None = None  # by default 5 s, and a minute with `resume`
    # If this field is missing, the handler's `retries` applies, or 0.
    retries: Annotated[int, Meta(ge=0, le=RETRIES_MAX)] | msgspec.UnsetType = msgspec.UNSET
    backoff: BackoffRequest = BackoffRequest()  # If this field is missing, the handler's `backoff` applies.
    on_lost: Literal["retry", "fail"] | msgspec.UnsetType = msgspec.UNSET  # "retry" by default
    env: Annotated[dict[Name, str], Meta(max_length=100_000)] = {}
    # Maps an environment variable (or a ${VARIABLE} in HTTP headers) to the name of a secret.
    secrets: Annotated[dict[Name, Name], Meta(max_length=32)] = {}
    cwd: Annotated[str, Meta(max_length=4096)] = ""
    submit_dir: SubmitDirectory | None = None
    # The umask of a command or function. Null means 0o022 (18 in JSON).
    umask: Annotated[int, Meta(ge=0, le=0o777)] | None = None
    # For a command, `send` names archives to unpack in its working directory, and `fetch` has patterns of the files to
    # return. For a function, `send` lists all files that its params name.
    send: Annotated[tuple[ArchiveName, ...], Meta(max_length=FILES_MAX)] = ()
    fetch: Annotated[tuple[Annotated[str, Meta(min_length=1, max_length=255)], ...], Meta(max_length=100)] = ()
    # What is unpacked once on each worker, by the path of the link that the task gets: one archive, or a list of parts.
    # Together they hold one file or directory, with the same base name as the link.
    data: Annotated[dict[Path, ArchiveName | DataParts], Meta(max_length=16)] = {}
    project: ProjectRequest | None = None
    resume: bool = False  # Each attempt, also of a retry, finds the directory as the one before it has left it.
    # For an array of commands: paths with placeholders. Each entry gets the files that they name for it.
    send_each: Annotated[tuple[Path, ...], Meta(max_length=SEND_EACH_MAX)] = ()
    # The files that hold these paths: one tar archive for each path, at the given offset of an uploaded file.
    per_task_archives: dict[ArchiveName, ArchiveOffsets] = {}
    after_files: bool = False  # The files that the tasks in `after` have returned are in inputs/NAME or inputs/NUMBER.
    # Standard input of a command: up to 1 MiB as base64 (`input`), or the name of a file that was uploaded like an
    # archive (`input_file`).
    input: bytes = b""
    input_file: ArchiveName = ""
    software: Name = ""  # the name of an entry in the worker's [worker.software], to run the command with
    labels: Annotated[dict[Name, Name], Meta(max_length=64)] = {}
    # Tasks that must have succeeded before, or ended (`any:ID`), or ended without success (`failed:ID`). `@name` is an
    # earlier task of the same list.
    after: Annotated[tuple[Name, ...], Meta(max_length=DEPENDENCIES_MAX)] = ()
    # An Apprise URL that gets a message at the end. Tasks of one request with the same URL share one message.
    notify: str = ""
    notify_on: Literal["end", "failure"] = "end"  # `failure`: no message is sent if all tasks have succeeded.
    array: ArrayRequest | None = None
    many: bool = False  # The params are a list, and one process calls the handler with each of them.
    parent: Annotated[str, Meta(max_length=36)] = ""  # the id of the running task that submits this one

    def __post_init__(self) -> None:
        if not self.type:
            is_call = self.http is not None and not (self.argv or self.shell)
            msgspec.structs.force_setattr(self, "type", "http" if is_call else "command")


class Selection(RequestBody, frozen=True):
    """Tasks by id (or an unambiguous end of an id, or `last`), or by their properties. All given fields must match;
    several values of one field match any of them. `states` also takes `unfinished` and `finished`.

    Without `ids` or `owners`, only the caller's own tasks are selected. `owners` also takes `me` and `all`.

    A field that is given must not be empty: an empty list of ids must never come to mean all tasks."""

    ids: Annotated[tuple[Name, ...], Meta(min_length=1)] = ()
    states: Choices = ()
    queues: Choices = ()
    types: Choices = ()
    owners: Choices = ()
    names: Choices = ()
    labels: Annotated[dict[Name, Name], Meta(min_length=1, max_length=64)] = {}
    # A sweep: selects its current entries, which are left out otherwise.
    within: Annotated[Name, Meta(min_length=1)] = msgspec.field(default="", name="in")
    ended_within: Duration | None = None  # omits tasks that ended longer ago; not for cancelling
    cursor: Annotated[str, Meta(max_length=36)] = ""  # where an earlier call stopped


class FileReplacement(RequestBody, frozen=True):
    """Other files for the retries of some tasks. `send`, `data` and `project` are as in a submission, and together
    replace all three of the old task. Only the owner of the tasks may replace files."""

    ids: tuple[Name, ...]  # whole ids of old tasks, as a plan of the retry lists them
    send: Annotated[tuple[ArchiveName, ...], Meta(max_length=FILES_MAX)] = ()
    data: Annotated[dict[Path, ArchiveName | DataParts], Meta(max_length=16)] = {}
    project: ProjectRequest | None = None
    per_task_archives: dict[ArchiveName, ArchiveOffsets] = {}  # Paths that are not in here keep their old archives.


class RetryRequest(Selection, frozen=True):
    """The tasks to retry. A task that `files` does not name is retried with the files that were sent before.

    `memory` and `timeout` replace the values of the old tasks. `constraints` replace those about the same labels.
    With `previous_snapshot`, tasks with `resume` continue from the last snapshot of their running program, if they have
    one, instead of from their final state.
    """

    files: tuple[FileReplacement, ...] = ()
    memory: Size | msgspec.UnsetType = msgspec.UNSET  # 0: none is reserved
    timeout: Duration | msgspec.UnsetType = msgspec.UNSET  # 0: no timeout
    constraints: Annotated[tuple[Name, ...], Meta(max_length=CONSTRAINTS_MAX)] = ()
    previous_snapshot: bool = False


class WaitRequest(RequestBody, frozen=True):
    """Wait until these tasks have ended, at most `timeout` seconds. With `stream`, the answer has one line for each
    task as it ends."""

    ids: tuple[Name, ...]
    timeout: Annotated[float, Meta(ge=0, le=WAIT_S_MAX)] = 30.0
    stream: bool = False


class DrainRequest(RequestBody, frozen=True):
    """Why a node should get no new tasks."""

    reason: Annotated[str, Meta(max_length=1000)] = ""


# -- Answers -----------------------------------------------------------------------------------------------------------


class Accepted(ResponseBody, frozen=True):
    """The accepted tasks, in the order of the request. `durability`: they are on one disk (`local`) or more
    (`replicated`)."""

    ids: list[str]
    durability: Literal["local", "replicated"] = "local"
    existing: int = 0  # how many of the tasks existed already, found by the client's ids or Idempotency-Key


class ErrorView(ResponseBody, frozen=True):
    """Why an attempt failed."""

    type: str
    message: str = ""
    traceback: str = ""


class LeftoverFilesView(ResponseBody, frozen=True):
    """The new and changed files that were in a command's directory at its end, and were not returned. Its worker keeps
    them for a while."""

    count: int
    bytes: int
    largest_bytes: int
    significant: bool  # There was no `fetch`, a pattern has matched nothing, or more bytes have stayed than came back.
    lost: bool  # The worker had no room to keep them.


class AttemptView(ResponseBody, frozen=True):
    """One attempt of a task. `outcome` is null while it is open."""

    number: int
    worker: int
    worker_name: str
    dispatched: float
    started: float | None
    ended: float | None
    outcome: str | None
    fence: str  # the fencing token that the task also finds in its environment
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
    missed_submit_dir: bool = False  # The attempt started in its private directory, not in `submit_dir`.
    warnings: tuple[str, ...] = ()  # for example, that leftover processes of the attempt were killed
    leftover: LeftoverFilesView | None = None  # null if there was nothing to keep, or if only the worker knows
    origin: str = ""  # with `resume`: what the attempt has started from, in words


class FilesView(ResponseBody, frozen=True):
    """The archive of the files that a command has returned. A small archive is in `data`, as gzip in base64, and not in
    the file store. Other users see neither its name nor its data."""

    name: str
    bytes: int
    count: int
    data: builtins.bytes | None = None


class SnapshotFilesView(ResponseBody, frozen=True):
    """The newest copy of the directory of a task with `resume` that has not succeeded. If the task has returned no
    files, clients take those that match `fetch` from this copy. The patterns start at `directory`. `index` names a file
    in the file store, whose format is taskd's own. Other users see only when the copy was `taken`."""

    taken: float
    index: str = ""
    fetch: tuple[str, ...] = ()
    directory: str = ""


class TaskResult(ResponseBody, frozen=True):
    """How a task ended: the answer of `result`, `wait` and submissions with `wait`. `result` can be any JSON."""

    id: str
    state: str
    result: Any = None
    exit_code: int | None = None
    signal: int | None = None
    error: ErrorView | None = None
    reason: str = ""  # why the task ended in this state; for a failed command, its last line on stderr
    attempts: int = 0
    provisional: bool = False  # a scheduler is not known to have this result, and may bring another one
    name: str = ""
    index: int | None = None  # for an entry of an array: the entry's number
    array: str | None = None  # for an entry of an array: the array's id
    files: FilesView | None = None
    retried_as: str | None = None
    warnings: tuple[str, ...] = ()  # the warnings of the last attempt
    # For an entry of an array: its named parameters, its line as `item`, or the params of its handler as text.
    parameters: dict[str, str] = {}
    # How long the last attempt has run, with those that it resumes.
    seconds: float | None = None
    memory_peak: int | None = None  # bytes; null if unknown
    # `dependency`: a task that it waited for has ended otherwise than it had to. `broken_workers`: all failed entries
    # of an array ran on workers where none succeeded. `administrator`: it was cancelled, but not by its owner.
    # Otherwise empty.
    reason_code: str = ""
    leftover: LeftoverFilesView | None = None  # of the last attempt
    # Only in `results`, and only without a `result`: the newest numbers in the output of a command.
    metrics: dict[str, float | str] = {}
    worker_name: str | None = None  # the worker of the last attempt. In `results`, only while the task runs.
    # Only in `results`: why the command of a running task may not be at work, such as "installs 41 packages".
    note: str = ""
    origins: tuple[str, ...] = ()  # with `resume`: a line for each attempt, which says what it has started from
    snapshot: SnapshotFilesView | None = None


class ProgressView(ResponseBody, frozen=True):
    """How far an attempt has come: the fraction that is done, from 0 to 1, and a text. The task reports them while its
    code runs. Before and afterwards they are the worker's, and `phase` is `getting_files`, `unpacking`, `installing`,
    `starting`, `blocked` or `sending_results`. `idle_s` is for how many seconds that phase has made no progress.
    `snapshot_problem` says why the directory of a task with `resume` has not been copied for a long time, or that its
    results wait for room in the file store. `origin` is the newest line of `origins` in a result. `archive` names the
    results while they are being uploaded. It is set only in a streamed wait for one task, and only for the task's owner
    and administrators."""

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
    worker: int | None  # the node id of the newest attempt's worker
    worker_name: str | None
    started: float | None
    exit_code: int | None
    reason: str  # why the task ended in this state; for a failed command, its last line on stderr
    labels: dict[str, str]
    command: str  # the command line, URL or type of the handler, shortened
    provisional: bool = False  # a scheduler is not known to have this result, and may bring another one
    # The newest task that is a retry of this one; searches for a state leave out retried tasks.
    retried_as: str | None = None
    retry_of: str | None = None  # the task that this one is a retry of
    # For an array: the current entries of its sweep (total, to_come, queued, running, succeeded, failed, cancelled).
    count: dict[str, int] | None = None
    array: str | None = None  # for an entry of an array: the array's id
    index: int | None = None  # for an entry of an array: the entry's number
    progress: ProgressView | None = None  # what the running task last reported, if anything
    job_number: int | None = None  # the number of a Slurm job, which can be used in place of the id
    array_job_number: int | None = None  # for an entry of an array: the array's `job_number`
    cancelled_by: str | None = None  # who has cancelled the task, if that was not its owner
    sweep: str | None = None  # for an array or an entry: the id of the first array, of which the others are retries
    snapshotted: float | None = None  # with `resume`: when the newest copy of its directory was taken
    earlier_seconds: float = 0.0  # with `resume`: the total run time of the earlier attempts
    attempts_begun: int = 0  # how many attempts have begun. Unlike `attempt`, without those that were taken back.

    @property
    def is_finished(self) -> bool:
        """Whether the task has ended."""
        return self.state not in UNFINISHED


class StoredFiles(ResponseBody, frozen=True):
    """What has become of one `kind` of a task's files: `sent`, `returned`, or the last `state` of a task with `resume`.

    `status` is `stored`, `cleaned` by `taskd clean`, `evicted` for their room, `purged` because no listed task kept
    them any more, or `missing` without a recorded reason, as sent files are after `finished_age_max`. In a sweep,
    `count` tasks have such files.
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
    deadline: float | None = None
    timeout: float = 0.0
    grace: float = 0.0
    retries: int = 0
    backoff: Annotated[dict[str, Any], shaped_like(BackoffRequest)] | None = None
    on_lost: str = "retry"
    due: float | None = None  # time of the next attempt, or when the task may start
    signal: int | None = None
    error: ErrorView | None = None
    result: Any = None
    attempts: list[AttemptView] = []
    after: list[str] = []  # the tasks that this task waits for: "ID", "any:ID" or "failed:ID"
    array_spec: dict[str, str | int | None] | None = None  # numbers, max_concurrent, max_failures, names (with commas)
    parameters: dict[str, str] = {}  # for an entry of an array with `names`: its values
    item: str | None = None  # for an entry of an array: the entry's item
    send: list[str] = []  # only the owner and administrators see the names of the archives
    fetch: list[str] = []
    resume: bool = False
    send_each: list[str] = []  # for an array: the paths with placeholders, of which each entry gets its own files
    after_files: bool = False
    data: dict[str, tuple[str, ...]] = {}  # the same holds for these, and for the environment of the project
    project: Annotated[dict[str, Any], shaped_like(ProjectRequest)] | None = None
    input_bytes: int = 0
    input_file: str = ""  # shown only to the owner and administrators
    software: str = ""
    limits: list[str] = []
    unfinished_arrays: list[str] = []  # for an array: those of its sweep that have not ended
    time_left: float | None = None  # for a running sweep: estimated seconds, if enough of its tasks have succeeded
    newest_retry: str | None = None  # the task to which `retried_as` leads in the end
    notify_task: str | None = None  # the id of the task that sends the message about this task's end
    exec_of: str | None = None  # the ended task for which `taskd exec` has started this one
    # The newest numbers in the output of a command. As in a result, "NaN", "Infinity" and "-Infinity" are text.
    metrics: dict[str, float | str] = {}
    retained: bool = False  # After its end, the task stays listed for a year instead of `finished_age_max`.
    # For a finished task: the task and its stored files stay at least until then. Null if they stay for ever.
    safe_until: float | None = None
    stored: list[StoredFiles] = []  # only with `with_stored`. A sweep of over 20,000 tasks shows only its sent files.


class TaskPage(ResponseBody, frozen=True):
    """One page of tasks, newest first. `cursor` is for the next page; null at the end."""

    tasks: list[TaskView]
    cursor: str | None


class PlannedExample(ResponseBody, frozen=True):
    """How many tasks one item of a submission stands for, and what the first of them runs."""

    count: int
    command: str


class Plan(ResponseBody, frozen=True):
    """What a submission would become, with each value as taskd understood it. Nothing was submitted, so there are no
    ids."""

    tasks: list[TaskDetail]
    count: int = 0  # how many tasks would run. An array counts with its entries.
    commands: list[str] = []  # for one array of commands: the first 20 as lines for a shell
    explanation: Explanation | None = None  # for a single task: why it would wait if it were ready now
    examples: list[PlannedExample] = []  # one for each of `tasks`


class Attempts(ResponseBody, frozen=True):
    """All attempts of a task, oldest first."""

    attempts: list[AttemptView]


class Waited(ResponseBody, frozen=True):
    """The results of the tasks that have ended, in the order of the request, and how many have not ended."""

    results: list[TaskResult]
    pending: int


class AcceptedResults(Accepted, frozen=True):
    """The answer to a submission with `wait`: the accepted tasks, the results of those that ended in time, and how many
    did not."""

    results: list[TaskResult] = []
    pending: int = 0


class OutputPart(ResponseBody, frozen=True):
    """A part of the output: bytes that an attempt wrote, as base64."""

    stream: Literal["stdout", "stderr"]
    data: bytes
    attempt: int
    missing: int = 0  # bytes just before `data` that the worker has dropped or lost


class NewStream(ResponseBody, frozen=True):
    """A stream into an attempt on the machine `worker`. The client connects to it within 10 s, at the socket for files,
    with `GET /v1/streams/{stream}/client`."""

    stream: str
    worker: str


SkipReason = Literal["stale", "blocked", "other_owner", "provisional", "cancelled"]


class AffectedTasks(ResponseBody, frozen=True):
    """The tasks that a call changed or made. If more are selected than one call handles, `cursor`
    is for the next call; else it is null."""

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


class RetriedTasks(AffectedTasks, frozen=True):
    """The new tasks. `retry_of` has the old task for each of `ids`. `old_files` are the new tasks that run with the
    files that were sent before, even if these have changed since. `without_state` counts the tasks with `resume` that
    start from the beginning, because their state was deleted. `without_upstream` counts those that lack the result of a
    task in `after`, because that task is no longer listed. `added` are the new tasks that were not selected: failed
    prerequisites, and dependents that the failure had cancelled. `not_retried` has all other dependents. `ongoing` are
    earlier retries of the selected tasks that have not finished; those tasks are not retried again."""

    retry_of: list[str] = []
    old_files: list[str] = []
    without_state: int = 0
    without_upstream: int = 0
    added: list[str] = []
    not_retried: list[SkippedDependent] = []
    ongoing: list[str] = []


class RetryPlan(ResponseBody, frozen=True):
    """The tasks and arrays whose files the caller can replace in a retry, each with its `sweep` or its `retry_of`."""

    with_files: dict[str, str | None]


class SnapshotView(ResponseBody, frozen=True):
    """A copy of the directory of a task with `resume`. `index` and `packs` name files in the file store, whose format
    is taskd's own. `final`: the command had ended."""

    index: str
    packs: tuple[str, ...]
    bytes: int
    taken: float
    final: bool


class UsedDirectoryView(ResponseBody, frozen=True):
    """The directory of the attempt with this fencing token, which its worker may still have. The newest copy has as
    much work as the attempt had done at the time `snapshotted`. `lost`: the attempt was lost. `repaired`: it may have
    changes by `taskd exec` that no copy has."""

    fence: str
    snapshotted: float
    lost: bool
    repaired: bool = False


class Checkpoint(ResponseBody, frozen=True):
    """What the next attempt of a task with `resume` can start from. It takes the first that is available: `fallback`,
    one of the `directories`, or one of the `snapshots`, which are newest first. `chain` is the same for a task and its
    retries. `snapshot_pending`: the last directory has later work than the copies, or was entered by `exec`."""

    chain: str
    snapshots: list[SnapshotView]
    directories: list[UsedDirectoryView]
    fallback: SnapshotView | None = None
    snapshot_pending: bool = False


class NodeFit(ResponseBody, frozen=True):
    """Why a node does not run a task now. `ever`: whether it could if it were idle and connected; null if it is away
    and its offer is unknown."""

    node_id: int
    name: str
    fits: bool
    ever: bool | None
    reason: str
    connected: bool = True
    runs_as_owner: bool | None = None  # whether a command runs there as its submitter; null if the offer is unknown


class Explanation(ResponseBody, frozen=True):
    """Why a task is waiting. `reason` is one of a fixed list of words; `text` explains it to people."""

    id: str
    state: str
    reason: str
    text: str
    position: int | None  # how many ready tasks are ahead of this task, among those that a connected worker could run
    until: float | None  # when the reason will end by itself, if known
    nodes: list[NodeFit]
    problems: tuple[ProblemView, ...] = ()  # problems of the whole cluster; listed only while the task waits


class ErrorBody(ResponseBody, frozen=True, omit_defaults=True):
    """What is wrong, where, and what to do next. Programs decide by `code`, `field` and `details`. People read
    `message` and `advice`, whose words can change. With `files_missing`, `details` has the `archives` to upload."""

    code: str
    message: str
    field: str | None = None
    advice: str = ""
    details: dict[str, Any] = {}


class ErrorResponse(ResponseBody, frozen=True):
    """The body of every error answer."""

    error: ErrorBody
