"""The record of the archives that a scheduler has deleted although tasks may still name them.

A tombstone is the empty file REASON/NAME, whose modification time is the time of the deletion. It explains to users why
an archive is missing, and it keeps the scheduler from fetching the archive from another one.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path
from typing import get_args

from taskd.core.tasks.archives import Deletion, DeletionReason

TOMBSTONES_MAX = 100_000  # The newest ones for each reason.
_REASONS: tuple[DeletionReason, ...] = get_args(DeletionReason)


class Tombstones:
    """The tombstones of the file store in `directory`. Methods block, and raise OSError."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def get(self, name: str) -> Deletion | None:
        for reason in _REASONS:
            with contextlib.suppress(FileNotFoundError):
                return Deletion(reason, (self._directory / reason / name).stat().st_mtime)
        return None

    def cleaned_utc(self, name: str) -> float | None:
        """When `taskd clean` has deleted an archive, if it has."""
        deletion = self.get(name)
        return deletion.at_utc if deletion is not None and deletion.reason == "cleaned" else None

    def add(self, name: str, deletion: Deletion) -> None:
        """Record the deletion of an archive, in place of any earlier record.

        Never raises: a disk that is too full for a tombstone must not stop the deletions that make room.
        """
        path = self._directory / deletion.reason / name
        with contextlib.suppress(OSError):
            self.remove(name)
            self._directory.mkdir(mode=0o700, exist_ok=True)
            path.parent.mkdir(exist_ok=True)
            path.touch()
            os.utime(path, (deletion.at_utc, deletion.at_utc))

    def remove(self, name: str) -> None:
        for reason in _REASONS:
            (self._directory / reason / name).unlink(missing_ok=True)

    def times(self, reason: DeletionReason) -> dict[str, float]:
        """The times of the deletions for one reason, by the name of the archive."""
        times = {}
        for path in (self._directory / reason).glob("*"):
            with contextlib.suppress(FileNotFoundError):
                times[path.name] = path.stat().st_mtime
        return times

    def trim(self) -> None:
        """Remove the oldest tombstones beyond TOMBSTONES_MAX."""
        for reason in _REASONS:
            times = self.times(reason)
            for name in sorted(times, key=times.__getitem__)[:-TOMBSTONES_MAX]:
                self.remove(name)
