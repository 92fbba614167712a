"""Prevents a race between deleting an archive and submitting a task that needs it.

A deletion reads the database to see which archives are needed, so it misses rows written afterwards. Submissions
therefore pin their archives, and deletions watch the pins.
"""

from collections.abc import Iterator
from contextlib import contextmanager


class ArchivePins:
    """Tracks the submissions and deletions in progress."""

    def __init__(self) -> None:
        self._pinned: dict[object, set[str]] = {}
        self._watches: dict[object, set[str]] = {}

    @contextmanager
    def pin(self, names: set[str]) -> Iterator[None]:
        """Protect archives from every deletion that overlaps with the `with` block."""
        for seen in self._watches.values():
            seen.update(names)
        with _registered(self._pinned, names):
            yield

    @contextmanager
    def watch(self) -> Iterator[set[str]]:
        """Yield the names of the archives that submissions are using, which a deletion must skip.

        The set grows with each new pin during the block and never shrinks, so no overlapping submission is missed.
        """
        seen = set[str]().union(*self._pinned.values())
        with _registered(self._watches, seen):
            yield seen


@contextmanager
def _registered(registry: dict[object, set[str]], names: set[str]) -> Iterator[None]:
    """Keep `names` in `registry` during the block, under a unique key so that blocks can overlap."""
    key = object()
    registry[key] = names
    try:
        yield
    finally:
        del registry[key]
