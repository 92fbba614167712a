"""Which tasks go next: the settings of queues, limits that tasks name, and a fair share for each owner.

Usage is never stored. It follows from the open attempts: `count` is called when a worker gets an attempt and when the
attempt ends. So the numbers are correct at once after a change of leaders and during a merge.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

import msgspec
from msgspec import Struct

from taskd.core.leader.queue_rates import RateLimits
from taskd.core.tasks.scheduling_class import Cap, SchedulingClass
from taskd.protocol.messages import MetadataRow


class QueueSettings(Struct, frozen=True, omit_defaults=True):
    """What administrators have set for a queue."""

    at_once: int | None = None  # the most tasks that run at the same time; None: no limit
    paused: bool = False
    priority: int = 0  # higher first, before everything else
    rate: float | None = None  # the most tasks that are handed out in a second; None: no limit

    @property
    def may_stop_tasks(self) -> bool:
        return self.paused or self.at_once is not None or self.rate is not None


NORMAL = QueueSettings()
_decode = msgspec.json.Decoder(QueueSettings).decode


class SchedulingPolicy:
    """What open attempts use, and which tasks may start next to them."""

    def __init__(self, *, is_fair: bool = True) -> None:
        self.is_fair = is_fair  # whether the owner who uses least goes first
        self.queues: dict[str, QueueSettings] = {}
        self.rates = RateLimits()
        self._in_use: Counter[Cap] = Counter()
        self._uncounted: dict[SchedulingClass, int] = {}  # changes that `_add_up` has not applied yet
        self._released: dict[SchedulingClass, None] = {}
        # The resources that all workers offer together; empty if they must be counted again.
        self.totals: dict[str, int] = {}
        self.worker_count = 0  # the connected workers, when the totals were last counted
        self._owners: dict[str, Counter[str]] = {}
        self._whole_workers = Counter[str]()  # the open attempts of exclusive tasks, by owner

    def load(self, rows: Iterable[MetadataRow], now: float) -> None:
        """Replace the settings of all queues."""
        self.queues = {row.name: _decode(row.value) for row in rows}
        self.rates.change({name: queue.rate for name, queue in self.queues.items() if queue.rate}, now)

    # -- What is in use ------------------------------------------------------------------------------------------------

    def count(self, scheduling_class: SchedulingClass, sign: int) -> None:
        """Count an attempt that a worker got (`sign` 1), or that has left its worker (-1)."""
        # Every task passes here twice, so the sums are updated later, when they are read.
        self._uncounted[scheduling_class] = self._uncounted.get(scheduling_class, 0) + sign
        if sign < 0:
            self._released[scheduling_class] = None

    def take_freed(self) -> set[Cap]:
        """The queues and limits that have lost an open attempt since the last call of this method."""
        freed = {cap for scheduling_class in self._released for cap in scheduling_class.caps}
        self._released.clear()
        return freed

    @property
    def in_use(self) -> Counter[Cap]:
        """How many attempts are open, of each queue and limit."""
        self._add_up()
        return self._in_use

    def _add_up(self) -> None:
        if not self._uncounted:
            return
        uncounted = self._uncounted
        self._uncounted = {}
        for scheduling_class, count in uncounted.items():
            for cap in scheduling_class.caps:
                self._in_use[cap] += count
                if not self._in_use[cap]:
                    del self._in_use[cap]
            owner = self._owners.setdefault(scheduling_class.owner, Counter())
            owner["slots"] += count
            for name, amount in scheduling_class.needs:
                owner[name] += count * amount
            if scheduling_class.is_exclusive:
                self._whole_workers[scheduling_class.owner] += count
            if not owner["slots"]:
                del self._owners[scheduling_class.owner]
                del self._whole_workers[scheduling_class.owner]

    @property
    def by_owner(self) -> dict[str, Counter[str]]:
        """What the open attempts of each owner take: slots, and resources."""
        self._add_up()
        return self._owners

    def share(self, owner: str) -> float:
        """The largest fraction of any resource, of the slots or of the workers, that this owner's open attempts use."""
        used = self.by_owner.get(owner)
        if used is None:
            return 0.0
        share = max((used[name] / total for name, total in self.totals.items() if total), default=0.0)
        if self._whole_workers and self.worker_count:
            return max(share, self._whole_workers[owner] / self.worker_count)
        return share

    # -- What may start ------------------------------------------------------------------------------------------------

    def is_capped(self, scheduling_class: SchedulingClass) -> bool:
        """Whether a queue or limit may stop these tasks. They are never prefetched, so each counted attempt runs."""
        return bool(scheduling_class.limits) or self.queues.get(scheduling_class.queue, NORMAL).may_stop_tasks

    def stopped_by(self, scheduling_class: SchedulingClass) -> Cap | None:
        """The queue or limit that stops tasks of this class now, if any."""
        settings = self.queues.get(scheduling_class.queue, NORMAL)
        cap = ("queue", scheduling_class.queue)
        if settings.paused or (settings.at_once is not None and self.in_use[cap] >= settings.at_once):
            return cap
        if self.rates.is_stopped(scheduling_class.queue):
            return ("rate", scheduling_class.queue)
        return next(
            (("limit", name) for name, most in scheduling_class.limits if self.in_use["limit", name] >= most), None
        )

    def priority(self, scheduling_class: SchedulingClass) -> int:
        """The priority of the queue of this class."""
        return self.queues.get(scheduling_class.queue, NORMAL).priority
