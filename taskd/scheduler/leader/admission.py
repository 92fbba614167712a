"""Admission control: checks new tasks against their owner's quotas.

Quotas cover unfinished tasks, scheduling classes, limit names, arrays and job numbers.

A long submission (a batch) arrives in parts. It is admitted as a whole with its first part, and capacity is then
reserved for the remaining parts. `may_use_reserve` grants access to the part of each limit that is reserved for
administrators (quotas.py).
"""

from collections import Counter
from collections.abc import Iterable

from taskd.core.events import Submitted
from taskd.core.tasks.counts import Counts
from taskd.core.tasks.demand import Demand, measure_demand
from taskd.core.tasks.scheduling_class import CLASSES_MAX, SchedulingClassKey, class_limits, class_weight
from taskd.errors import Overloaded
from taskd.scheduler.context import LeaderContext
from taskd.scheduler.quotas import owner_quota

LIMITS_MAX = 1000  # Distinct limit names in use. One API response lists them all.
ARRAYS_MAX = 10_000  # Unfinished arrays. Each tick visits the arrays that are waiting to materialize tasks.
ITEMS_BYTES_MAX = 256 << 20  # Total size of the items of all unfinished arrays. The items are kept in memory.
# Slurm job array tasks accepted per day. An array takes the job numbers of all its tasks up front, even if it is
# cancelled. With this limit, arrays need 20 days to make the job numbers wrap around.
JOB_ARRAY_TASKS_MAX = 10_000_000
DAY_S = 86_400.0


class Admission:
    """Checks submissions against their owner's quotas."""

    def __init__(self, context: LeaderContext, counts: Counts) -> None:
        self._context = context
        self._counts = counts
        # Tasks that are admitted but not counted yet. The key is ("list", batch ID) for the later parts of a batch, or
        # ("call", call number) for a retry.
        self.reserved: dict[tuple[str, int], Demand] = {}
        # Slurm job array tasks that each owner has submitted since the day started.
        self._job_array_tasks: Counter[str] = Counter()
        self._job_array_tasks_total = 0
        self._day_ends_at = 0.0

    def admit(self, event: Submitted, now: float) -> Overloaded | None:
        """Return an error if a submission would exceed its owner's quotas, or None to admit it.

        A large batch arrives in parts. It is checked as a whole with its first part, and quota is reserved for the
        rest.
        """
        if ("list", event.list_id) not in self.reserved and (event.tasks or event.remaining_demand is not None):
            demand = _total_demand(event)
            if reason := self._rejection_reason(demand, event.may_use_reserve, now):
                return Overloaded(reason, details={"owner": demand.owner})
            if demand.job_array_tasks:
                self._job_array_tasks[demand.owner] += demand.job_array_tasks
                self._job_array_tasks_total += demand.job_array_tasks
        if event.remaining_demand is None:
            self.end_batch(event.list_id)
        else:
            self.reserved["list", event.list_id] = event.remaining_demand
        return None

    def end_batch(self, list_id: int) -> None:
        """Release the quota reserved for the remaining parts of a batch submission."""
        self.reserved.pop(("list", list_id), None)

    def reserve(self, event: Submitted) -> None:
        """Reserve quota for admitted tasks that must wait for a disk read, so that other submissions cannot use it."""
        specs = [task.spec for task in event.tasks]
        self.reserved["call", event.call] = measure_demand(specs[0].owner, specs)

    def release(self, event: Submitted) -> None:
        """Undo `reserve`, because the tasks of this submission are accepted in this step."""
        del self.reserved["call", event.call]

    def array_task_capacity(self, owner: str) -> int:
        """Return how many more array tasks (rows) may be created for this owner within the unfinished-task quota."""
        owner_usage, others_usage = self._owner_and_other_tasks(owner)
        return max(0, owner_quota(self._context.settings.queued_max, others_usage, may_use_reserve=False) - owner_usage)

    def _rejection_reason(self, demand: Demand, may_use_reserve: bool, now: float) -> str | None:
        """Return an error message if `demand` would exceed a quota, or else None."""
        if not demand.tasks:
            return None
        return (
            self._task_quota_error(demand, may_use_reserve)
            or self._class_quota_error(demand, may_use_reserve)
            or self._array_quota_error(demand, may_use_reserve)
            or self._job_array_quota_error(demand, may_use_reserve, now)
        )

    def _reserved_for(self, owner: str) -> Demand:
        """Return the total demand of this owner's tasks that are admitted but not yet accepted."""
        return sum((reservation for reservation in self.reserved.values() if reservation.owner == owner), Demand(owner))

    def _owner_and_other_tasks(self, owner: str) -> tuple[int, int]:
        """Count the unfinished tasks of this owner and of all others, including admitted tasks not yet stored."""
        owner_usage = self._counts.count_for_owner(owner)
        total = self._counts.total
        for reservation in self.reserved.values():
            total += reservation.tasks
            if reservation.owner == owner:
                owner_usage += reservation.tasks
        return owner_usage, total - owner_usage

    def _task_quota_error(self, demand: Demand, may_use_reserve: bool) -> str | None:
        """Return an error message if `demand` would exceed the quota of unfinished tasks, or else None."""
        owner_usage, others_usage = self._owner_and_other_tasks(demand.owner)
        quota = owner_quota(self._context.settings.queued_max, others_usage, may_use_reserve=may_use_reserve)
        if owner_usage + demand.tasks <= quota:
            return None
        return (
            f"{demand.owner} would have {owner_usage + demand.tasks:,} unfinished tasks, "
            f"but may have {quota:,} at the moment (a share of [scheduler] queued_max); cancel some, or try again later"
        )

    def _class_quota_error(self, demand: Demand, may_use_reserve: bool) -> str | None:
        """Return an error message if `demand` would exceed the quota of scheduling classes or limit names.

        Capacity reserved for partly received submissions counts as used.
        """
        counts = self._counts
        owner = demand.owner
        new_classes = demand.scheduling_classes.difference(counts.scheduling_classes)
        if not new_classes:
            return None
        reserved_classes = {
            key
            for reservation in self.reserved.values()
            for key in reservation.scheduling_classes.difference(counts.scheduling_classes)
        }
        owner_reserved = reserved_classes & self._reserved_for(owner).scheduling_classes
        others_usage = (
            counts.weight - counts.owner_weight(owner) + sum(map(class_weight, reserved_classes - owner_reserved))
        )
        quota = owner_quota(CLASSES_MAX, others_usage, may_use_reserve=may_use_reserve)
        if counts.owner_weight(owner) + sum(map(class_weight, owner_reserved | new_classes)) > quota:
            return (
                f"the unfinished tasks of {owner} may have {quota:,} different combinations of type, queue, resources, "
                "constraints and limits at the moment, and long ones count several times; use fewer (for example, "
                "round the memory up), or try again later"
            )
        new_names = _limit_names(new_classes)
        if not new_names:
            return None
        owner_names = _limit_names(counts.owner_classes(owner)) | _limit_names(owner_reserved)
        all_names = _limit_names(counts.scheduling_classes) | _limit_names(reserved_classes)
        quota = owner_quota(LIMITS_MAX, len(all_names - owner_names), may_use_reserve=may_use_reserve)
        if new_names <= owner_names or len(owner_names | new_names) <= quota:
            return None
        return f"the unfinished tasks of {owner} may use {quota:,} limits at the moment; use fewer, or try again later"

    def _array_quota_error(self, demand: Demand, may_use_reserve: bool) -> str | None:
        """Return an error message if `demand` would exceed the quota of sweeps or of their item bytes.

        Capacity reserved for partly received submissions counts as used.
        """
        if not demand.arrays:
            return None
        counts = self._counts
        owner = demand.owner
        owner_reserved = self._reserved_for(owner)
        owner_usage = counts.arrays[owner] + owner_reserved.arrays
        total = counts.arrays.total() + sum(reservation.arrays for reservation in self.reserved.values())
        quota = owner_quota(ARRAYS_MAX, total - owner_usage, may_use_reserve=may_use_reserve)
        if owner_usage + demand.arrays > quota:
            return f"{owner} may have {quota:,} unfinished sweeps at the moment; cancel some, or try again later"
        owner_usage = counts.items_bytes[owner] + owner_reserved.items_bytes
        total = counts.items_bytes.total() + sum(reservation.items_bytes for reservation in self.reserved.values())
        quota = owner_quota(ITEMS_BYTES_MAX, total - owner_usage, may_use_reserve=may_use_reserve)
        if demand.items_bytes and owner_usage + demand.items_bytes > quota:
            subject = f"the items of the unfinished sweeps of {owner}"
            return f"{subject} may take {quota >> 20} MiB at the moment; try again later"
        return None

    def _job_array_quota_error(self, demand: Demand, may_use_reserve: bool, now: float) -> str | None:
        """Return an error message if the demand exceeds its owner's daily quota of Slurm job array tasks.

        Also resets the counts when a day is over.
        """
        if not demand.job_array_tasks:
            return None
        if now >= self._day_ends_at:
            self._day_ends_at = now + DAY_S
            self._job_array_tasks.clear()
            self._job_array_tasks_total = 0
        owner_usage = self._job_array_tasks[demand.owner]
        quota = owner_quota(
            JOB_ARRAY_TASKS_MAX, self._job_array_tasks_total - owner_usage, may_use_reserve=may_use_reserve
        )
        if owner_usage + demand.job_array_tasks <= quota:
            return None
        return (
            f"{demand.owner} may submit {quota:,} Slurm jobs in arrays in one day, and has submitted {owner_usage:,}, "
            "including "
            f"cancelled ones; submit a smaller array, or try again in {(self._day_ends_at - now) / 3600:.1f} hours"
        )


def _total_demand(event: Submitted) -> Demand:
    """Return the demand of these tasks plus that of the remaining parts of their batch."""
    specs = [task.spec for task in event.tasks]
    if event.remaining_demand is None:
        return measure_demand(specs[0].owner, specs)
    return measure_demand(event.remaining_demand.owner, specs) + event.remaining_demand


def _limit_names(scheduling_classes: Iterable[SchedulingClassKey]) -> set[str]:
    return {name for key in scheduling_classes for name, _ in class_limits(key)}
