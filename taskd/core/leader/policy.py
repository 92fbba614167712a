"""Who goes next: the settings of queues, limits that tasks name, and a fair turn for each owner.

What is in use is never stored. It follows from the open attempts, each of which passes through `count` when a worker is
given it and when it is gone. So the numbers are right at once after a change of leaders and in a merge.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

import msgspec
from msgspec import Struct

from taskd.core.tasks.scheduling_class import Cap, Shape
from taskd.protocol.messages import NamedRow


class QueueSettings(Struct, frozen=True, omit_defaults=True):
    """What administrators have set for a queue."""

    at_once: int | None = None  # so many of its tasks run at the same time; None: as many as fit
    paused: bool = False
    priority: int = 0  # higher first, before everything else


NORMAL = QueueSettings()
_decode = msgspec.json.Decoder(QueueSettings).decode


class Order:
    """What open attempts use, and which tasks may begin next to them."""

    def __init__(self, *, is_fair: bool = True) -> None:
        self.is_fair = is_fair  # The owner who uses least goes first.
        self.queues: dict[str, QueueSettings] = {}
        self._in_use: Counter[Cap] = Counter()
        self._uncounted: dict[Shape, int] = {}  # attempts that are not in the figures yet
        self._released: dict[Shape, None] = {}
        self.totals: dict[str, int] = {}  # what all workers together offer; empty: to be counted
        self._owners: dict[str, Counter[str]] = {}

    def load(self, rows: Iterable[NamedRow]) -> None:
        """The settings of all queues."""
        self.queues = {row.name: _decode(row.value) for row in rows}

    # -- What is in use ------------------------------------------------------------------------------------------------

    def count(self, shape: Shape, sign: int) -> None:
        """An attempt was given to a worker, or (-1) is gone."""
        # Every task passes here twice, so the rest is done for many together, when somebody asks.
        self._uncounted[shape] = self._uncounted.get(shape, 0) + sign
        if sign < 0:
            self._released[shape] = None

    def take_freed(self) -> set[Cap]:
        """The queues and limits of which attempts have gone since this was last called."""
        freed = {cap for shape in self._released for cap in shape.caps}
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
        uncounted, self._uncounted = self._uncounted, {}
        for shape, count in uncounted.items():
            for cap in shape.caps:
                self._in_use[cap] += count
                if not self._in_use[cap]:
                    del self._in_use[cap]
            owner = self._owners.setdefault(shape.owner, Counter())
            owner["slots"] += count
            for name, amount in shape.needs:
                owner[name] += count * amount
            if not owner["slots"]:
                del self._owners[shape.owner]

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

    def is_capped(self, shape: Shape) -> bool:
        """Whether its tasks may have to wait for others. They never wait at a worker, so that what is counted runs."""
        settings = self.queues.get(shape.queue, NORMAL)
        return bool(shape.limits) or settings.paused or settings.at_once is not None

    def stopped_by(self, shape: Shape) -> Cap | None:
        """The queue or limit that lets none of its tasks begin now."""
        settings = self.queues.get(shape.queue, NORMAL)
        cap = ("queue", shape.queue)
        if settings.paused or (settings.at_once is not None and self.in_use[cap] >= settings.at_once):
            return cap
        return next((("limit", name) for name, most in shape.limits if self.in_use["limit", name] >= most), None)

    def priority(self, shape: Shape) -> int:
        """That of its queue."""
        return self.queues.get(shape.queue, NORMAL).priority
