"""API schemas for live views of the cluster: the `GET /v1/live` summary and recent failures."""

from typing import Literal

from msgspec import field

from taskd.schema.base import ResponseBody
from taskd.schema.problems import ProblemView


class LiveNode(ResponseBody, frozen=True):
    """A machine with a worker. `running`: slots in use. `note`: why the worker is unavailable, if it is. `used`:
    measured utilization of its cpus, memory and gpus, from 0 to 1. `owners`: slots in use per owner. `gpus_outside`:
    GPUs in use outside taskd. `calls`: open calls that take no slot, because their service has `max_concurrent`.
    """

    node_id: int
    name: str
    state: str  # up, draining, drained, stopped, lost
    slots: int
    running: int
    note: str
    used: dict[str, float] = field(default_factory=dict)
    owners: dict[str, int] = field(default_factory=dict)
    gpus_outside: list[str] = field(default_factory=list)
    calls: int = 0


class LiveOwner(ResponseBody, frozen=True):
    """One user's current usage, and how many of their tasks are ready and waiting. `share`: the user's dominant share
    (0 to 1) of slots, cpus, memory or GPUs. The next free slot goes to the user with the smallest share.
    """

    owner: str
    running: int
    share: float
    gpus: float
    waiting: int


class LiveWait(ResponseBody, frozen=True):
    """Tasks waiting for the same reason. `reason` is one of the `explain` reason codes, and `text` describes it.
    `never`: no machine could run them, even when idle. `left_s`: always null, because taskd cannot estimate it.
    `first`: the ID of one of the tasks, if known.
    """

    type: str  # empty if the tasks have different types
    queue: str
    count: int
    reason: str
    text: str
    never: bool
    left_s: float | None
    first: str = ""


class LiveCurves(ResponseBody, frozen=True):
    """Time series for the last few minutes, oldest first, with one sample every `step_s` seconds. `ended` and `failed`
    are in tasks per second.
    """

    step_s: int
    running: list[int]
    waiting: list[int]
    ended: list[float]
    failed: list[float]


class Live(ResponseBody, frozen=True):
    """A summary of the cluster's current state, from the leader. It is the same for all users, except for the details
    of `problems`, and contains no task names or messages.

    `tasks`: unfinished tasks by state. `ended` and `failed`: recent tasks per second. `slots` and `reserved`: pairs of
    the amount requested by tasks and the capacity. `used`: pairs of actual usage by all processes and the machines'
    total. `disks`: how many disks must store a task before it is accepted.
    """

    at: float
    cluster: str
    health: Literal["ok", "degraded", "down"]
    problems: tuple[ProblemView, ...]
    leader: str = ""
    disks: int = 0
    tasks: dict[str, int] = {}
    ended: float = 0.0
    failed: float = 0.0
    slots: tuple[int, int] = (0, 0)
    reserved: dict[str, tuple[float, float]] = {}  # cpus, gpus, memory in bytes, and custom resources
    used: dict[str, tuple[float, float]] = {}  # cpus, gpus, memory in bytes
    nodes: list[LiveNode] = []
    schedulers: dict[str, bool] = {}  # machine name -> whether its scheduler is connected
    owners: list[LiveOwner] = []
    waits: list[LiveWait] = []
    curves: LiveCurves | None = None


class Failure(ResponseBody, frozen=True):
    """Tasks that failed with the same cause. `name` and `command` are from the newest; `nodes` are where they ran."""

    count: int
    type: str
    name: str
    command: str
    reason: str
    state: str
    nodes: list[str]
    owner: str
    newest: float
    ids: list[str]


class Failures(ResponseBody, frozen=True):
    """The newest failures from the past day that were not retried, grouped by cause. `more`: older ones exist."""

    failures: list[Failure]
    more: bool


class Me(ResponseBody, frozen=True):
    """The caller's user name and permissions. `may_change` is false for read-only access. `restricted_to` lists the
    caller's allowed type patterns if the caller is in this node's [api.restricted_users], and is null otherwise.
    """

    user: str
    is_admin: bool
    may_change: bool
    restricted_to: list[str] | None = None
