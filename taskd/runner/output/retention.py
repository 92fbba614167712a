"""Keeps long outputs of ended attempts on the worker, up to an age and a total size.

Short outputs are stored completely in the report of their attempt. The modification time of a file is the end of its
attempt. A clock can be wrong, so the age of a file is how long the worker has run since then. That time is
counted at each sweep, and stored next to the directory.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Literal

import msgspec

Stream = Literal["stdout", "stderr"]
STREAMS: tuple[Stream, ...] = ("stdout", "stderr")
# Output leaves this much of its disk free. If it has less than twice as much room, it leaves half of that room.
FREE_BYTES = 1 << 30
SWEPT_SHARE = 0.9  # Too much output is cut to this share of its limit, because a sweep reads all files.


class OutputRetention:
    """The files in `directory`. Sweeping runs in a thread, everything else on the event loop."""

    def __init__(self, directory: Path) -> None:
        self.on_kept: Callable[[], object] = lambda: None
        self._directory = directory
        # Both only have one writer, so their difference is right although a thread sweeps.
        self._kept_bytes = 0  # by all calls of `keep`
        self._removed_bytes = 0  # how much less the last sweep has left
        self._ages_path = directory.with_name(f"{directory.name}.ages")
        self._swept_at: float | None = None  # monotonic

    def path(self, task_id: bytes, number: int, stream: Stream) -> str:
        """The path of an output. The file may not exist."""
        return f"{self._directory}/{task_id.hex()}.{number}.{stream}"

    def keep(self, path: str, task_id: bytes, number: int, stream: Stream) -> None:
        """Move a file into the directory. Raises OSError."""
        os.makedirs(self._directory, 0o700, exist_ok=True)
        os.utime(path)
        size_bytes = os.stat(path).st_blocks * 512
        os.rename(path, self.path(task_id, number, stream))
        self._kept_bytes += size_bytes
        self.on_kept()

    def is_too_large(self, bytes_max: int) -> bool:
        """Whether `sweep` would remove files for their size. Blocks while the disk hangs. Raises OSError."""
        stored_bytes = self._kept_bytes - self._removed_bytes
        return stored_bytes > 0 and stored_bytes > self._limit(stored_bytes, bytes_max)

    def _limit(self, stored_bytes: int, bytes_max: int) -> int:
        room_bytes = stored_bytes + shutil.disk_usage(self._directory.parent).free
        return min(bytes_max, max(room_bytes - FREE_BYTES, room_bytes // 2))

    def sweep(self, now: float, age_max_s: float, bytes_max: int) -> None:
        """Remove files older than `age_max_s`, then the oldest files if they take more than `bytes_max`, or if the
        disk is short. `now` is monotonic. Raises OSError."""
        elapsed_s = 0.0 if self._swept_at is None else now - self._swept_at
        self._swept_at = now
        before = self._read_ages()
        kept_bytes = self._kept_bytes
        statuses = {path.name: path.stat() for path in self._directory.glob("*")}
        ages = {name: before[name] + elapsed_s if name in before else 0.0 for name in statuses}
        stored_bytes = sum(status.st_blocks * 512 for status in statuses.values())
        limit_bytes = self._limit(stored_bytes, bytes_max)
        wanted_bytes = limit_bytes * SWEPT_SHARE if stored_bytes > limit_bytes else limit_bytes
        for name in sorted(ages, key=lambda name: (-ages[name], statuses[name].st_mtime)):
            if stored_bytes <= wanted_bytes and ages[name] <= age_max_s:
                break
            (self._directory / name).unlink(missing_ok=True)
            stored_bytes -= statuses[name].st_blocks * 512
            del ages[name]
        self._removed_bytes = kept_bytes - stored_bytes
        if ages != before:
            new = self._ages_path.with_suffix(".new")
            new.write_bytes(msgspec.json.encode(ages))
            new.replace(self._ages_path)

    def _read_ages(self) -> dict[str, float]:
        """The ages at the last sweep, by file name. If they are lost, the files are kept for longer."""
        try:
            return msgspec.json.decode(self._ages_path.read_bytes(), type=dict[str, float])
        except (OSError, ValueError):
            return {}
