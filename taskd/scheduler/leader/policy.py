"""Scheduling policy: queue settings, named limits, and per-owner fair share.

Usage is never stored. It is derived from the active attempts: `count_attempt` runs when an attempt is assigned and when
it finishes. The numbers are therefore correct immediately after a failover and during a merge.

A *limit* (`Blocker`) is anything that can block tasks even though workers have capacity: a queue's settings, a named
limit, or `user_max`, the per-user maximum of a resource.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from math import inf
from typing import NamedTuple

from taskd.core.settings import SchedulerSettings
from taskd.core.tasks.queue_settings import QueueSettings, decode_queue_settings
from taskd.core.tasks.scheduling_class import Blocker, SchedulingClass
from taskd.core.tasks.spec import MILLI_PER_UNIT, TaskSpec, to_milli_units
from taskd.core.tasks.task import Task
from taskd.errors import InvalidRequest
from taskd.protocol.messages import MetadataRow
from taskd.scheduler.leader.queue_rates import RateLimits

DEFAULT_QUEUE_SETTINGS = QueueSettings()


class ServicePool(NamedTuple):
    """The instances of a service with `max_concurrent`. Owners share their capacity separately from the slots."""

    name: str
    capacity: int


class SchedulingPolicy:
    """Tracks the usage of active attempts, and decides which tasks may start alongside them."""

    def __init__(self) -> None:
        self.is_fair = True  # whether the owner with the lowest usage goes first
        self.user_max: dict[str, int] = {}  # by resource, in milli-units
        self._has_preemption = False
        self._active_attempts: dict[str, Counter[SchedulingClass]] = {}  # by owner
        self.queues: dict[str, QueueSettings] = {}
        self._queues_changed_utc: dict[str, float] = {}
        self.rates = RateLimits()
        self._in_use: Counter[Blocker] = Counter()
        # Changes that `_apply_pending_counts` has not applied yet.
        self._pending_counts: dict[SchedulingClass, int] = {}
        self._released_classes: dict[SchedulingClass, None] = {}
        # Total resources offered by all workers; empty if a recount is needed.
        self.totals: dict[str, int] = {}
        self.worker_count = 0  # connected workers as of the last recount
        self._usage_by_owner: dict[str, Counter[str]] = {}
        self.service_pools: dict[str, ServicePool] = {}  # by task type
        self._calls_by_owner: dict[str, Counter[str]] = {}  # the active attempts per service pool
        self._last_turns: dict[tuple[str, str], int] = {}  # by service pool and owner; only while owners compete
        self._turn_count = 0
        self._exclusive_attempts = Counter[str]()  # the active attempts of exclusive tasks, by owner

    def configure(self, settings: SchedulerSettings) -> None:
        self.is_fair = settings.fair_share
        self.user_max = {name: to_milli_units(amount) for name, amount in settings.user_max.items()}
        self._has_preemption = settings.preemption and settings.fair_share

    def load(self, rows: Iterable[MetadataRow], now: float) -> None:
        """Replace the settings of all queues."""
        self.queues = {}
        self._queues_changed_utc = {}
        for row in rows:
            self.queues[row.name] = decode_queue_settings(row.value)
            self._queues_changed_utc[row.name] = row.changed_s
        self.rates.set_rates({name: queue.rate for name, queue in self.queues.items() if queue.rate}, now)

    def set_service_pools(self, pools: dict[str, ServicePool]) -> None:
        """Set which task types use a service's capacity instead of slots, and recount each owner's usage."""
        if pools == self.service_pools:
            return
        self._apply_pending_counts()
        self.service_pools = pools
        self._last_turns.clear()
        for owner, classes in self._active_attempts.items():
            self._usage_by_owner[owner].clear()
            self._calls_by_owner[owner].clear()
            for scheduling_class, count in classes.items():
                self._add_usage(self._usage_by_owner[owner], self._calls_by_owner[owner], scheduling_class, count)
                self._released_classes[scheduling_class] = None  # `user_max` may count differently.

    # -- Usage ---------------------------------------------------------------------------------------------------------

    def count_attempt(self, scheduling_class: SchedulingClass, sign: int) -> None:
        """Count an attempt that was assigned to a worker (`sign` 1) or released from it (-1)."""
        # Hot path (twice per task), so the sums are updated lazily.
        self._pending_counts[scheduling_class] = self._pending_counts.get(scheduling_class, 0) + sign
        if sign < 0:
            self._released_classes[scheduling_class] = None

    def count_delivery(self, scheduling_class: SchedulingClass, sign: int) -> None:
        """Add (`sign` 1) or remove (-1) an attempt whose command has exited and that is only uploading results.

        It still counts toward its queue's and other concurrency limits, but uses no resources.
        """
        self._count_limits(scheduling_class, sign)
        self._released_classes[scheduling_class] = None

    def _count_limits(self, scheduling_class: SchedulingClass, count: int) -> None:
        """Add `count` active attempts, which may be negative, to the queue and the limits of this class."""
        for limit in scheduling_class.blockers:
            self._in_use[limit] += count
            if not self._in_use[limit]:
                del self._in_use[limit]

    def pop_freed_limits(self) -> set[Blocker]:
        """Return the queues and limits whose usage dropped since the last call, so that blocked tasks can retry."""
        freed = {limit for scheduling_class in self._released_classes for limit in scheduling_class.blockers}
        if self.user_max:
            freed.update(("user", scheduling_class.owner) for scheduling_class in self._released_classes)
        self._released_classes.clear()
        return freed

    @property
    def in_use(self) -> Counter[Blocker]:
        """The number of active attempts per queue and limit."""
        self._apply_pending_counts()
        return self._in_use

    def _apply_pending_counts(self) -> None:
        """Apply the changes buffered by `count_attempt` to the per-limit and per-owner usage."""
        if not self._pending_counts:
            return
        pending = self._pending_counts
        self._pending_counts = {}
        for scheduling_class, count in pending.items():
            self._count_limits(scheduling_class, count)
            used = self._usage_by_owner.setdefault(scheduling_class.owner, Counter())
            self._add_usage(
                used, self._calls_by_owner.setdefault(scheduling_class.owner, Counter()), scheduling_class, count
            )
            classes = self._active_attempts.setdefault(scheduling_class.owner, Counter())
            classes[scheduling_class] += count
            if not classes[scheduling_class]:
                del classes[scheduling_class]
            if scheduling_class.is_exclusive:
                self._exclusive_attempts[scheduling_class.owner] += count
            if not classes:
                del self._active_attempts[scheduling_class.owner]
                del self._usage_by_owner[scheduling_class.owner]
                del self._calls_by_owner[scheduling_class.owner]
                del self._exclusive_attempts[scheduling_class.owner]

    def _add_usage(
        self, used: Counter[str], calls: Counter[str], scheduling_class: SchedulingClass, count: int
    ) -> None:
        if (pool := self.service_pools.get(scheduling_class.type)) is not None:
            calls[pool.name] += count
        else:
            used["slots"] += count
        for name, amount in scheduling_class.needs:
            used[name] += count * amount

    @property
    def usage_by_owner(self) -> dict[str, Counter[str]]:
        """The slots and resources used by each owner's active attempts."""
        self._apply_pending_counts()
        return self._usage_by_owner

    def service_calls(self, owner: str) -> int:
        """Count the owner's active attempts that use a service's capacity instead of a slot."""
        self._apply_pending_counts()
        return self._calls_by_owner.get(owner, Counter()).total()

    def share(self, owner: str) -> float:
        """Return the owner's dominant share: the largest fraction it uses of any resource, the slots or the workers."""
        used = self.usage_by_owner.get(owner)
        return 0.0 if used is None else self._dominant_share(used, self._exclusive_attempts[owner])

    def placement_share(self, scheduling_class: SchedulingClass) -> float:
        """Return the owner's share of what this class competes for: a service's capacity, or slots and resources.

        An owner that fills the slots thus still gets its turn at a service, and the other way around.
        """
        owner = scheduling_class.owner
        pool = self.service_pools.get(scheduling_class.type)
        if pool is None:
            return self.share(owner)
        self._apply_pending_counts()
        calls = self._calls_by_owner.get(owner)
        pool_share = calls[pool.name] / pool.capacity if calls else 0.0
        return max(pool_share, self.share(owner)) if scheduling_class.has_needs else pool_share

    def last_turn(self, scheduling_class: SchedulingClass) -> int:
        """Return a number that is higher the more recently this class's owner got a call to its service.

        It breaks ties between equal shares, which are always 0 at a service that takes one call at a time.
        """
        pool = self.service_pools.get(scheduling_class.type)
        return 0 if pool is None else self._last_turns.get((pool.name, scheduling_class.owner), 0)

    def record_turn(self, scheduling_class: SchedulingClass) -> None:
        if (pool := self.service_pools.get(scheduling_class.type)) is not None:
            self._turn_count += 1
            self._last_turns[pool.name, scheduling_class.owner] = self._turn_count

    def share_after(self, owner: str, changes: Mapping[SchedulingClass, int]) -> float:
        """Return what `share` would be with `changes` added to the active attempt counts, to evaluate a preemption.

        Classes of other owners are ignored.
        """
        used = Counter(self.usage_by_owner.get(owner))
        whole_workers = self._exclusive_attempts[owner]
        for scheduling_class, count in changes.items():
            if scheduling_class.owner == owner:
                self._add_usage(used, Counter(), scheduling_class, count)
                if scheduling_class.is_exclusive:
                    whole_workers += count
        return self._dominant_share(used, whole_workers)

    def _dominant_share(self, used: Counter[str], whole_workers: int) -> float:
        """Return the largest fraction of the cluster in use: of any resource, or of workers held exclusively."""
        share = max((used[name] / total for name, total in self.totals.items() if total), default=0.0)
        return max(share, whole_workers / self.worker_count) if whole_workers and self.worker_count else share

    # -- Limits and priorities -----------------------------------------------------------------------------------------

    def is_limited(self, scheduling_class: SchedulingClass) -> bool:
        """Whether a queue setting or limit may block this class.

        Such tasks are never prefetched, so that every attempt counted toward a limit is really running.
        """
        if self.user_max and self.counts_toward_user_max(scheduling_class):
            return True
        return (
            bool(scheduling_class.limits)
            or self.queues.get(scheduling_class.queue, DEFAULT_QUEUE_SETTINGS).can_block_tasks
        )

    def counts_toward_user_max(self, scheduling_class: SchedulingClass) -> bool:
        return any(self._amount_for_user_max(scheduling_class, name) for name in self.user_max)

    def share_a_limit(self, one: SchedulingClass, other: SchedulingClass) -> bool:
        """Whether starting a task of one class may block the other class."""
        are_related = one.owner == other.owner or not set(one.blockers).isdisjoint(other.blockers)
        return are_related and self.is_limited(one) and self.is_limited(other)

    def blocking_limit(self, scheduling_class: SchedulingClass) -> Blocker | None:
        """Return the queue or limit that currently blocks tasks of this class, if any."""
        if not (scheduling_class.limits or self.queues or self.user_max):
            return None
        settings = self.queues.get(scheduling_class.queue, DEFAULT_QUEUE_SETTINGS)
        limit = ("queue", scheduling_class.queue)
        if settings.paused or (settings.max_concurrent is not None and self.in_use[limit] >= settings.max_concurrent):
            return limit
        if self.rates.is_throttled(scheduling_class.queue):
            return ("rate", scheduling_class.queue)
        if self.user_max and self.exceeded_user_max(scheduling_class):
            return ("user", scheduling_class.owner)
        return self._exhausted_limit(scheduling_class)

    def _exhausted_limit(self, scheduling_class: SchedulingClass) -> tuple[str, str] | None:
        return next(
            (("limit", name) for name, maximum in scheduling_class.limits if self.in_use["limit", name] >= maximum),
            None,
        )

    def would_exceed_limit_if_reopened(self, scheduling_class: SchedulingClass, dispatched_utc: float) -> bool:
        """Whether adopting a lost attempt that is still running would exceed a limit or its queue's concurrency.

        The queue's `max_concurrent` is ignored if the queue was reconfigured after the attempt's dispatch, because a
        lowered limit only blocks new starts.
        """
        if self._exhausted_limit(scheduling_class) is not None:
            return True
        queue = scheduling_class.queue
        max_concurrent = self.queues.get(queue, DEFAULT_QUEUE_SETTINGS).max_concurrent
        if max_concurrent is None or self._queues_changed_utc[queue] > dispatched_utc:
            return False
        return self.in_use["queue", queue] >= max_concurrent

    def exceeded_user_max(self, scheduling_class: SchedulingClass, *, ignore_held: bool = False) -> str:
        """Return the resource whose per-user limit (`user_max`) one more task of this class would exceed, or "".

        With `ignore_held`, the owner's active attempts do not count, which tests whether the task could ever start.
        """
        self._apply_pending_counts()
        held = () if ignore_held else self._active_attempts.get(scheduling_class.owner, Counter()).items()
        for name, maximum in self.user_max.items():
            requested = self._amount_for_user_max(scheduling_class, name)
            if (
                requested
                and requested + sum(count * self._amount_for_user_max(other, name) for other, count in held) > maximum
            ):
                return name
        return ""

    def is_too_large(self, scheduling_class: SchedulingClass, capacity: Mapping[str, int]) -> bool:
        """Whether an exclusive task would exceed `user_max` on a worker with this capacity."""
        if scheduling_class.is_preemptible and self._has_preemption:
            return False  # Preemptible tasks are exempt from `user_max`.
        return any(capacity.get(name, 0) > self.user_max.get(name, inf) for name in ("cpus", "gpus"))

    def check_user_max(self, spec: TaskSpec) -> None:
        """Raise InvalidRequest if the task alone exceeds `user_max`, and so could never start."""
        if name := self.exceeded_user_max(SchedulingClass(spec), ignore_held=True):
            raise InvalidRequest(f"the task requests too many resources: {self.describe_user_max(name)}")

    def describe_user_max(self, name: str) -> str:
        maximum = self.user_max[name] // MILLI_PER_UNIT
        exemption = ", not counting preemptible tasks (--resume)" if self._has_preemption else ""
        return f"one user may hold at most {maximum} {name} (user_max){exemption}"

    def _amount_for_user_max(self, scheduling_class: SchedulingClass, name: str) -> int:
        """Return how much of resource `name` one task of this class counts toward the per-user limit `user_max`.

        The amount is in milli-units. Notifications count as 0, and so do tasks that can be preempted if preemption is
        on.
        """
        if scheduling_class.is_notify or (scheduling_class.is_preemptible and self._has_preemption):
            return 0
        default = 0 if scheduling_class.type in self.service_pools else MILLI_PER_UNIT
        amounts = {"slots": default, "cpus": default, **dict(scheduling_class.needs)}
        amount = amounts.get(name, 0)
        if scheduling_class.is_exclusive and name in ("cpus", "gpus"):  # Its worker is not chosen yet.
            return max(amount, min(self.user_max[name], self.totals.get(name, 0)))
        return amount

    def priority(self, scheduling_class: SchedulingClass) -> int:
        """Return the priority of this class's queue."""
        return self.queues.get(scheduling_class.queue, DEFAULT_QUEUE_SETTINGS).priority

    def has_higher_priority(self, task: Task, other: Task) -> bool:
        """Whether `task` is scheduled before `other`, regardless of their ages and their owners' shares."""
        spec = task.spec
        if spec.queue != other.spec.queue:
            priority_difference = (
                self.queues.get(spec.queue, DEFAULT_QUEUE_SETTINGS).priority
                - self.queues.get(other.spec.queue, DEFAULT_QUEUE_SETTINGS).priority
            )
            if priority_difference:
                return priority_difference > 0
        if self.is_fair and spec.owner != other.spec.owner:
            return False
        return spec.priority > other.spec.priority
