"""Retains long outputs of finished attempts on the worker until daemon/worker/evictor.py evicts them.

Short outputs are stored in full in the attempt's report. A file's mtime is the time its attempt finished. An index file
next to the directory records each file's owner and how long its command ran.
"""

import contextlib
import math
import os
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Literal, NamedTuple

import msgspec

from taskd.files.eviction import Rank, StoredItem
from taskd.files.leftover_files import DiskUsage
from taskd.util.formats.limits import KEPT_PER_WORKER_MAX
from taskd.util.system.file_status import path_exists

Stream = Literal["stdout", "stderr"]
STREAMS: tuple[Stream, ...] = ("stdout", "stderr")
POINTS_SUFFIX = ".points"  # Cache of the metric points parsed from an output.


class OutputOwnership(NamedTuple):
    """The owner and runtime of the command that wrote an output.

    The defaults describe a lost attempt, which may have run for days.
    """

    owner: str = ""  # as in StoredItem
    ran_s: float = math.inf


UNKNOWN_OWNERSHIP = OutputOwnership()


class OutputRetention:
    """The archived output files in `directory`.

    Blocking methods run in one thread at a time; the others run on the event loop.
    """

    def __init__(self, directory: Path) -> None:
        """Track the owners and disk usage of the finished attempts' output files in `directory`, for eviction."""
        self.directory = directory
        self.on_added: Callable[[], object] = lambda: None
        self._index_path = directory.with_name(f"{directory.name}.index")
        self._ownership_by_name: dict[str, OutputOwnership] = {}  # by file name
        self._is_saved = True
        # Disk usage is the difference of these two counters. Splitting it gives each counter a single writer thread.
        self._added_bytes = 0  # total size of the files passed to `add`
        self._removed_bytes = 0  # that total minus what `scan_items` last found on disk

    def open(self) -> None:
        """Load the ownership of the output files that previous daemons retained on this worker.

        Files that the index does not list get UNKNOWN_OWNERSHIP. Blocks. Raises OSError.
        """
        saved_ownership = {}
        with contextlib.suppress(OSError, ValueError):
            saved_ownership = msgspec.msgpack.decode(self._index_path.read_bytes(), type=dict[str, OutputOwnership])
        self._ownership_by_name = {
            item.name: saved_ownership.get(item.name, UNKNOWN_OWNERSHIP)
            for item in self.scan_items()
            if item.rank is Rank.RESULT
        }

    def path(self, task_id: bytes, attempt_number: int, stream: Stream) -> str:
        """Return the archive path of an output stream. The file may not exist."""
        return f"{self.directory}/{task_id.hex()}.{attempt_number}.{stream}"

    def add(
        self,
        path: str,
        task_id: bytes,
        attempt_number: int,
        stream: Stream,
        ownership: OutputOwnership = UNKNOWN_OWNERSHIP,
    ) -> None:
        """Move an output file into the archive, recording its owner and runtime for eviction. Raises OSError."""
        os.makedirs(self.directory, 0o700, exist_ok=True)
        os.utime(path)
        size_bytes = os.stat(path).st_blocks * 512
        destination = self.path(task_id, attempt_number, stream)
        os.rename(path, destination)
        self._ownership_by_name[os.path.basename(destination)] = ownership
        self._is_saved = False
        self._added_bytes += size_bytes
        self.on_added()

    def is_over_limit(self, bytes_max: int) -> bool:
        """Whether the archive holds too many files or more than `bytes_max` bytes."""
        return len(self._ownership_by_name) > KEPT_PER_WORKER_MAX or self._added_bytes - self._removed_bytes > bytes_max

    def scan_items(self) -> list[StoredItem]:
        """List all files as eviction candidates, and reconcile the index and the disk usage with them.

        Cached metric points rank as cache because they can be recomputed. Blocks. Raises OSError.
        """
        added_bytes = self._added_bytes
        indexed_names = set(self._ownership_by_name)
        names = []
        if path_exists(self.directory):
            names = os.listdir(self.directory)
        found = []
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                status = os.stat(f"{self.directory}/{name}")
                rank = Rank.RESULT if name.endswith(STREAMS) else Rank.CACHE
                usage = DiskUsage(status.st_blocks * 512, 1)
                owner, ran_s = self._ownership_by_name.get(name, UNKNOWN_OWNERSHIP)
                found.append(StoredItem("output", name, rank, usage, status.st_mtime, owner=owner, ran_s=ran_s))
        for name in indexed_names.difference(item.name for item in found):
            del self._ownership_by_name[name]
        self._removed_bytes = added_bytes - sum(item.usage.size_bytes for item in found)
        return found

    def remove(self, names: Iterable[str]) -> None:
        """Delete the named files and their cached metric points. Blocks. Raises OSError."""
        for name in names:
            (self.directory / name).unlink(missing_ok=True)
            (self.directory / f"{name}{POINTS_SUFFIX}").unlink(missing_ok=True)

    def save_index(self) -> None:
        """Persist the owner and run time of each retained output file, if outputs were added since the last write.

        The next call retries a failed write. Blocks.
        """
        if self._is_saved:
            return
        self._is_saved = True
        temporary_path = self._index_path.with_suffix(".new")
        try:
            temporary_path.write_bytes(msgspec.msgpack.encode(self._ownership_by_name.copy()))
            temporary_path.replace(self._index_path)
        except OSError:
            self._is_saved = False
