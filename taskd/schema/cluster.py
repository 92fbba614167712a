"""The JSON of the API about the cluster: nodes, handlers, events, health. See also tasks.py."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Any, Literal

import msgspec
from msgspec import UNSET, Meta, Struct, UnsetType
from msgspec.structs import replace

from taskd.schema.base import RequestBody, ResponseBody
from taskd.schema.problems import NO_LEADER, ProblemView
from taskd.schema.tasks import FINISHED, UNFINISHED
from taskd.util.formats.limits import LIMIT_MAX, PRIORITY_MAX

Replication = Literal["leading", "in_sync", "catching_up", "away"]

REASON_PROBLEMS_MAX = 5
GAP = "gap"
EVENT_KINDS = (
    *(f"task.{state}" for state in (*UNFINISHED, *FINISHED)),
    "task.progress",
    "task.superseded",
    "node.up",
    "node.lost",
    "node.stopped",
    "node.drained",
    "node.resumed",
    "node.forgotten",
    "leader.changed",
    "standby.in_sync",
    "standby.behind",
    "standby.gone",
    "schedule.skipped",
    "schedule.failed",
    "setting.replaced",
    "durability.replicated",
    "durability.local",
    "problem.began",
    "problem.ended",
    GAP,
)


class GpuView(ResponseBody, frozen=True):
    """One GPU, as nvidia-smi reports it. Memory is in bytes, `load` from 0 to 1; null if the driver does not know.
    `is_used_outside`: a program that taskd did not start uses this GPU, so no new task gets it. `owners`: the users
    whose tasks have it."""

    name: str
    model: str
    memory: int | None
    memory_used: int | None
    load: float | None
    is_used_outside: bool
    owners: tuple[str, ...] = ()


class UsageView(ResponseBody, frozen=True):
    """The measured usage of a whole machine, by tasks and by all other programs. `cpu_load` is from 0 to 1, for all
    `cpus` together. Sizes are bytes. `disk_free` refers to the disk where tasks run. Small changes arrive a minute
    late."""

    cpus: int
    cpu_load: float
    memory: int
    memory_available: int
    disk_free: int | None
    gpus: list[GpuView]


class NodeTask(ResponseBody, frozen=True):
    """A task that runs on a node. `name` and `command` are empty if users may see only their own tasks."""

    id: str
    owner: str
    name: str
    command: str


class NodeView(ResponseBody, frozen=True):
    """One node of the cluster, as the leader sees it. `reserved`: the part of `capacity` that its tasks have asked for.
    `usage`: the measured usage; null unless the node is a connected worker. `tasks`: the ten tasks that have run
    longest."""

    node_id: int
    name: str
    roles: list[str]
    state: str  # up, draining, drained, stopped (in good order), lost
    is_leader: bool
    version: str
    address: str
    slots: int
    running: int
    waiting: int  # tasks that are assigned to the node but have not started
    capacity: dict[str, float]
    reserved: dict[str, float]
    labels: dict[str, str]
    types: list[str]
    clock_offset_s: float | None
    round_trip_s: float | None
    drain_reason: str
    seen: float
    # For schedulers: the state of their copy of the tasks. Null if the answering node does not know it.
    replication: Replication | None = None
    lag_commits: int | None = None
    lag_s: float | None = None
    may_lead: bool = False
    fingerprint: str = ""  # identifies the newest cluster key that the node reports; empty if it is not connected
    files_port: int = 0  # the TCP port on which a scheduler serves the files of tasks
    unavailable_reason: str = ""  # why the node takes no new tasks for now, such as "paused by alice until 17:30"
    unavailable_code: str = ""  # the same for programs: pause, fault, disk, hours or restart
    usage: UsageView | None = None
    tasks: list[NodeTask] = msgspec.field(default_factory=list)


class PauseRequest(RequestBody, frozen=True):
    """For how many seconds the worker of this node starts no new tasks. `stop` also ends its running tasks."""

    duration: Annotated[float, Meta(ge=1, le=30 * 86400)] = 8 * 3600.0
    stop: bool = False


class OwnWorker(ResponseBody, frozen=True):
    """The worker of the node that was asked. `unavailable_reason`: why it takes no new tasks, such as "paused by alice
    until
    17:30"; empty if it takes them. `running`: its tasks."""

    name: str
    unavailable_reason: str
    running: int


class Reloaded(ResponseBody, frozen=True):
    """The end of a reload. `errors`: what could not be loaded, and why. `needs_restart`: the changed settings that
    only a restart applies, as `section.key`."""

    errors: list[str]
    needs_restart: list[str] = []


class Nodes(ResponseBody, frozen=True):
    """All nodes that the cluster remembers."""

    nodes: list[NodeView]


class SchedulerView(ResponseBody, frozen=True):
    """One scheduler, and how far its copy of the tasks is behind the leader: in commits, and in seconds. Null if the
    node that answers does not know it. `seen`: when a scheduler that is away was last connected. `replicated`: how many
    tasks a scheduler that is catching up has got so far."""

    node_id: int
    name: str
    replication: Replication | None
    lag_commits: int | None
    lag_s: float | None
    may_lead: bool  # the scheduler would lead if it had the lowest node id
    seen: float | None = None
    replicated: int | None = None


class SupervisorView(ResponseBody, frozen=True):
    """The process that runs the tasks of a worker, and continues when the worker restarts.

    `no_limits_reason`: why tasks can use more than they reserved. `shared_user`: the user that runs the tasks of all
    owners, if `[worker] task_user` keeps the service from giving each owner a user.
    """

    version: str
    no_limits_reason: str
    shared_user: str = ""


class MovedPort(ResponseBody, frozen=True):
    """A scheduler listens on the TCP port `port`, because another program had the port `usual` at its start."""

    node: str
    usual: int
    port: int


class ClusterView(ResponseBody, frozen=True):
    """The cluster as the leader sees it, or as the node that was asked sees it if no leader can be reached. `term`
    counts changes of leaders. `health` is ok if there are no `problems`, and down without a leader; `reason` has their
    texts in one line. Only the leader knows the numbers of workers, slots and tasks (`by_leader`), and why it refuses
    new tasks (`refuses`, empty if it accepts them). `drained` workers and slots get no new tasks. `state_dir` and
    `supervisor` are those of the node that was asked. `read`: the setting of the leader, then that of the scheduler
    that was asked, if it differs. `moved_ports` are those of the leader and of the node that was asked.
    """

    cluster: str
    node_id: int  # the id of the node that was asked
    name: str
    roles: list[str]
    leader: int | None
    leader_name: str | None
    term: int | None
    health: Literal["ok", "degraded", "down"]
    reason: str
    durability: Literal["local", "replicated"]
    schedulers: int
    workers: int
    slots: int
    running: int
    tasks: dict[str, int]  # unfinished tasks by state
    version: str
    replicas: list[SchedulerView]  # all known schedulers, the leader first
    by_leader: bool = True
    refuses: str = ""
    workers_drained: int = 0
    slots_drained: int = 0
    state_dir: str = ""
    supervisor: SupervisorView | None = None
    read: tuple[str, ...] = ()
    shares_database: bool = False  # The schedulers have one PostgreSQL database.
    problems: tuple[ProblemView, ...] = ()
    moved_ports: tuple[MovedPort, ...] = ()

    def with_problems(self, problems: Sequence[ProblemView]) -> ClusterView:
        """This view with these problems, and with the `health` and `why` that follow from them."""
        health: Literal["ok", "degraded", "down"] = "degraded" if problems else "ok"
        if any(problem.kind == NO_LEADER and problem.node_id is None for problem in problems):
            health = "down"
        reason = "; ".join(problem.line for problem in problems[:REASON_PROBLEMS_MAX])
        if len(problems) > REASON_PROBLEMS_MAX:
            reason += f"; and {len(problems) - REASON_PROBLEMS_MAX} more"
        return replace(self, health=health, reason=reason, problems=tuple(problems))


class QueueRequest(RequestBody, frozen=True):
    """Changes to the settings of a queue; a missing field keeps its value. `max_concurrent`: how many of the queue's
    tasks may run at the same time; null: as many as fit. Queues with a higher `priority` go first. `rate`: how many
    tasks may start in a second, at even intervals; null: no limit."""

    max_concurrent: Annotated[int, Meta(ge=1, le=LIMIT_MAX)] | UnsetType | None = UNSET
    rate: Annotated[float, Meta(ge=1 / 86400, le=1000)] | UnsetType | None = UNSET
    paused: bool | UnsetType = UNSET
    priority: Annotated[int, Meta(ge=-PRIORITY_MAX, le=PRIORITY_MAX)] | UnsetType = UNSET


class QueueView(ResponseBody, frozen=True):
    """The settings of a queue, and how many of its unfinished tasks have a place on a worker (`running`) or not."""

    name: str
    max_concurrent: int | None
    paused: bool
    priority: int
    running: int
    waiting: int
    rate: float | None = None


class Queues(ResponseBody, frozen=True):
    """All queues that have settings or unfinished tasks."""

    queues: list[QueueView]


class LimitView(ResponseBody, frozen=True):
    """A limit that unfinished tasks use, and how many of these tasks run, in total and by owner."""

    name: str
    running: int
    owners: dict[str, int]


class Limits(ResponseBody, frozen=True):
    """All limits in use."""

    limits: list[LimitView]


class OwnerFiles(ResponseBody, frozen=True):
    """One owner's usage of the file store, including uploads in progress. The owner can send files up to `bytes_max`,
    which depends on the usage of other owners. `owner` is empty for files whose sender is unknown. `evictable_bytes`
    are
    results and states beyond `finished_age_max`. They give way to new files, and are not part of `bytes`."""

    owner: str
    bytes: int
    bytes_max: int
    evictable_bytes: int = 0


class FileStore(ResponseBody, frozen=True):
    """The file store of the leader: its size, `[node] files_max`, and the 1,000 owners that have the most."""

    bytes: int
    bytes_max: int
    owners: list[OwnerFiles]
    evictable_bytes: int = 0


class HandlerView(ResponseBody, frozen=True):
    """A type of handler, the JSON Schema of its params, and the workers that run it. `retries` and `timeout` (0: none)
    apply to tasks that do not set their own. `concurrency` is the most calls that share a process on any worker."""

    type: str
    summary: str
    version: str
    schema: Any
    nodes: list[int]
    retries: int = 0
    timeout: float = 0.0
    concurrency: int = 1


class Handlers(ResponseBody, frozen=True):
    """All types of handlers."""

    handlers: list[HandlerView]


class EventView(ResponseBody, frozen=True):
    """One event: something about a task, a node or the leader has changed."""

    kind: str  # one of EVENT_KINDS
    at: float
    id: str = ""
    node_id: int | None = None
    detail: str = ""
    owner: str = ""  # the owner of the task or schedule that `detail` is about


class EventFilter(Struct, frozen=True):
    """Which events a stream should contain. Empty fields match everything. Every stream gets `gap` events."""

    kinds: tuple[str, ...] = ()  # event kinds, or prefixes of kinds
    tasks: frozenset[bytes] = frozenset()

    def wants_kind(self, kind: str) -> bool:
        """Whether events of this kind can match."""
        return not self.kinds or kind.startswith(self.kinds)

    def wants(self, kind: str, task_id: bytes) -> bool:
        """Whether an event of this kind and task matches. `task_id` is empty for events of nodes."""
        return self.wants_kind(kind) and (not self.tasks or task_id in self.tasks)


class Health(ResponseBody, frozen=True):
    """This daemon answers."""

    status: Literal["ok"] = "ok"


class NoContent(ResponseBody, frozen=True):
    """The answer to a request that has nothing to report."""


class ApiIndex(ResponseBody, frozen=True):
    """The answer at the root path: the paths of the main parts of the API."""

    name: str
    version: str
    openapi: str
    cluster: str
    tasks: str


class Ready(ResponseBody, frozen=True):
    """Whether this node can serve requests now: it is not stopping, and it leads, or its leader answers and accepts
    tasks."""

    ready: bool
    reason: str
