"""Chooses the kept directories that have to go. Above each bound, the owner who has most gives first."""

from __future__ import annotations

import heapq
import math
from collections import Counter, defaultdict
from collections.abc import Callable, Container, Mapping

from msgspec import Struct

from taskd.files.left_files import DiskUsage


class KeptDirectory(Struct, array_like=True, gc=False):
    """What the supervisor knows about a directory without reading it."""

    owner: str
    usage: DiskUsage
    ran_s: float  # how long its command ran
    kept_at: float  # when its command ended, in the seconds that supervisors have run here
    is_only_state: bool = False  # A task with `resume` may have work here that no copy has.


def protected_states(kept: Mapping[str, KeptDirectory], in_use: Container[str], *, is_last_resort: bool) -> set[str]:
    """The only states that have to stay. They go only as a last resort, and after all other directories."""
    only_states = {name for name, directory in kept.items() if directory.is_only_state}
    has_others = any(name not in in_use for name in kept.keys() - only_states)
    return set() if is_last_resort and not has_others else only_states


def evict(kept: Mapping[str, KeptDirectory], in_use: Container[str], missing: DiskUsage, surplus: int) -> list[str]:
    """The names of the directories to remove, so that `missing` becomes free and there are `surplus` fewer.

    For bytes and inodes, an owner gives the oldest directory. For the count it is the one whose command ran shortest,
    so that a sweep of small tasks does not displace the files of a long run.
    """
    rest = dict(kept)
    chosen: list[str] = []
    bounds: list[tuple[int, Callable[[KeptDirectory], int], Callable[[str], float]]] = [
        (missing.size_bytes, lambda it: it.usage.size_bytes, lambda name: kept[name].kept_at),
        (missing.inodes, lambda it: it.usage.inodes, lambda name: kept[name].kept_at),
        (surplus, lambda it: 1, lambda name: math.inf if kept[name].is_only_state else kept[name].ran_s),
    ]
    for wanted, amount_of, order in bounds:
        if (still_wanted := wanted - sum(amount_of(kept[name]) for name in chosen)) > 0:
            chosen += _take(rest, in_use, still_wanted, amount_of, order)
    return chosen


def _take(
    kept: dict[str, KeptDirectory],
    in_use: Container[str],
    wanted: int,
    amount_of: Callable[[KeptDirectory], int],
    order: Callable[[str], float],
) -> list[str]:
    """Remove directories from `kept` until their amounts reach `wanted`, and return their names."""
    totals = Counter[str]()
    stacks = defaultdict[str, list[str]](list)  # by owner; the next to go is on top
    for name in sorted(kept, key=order, reverse=True):
        totals[kept[name].owner] += amount_of(kept[name])
        if name not in in_use:
            stacks[kept[name].owner].append(name)
    largest_first = sorted((-totals[owner], owner) for owner in stacks)
    taken = []
    while largest_first and wanted > 0:
        negative_total, owner = heapq.heappop(largest_first)
        taken.append(stacks[owner].pop())
        amount = amount_of(kept.pop(taken[-1]))
        wanted -= amount
        if stacks[owner]:
            heapq.heappush(largest_first, (negative_total + amount, owner))
    return taken
