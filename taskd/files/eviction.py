"""Disk space targets, and the order in which a worker evicts what it has stored.

These functions are pure. See docs/decisions/0113-retention-and-eviction.md.
"""

import heapq
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from enum import IntEnum
from itertools import islice
from typing import Literal

from msgspec import Struct

from taskd.files.leftover_files import NO_USAGE, DiskUsage
from taskd.util.formats.limits import KEPT_PER_WORKER_MAX

FREE_BYTES_MAX = 10 << 30
FREE_INODES_MAX = 500_000
PRESSURE_PERCENT = 5
PRESSURE_BYTES_MAX = 1 << 30
PRESSURE_MARGIN = 1.2  # Disk pressure clears at this multiple of its threshold, to prevent flapping.
# A disk with less free space is full. This is more than the checks in machine_check.py need.
FULL_BYTES = 4 << 20
FULL_INODES = 64
SMALL_DISK_DIVISOR = 32  # On a small disk, the disk size divided by this replaces FULL_BYTES.
# Free this fraction of a limit in addition, so that each short task does not trigger another eviction.
HEADROOM_FRACTION = 0.01

ItemKind = Literal["archive", "cache entry", "output", "directory"]


class Rank(IntEnum):
    """Lower ranks are evicted first. Unsaved work is never evicted for space, only above KEPT_PER_WORKER_MAX."""

    CACHE = 0  # can be recreated: archives, data and environments
    RESULT = 1  # output, retained directories, and the evictable results of a scheduler on the same node
    UNSAVED = 2  # a directory with undelivered results, or with the only state of a `resume` task


class StoredItem(Struct, array_like=True, frozen=True, gc=False):
    """A file or directory that is deleted as a whole."""

    kind: ItemKind
    name: str
    rank: Rank
    usage: DiskUsage  # For a cache, this is an estimate.
    used_utc: float
    is_in_use: bool = False
    owner: str = ""  # empty for a cache
    ran_s: float = 0.0  # how long its command ran


class DiskState(Struct, array_like=True, frozen=True):
    """A file system's capacity and free space. Those that do not count inodes report a total of 0."""

    device: int
    total: DiskUsage
    free: DiskUsage

    @property
    def threshold(self) -> DiskUsage:
        """The space that should stay free: a tenth of the bytes and of the inodes, each up to a limit."""
        return DiskUsage(target_free_bytes(self.total.size_bytes), min(self.total.inodes // 10, FREE_INODES_MAX))

    @property
    def pressure_bytes(self) -> int:
        """Below this much free space, a worker is under disk pressure and accepts no new tasks."""
        return min(self.total.size_bytes * PRESSURE_PERCENT // 100, PRESSURE_BYTES_MAX)

    @property
    def recovery_bytes(self) -> int:
        """The free space at which disk pressure ends."""
        return int(self.pressure_bytes * PRESSURE_MARGIN)

    @property
    def minimum(self) -> DiskUsage:
        """Below this much free space, the disk counts as full."""
        return DiskUsage(
            min(self.total.size_bytes // SMALL_DISK_DIVISOR, FULL_BYTES), min(self.total.inodes, FULL_INODES)
        )

    @property
    def is_full(self) -> bool:
        return self.minimum.exceeds(self.free)

    @property
    def is_low_on_space(self) -> bool:
        """Whether free space is below the threshold."""
        return self.threshold.exceeds(self.free) or self.is_full


def target_free_bytes(disk_bytes: int) -> int:
    """Return how much of a disk should stay free: a tenth, up to FREE_BYTES_MAX."""
    return min(disk_bytes // 10, FREE_BYTES_MAX)


def select_evictions(
    items: Sequence[StoredItem], disk: DiskState, needs: Sequence[DiskUsage] = (), in_transit: DiskUsage = NO_USAGE
) -> list[StoredItem]:
    """Select the next items to delete from a disk. The caller deletes them, remeasures, and repeats until none remain.

    The goal is enough free space for `needs` and the disk's threshold, first in bytes and then in inodes. Results are
    evicted only for an achievable goal, and unsaved work is never evicted.

    Args:
        needs: The amounts of free space that tasks, the worker or a scheduler require.
        in_transit: Space that will be freed once snapshots and results are uploaded. No result is evicted for it.
    """
    for_bytes = _select_for_resource(lambda usage: usage.size_bytes, items, disk, needs, in_transit)
    return for_bytes or _select_for_resource(lambda usage: usage.inodes, items, disk, needs, in_transit)


def select_surplus(items: Sequence[StoredItem], bytes_max: int | None = None) -> list[StoredItem]:
    """Select the items of one kind that exceed `bytes_max` or the count limit, regardless of free disk space.

    Above KEPT_PER_WORKER_MAX, the owner with the most items loses them first, by rank and then by shortest run time. A
    sweep of small tasks thus displaces neither the files of a long run nor those of other users.
    """
    chosen = []
    if bytes_max is not None and (total_bytes := sum(map(_size_bytes, items))) > bytes_max:
        excess_bytes = total_bytes - int(bytes_max * (1 - HEADROOM_FRACTION))
        chosen = _select_enough(_order_by_rank(items, Rank, _size_bytes), excess_bytes, _size_bytes)
    if (count := len(items) - len(chosen)) > KEPT_PER_WORKER_MAX:
        excess_count = count - int(KEPT_PER_WORKER_MAX * (1 - HEADROOM_FRACTION))
        remaining = sorted(set(items).difference(chosen), key=lambda item: (item.rank, item.ran_s, item.used_utc))
        chosen += islice(_order_by_owner(remaining, lambda item: 1), excess_count)
    return chosen


def reclaimable_usage(items: Iterable[StoredItem], rank_max: Rank) -> DiskUsage:
    """Return the total usage of the items up to `rank_max` that are not in use."""
    up_to_rank = (item for item in items if item.rank <= rank_max)
    return DiskUsage.total(item.usage for item in up_to_rank if not item.is_in_use)


def _select_for_resource(
    amount: Callable[[DiskUsage], int],
    items: Sequence[StoredItem],
    disk: DiskState,
    needs: Sequence[DiskUsage],
    in_transit: DiskUsage,
) -> list[StoredItem]:
    """Select the items to evict for one resource. `amount` extracts either bytes or inodes from a DiskUsage.

    The goal is the largest need that can be met by deleting unused caches and results. See `select_evictions`.
    """

    def size(item: StoredItem) -> int:
        return amount(item.usage)

    free = amount(disk.free)
    soon_free = free + amount(in_transit)
    threshold = amount(disk.threshold)
    if soon_free < threshold:
        needs = [*needs, disk.threshold, disk.threshold.times(1 + HEADROOM_FRACTION)]
    reachable = soon_free + amount(reclaimable_usage(items, Rank.RESULT))
    goal = max((amount(need) for need in needs if amount(need) <= reachable), default=0)
    # Cache sizes are estimates, so the disk is remeasured before anything else is evicted.
    caches = _select_enough(_order_by_rank(items, [Rank.CACHE], size), max(goal, threshold) - free, size)
    return caches or _select_enough(_order_by_rank(items, [Rank.RESULT], size), goal - soon_free, size)


def _select_enough(
    candidates: Iterator[StoredItem], required: int, amount: Callable[[StoredItem], int]
) -> list[StoredItem]:
    """Select the items to evict in order to free `required`, in the order of `candidates`, or all if that is
    impossible.

    `amount` returns the bytes or inodes of an item.
    """
    selected = []
    while required > 0 and (candidate := next(candidates, None)) is not None:
        selected.append(candidate)
        required -= amount(candidate)
    # If a large item must be evicted anyway, the small ones before it can be spared.
    needed = []
    for item in reversed(selected):
        if required + amount(item) <= 0:
            required += amount(item)
        else:
            needed.append(item)
    return needed[::-1]


def _order_by_rank(
    items: Sequence[StoredItem], ranks: Iterable[Rank], amount: Callable[[StoredItem], int]
) -> Iterator[StoredItem]:
    """Yield unused items in eviction order: by rank, then the oldest item of the owner with the most remaining."""
    for rank in ranks:
        oldest_first = sorted((item for item in items if item.rank == rank), key=lambda item: item.used_utc)
        yield from _order_by_owner(oldest_first, amount)


def _order_by_owner(items: Sequence[StoredItem], amount: Callable[[StoredItem], int]) -> Iterator[StoredItem]:
    """Yield unused items in a fair eviction order: always the first item of the owner with the most remaining."""
    totals = Counter[str]()
    stacks = defaultdict[str, list[StoredItem]](list)  # by owner; the next to evict is on top
    for item in reversed(items):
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


def _size_bytes(item: StoredItem) -> int:
    return item.usage.size_bytes
