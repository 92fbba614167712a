"""The responses of a daemon as Python classes.

Times are UTC seconds since 1970, durations are seconds, and memory is bytes. Fields that only a newer daemon sends are
ignored. Fields that an older daemon does not send have their defaults.
"""

from __future__ import annotations

from typing import Any

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from taskd.client.arrays import short_id
from taskd.client.errors import TaskCancelled, TaskError, TaskExpired, TaskFailed, TaskTimedOut

UNFINISHED = frozenset({"scheduled", "waiting", "queued", "assigned", "running", "retrying", "cancelling"})


class View(Struct, frozen=True):
    """A response, or a part of one."""


class ErrorDetail(View, frozen=True):
    """Why an attempt failed: the type, message and traceback of the exception."""

    type: str = ""
    message: str = ""
    traceback: str = ""


class Result(View, frozen=True):
    """How a task ended.

    Attributes:
        id: The id of the task.
        state: "succeeded", "failed", "cancelled", "timed_out" or "expired". `Handle.results` also lists entries that
            have not ended, with their current state.
        result: The value that the handler or the HTTP service returned.
        exit_code: The exit code of a command.
        signal: The number of the signal that ended the process.
        error: The type, message and traceback of the exception.
        reason: Why the task ended like this. For a failed command, its last line on stderr.
        attempts: The number of attempts.
        provisional: A scheduler was not connected when the task ended, and may bring another result.
        name: The name of the task.
        index: For an entry of an array, its number.
        array: For an entry of an array, the id of the array.
        files: The archive of the files that a command returned: `name`, `bytes`, `count` and `data`.
        retried_as: The id of the newest task that repeats this task.
        warnings: The warnings of the last attempt.
        parameters: For an entry of an array: its named parameters, its line as "item", or the params of its handler.
            All values are text.
        seconds: How long the last attempt ran; None if that is not known.
        memory_peak: The most memory that the last attempt used, in bytes; None if that is not known.
    """

    id: str = ""
    state: str = ""
    result: Any = None
    exit_code: int | None = None
    signal: int | None = None
    error: ErrorDetail | None = None
    reason: str = ""
    attempts: int = 0
    provisional: bool = False
    name: str = ""
    index: int | None = None
    array: str | None = None
    files: dict[str, Any] | None = None
    retried_as: str | None = None
    warnings: tuple[str, ...] = ()
    parameters: dict[str, str] = {}
    seconds: float | None = None
    memory_peak: int | None = None
    reason_code: str = ""

    @property
    def is_success(self) -> bool:
        """Whether the task succeeded."""
        return self.state == "succeeded"

    def value(self) -> Any:
        """Return the result of the task, or raise its error.

        Returns:
            The value that the handler or the HTTP service returned. None for a command.

        Raises:
            TaskFailed: The task failed. For a handler, `traceback` has the traceback from the worker.
            TaskCancelled: The task was cancelled.
            TaskTimedOut: The task ran longer than its option `timeout`.
            TaskExpired: The task had not started by its `deadline`.
        """
        error = self.exception()
        if error is not None:
            raise error
        return self.result

    def each(self, count: int) -> list[Result]:
        """Split the result of a task that made several calls, as with `Client.map(chunk=...)`.

        Args:
            count: The number of calls in the task.

        Returns:
            One result for each call. If the task failed as a whole, each call has that failure.
        """
        if self.result is None:
            return [self] * count
        return [
            replace(self, state="succeeded", result=value, error=None)
            if is_ok
            else replace(self, state="failed", result=None, error=msgspec.convert(value, ErrorDetail))
            for is_ok, value in self.result["calls"]
        ]

    def exception(self) -> TaskError | None:
        """Build the error of the task, without raising it.

        Returns:
            The error that `value` raises. None if the task succeeded.
        """
        if self.is_success:
            return None
        who = f"task {short_id(self.id, self.array, self.index)}" + (f" ({self.name})" if self.name else "")
        because = f": {self.reason}" if self.reason else ""
        if self.state == "cancelled":
            return TaskCancelled(f"{who} was cancelled{because}", self.id, self.reason)
        if self.state == "timed_out":
            return TaskTimedOut(f"{who} ran longer than its timeout{because}", self.id, self.reason)
        if self.state == "expired":
            return TaskExpired(f"{who} had not begun by its deadline{because}", self.id, self.reason)
        detail = self.error or ErrorDetail()
        if detail.type:
            because = f": {detail.type}: {detail.message}" if detail.message else f": {detail.type}"
        elif self.signal is not None:
            because = f": ended by signal {self.signal}"
        elif self.exit_code is not None:
            because = f": exit code {self.exit_code}{because}"
        return TaskFailed(
            f"{who} {self.state or 'failed'}{because}",
            self.id,
            self.reason,
            error_type=detail.type,
            error_message=detail.message,
            traceback=detail.traceback,
            exit_code=self.exit_code,
            signal=self.signal,
        )


class Attempt(View, frozen=True):
    """One attempt of a task. `outcome` is None until it ends; the tails are the end of its output."""

    number: int
    worker: int = 0
    worker_name: str = ""
    dispatched: float = 0.0
    started: float | None = None
    ended: float | None = None
    outcome: str | None = None
    fence: str = ""
    exit_code: int | None = None
    signal: int | None = None
    error: ErrorDetail | None = None
    reason: str = ""
    stdout_tail: str = ""
    stderr_tail: str = ""
    stdout_bytes: int = 0
    stderr_bytes: int = 0
    memory_peak_bytes: int = 0
    cpu_s: float = 0.0
    missed_submit_dir: bool = False  # The attempt started in its private directory instead.
    warnings: tuple[str, ...] = ()  # for example, that processes which it left behind were killed


class OutputChunk(View, frozen=True):
    """Bytes that an attempt of a task wrote to `stream`, "stdout" or "stderr"."""

    stream: str = ""
    data: bytes = b""  # base64 in JSON
    attempt: int = 0
    missing: int = 0  # bytes just before `data` that the worker has dropped or lost


class Progress(View, frozen=True):
    """How far an attempt has come: the fraction that is done, from 0 to 1, and a text.

    The task reports them while its code runs. Before and afterwards they are the worker's, and `phase` is
    `getting_files`, `unpacking`, `installing`, `starting`, `blocked` or `sending_results`. `idle_s` is for how many
    seconds that phase has made no progress.
    """

    fraction: float | None = None
    text: str = ""
    phase: str | None = None
    idle_s: int = 0


class Task(View, frozen=True):
    """A task as lists show it. `attempt` counts the attempts; `worker` and `started` belong to the newest attempt."""

    id: str
    type: str
    state: str
    name: str = ""
    queue: str = "default"
    priority: int = 0
    owner: str = ""
    submitted: float = 0.0
    changed: float = 0.0
    finished: float | None = None
    attempt: int = 0
    worker: int | None = None
    worker_name: str | None = None
    started: float | None = None
    exit_code: int | None = None
    reason: str = ""
    labels: dict[str, str] = {}
    command: str = ""
    provisional: bool = False  # a scheduler was away when the task ended, and may bring another result
    retried_as: str | None = None  # the id of the newest retry of this task
    count: dict[str, int] | None = None  # for an array, the numbers of its entries: total, to_come, and by state
    index: int | None = None  # the number of an entry of `array`
    array: str | None = None
    progress: Progress | None = None
    job_number: int | None = None  # the number of a Slurm job, which can be used in place of the id
    array_job_number: int | None = None  # for an entry of an array, the `job_number` of the array

    @property
    def is_finished(self) -> bool:
        """Whether the task has ended."""
        return self.state not in UNFINISHED


class TaskDetail(Task, frozen=True):
    """A task in full."""

    argv: list[str] = []
    shell: str = ""
    http: dict[str, Any] | None = None
    params: Any = None
    env: dict[str, str] = {}
    secrets: dict[str, str] = {}  # the names of the secrets, never their values
    cwd: str = ""
    submit_dir: str = ""
    resources: dict[str, float] = {}
    exclusive: bool = False
    terminal: bool = False
    port: bool = False
    constraints: list[str] = []
    not_before: float | None = None
    deadline: float | None = None
    timeout: float = 0.0
    grace: float = 0.0
    retries: int = 0
    backoff: dict[str, Any] | None = None
    on_lost: str = "retry"
    retry_of: str | None = None
    due: float | None = None
    signal: int | None = None
    error: ErrorDetail | None = None
    result: Any = None
    attempts: list[Attempt] = []
    after: list[str] = []  # ids of the tasks that must have succeeded before; also `any:ID` and `failed:ID`
    array_spec: dict[str, Any] | None = None  # numbers, at_once, max_failures
    parameters: dict[str, str] = {}  # for an entry of an array with named parameters, its values
    item: str | None = None
    send: list[str] = []
    fetch: list[str] = []
    resume: bool = False
    send_each: list[str] = []
    after_files: bool = False
    data: dict[str, str] = {}  # the archives of the option `data`, by their paths in the task's directory
    project: dict[str, Any] | None = None  # directory, environment, packages, pythons and more: see the HTTP API
    input_bytes: int = 0  # the size of the standard input, if that is a part of the task
    input_file: str = ""  # the name of the file with the standard input, if the input is not a part of the task
    software: str = ""
    limits: list[str] = []
    notify_task: str | None = None  # the id of the task that sends the message about this task's end


class NodeFit(View, frozen=True):
    """Why a node does not run a task now.

    `ever` is whether the node could run the task if it were idle and connected. It is None if the node is not connected
    and its resources are unknown.
    """

    node_id: int
    name: str = ""
    fits: bool = False
    ever: bool | None = False
    why: str = ""
    connected: bool = True


class Problem(View, frozen=True):
    """Something that is wrong now.

    `kind` is a fixed word, `advice` says what to do, and `since` is UTC seconds. `node` is empty for a problem of the
    whole cluster. Only administrators and the user `owner` get the `detail`.
    """

    kind: str
    node_id: int | None = None
    node: str = ""
    since: float = 0.0
    text: str = ""
    advice: str = ""
    detail: str = ""
    owner: str = ""


class Explanation(View, frozen=True):
    """Why a task is waiting: `reason` is one of a fixed set of words, `text` explains it to people."""

    id: str
    state: str
    reason: str = ""
    text: str = ""
    position: int | None = None
    until: float | None = None
    nodes: list[NodeFit] = []
    problems: tuple[Problem, ...] = ()  # problems of the whole cluster, while the task waits


class Gpu(View, frozen=True):
    """One GPU of a node. `load` is from 0 to 1. A value is None if the driver does not report it."""

    name: str
    model: str = ""
    memory: int | None = None
    memory_used: int | None = None
    load: float | None = None
    is_used_outside: bool = False  # a program that taskd did not start uses the GPU, so no new task gets it


class MachineUsage(View, frozen=True):
    """The measured usage of a whole machine, by tasks and by all other programs. `cpu_load` is from 0 to 1."""

    cpus: int = 0
    cpu_load: float = 0.0
    memory: int = 0
    memory_available: int = 0
    disk_free: int | None = None
    gpus: list[Gpu] = []


class RunningTask(View, frozen=True):
    """A task that runs on a node. `name` and `command` are empty if the caller may not see them."""

    id: str
    owner: str = ""
    name: str = ""
    command: str = ""


class Node(View, frozen=True):
    """One node of the cluster, as the leader sees it. `waiting` counts tasks that it received but has not started."""

    node_id: int
    name: str
    roles: list[str]
    state: str  # up, draining, drained, lost
    is_leader: bool = False
    version: str = ""
    address: str = ""
    slots: int = 0
    running: int = 0
    waiting: int = 0
    capacity: dict[str, float] = {}
    reserved: dict[str, float] = {}  # the resources that the node's tasks have asked for
    usage: MachineUsage | None = None  # measured on the machine
    tasks: list[RunningTask] = []  # the ten tasks that have run longest
    labels: dict[str, str] = {}
    types: list[str] = []
    clock_offset_s: float | None = None
    round_trip_s: float | None = None
    drain_reason: str = ""
    closed: str = ""  # why the node takes no new tasks for some time
    closed_by: str = ""
    seen: float = 0.0
    replication: str | None = None  # for a scheduler: leading, in_sync, catching_up or away
    lag_commits: int | None = None
    lag_s: float | None = None
    may_lead: bool = False
    # The fingerprint of the cluster key that this node uses on its connection to the node that was asked.
    fingerprint: str = ""
    files_port: int = 0


class Scheduler(View, frozen=True):
    """One scheduler, and how far its copy of the tasks is behind the leader's copy (None if that is unknown).

    `seen` is when a disconnected scheduler was last connected. `copied` is the number of tasks that a new copy has
    received so far.
    """

    node_id: int
    name: str = ""
    replication: str | None = None  # leading, in_sync, catching_up, away
    lag_commits: int | None = None
    lag_s: float | None = None
    may_lead: bool = False
    seen: float | None = None
    copied: int | None = None


class Supervisor(View, frozen=True):
    """The process that runs the tasks of a worker.

    `no_limits_because` says why tasks can take more memory and CPU time than they reserved. `shared_user` is the user
    that the tasks of all owners run as, because of the setting `task_user`.
    """

    version: str = ""
    no_limits_because: str = ""
    shared_user: str = ""


class Cluster(View, frozen=True):
    """The cluster as the leader sees it or, if no leader can be reached, as the node that was asked sees it.

    `tasks` counts unfinished tasks by state, and `term` counts the changes of leaders. `durability` is local or
    replicated. Only the leader (`by_leader`) knows the numbers of workers, slots and tasks, and why it accepts no new
    tasks (`refuses`). Drained workers and slots get no new tasks. `state_dir` and `supervisor` belong to the node that
    was asked. `read` has the leader's setting `[api] read`, and then that of the scheduler that was asked if it
    differs.
    """

    cluster: str
    node_id: int
    name: str = ""
    roles: list[str] = []
    leader: int | None = None
    leader_name: str | None = None
    term: int | None = None
    health: str = ""  # ok, degraded, down
    why: str = ""
    durability: str = ""
    schedulers: int = 0
    workers: int = 0
    slots: int = 0
    running: int = 0
    tasks: dict[str, int] = {}
    version: str = ""
    replicas: list[Scheduler] = []
    by_leader: bool = True
    refuses: str = ""
    workers_drained: int = 0
    slots_drained: int = 0
    state_dir: str = ""
    supervisor: Supervisor | None = None
    read: tuple[str, ...] = ()
    shares_database: bool = False  # The schedulers have one PostgreSQL database.
    problems: tuple[Problem, ...] = ()  # `health` is ok if this is empty; `why` has the problems' texts in one line


class Handler(View, frozen=True):
    """A type of task, the JSON Schema of its params, and the nodes that run it.

    `retries` and `timeout` (seconds; 0 means no limit) are the defaults for its tasks.
    """

    type: str
    summary: str = ""
    version: str = ""
    schema: Any = None
    nodes: list[int] = []
    retries: int = 0
    timeout: float = 0.0


class Queue(View, frozen=True):
    """A queue: its settings, and how many of its unfinished tasks are at workers (`running`) or not (`waiting`).

    `at_once` is the most tasks that run at the same time, and `rate` the most that start in a second. None means no
    limit.
    """

    name: str
    at_once: int | None = None
    rate: float | None = None
    paused: bool = False
    priority: int = 0
    running: int = 0
    waiting: int = 0


class Queues(View, frozen=True):
    """All queues that have settings or unfinished tasks."""

    queues: list[Queue]


class Schedule(View, frozen=True):
    """A schedule, which submits `tasks` at each run.

    `next` and `last` are the times of its runs in UTC seconds, or None. `every` is in seconds, and 0 if the schedule
    has `cron`.
    """

    name: str
    owner: str = ""
    cron: str = ""
    every: float = 0.0
    zone: str = "UTC"
    missed: str = "last"
    overlap: str = "skip"
    paused: bool = False
    next: float | None = None
    last: float | None = None
    tasks: Any = None


class UsageRow(View, frozen=True):
    """What the attempts of one user, queue or machine have reserved and used.

    Use is measured for commands, when they end. `cpu_unknown_attempts` and `memory_unknown_attempts` count the attempts
    that are missing in `cpu_hours_used` and `memory_gib_hours_used`. These two are None if no attempt was measured.
    Used memory is the peak of each attempt, multiplied by its time.
    """

    name: str
    tasks: int = 0
    attempts: int = 0
    cpu_hours_reserved: float = 0.0
    cpu_hours_used: float | None = None
    gpu_hours_reserved: float = 0.0
    memory_gib_hours_reserved: float = 0.0
    memory_gib_hours_used: float | None = None
    cpu_unknown_attempts: int = 0
    memory_unknown_attempts: int = 0


class UsageReport(View, frozen=True):
    """The usage between two times, with the most reserved CPU hours first.

    Tasks that ended before `complete_since` may have been deleted. If no task is missing, it equals `since`. `owner` is
    set if this user may see only their own tasks. `warnings` explain, for people, why the sums may be incomplete.
    """

    since: float
    until: float
    by: str
    rows: list[UsageRow]
    total: UsageRow
    complete_since: float
    owner: str | None = None
    warnings: list[str] = []


class Page(View, frozen=True):
    """One page of tasks. `cursor` leads to the next page."""

    tasks: list[Task]
    cursor: str | None = None


class AffectedTasks(View, frozen=True):
    """The tasks that a request changed; for `retry`, the new tasks. The next request continues at `cursor`, if any."""

    ids: list[str]
    cursor: str | None = None


class Nodes(View, frozen=True):
    """All nodes."""

    nodes: list[Node]


class Handlers(View, frozen=True):
    """All types of handlers."""

    handlers: list[Handler]


decode_acted = msgspec.json.Decoder(AffectedTasks).decode
decode_cluster = msgspec.json.Decoder(Cluster).decode
decode_detail = msgspec.json.Decoder(TaskDetail).decode
decode_explanation = msgspec.json.Decoder(Explanation).decode
decode_handlers = msgspec.json.Decoder(Handlers).decode
decode_nodes = msgspec.json.Decoder(Nodes).decode
decode_output = msgspec.json.Decoder(OutputChunk).decode
decode_page = msgspec.json.Decoder(Page).decode
decode_queue = msgspec.json.Decoder(Queue).decode
decode_queues = msgspec.json.Decoder(Queues).decode
decode_result = msgspec.json.Decoder(Result).decode
decode_schedule = msgspec.json.Decoder(Schedule).decode
decode_usage = msgspec.json.Decoder(UsageReport).decode
