"""Keeps long outputs of ended attempts on the worker, up to an age and a total size.

Short outputs are stored completely in the report of their attempt. The modification time of a file is the end of its
attempt. A clock can be wrong, so the age of a file is how long the worker has run since then. That time is
counted at each sweep, and stored next to the directory.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Literal

import msgspec

Stream = Literal["stdout", "stderr"]
STREAMS: tuple[Stream, ...] = ("stdout", "stderr")


class OutputRetention:
    """The files in `directory`. Sweeping runs in a thread, everything else on the event loop."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._ages_path = directory.with_name(f"{directory.name}.ages")
        self._swept_at: float | None = None  # monotonic

    def path(self, task_id: bytes, number: int, stream: Stream) -> str:
        """The path of an output. The file may not exist."""
        return f"{self._directory}/{task_id.hex()}.{number}.{stream}"

    def keep(self, path: str, task_id: bytes, number: int, stream: Stream) -> None:
        """Move a file into the directory. Raises OSError."""
        os.makedirs(self._directory, 0o700, exist_ok=True)
        os.utime(path)
        os.rename(path, self.path(task_id, number, stream))

    def sweep(self, now: float, age_max_s: float, bytes_max: int) -> None:
        """Remove files older than `age_max_s`, then the oldest files until at most `bytes_max` of disk is used. `now`
        is monotonic. Raises OSError."""
        elapsed_s = 0.0 if self._swept_at is None else now - self._swept_at
        self._swept_at = now
        before = self._read_ages()
        statuses = {path.name: path.stat() for path in self._directory.glob("*")}
        ages = {name: before[name] + elapsed_s if name in before else 0.0 for name in statuses}
        excess = sum(status.st_blocks * 512 for status in statuses.values()) - bytes_max
        for name in sorted(ages, key=lambda name: (-ages[name], statuses[name].st_mtime)):
            if excess <= 0 and ages[name] <= age_max_s:
                break
            (self._directory / name).unlink(missing_ok=True)
            excess -= statuses[name].st_blocks * 512
            del ages[name]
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
