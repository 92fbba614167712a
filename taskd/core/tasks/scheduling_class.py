"""Scheduling classes: the properties that decide whether and where a task may start.

Placement checks them once for all tasks of a class.
"""

from taskd.core.tasks.constraints import Constraint, parse
from taskd.core.tasks.privilege_guards import task_kinds
from taskd.core.tasks.slots import needs_own_process
from taskd.core.tasks.spec import NOTIFY, TaskSpec

Blocker = tuple[str, str]  # ("queue", "rate", "limit" or "user", name): see leader/policy.py
NO_WORKER: Blocker = ("worker", "")  # Blocks the scheduling classes that no known worker could run.
Limits = tuple[tuple[str, int], ...]
Needs = tuple[tuple[str, int], ...]
# Owner, limits, type, queue, constraints, resources, and other requirements.
SchedulingClassKey = tuple[str, Limits, str, str, tuple[str, ...], Needs, tuple[object, ...]]

# The maximum number of scheduling classes among unfinished tasks. Placement may have to check all in one tick.
CLASSES_MAX = 4000
# A scheduling class's weight grows by 1 per WEIGHT_TERMS constraints, resources and limits, and per WEIGHT_CHARS
# characters of constraints. Parsing either takes about as long as building a simple scheduling class.
WEIGHT_TERMS = 6
WEIGHT_CHARS = 256


def class_key(spec: TaskSpec) -> SchedulingClassKey:
    """Return a hashable key that is equal for tasks with the same owner, queue and placement requirements.

    Such tasks form one scheduling class, so the scheduler can decide where they fit once for all of them.
    """
    runs_once = spec.on_lost == "fail"
    runs_alone = spec.type != "command" and needs_own_process(spec)  # Commands never share a process.
    has_rules = spec.resources or spec.constraints or spec.limits or spec.parent or spec.deadline_utc
    has_files = spec.files is not None and (spec.resumes or spec.returns_files)
    is_exec = spec.exec_of is not None
    is_special = has_rules or runs_once or runs_alone or has_files or is_exec
    if not is_special and spec.origin == "scheduler":
        # Fast path: most tasks have no special requirements.
        return (spec.owner, (), spec.type, spec.queue, (), (), ())
    limits = tuple(sorted(spec.limits.items())) if spec.limits else ()
    needs = tuple(spec.resources.items())
    file_flags = (spec.resumes and spec.is_restartable, spec.returns_files)
    flags = (spec.origin, runs_once, bool(spec.parent), spec.exclusive, runs_alone, bool(spec.deadline_utc), file_flags)
    return (spec.owner, limits, spec.type, spec.queue, spec.constraints, needs, (*flags, is_exec))


def class_weight(key: SchedulingClassKey) -> int:
    """Return how much a scheduling class counts toward CLASSES_MAX. Complex classes cost more, so they count more."""
    _, limits, _, _, constraints, needs, _ = key
    terms = len(limits) + len(constraints) + len(needs)
    return 1 + terms // WEIGHT_TERMS + sum(map(len, constraints)) // WEIGHT_CHARS


def class_limits(key: SchedulingClassKey) -> Limits:
    """Return the named limits (`--limit`) in a scheduling class key."""
    return key[1]


class SchedulingClass:
    """What a set of tasks share for placement: type, resources, label constraints, queue, owner and limits."""

    __slots__ = (
        "blockers",
        "constraints",
        "has_deadline",
        "has_needs",
        "has_parent",
        "has_slow_results",
        "is_exclusive",
        "is_exec",
        "is_notify",
        "is_preemptible",
        "kinds",
        "last_placements",
        "limits",
        "mean_s",
        "needs",
        "needs_gpus",
        "needs_own_process",
        "owner",
        "placements",
        "queue",
        "runs_once",
        "takes_cpu_share",
        "type",
    )

    def __init__(self, spec: TaskSpec) -> None:
        """Raises ValueError for an invalid constraint."""
        self.type = spec.type
        self.queue = spec.queue
        self.owner = spec.owner
        self.limits = tuple(sorted(spec.limits.items()))
        self.blockers: tuple[Blocker, ...] = (("queue", spec.queue), *(("limit", name) for name, _ in self.limits))
        self.needs = tuple((name, amount) for name, amount in sorted(spec.resources.items()) if amount > 0)
        self.has_needs = bool(self.needs) or spec.exclusive
        self.needs_gpus = spec.resources.get("gpus", 0) > 0
        self.needs_own_process = needs_own_process(spec)
        self.is_exclusive = spec.exclusive  # Takes all of its worker's CPUs, so no other task fits.
        self.is_exec = spec.exec_of is not None  # Starts even on a worker under disk pressure.
        self.is_notify = spec.type == NOTIFY  # Takes no slot and no CPUs.
        # A task that requests no CPUs takes one slot's share of them.
        self.takes_cpu_share = not self.is_notify and all(name != "cpus" for name, _ in self.needs)
        # A bit mask of the task kinds that some workers reject (see privilege_guards.py).
        self.kinds = task_kinds(spec.type, spec.owner, spec.origin)
        self.constraints: tuple[Constraint, ...] = tuple(parse(text) for text in spec.constraints)
        self.runs_once = spec.on_lost == "fail"
        self.is_preemptible = spec.resumes and spec.is_restartable
        self.has_deadline = bool(spec.deadline_utc)
        self.has_parent = bool(spec.parent)
        self.has_slow_results = False  # The last task to release its slot still had files to upload.
        self.mean_s: float | None = None  # the recent mean duration of tasks of this class; None while unknown
        self.placements = 0  # how many calls of this class were placed
        self.last_placements: dict[int, int] = {}  # node ID -> number of the last call that the worker received

    def record_duration(self, duration_s: float) -> None:
        self.mean_s = duration_s if self.mean_s is None else self.mean_s + (duration_s - self.mean_s) * 0.1
