"""Keeps long outputs of ended attempts on the worker, up to an age and a total size.

Short outputs are stored completely in the report of their attempt. The modification time of a file is the end of its
attempt.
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
        """The path of an output. The file may not exist."""
        return f"{self._directory}/{task_id.hex()}.{number}.{stream}"

    def keep(self, path: str, task_id: bytes, number: int, stream: Stream) -> None:
        """Move a file into the directory. Raises OSError."""
        os.makedirs(self._directory, 0o700, exist_ok=True)
        os.utime(path)
        os.rename(path, self.path(task_id, number, stream))

    def sweep(self, now_s: float, age_max_s: float, bytes_max: int) -> None:
        """Remove files older than `age_max_s`, then the oldest files until at most `bytes_max` of disk is used."""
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
