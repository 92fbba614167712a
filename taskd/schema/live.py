"""The JSON of the API for screens that show the cluster now: the digest of `GET /v1/live`, failures, and the entries of
an array at a glance."""

from __future__ import annotations

from typing import Literal

from msgspec import field

from taskd.schema.base import ResponseBody
from taskd.schema.problems import ProblemView


class LiveNode(ResponseBody, frozen=True):
    """A machine with a worker. `running`: slots in use. `note`: why the worker takes no new tasks, if so. `used`: the
    measured load of its cpus, memory and gpus, from 0 to 1. `owners`: the slots in use, by owner. `gpus_outside`: the
    GPUs that are in use outside taskd."""

    node_id: int
    name: str
    state: str  # up, draining, drained, stopped, lost
    slots: int
    running: int
    note: str
    used: dict[str, float] = field(default_factory=dict)
    owners: dict[str, int] = field(default_factory=dict)
    gpus_outside: list[str] = field(default_factory=list)


class LiveOwner(ResponseBody, frozen=True):
    """What one user's tasks use now, and how many of them are ready and waiting. `share`: the user's largest share (0
    to 1) of slots, cpus, memory or GPUs. The next free slot goes to the user with the smallest share."""

    owner: str
    running: int
    share: float
    gpus: float
    waiting: int


class LiveWait(ResponseBody, frozen=True):
    """Tasks that wait for one reason. `reason` is one of the words of `explain`, and `text` explains it. `never`: no
    machine could run them, even when idle. `left_s`: always null, because taskd cannot know it. `first`: the id of
    one of them, if known."""

    type: str  # empty if users may see only their own tasks
    queue: str
    count: int
    reason: str
    text: str
    never: bool
    left_s: float | None
    first: str = ""


class LiveCurves(ResponseBody, frozen=True):
    """The history of the last minutes, oldest first, with one number every `step_s` seconds. `ended` and `failed` are
    tasks per second."""

    step_s: int
    running: list[int]
    waiting: list[int]
    ended: list[float]
    failed: list[float]


class Live(ResponseBody, frozen=True):
    """The current state of the cluster, as the leader counts it. All users get the same digest, except for the details
    of `problems`. The digest has no names or messages of tasks.

    `tasks`: unfinished tasks by state. `ended` and `failed`: tasks a second, lately. `slots` and `reserved`: what
    tasks have asked for, and what there is. `used`: what all programs really use of the machines, and what these have.
    `disks`: how many disks must have a task before it counts as accepted.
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
    reserved: dict[str, tuple[float, float]] = {}  # cpus, gpus, memory in bytes, and what administrators have added
    used: dict[str, tuple[float, float]] = {}  # cpus, gpus, memory in bytes
    nodes: list[LiveNode] = []
    schedulers: dict[str, bool] = {}  # by the name of their machine: whether the scheduler is connected
    owners: list[LiveOwner] = []
    waits: list[LiveWait] = []
    curves: LiveCurves | None = None


class Failure(ResponseBody, frozen=True):
    """Failed tasks with one cause. `name` and `command` are those of the newest; `nodes` are where they ran."""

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
    """The newest failures of the last day that were not retried, by cause. `more`: there are older ones."""

    failures: list[Failure]
    more: bool


class Me(ResponseBody, frozen=True):
    """The caller's user name and rights. `may_change` is false if the caller may only read. `restricted_to` has the
    caller's type patterns if [api.restricted_users] of this node lists the caller, and is null otherwise."""

    user: str
    is_admin: bool
    may_change: bool
    restricted_to: list[str] | None = None
