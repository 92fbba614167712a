"""Who goes next: the settings of queues, limits that tasks name, and a fair turn for each owner.

What is in use is never stored. It follows from the open attempts, each of which passes through `count` when a worker is
given it and when it is gone. So the numbers are right at once after a change of leaders and in a merge.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

import msgspec
from msgspec import Struct

from taskd.core.tasks.scheduling_class import Cap, SchedulingClass
from taskd.protocol.messages import MetadataRow


class QueueSettings(Struct, frozen=True, omit_defaults=True):
    """What administrators have set for a queue."""

    at_once: int | None = None  # so many of its tasks run at the same time; None: as many as fit
    paused: bool = False
    priority: int = 0  # higher first, before everything else


NORMAL = QueueSettings()
_decode = msgspec.json.Decoder(QueueSettings).decode


class SchedulingPolicy:
    """What open attempts use, and which tasks may begin next to them."""

    def __init__(self, *, is_fair: bool = True) -> None:
        self.is_fair = is_fair  # The owner who uses least goes first.
        self.queues: dict[str, QueueSettings] = {}
        self._in_use: Counter[Cap] = Counter()
        self._uncounted: dict[SchedulingClass, int] = {}  # attempts that are not in the figures yet
        self._released: dict[SchedulingClass, None] = {}
        self.totals: dict[str, int] = {}  # what all workers together offer; empty: to be counted
        self._owners: dict[str, Counter[str]] = {}

    def load(self, rows: Iterable[MetadataRow]) -> None:
        """The settings of all queues."""
        self.queues = {row.name: _decode(row.value) for row in rows}

    # -- What is in use ------------------------------------------------------------------------------------------------

    def count(self, scheduling_class: SchedulingClass, sign: int) -> None:
        """An attempt was given to a worker, or (-1) is gone."""
        # Every task passes here twice, so the rest is done for many together, when somebody asks.
        self._uncounted[scheduling_class] = self._uncounted.get(scheduling_class, 0) + sign
        if sign < 0:
            self._released[scheduling_class] = None

    def take_freed(self) -> set[Cap]:
        """The queues and limits of which attempts have gone since this was last called."""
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
            if not owner["slots"]:
                del self._owners[scheduling_class.owner]

    @property
    def by_owner(self) -> dict[str, Counter[str]]:
        """What the open attempts of each owner take: slots, and resources."""
        self._add_up()
        return self._owners

    def share(self, owner: str) -> float:
        """The largest part that this owner's open attempts take of anything."""
        used = self.by_owner.get(owner)
        if used is None:
            return 0.0
        totals = self.totals
        return max((used[name] / total for name, total in totals.items() if total), default=0.0)

    # -- What may begin ------------------------------------------------------------------------------------------------

    def is_capped(self, scheduling_class: SchedulingClass) -> bool:
        """Whether its tasks may have to wait for others. They never wait at a worker, so that what is counted runs."""
        settings = self.queues.get(scheduling_class.queue, NORMAL)
        return bool(scheduling_class.limits) or settings.paused or settings.at_once is not None

    def stopped_by(self, scheduling_class: SchedulingClass) -> Cap | None:
        """The queue or limit that lets none of its tasks begin now."""
        settings = self.queues.get(scheduling_class.queue, NORMAL)
        cap = ("queue", scheduling_class.queue)
        if settings.paused or (settings.at_once is not None and self.in_use[cap] >= settings.at_once):
            return cap
        return next(
            (("limit", name) for name, most in scheduling_class.limits if self.in_use["limit", name] >= most), None
        )

    def priority(self, scheduling_class: SchedulingClass) -> int:
        """That of its queue."""
        return self.queues.get(scheduling_class.queue, NORMAL).priority
