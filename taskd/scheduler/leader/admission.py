"""Admission control: checks new tasks against their owner's quotas.

Quotas cover unfinished tasks, scheduling classes, limit names, arrays and job numbers.

A long submission (a list) arrives in parts. It is admitted as a whole with its first part, and capacity is then
reserved for the remaining parts. `may_use_reserve` grants access to the part of each limit that is set aside for
administrators (shares.py).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from taskd.core.events import Submitted
from taskd.core.tasks.counts import Counts
from taskd.core.tasks.demand import Demand, demand_of
from taskd.core.tasks.scheduling_class import CLASSES_MAX, SchedulingClassKey, limits_of, weight_of
from taskd.errors import Overloaded
from taskd.scheduler.context import LeaderContext
from taskd.scheduler.shares import share

LIMITS_MAX = 1000  # Distinct limit names in use. One API response lists them all.
ARRAYS_MAX = 10_000  # Unfinished arrays. Each tick visits the arrays that are waiting to materialize tasks.
ITEMS_BYTES_MAX = 256 << 20  # Total size of the items of all unfinished arrays. The items are kept in memory.
# Slurm job array tasks accepted per day. An array takes the job numbers of all its tasks up front, even if it is
# cancelled. With this limit, arrays need 20 days to make the job numbers wrap around.
JOB_ENTRIES_MAX = 10_000_000
DAY_S = 86_400.0


class Admission:
    """Checks submissions against their owner's quotas."""

    def __init__(self, context: LeaderContext, counts: Counts) -> None:
        self._context = context
        self._counts = counts
        # Tasks that are admitted but not counted yet. The key is ("list", list ID) for the later parts of a list, or
        # ("call", call number) for a retry.
        self.promised: dict[tuple[str, int], Demand] = {}
        # Slurm job array tasks that each owner has submitted since the day started.
        self._job_entries: Counter[str] = Counter()
        self._job_entries_total = 0
        self._day_ends_at = 0.0

    def admit(self, event: Submitted, now: float) -> Overloaded | None:
        """Return an error if a submission does not fit. Otherwise reserve capacity for the rest of its list."""
        if ("list", event.list_id) not in self.promised and (event.tasks or event.rest is not None):
            demand = _demand_with_rest(event)
            if why := self._why_refused(demand, event.may_use_reserve, now):
                return Overloaded(why, details={"owner": demand.owner})
            if demand.job_entries:
                self._job_entries[demand.owner] += demand.job_entries
                self._job_entries_total += demand.job_entries
        if event.rest is None:
            self.end_list(event.list_id)
        else:
            self.promised["list", event.list_id] = event.rest
        return None

    def end_list(self, list_id: int) -> None:
        """Release the capacity that was reserved for a list."""
        self.promised.pop(("list", list_id), None)

    def reserve(self, event: Submitted) -> None:
        """Reserve capacity for admitted tasks that are accepted only after a read, so that others cannot take it."""
        specs = [task.spec for task in event.tasks]
        self.promised["call", event.call] = demand_of(specs[0].owner, specs)

    def release(self, event: Submitted) -> None:
        """Undo `reserve`, because the tasks of this submission are accepted in this step."""
        del self.promised["call", event.call]

    def room_for_entries(self, owner: str) -> int:
        """Return how many tasks this owner's arrays may materialize now."""
        own, of_others = self._own_and_other_tasks(owner)
        return max(0, share(self._context.settings.queued_max, of_others, may_use_reserve=False) - own)

    def _why_refused(self, demand: Demand, may_use_reserve: bool, now: float) -> str | None:
        if not demand.tasks:
            return None
        return (
            self._too_many_tasks(demand, may_use_reserve)
            or self._too_many_classes(demand, may_use_reserve)
            or self._too_many_arrays(demand, may_use_reserve)
            or self._too_many_job_entries(demand, may_use_reserve, now)
        )

    def _promised_to(self, owner: str) -> Demand:
        """Return the total demand of this owner's tasks that are admitted but not yet accepted."""
        return sum((rest for rest in self.promised.values() if rest.owner == owner), Demand(owner))

    def _own_and_other_tasks(self, owner: str) -> tuple[int, int]:
        """Count the unfinished tasks of this owner and of all others, including admitted tasks not yet stored."""
        own = self._counts.of_owner(owner)
        total = self._counts.total
        for rest in self.promised.values():
            total += rest.tasks
            if rest.owner == owner:
                own += rest.tasks
        return own, total - own

    def _too_many_tasks(self, demand: Demand, may_use_reserve: bool) -> str | None:
        own, of_others = self._own_and_other_tasks(demand.owner)
        most = share(self._context.settings.queued_max, of_others, may_use_reserve=may_use_reserve)
        if own + demand.tasks <= most:
            return None
        return (
            f"{demand.owner} would have {own + demand.tasks:,} unfinished tasks, "
            f"but may have {most:,} at the moment (a share of [scheduler] queued_max); cancel some, or try again later"
        )

    def _too_many_classes(self, demand: Demand, may_use_reserve: bool) -> str | None:
        """Return an error message if the demand exceeds its owner's quota of scheduling classes or limit names."""
        counts = self._counts
        owner = demand.owner
        new = demand.scheduling_classes.difference(counts.scheduling_classes)
        if not new:
            return None
        promised = {
            key
            for rest in self.promised.values()
            for key in rest.scheduling_classes.difference(counts.scheduling_classes)
        }
        own_promised = promised & self._promised_to(owner).scheduling_classes
        of_others = counts.weight - counts.weight_of(owner) + sum(map(weight_of, promised - own_promised))
        most = share(CLASSES_MAX, of_others, may_use_reserve=may_use_reserve)
        if counts.weight_of(owner) + sum(map(weight_of, own_promised | new)) > most:
            return (
                f"the unfinished tasks of {owner} may have {most:,} different combinations of type, queue, resources, "
                "constraints and limits at the moment, and long ones count several times; use fewer (for example, "
                "round the memory up), or try again later"
            )
        new_names = _limit_names(new)
        if not new_names:
            return None
        own_names = _limit_names(counts.classes_of(owner)) | _limit_names(own_promised)
        all_names = _limit_names(counts.scheduling_classes) | _limit_names(promised)
        most = share(LIMITS_MAX, len(all_names - own_names), may_use_reserve=may_use_reserve)
        if new_names <= own_names or len(own_names | new_names) <= most:
            return None
        return f"the unfinished tasks of {owner} may use {most:,} limits at the moment; use fewer, or try again later"

    def _too_many_arrays(self, demand: Demand, may_use_reserve: bool) -> str | None:
        """Return an error message if the demand exceeds its owner's quota of arrays or of memory for their items."""
        if not demand.arrays:
            return None
        counts = self._counts
        owner = demand.owner
        own_promised = self._promised_to(owner)
        own = counts.arrays[owner] + own_promised.arrays
        total = counts.arrays.total() + sum(rest.arrays for rest in self.promised.values())
        most = share(ARRAYS_MAX, total - own, may_use_reserve=may_use_reserve)
        if own + demand.arrays > most:
            return f"{owner} may have {most:,} unfinished sweeps at the moment; cancel some, or try again later"
        own = counts.items_bytes[owner] + own_promised.items_bytes
        total = counts.items_bytes.total() + sum(rest.items_bytes for rest in self.promised.values())
        most = share(ITEMS_BYTES_MAX, total - own, may_use_reserve=may_use_reserve)
        if demand.items_bytes and own + demand.items_bytes > most:
            what = f"the items of the unfinished sweeps of {owner}"
            return f"{what} may take {most >> 20} MiB at the moment; try again later"
        return None

    def _too_many_job_entries(self, demand: Demand, may_use_reserve: bool, now: float) -> str | None:
        """Return an error message if the demand exceeds its owner's daily quota of Slurm job array tasks.

        Also resets the counts when a day is over.
        """
        if not demand.job_entries:
            return None
        if now >= self._day_ends_at:
            self._day_ends_at = now + DAY_S
            self._job_entries.clear()
            self._job_entries_total = 0
        own = self._job_entries[demand.owner]
        most = share(JOB_ENTRIES_MAX, self._job_entries_total - own, may_use_reserve=may_use_reserve)
        if own + demand.job_entries <= most:
            return None
        return (
            f"{demand.owner} may submit {most:,} Slurm jobs in arrays in one day, and has submitted {own:,}, including "
            f"cancelled ones; submit a smaller array, or try again in {(self._day_ends_at - now) / 3600:.1f} hours"
        )


def _demand_with_rest(event: Submitted) -> Demand:
    """Return the demand of these tasks plus that of the remaining parts of their list."""
    specs = [task.spec for task in event.tasks]
    if event.rest is None:
        return demand_of(specs[0].owner, specs)
    return demand_of(event.rest.owner, specs) + event.rest


def _limit_names(scheduling_classes: Iterable[SchedulingClassKey]) -> set[str]:
    return {name for key in scheduling_classes for name, _ in limits_of(key)}
