"""Protects the archives of a submission from deletions that have read the database before its rows were written."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager


class ArchivePins:
    """The submissions and the deletions that are in progress."""

    def __init__(self) -> None:
        self._pinned: dict[object, set[str]] = {}
        self._watches: dict[object, set[str]] = {}

    @contextmanager
    def pin(self, names: set[str]) -> Iterator[None]:
        """For the time in which a submission that needs these archives is written."""
        for seen in self._watches.values():
            seen.update(names)
        with _registered(self._pinned, names):
            yield

    @contextmanager
    def watch(self) -> Iterator[set[str]]:
        """Yields a set that always has all archives that were pinned at any time since."""
        seen = set[str]().union(*self._pinned.values())
        with _registered(self._watches, seen):
            yield seen


@contextmanager
def _registered(registry: dict[object, set[str]], names: set[str]) -> Iterator[None]:
    key = object()
    registry[key] = names
    try:
        yield
    finally:
        del registry[key]
