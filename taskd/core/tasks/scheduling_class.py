"""The properties that decide whether and where a task may start. Placement checks them once for all tasks of a
class."""

from __future__ import annotations

from taskd.core.tasks.constraints import Constraint, parse
from taskd.core.tasks.slots import needs_own_process
from taskd.core.tasks.spec import NOTIFY, TaskSpec
from taskd.core.tasks.worker_refusals import kinds_of

Cap = tuple[str, str]  # "queue", "rate", "limit" or "user", and its name: see leader/policy.py
NO_WORKER: Cap = ("worker", "")  # Stops the scheduling classes that no known worker could run.
Limits = tuple[tuple[str, int], ...]
Needs = tuple[tuple[str, int], ...]
# Owner, limits, type, queue, constraints, resources, and what else it asks for.
SchedulingClassKey = tuple[str, Limits, str, str, tuple[str, ...], Needs, tuple[object, ...]]

# The most scheduling classes among all unfinished tasks. Placement may have to look at every class in one turn.
CLASSES_MAX = 4000
# The weight of a scheduling class grows by 1 for each WEIGHT_TERMS constraints, resources and limits, and for each
# WEIGHT_CHARS characters of constraints. Reading either takes about as long as making a plain scheduling class.
WEIGHT_TERMS = 6
WEIGHT_CHARS = 256


def class_key(spec: TaskSpec) -> SchedulingClassKey:
    """A value that is equal for all tasks of one scheduling class."""
    runs_once = spec.on_lost == "fail"
    is_alone = spec.type != "command" and needs_own_process(spec)  # Commands never share a process.
    has_rules = spec.resources or spec.constraints or spec.limits or spec.parent or spec.deadline_utc
    has_files = spec.files is not None and (spec.resumes or spec.returns_files)
    is_exec = spec.exec_of is not None
    is_special = has_rules or runs_once or is_alone or has_files or is_exec
    if not is_special and spec.origin == "scheduler":
        return (spec.owner, (), spec.type, spec.queue, (), (), ())  # Most tasks ask for nothing special.
    limits = tuple(sorted(spec.limits.items())) if spec.limits else ()
    needs = tuple(spec.resources.items())
    by_files = (spec.resumes and spec.may_start_again, spec.returns_files)
    others = (spec.origin, runs_once, bool(spec.parent), spec.exclusive, is_alone, bool(spec.deadline_utc), by_files)
    return (spec.owner, limits, spec.type, spec.queue, spec.constraints, needs, (*others, is_exec))


def weight_of(key: SchedulingClassKey) -> int:
    """How many times a scheduling class counts towards CLASSES_MAX."""
    _, limits, _, _, constraints, needs, _ = key
    terms = len(limits) + len(constraints) + len(needs)
    return 1 + terms // WEIGHT_TERMS + sum(map(len, constraints)) // WEIGHT_CHARS


def limits_of(key: SchedulingClassKey) -> Limits:
    """The named limits (`--limit`) in the key of a scheduling class."""
    return key[1]


class SchedulingClass:
    """The type of a task, amounts of resources, constraints on the worker's labels; and its queue, owner and limits."""

    __slots__ = (
        "caps",
        "constraints",
        "has_deadline",
        "has_needs",
        "has_parent",
        "has_slow_results",
        "is_exclusive",
        "is_exec",
        "is_notify",
        "kinds",
        "last_placements",
        "limits",
        "may_give_way",
        "mean_s",
        "needs",
        "needs_gpus",
        "needs_own_process",
        "owner",
        "placements",
        "queue",
        "runs_once",
        "takes_share",
        "type",
    )

    def __init__(self, spec: TaskSpec) -> None:
        """Raises ValueError for a damaged constraint."""
        self.type = spec.type
        self.queue = spec.queue
        self.owner = spec.owner
        self.limits = tuple(sorted(spec.limits.items()))
        self.caps: tuple[Cap, ...] = (("queue", spec.queue), *(("limit", name) for name, _ in self.limits))
        self.needs = tuple((name, amount) for name, amount in sorted(spec.resources.items()) if amount > 0)
        self.has_needs = bool(self.needs) or spec.exclusive
        self.needs_gpus = spec.resources.get("gpus", 0) > 0
        self.needs_own_process = needs_own_process(spec)
        self.is_exclusive = spec.exclusive  # Such a task takes all cpus of its worker, and every other task needs some.
        self.is_exec = spec.exec_of is not None  # Such a task also starts on a worker under disk pressure.
        self.is_notify = spec.type == NOTIFY  # Such a task takes no slot and no cpus.
        # A task that asks for no cpus takes one slot's share of them.
        self.takes_share = not self.is_notify and all(name != "cpus" for name, _ in self.needs)
        # A bit mask of the kinds of tasks that some workers refuse (see worker_refusals.py).
        self.kinds = kinds_of(spec.type, spec.owner, spec.origin)
        self.constraints: tuple[Constraint, ...] = tuple(parse(text) for text in spec.constraints)
        self.runs_once = spec.on_lost == "fail"
        self.may_give_way = spec.resumes and spec.may_start_again
        self.has_deadline = bool(spec.deadline_utc)
        self.has_parent = bool(spec.parent)
        self.has_slow_results = False  # The last task that left its slot still had files to deliver.
        self.mean_s: float | None = None  # the recent mean duration of tasks of this class; None while unknown
        self.placements = 0  # how many calls of this class were placed
        self.last_placements: dict[int, int] = {}  # by node id: the number of the last call that the worker received

    def record_duration(self, duration_s: float) -> None:
        """Add a task's duration to the moving mean. The first duration sets the mean."""
        self.mean_s = duration_s if self.mean_s is None else self.mean_s + (duration_s - self.mean_s) * 0.1
