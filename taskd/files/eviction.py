"""How much of a disk should stay free, and the order in which a worker deletes what it has stored.

These functions are pure. See docs/decisions/0133-one-order-for-a-workers-disk.md.
"""

from __future__ import annotations

import heapq
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from enum import IntEnum
from typing import Literal

from msgspec import Struct

from taskd.files.left_files import DiskUsage
from taskd.formats.limits import KEPT_PER_WORKER_MAX

FREE_BYTES_MAX = 10 << 30
FREE_INODES_MAX = 500_000
# A disk with less free room is full. This is more than a worker needs to open again (machine_check.py).
FULL_BYTES = 4 << 20
FULL_INODES = 64
PART_OF_DISK = 32  # On a small disk, its size divided by this number replaces FULL_BYTES.
# This part of a bound is freed in addition. Otherwise each short task would start another eviction.
EXTRA_PART = 0.01

ItemKind = Literal["archive", "cache entry", "output", "directory"]


class Rank(IntEnum):
    """Lower ranks are deleted first."""

    CACHE = 0  # can be made again: archives, data and environments
    RESULT = 1  # output, kept directories, and the old results of a scheduler on the same node
    UNSAVED = 2  # a directory with results that were not delivered, or with the only state of a task with `resume`


class StoredItem(Struct, array_like=True, frozen=True, gc=False):
    """A file or directory that is deleted as a whole."""

    kind: ItemKind
    name: str
    rank: Rank
    usage: DiskUsage  # For a cache, this is an estimate.
    used_s: float  # UTC
    is_in_use: bool = False
    owner: str = ""  # empty for a cache
    ran_s: float = 0.0  # how long its command ran


class DiskState(Struct, array_like=True, frozen=True):
    """A file system at one moment. Some do not count inodes, and have a total of 0."""

    device: int
    total: DiskUsage
    free: DiskUsage

    @property
    def threshold(self) -> DiskUsage:
        """The room that should stay free."""
        return DiskUsage(free_bytes_wanted(self.total.size_bytes), min(self.total.inodes // 10, FREE_INODES_MAX))

    @property
    def minimum(self) -> DiskUsage:
        """With less free room, the disk is full."""
        return DiskUsage(min(self.total.size_bytes // PART_OF_DISK, FULL_BYTES), min(self.total.inodes, FULL_INODES))

    @property
    def is_full(self) -> bool:
        return self.minimum.exceeds(self.free)

    @property
    def is_short(self) -> bool:
        return self.threshold.exceeds(self.free) or self.is_full


def free_bytes_wanted(disk_bytes: int) -> int:
    """How much of a disk should stay free: a tenth, but at most FREE_BYTES_MAX."""
    return min(disk_bytes // 10, FREE_BYTES_MAX)


def evict(items: Sequence[StoredItem], disk: DiskState, needs: Sequence[DiskUsage] = ()) -> list[StoredItem]:
    """What to delete next from one disk. The caller deletes it, measures again, and repeats until the list is empty.

    Only caches are deleted for a goal that cannot be reached, and the last rank is not deleted for the threshold.

    Args:
        needs: Amounts of free room without which a task or the worker cannot go on.
    """
    for_bytes = _evict_for(lambda usage: usage.size_bytes, items, disk, needs)
    return for_bytes or _evict_for(lambda usage: usage.inodes, items, disk, needs)


def surplus(items: Sequence[StoredItem], bytes_max: int | None = None) -> list[StoredItem]:
    """What to delete of one kind of items, however much room the disk has.

    Above KEPT_PER_WORKER_MAX, an owner loses the items whose commands ran shortest. So a sweep of small tasks does not
    displace the files of a long run.
    """
    chosen = []
    if bytes_max is not None and (total_bytes := sum(item.usage.size_bytes for item in items)) > bytes_max:
        excess_bytes = total_bytes - int(bytes_max * (1 - EXTRA_PART))
        chosen = _take(items, excess_bytes, lambda item: item.usage.size_bytes, lambda item: item.used_s)
    if (count := len(items) - len(chosen)) > KEPT_PER_WORKER_MAX:
        excess_count = count - int(KEPT_PER_WORKER_MAX * (1 - EXTRA_PART))
        oldest_first = sorted(set(items).difference(chosen), key=lambda item: item.used_s)
        chosen += _take(oldest_first, excess_count, lambda item: 1, lambda item: item.ran_s)
    return chosen


def unused(items: Iterable[StoredItem], rank_max: Rank) -> DiskUsage:
    """What the unused items up to this rank take together."""
    return DiskUsage.total(item.usage for item in items if item.rank <= rank_max and not item.is_in_use)


def _evict_for(
    amount: Callable[[DiskUsage], int], items: Sequence[StoredItem], disk: DiskState, needs: Sequence[DiskUsage]
) -> list[StoredItem]:
    """See `evict`. `amount` chooses bytes or inodes."""

    def take(rank_max: Rank, goal: int) -> list[StoredItem]:
        candidates = [item for item in items if item.rank <= rank_max]
        return _take(candidates, goal - free, lambda item: amount(item.usage), lambda item: item.used_s)

    def greatest_reachable(goals: Sequence[int], rank_max: Rank) -> int:
        free_max = free + amount(unused(items, rank_max))
        return max((goal for goal in goals if goal <= free_max), default=0)

    free = amount(disk.free)
    threshold = amount(disk.threshold)
    needed = [amount(need) for need in needs]
    reserve = [threshold, int(threshold * (1 + EXTRA_PART))] if free < threshold else []
    goal = max(greatest_reachable(needed, Rank.UNSAVED), greatest_reachable(reserve, Rank.RESULT))
    # The sizes of caches are estimates, so the disk is measured again before anything else goes.
    return take(Rank.CACHE, max(goal, threshold)) or take(Rank.UNSAVED, goal)


def _take(
    items: Sequence[StoredItem], wanted: int, amount: Callable[[StoredItem], int], order: Callable[[StoredItem], float]
) -> list[StoredItem]:
    """The first unused items whose amounts reach `wanted`, or all if they do not."""
    taken = []
    candidates = _in_order(items, amount, order)
    while wanted > 0 and (candidate := next(candidates, None)) is not None:
        taken.append(candidate)
        wanted -= amount(candidate)
    # If a large item has to go anyway, the small ones before it may stay.
    needed = []
    for item in reversed(taken):
        if wanted + amount(item) <= 0:
            wanted += amount(item)
        else:
            needed.append(item)
    return needed[::-1]


def _in_order(
    items: Sequence[StoredItem], amount: Callable[[StoredItem], int], order: Callable[[StoredItem], float]
) -> Iterator[StoredItem]:
    """The unused items by rank. Within a rank, the owner who still has most loses the first item by `order`."""
    for rank in Rank:
        totals = Counter[str]()
        stacks = defaultdict[str, list[StoredItem]](list)  # by owner; the next to go is on top
        for item in sorted((item for item in items if item.rank == rank), key=order)[::-1]:
            totals[item.owner] += amount(item)
            if not item.is_in_use:
                stacks[item.owner].append(item)
        largest_first = sorted((-totals[owner], owner) for owner in stacks)
        while largest_first:
            negative_total, owner = heapq.heappop(largest_first)
            item = stacks[owner].pop()
            yield item
            if stacks[owner]:
                heapq.heappush(largest_first, (negative_total + amount(item), owner))
