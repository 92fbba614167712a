"""Records archives that a scheduler deleted even though tasks may still reference them.

A tombstone is an empty file REASON/NAME whose mtime is the deletion time. It lets taskd explain why an archive is
missing, and prevents the scheduler from refetching it from another.
"""

import contextlib
import os
from pathlib import Path
from typing import get_args

from taskd.core.tasks.archives import Deletion, DeletionReason

TOMBSTONES_MAX = 100_000  # per reason; the latest are kept
_REASONS: tuple[DeletionReason, ...] = get_args(DeletionReason)


class Tombstones:
    """The tombstones of the file store in `directory`. Methods block and may raise OSError."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def get(self, name: str) -> Deletion | None:
        for reason in _REASONS:
            with contextlib.suppress(FileNotFoundError):
                return Deletion(reason, (self._directory / reason / name).stat().st_mtime)
        return None

    def cleaned_utc(self, name: str) -> float | None:
        """Return the time at which `taskd clean` deleted an archive, or None."""
        deletion = self.get(name)
        return deletion.at_utc if deletion is not None and deletion.reason == "cleaned" else None

    def add(self, name: str, deletion: Deletion) -> None:
        """Record an archive's deletion, replacing any earlier record.

        Never raises: a disk too full for a tombstone must not block the deletions that free space.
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
        """Return the deletion times for one reason, keyed by archive name."""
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
