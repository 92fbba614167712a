"""The leader's view of workers: which are here, what they run, what is free."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator

from msgspec.structs import replace

from taskd.core.leader.policy import SchedulingPolicy
from taskd.core.tasks.access import refused_by
from taskd.core.tasks.constraints import matches
from taskd.core.tasks.scheduling_class import SchedulingClass
from taskd.core.tasks.spec import ASSIGNED
from taskd.core.tasks.task import Task
from taskd.protocol.messages import ATTEMPTS_MAX, NOTHING_OFFERED, AttemptKey, NodeInfo, NodeRow, Offer, Usage

# A task that runs longer than this gains nothing from waiting at a worker: the way there takes about a millisecond.
PREFETCH_TASK_S_MAX = 1.0

SCHEMAS_BYTES_MAX = 1 << 20  # Of one worker's handlers.


def bounded(offer: Offer) -> Offer:
    """An offer with each type once. Schemas beyond the limit are left out: then only the worker checks params."""
    handlers = []
    size = 0
    for handler in {handler.type: handler for handler in offer.handlers}.values():
        size += len(handler.schema)
        handlers.append(handler if size <= SCHEMAS_BYTES_MAX else replace(handler, schema=b"{}"))
    return replace(offer, handlers=tuple(handlers))


class KnownWorker:
    """One worker: what it offers and which attempts it was given and has not finished."""

    def __init__(self, node_id: int, name: str, registry: WorkerRegistry) -> None:
        self.node_id = node_id
        self.name = name
        self.info: NodeInfo | None = None
        self.is_connected = False  # registered on an open connection
        self.drain_reason: str | None = None  # None: may get tasks
        self.offer = NOTHING_OFFERED
        self.has_new_offer = False  # since placement last looked at the shapes that no worker could run
        self.types: frozenset[str] = frozenset()
        self.refuses = 0  # kinds of tasks that it keeps away
        self.assigned: dict[bytes, Task] = {}  # in the order given
        self.foreign: dict[AttemptKey, None] = {}  # what it holds for leaders whose rows are not here yet
        self.used: dict[str, int] = {}
        self.runs_sent = 0  # Run messages since it registered
        self.seen_s = 0.0  # UTC, when it was last here
        self.reported_s = 0.0  # UTC, when it last reported the end of attempts
        self.has_stopped = False  # it left in good order
        self.usage: Usage | None = None  # of its machine, only to be shown
        self._share = 0  # what a task that asks for no cpus is counted with: one slot's part of them
        self._with_more_cpus: set[bytes] = set()  # the ids of the tasks that it had when its cpus last shrank
        self._registry = registry
        self._grown = registry.grown
        self._policy = registry.policy

    def arrives(self, info: NodeInfo, offer: Offer, now_s: float) -> None:
        """It registers, on a new connection or again."""
        self.info = info
        self.name = info.name
        self.is_connected = True
        self.runs_sent = 0
        self.seen_s = now_s
        self.has_stopped = False
        self.takes(offer)

    def leaves(self, now_s: float, *, has_stopped: bool) -> None:
        """Its connection is gone. What it was given stays counted until that is known to be lost."""
        self.is_connected = False
        self.seen_s = now_s
        self.has_stopped = has_stopped
        self.usage = None
        self._policy.totals = {}

    def drain(self, reason: str | None) -> None:
        """Give it nothing new, for this reason; None: use it again."""
        self.drain_reason = reason
        self._grown[self.node_id] = self

    def takes(self, offer: Offer) -> None:
        """Learn what it offers, newly or changed. What it has is counted anew: shares may be others now."""
        cpus_before = self.offer.capacity.get("cpus", 0)
        share_before = self._share
        self.offer = offer = bounded(offer)
        self.has_new_offer = True
        self._policy.totals = {}
        self._grown[self.node_id] = self
        self.refuses = refused_by(offer.labels, trusts_workers=self._registry.trusts_workers)
        self.types = frozenset(offer.types) | {handler.type for handler in offer.handlers}
        if not offer.closed:  # Else what it runs keeps its share.
            self._share = offer.capacity.get("cpus", 0) // max(offer.slots, 1)
        if self._share < share_before or offer.capacity.get("cpus", 0) < cpus_before:
            self._with_more_cpus = set(self.assigned)
        self.used.clear()
        for task in self.assigned.values():
            assert task.scheduling_class is not None
            self._count(task.scheduling_class, 1)

    def could_run(self, scheduling_class: SchedulingClass) -> bool:
        """Whether it could run tasks of this shape when idle and open."""
        offer = self.offer
        if (
            scheduling_class.type not in self.types
            or not (offer.slots or offer.closed)
            or scheduling_class.kinds & self.refuses
        ):
            return False
        for name, amount in scheduling_class.needs:
            if offer.capacity.get(name, 0) < amount:
                return False
        return not scheduling_class.constraints or all(
            matches(constraint, offer.labels) for constraint in scheduling_class.constraints
        )

    @property
    def may_take(self) -> bool:
        """Whether it may be given tasks at all."""
        return self.is_connected and self.drain_reason is None and not self.offer.closed

    @property
    def not_begun(self) -> list[Task]:
        """What it was given and has not begun, as far as we have heard."""
        return [task for task in self.assigned.values() if task.state is ASSIGNED]

    @property
    def begun(self) -> list[Task]:
        """What runs there, as far as we have heard."""
        return [task for task in self.assigned.values() if task.state is not ASSIGNED]

    @property
    def may_lack_cpus(self) -> bool:
        """Whether tasks still run that started before the worker's cpus shrank. They keep more than is counted here."""
        return any(task.id in self._with_more_cpus for task in self.begun)

    @property
    def is_overcommitted(self) -> bool:
        """Whether it was given more of some resource than it has, so that tasks wait there."""
        return any(amount > self.offer.capacity.get(name, 0) for name, amount in self.used.items())

    def could_start(self, scheduling_class: SchedulingClass) -> bool:
        """Whether a task of this shape would start at once. Only for a worker that may take tasks."""
        return self.could_run(scheduling_class) and self.load_with(scheduling_class) <= 1

    def load_with(self, scheduling_class: SchedulingClass) -> float:
        """How full it would be with one more task of this shape, by what it would have least of: slots, or anything
        that the task needs. Above 1 the task would have to wait there. Only for a shape that it could run."""
        used = self.used
        offer = self.offer
        load = (len(self.assigned) + 1) / offer.slots
        if scheduling_class.takes_share and self._share:
            cpus = (used.get("cpus", 0) + self._share) / offer.capacity["cpus"]
            load = cpus if cpus > load else load  # Several times quicker than max(), and every task comes here twice.
        for name, amount in scheduling_class.needs:
            load = max(load, (used.get(name, 0) + amount) / offer.capacity[name])
        return load

    def load_with_both(self, scheduling_class: SchedulingClass, other: SchedulingClass) -> float:
        """As `load_with`, if a task of the shape `other` were there too."""
        others = self._amounts(other)
        load = (len(self.assigned) + 2) / self.offer.slots
        for name, amount in self._amounts(scheduling_class).items():
            if amount:
                load = max(load, (self.used.get(name, 0) + amount + others.get(name, 0)) / self.offer.capacity[name])
        return load

    def short_of(self, scheduling_class: SchedulingClass, tasks: list[Task]) -> list[str]:
        """What a task of this shape would lack next to these tasks alone: "slots", or names of resources."""
        if len(tasks) >= self.offer.slots:
            return ["slots"]
        needed = self._amounts(scheduling_class)
        total = Counter(needed)
        for task in tasks:
            assert task.scheduling_class is not None
            total.update(self._amounts(task.scheduling_class))
        return [name for name, amount in needed.items() if amount and total[name] > self.offer.capacity.get(name, 0)]

    def _amounts(self, scheduling_class: SchedulingClass) -> dict[str, int]:
        return {"cpus": self._share, **dict(scheduling_class.needs)}

    @property
    def load_at_least(self) -> float:
        """What `load_with` does not fall below, whatever the shape. Only where it offers slots."""
        return (len(self.assigned) + 1) / self.offer.slots

    def has_room(self, load: float, limit: float) -> bool:
        """Whether it may be given one more task, with which its load would be `load`, where `limit` is its shape's
        `load_max`."""
        return load <= limit and len(self.assigned) < ATTEMPTS_MAX

    def give(self, task: Task) -> None:
        """Count an attempt as given to it."""
        assert task.scheduling_class is not None
        self.assigned[task.id] = task
        self._count(task.scheduling_class, 1)
        self._policy.count(task.scheduling_class, 1)

    def release(self, task: Task) -> None:
        """Count an attempt as gone from it."""
        if self.assigned.pop(task.id, None) is not None:
            assert task.scheduling_class is not None
            self._count(task.scheduling_class, -1)
            self._policy.count(task.scheduling_class, -1)
            self._grown[self.node_id] = self

    def _count(self, scheduling_class: SchedulingClass, sign: int) -> None:
        used = self.used
        if scheduling_class.takes_share:
            used["cpus"] = used.get("cpus", 0) + sign * self._share
        for name, amount in scheduling_class.needs:
            used[name] = used.get(name, 0) + sign * amount


def load_max(scheduling_class: SchedulingClass, prefetch_s: float, prefetch_max: int) -> float:
    """The load up to which a worker may be given tasks of this shape: 1, where all begin at once, and what may wait
    there behind each that runs. That is about `prefetch_s` of work, so that results on their way to the leader leave no
    slot idle; nothing while the duration is unknown or long, so that no other worker idles."""
    mean_s = scheduling_class.mean_s
    if mean_s is None or mean_s > PREFETCH_TASK_S_MAX:
        return 1
    return 1 + (max(int(prefetch_s / mean_s), 1) if mean_s * prefetch_max > prefetch_s else prefetch_max)


class WorkerRegistry:
    """All workers that the leader knows, by node id."""

    def __init__(self, policy: SchedulingPolicy | None = None, *, trusts_workers: bool = False) -> None:
        self.policy = policy or SchedulingPolicy()
        self.trusts_workers = trusts_workers  # about who submitted a task
        self._workers: dict[int, KnownWorker] = {}
        self.grown: dict[int, KnownWorker] = {}  # that may have more room than when they were last asked
        self._slot_shares: dict[str, int] = {}  # by resource: the least that one slot has of it, where it is offered

    def __iter__(self) -> Iterator[KnownWorker]:
        return iter(self._workers.values())

    def __len__(self) -> int:
        return len(self._workers)

    def get(self, node_id: int) -> KnownWorker | None:
        return self._workers.get(node_id)

    def name_of(self, node_id: int) -> str:
        """The name of a worker, or its node id if it was forgotten."""
        worker = self._workers.get(node_id)
        return worker.name if worker is not None else str(node_id)

    def known(self, node_id: int, name: str = "") -> KnownWorker:
        """The worker of that id. An unknown one is added."""
        worker = self._workers.get(node_id)
        if worker is None:
            worker = self._workers[node_id] = KnownWorker(node_id, name or str(node_id), self)
        return worker

    def count_totals(self) -> None:
        """What all workers together offer. Shares of owners are parts of that."""
        if not self.policy.totals:
            totals = Counter({"slots": 0})
            for worker in self:
                if worker.is_connected:
                    totals.update(worker.offer.capacity, slots=worker.offer.slots)
            self.policy.totals = dict(totals)
            self._count_slot_shares()

    def _count_slot_shares(self) -> None:
        shares = self._slot_shares = {}
        for offer in (worker.offer for worker in self if worker.is_connected and worker.offer.slots):
            for name, amount in offer.capacity.items():
                if amount:
                    shares[name] = min(amount // offer.slots, shares.get(name, amount))

    def is_large(self, scheduling_class: SchedulingClass) -> bool:
        """Whether its tasks need more of something than one slot's share, on some worker. As of `count_totals`."""
        return any(amount > self._slot_shares.get(name, amount) for name, amount in scheduling_class.needs)

    def holders(self) -> dict[str, Counter[str]]:
        """By limit how many attempts each owner has open."""
        found: dict[str, Counter[str]] = defaultdict(Counter)
        for worker in self:
            for task in worker.assigned.values():
                for name in task.spec.limits:
                    found[name][task.spec.owner] += 1
        return found

    def take_grown(self) -> list[KnownWorker]:
        """The workers that may have more room than when this was last called."""
        grown = list(self.grown.values())
        self.grown.clear()
        return grown

    def remove(self, node_id: int) -> None:
        """Forget a worker that is away and has no tasks."""
        self._workers.pop(node_id, None)
        self.grown.pop(node_id, None)

    def load_row(self, row: NodeRow) -> None:
        """Remember a worker from before the restart."""
        worker = self.known(row.node_id, row.name)
        worker.drain_reason = row.drain_reason
        worker.seen_s = row.seen_s
        worker.has_stopped = row.has_stopped
