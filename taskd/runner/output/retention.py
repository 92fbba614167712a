"""Long outputs of ended attempts, kept on the worker for a time and up to a size. The report of an attempt has all of a
short one.

The modification time of a file is the end of its attempt.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Literal

Stream = Literal["stdout", "stderr"]
STREAMS: tuple[Stream, ...] = ("stdout", "stderr")


class OutputRetention:
    """The files in `directory`. Sweeping runs in a thread, everything else on the event loop."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def path(self, task_id: bytes, number: int, stream: Stream) -> str:
        """Where an output is, if it is here."""
        return f"{self._directory}/{task_id.hex()}.{number}.{stream}"

    def keep(self, path: str, task_id: bytes, number: int, stream: Stream) -> None:
        """Move this file in. Raises OSError."""
        os.makedirs(self._directory, 0o700, exist_ok=True)
        os.utime(path)
        os.rename(path, self.path(task_id, number, stream))

    def sweep(self, now_s: float, age_max_s: float, bytes_max: int) -> None:
        """Remove what ended more than `age_max_s` ago, then the oldest until `bytes_max` of disk is not exceeded."""
        found = []
        for path in self._directory.glob("*"):
            status = path.stat()
            found.append((status.st_mtime, status.st_blocks * 512, path))
        excess = sum(size for _, size, _ in found) - bytes_max
        for ended_s, size, path in sorted(found):
            if excess <= 0 and ended_s >= now_s - age_max_s:
                break
            path.unlink(missing_ok=True)
            excess -= size
