"""API schemas for the cluster: nodes, handlers, events and health. See also tasks.py."""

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
    """One GPU, as reported by nvidia-smi. Memory is in bytes and `load` is from 0 to 1; null if the driver does not
    report it. `is_used_outside`: a process not started by taskd is using this GPU, so new tasks are not assigned to it.
    `owners`: the users whose tasks hold it.
    """

    name: str
    model: str
    memory: int | None
    memory_used: int | None
    load: float | None
    is_used_outside: bool
    owners: tuple[str, ...] = ()


class UsageView(ResponseBody, frozen=True):
    """The measured usage of a whole machine, including processes outside taskd. `cpu_load` is from 0 to 1, across all
    `cpus`. Sizes are in bytes. `disk_free` refers to the disk where tasks run. Small changes are reported with a delay
    of a minute.
    """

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
    """One cluster node, as seen by the leader. `reserved`: the part of `capacity` requested by its tasks. `usage`: the
    measured usage; null unless the node is a connected worker. `tasks`: its ten longest-running tasks.
    """

    node_id: int
    name: str
    roles: list[str]
    state: str  # up, draining, drained, stopped (cleanly), lost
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
    # For schedulers: the state of their replica. Null if the responding node does not know it.
    replication: Replication | None = None
    lag_commits: int | None = None
    lag_s: float | None = None
    may_lead: bool = False
    fingerprint: str = ""  # identifies the newest cluster key that the node reports; empty if it is not connected
    files_port: int = 0  # the TCP port on which a scheduler serves task files
    unavailable_reason: str = ""  # why the node is not accepting tasks, such as "paused by alice until 17:30"
    unavailable_code: str = ""  # the machine-readable reason: pause, fault, disk, hours, restart or stop
    usage: UsageView | None = None
    tasks: list[NodeTask] = msgspec.field(default_factory=list)


class PauseRequest(RequestBody, frozen=True):
    """Pauses this node's worker: it starts no new tasks for `duration` seconds. `stop` also stops its running tasks."""

    duration: Annotated[float, Meta(ge=1, le=30 * 86400)] = 8 * 3600.0
    stop: bool = False


class OwnWorker(ResponseBody, frozen=True):
    """The responding node's worker. `unavailable_reason`: why it is not accepting tasks, such as "paused by alice until
    17:30"; empty if it is available. `running`: its number of running tasks.
    """

    name: str
    unavailable_reason: str
    running: int


class Reloaded(ResponseBody, frozen=True):
    """The result of a reload. `errors`: what failed to load, and why. `needs_restart`: changed settings that take
    effect only after a restart, as `section.key`.
    """

    errors: list[str]
    needs_restart: list[str] = []


class Nodes(ResponseBody, frozen=True):
    """All nodes known to the cluster."""

    nodes: list[NodeView]


class SchedulerView(ResponseBody, frozen=True):
    """One scheduler and its replication lag behind the leader, in commits and in seconds (null if the responding node
    does not know it). `seen`: when a disconnected scheduler was last connected. `replicated`: how many tasks a
    scheduler that is catching up has received so far.
    """

    node_id: int
    name: str
    replication: Replication | None
    lag_commits: int | None
    lag_s: float | None
    may_lead: bool  # the scheduler would lead if it had the lowest node ID
    seen: float | None = None
    replicated: int | None = None


class SupervisorView(ResponseBody, frozen=True):
    """The process that runs a worker's tasks. It survives worker restarts.

    `no_limits_reason`: why resource limits are not enforced. `shared_user`: the user that all owners' tasks run as, if
    `[worker] task_user` prevents the service from giving each owner a separate user.
    """

    version: str
    no_limits_reason: str
    shared_user: str = ""


class MovedPort(ResponseBody, frozen=True):
    """A scheduler that listens on TCP port `port` because its standard port, `usual`, was in use at startup."""

    node: str
    usual: int
    port: int


class ClusterView(ResponseBody, frozen=True):
    """The cluster as seen by the leader, or by the queried node if no leader is reachable.

    `term` counts leader changes. `health` is ok if there are no `problems`, and down if there is no leader; `reason`
    summarizes the problems in one line. Only the leader knows the worker, slot and task counts (`by_leader`), and why
    it is rejecting new tasks (`refuses`, empty if it accepts them). `drained` workers and slots get no new tasks.

    `state_dir` and `supervisor` describe the queried node. `read`: the leader's setting, followed by the queried
    scheduler's if it differs. `moved_ports` covers the leader and the queried node.
    """

    cluster: str
    node_id: int  # the ID of the queried node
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
    shares_database: bool = False  # The schedulers share one PostgreSQL database.
    problems: tuple[ProblemView, ...] = ()
    moved_ports: tuple[MovedPort, ...] = ()

    def with_problems(self, problems: Sequence[ProblemView]) -> ClusterView:
        """Return a copy with these problems, and with `health` and `reason` derived from them."""
        health: Literal["ok", "degraded", "down"] = "degraded" if problems else "ok"
        if any(problem.kind == NO_LEADER and problem.node_id is None for problem in problems):
            health = "down"
        reason = "; ".join(problem.line for problem in problems[:REASON_PROBLEMS_MAX])
        if len(problems) > REASON_PROBLEMS_MAX:
            reason += f"; and {len(problems) - REASON_PROBLEMS_MAX} more"
        return replace(self, health=health, reason=reason, problems=tuple(problems))


class QueueRequest(RequestBody, frozen=True):
    """Changes to a queue's settings; omitted fields are unchanged. `max_concurrent`: how many of the queue's tasks may
    run concurrently (null: unlimited). Queues with a higher `priority` go first. `rate`: how many tasks may start per
    second, evenly spaced (null: unlimited).
    """

    max_concurrent: Annotated[int, Meta(ge=1, le=LIMIT_MAX)] | UnsetType | None = UNSET
    rate: Annotated[float, Meta(ge=1 / 86400, le=1000)] | UnsetType | None = UNSET
    paused: bool | UnsetType = UNSET
    priority: Annotated[int, Meta(ge=-PRIORITY_MAX, le=PRIORITY_MAX)] | UnsetType = UNSET


class QueueView(ResponseBody, frozen=True):
    """A queue's settings, and how many of its unfinished tasks are assigned to a worker (`running`) or `waiting`."""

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
    """A concurrency limit used by unfinished tasks, and how many of those tasks are running, in total and per owner."""

    name: str
    running: int
    owners: dict[str, int]


class Limits(ResponseBody, frozen=True):
    """All limits in use."""

    limits: list[LimitView]


class OwnerFiles(ResponseBody, frozen=True):
    """One owner's file store usage, including uploads in progress. The owner's quota is `bytes_max`, which depends on
    other owners' usage. `owner` is empty for files whose uploader is unknown. `evictable_bytes` counts results and
    states older than `finished_age_max`, which are evicted for new files and are not included in `bytes`.
    """

    owner: str
    bytes: int
    bytes_max: int
    evictable_bytes: int = 0


class FileStore(ResponseBody, frozen=True):
    """The leader's file store: its size, its limit (`[node] files_max`), and the 1,000 owners with the highest
    usage.
    """

    bytes: int
    bytes_max: int
    owners: list[OwnerFiles]
    evictable_bytes: int = 0


class HandlerView(ResponseBody, frozen=True):
    """A handler type, the JSON Schema of its params, and the workers that run it. `retries` and `timeout` (0: none) are
    defaults for its tasks. `concurrency` is the maximum number of calls that share a process on any worker.
    """

    type: str
    summary: str
    version: str
    schema: Any
    nodes: list[int]
    retries: int = 0
    timeout: float = 0.0
    concurrency: int = 1


class Handlers(ResponseBody, frozen=True):
    """All handler types."""

    handlers: list[HandlerView]


class EventView(ResponseBody, frozen=True):
    """A change to a task, a node or the leader."""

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

    def matches_kind(self, kind: str) -> bool:
        return not self.kinds or kind.startswith(self.kinds)

    def matches(self, kind: str, task_id: bytes) -> bool:
        """Whether an event passes this filter. `task_id` is empty for node events."""
        return self.matches_kind(kind) and (not self.tasks or task_id in self.tasks)


class Health(ResponseBody, frozen=True):
    """Confirms that this daemon is responding."""

    status: Literal["ok"] = "ok"


class NoContent(ResponseBody, frozen=True):
    """An empty response."""


class ApiIndex(ResponseBody, frozen=True):
    """The response at the root path, which lists the main API paths."""

    name: str
    version: str
    openapi: str
    cluster: str
    tasks: str


class Ready(ResponseBody, frozen=True, omit_defaults=True):
    """Whether this node can serve requests: it is not shutting down, and it either is the leader or has a leader that
    is responding and accepting tasks. `is_stopping` is present only while the node shuts down or restarts.
    """

    ready: bool
    reason: str
    is_stopping: bool = False
