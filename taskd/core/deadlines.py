"""A priority queue of deadlines, in which moving or clearing a deadline is cheap."""

from collections.abc import Hashable
from heapq import heapify, heappop, heappush
from math import inf

from msgspec import Struct


def earliest(*times: float | None) -> float | None:
    """Return the earliest of these times, ignoring None. Uses a simple loop, because it runs a dozen times per tick."""
    minimum = None
    for time in times:
        if time is not None and (minimum is None or time < minimum):
            minimum = time
    return minimum


# Stale items stay in the heap until they reach the top, or outnumber the live items by more than this.
STALE_ITEMS_MIN = 64


class _Deadline[Key: Hashable](Struct, order=True):
    due: float
    sequence: int  # Unique and increasing, so that equal deadlines keep their order and keys are never compared.
    key: Key


class Deadlines[Key: Hashable]:
    """Holds at most one deadline per key. All times use the same clock, which the caller chooses."""

    def __init__(self) -> None:
        self._items: dict[Key, _Deadline[Key]] = {}
        self._heap: list[_Deadline[Key]] = []
        self._count = 0

    def __len__(self) -> int:
        return len(self._items)

    def set(self, key: Key, due: float) -> None:
        """Set the deadline for `key`, replacing any that it already has."""
        item = self._items.get(key)
        if item is not None and item.due == due:
            return
        self._count += 1
        item = self._items[key] = _Deadline(due, self._count, key)
        heappush(self._heap, item)
        self._compact_if_stale()

    def clear(self, key: Key) -> None:
        if self._items.pop(key, None) is not None:
            self._compact_if_stale()

    def get(self, key: Key) -> float | None:
        item = self._items.get(key)
        return None if item is None else item.due

    def next(self) -> float | None:
        """Return the earliest deadline, or None."""
        heap = self._heap
        while heap:
            first = heap[0]
            if self._items.get(first.key) is first:
                return first.due
            heappop(heap)  # This deadline was moved or cleared.
        return None

    def latest(self, count: int) -> list[tuple[Key, float]]:
        """Return the `count` keys that are due last, with their deadlines."""
        items = sorted(self._items.values())
        return [(item.key, item.due) for item in items[max(0, len(items) - count) :]]

    def pop_due(self, now: float, count_max: float = inf) -> list[Key]:
        """Remove and return up to `count_max` keys that are due, earliest first."""
        keys: list[Key] = []
        while len(keys) < count_max:
            due = self.next()
            if due is None or due > now:
                break
            key = heappop(self._heap).key
            del self._items[key]
            keys.append(key)
        return keys

    def _compact_if_stale(self) -> None:
        """Rebuild the heap if it consists mostly of deadlines that were moved or cleared."""
        if len(self._heap) > STALE_ITEMS_MIN + 2 * len(self._items):
            self._heap = list(self._items.values())
            heapify(self._heap)
