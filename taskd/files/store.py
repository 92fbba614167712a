"""A directory of archives, each named by the SHA-256 of its bytes. A scheduler stores what tasks need and return; a
worker caches what it fetched, and removes the oldest first.

The modification time of an archive is the time of its last use. One that no task has named so far gets a time that is
so old that it has an hour left.
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
import secrets
import threading
import time
from collections import Counter
from collections.abc import Iterator
from math import inf
from pathlib import Path

from taskd.config.settings import Config
from taskd.errors import Conflict, DiskFull, TooLarge
from taskd.files.archive import Tally
from taskd.private_files import sync_directory

NAME = re.compile(r"[0-9a-f]{64}")
UNNAMED_S = 3600.0
FOR_EVER_S = 3660 * 86_400.0  # If finished tasks are never deleted, their archives are not either.
SENT_SHARE = 0.9  # Of the store. The rest is for results, so that finished work has room when submissions fill it.
SOURCE_SHARE = 0.25  # Of the store, for one machine that has only a worker key.
FILE_BYTES = 4096  # What a file takes in addition to its content, so that the number of archives is bounded too.
RECOUNT_S = 5.0  # How often we look for what the daemon has purged, if there is no room.


class ArchiveStore:
    """The file process writes to it. The daemon next to it looks, renews and purges."""

    def __init__(self, directory: Path, config: Config, *, is_cache: bool = False) -> None:
        self._directory = directory
        self._bytes_max = config.node.files_max
        self._free_min_bytes = config.scheduler.free_disk_min_bytes
        self._keep_s = config.scheduler.finished_age_max or FOR_EVER_S
        self._is_cache = is_cache
        self._sizes: dict[str, tuple[int, str]] = {}  # by file name: what it takes, and the source
        self._taken: Counter[str] = Counter()  # bytes by source; forgotten when the process ends
        self._counted_at = 0.0

    def open(self) -> None:
        """Remove what an earlier process did not finish. Raises OSError."""
        for path in self._directory.glob("*.new"):
            path.unlink()
        for name, _, size in self.all():
            self._note(name, size + FILE_BYTES, "")

    def path(self, name: str) -> Path:
        """Where an archive is, if it is here."""
        assert NAME.fullmatch(name), name
        return self._directory / name

    def all(self) -> list[tuple[str, float, int]]:
        """Name, time of last use and size of each archive, least recently used first."""
        found = []
        for path in self._directory.glob("[0-9a-f]" * 64):
            try:
                status = path.stat()
            except FileNotFoundError:
                continue  # Purged at this moment.
            found.append((path.name, status.st_mtime, status.st_size))
        return sorted(found, key=lambda archive: archive[1])

    def renew(self, name: str, used_s: float = inf) -> bool:
        """Note that an archive is in use, or was at that time. Returns False if it is not here."""
        path, used_s = self.path(name), min(used_s, time.time())
        try:
            os.utime(path, (used_s, used_s))
        except FileNotFoundError:
            return False
        return True

    def expired(self) -> list[str]:
        """Archives that can go, unless an unfinished task names them."""
        latest = time.time() - self._keep_s
        return [name for name, used_s, _ in self.all() if used_s < latest]

    def purge(self, name: str) -> None:
        """Remove an expired archive, unless somebody has renewed it meanwhile."""
        path = self.path(name)
        if path.exists() and path.stat().st_mtime < time.time() - self._keep_s:
            path.unlink()

    # -- Arrival -------------------------------------------------------------------------------------------------------

    def receive(
        self, name: str, size: int, *, source: str = "", is_result: bool = False, used_s: float | None = None
    ) -> Arrival:
        """Take in an archive. `source`: the machine, if it has only a worker key. `is_result`: a task returns it, or
        the leader has accepted it. Raises DiskFull, OSError, and TooLarge if it would not fit into an empty store."""
        size += FILE_BYTES
        limit = self._bytes_max * (1.0 if is_result or self._is_cache else SENT_SHARE)
        own_limit = self._bytes_max * SOURCE_SHARE if source else inf
        if not self._is_cache and size > min(limit, own_limit):
            raise TooLarge(
                f"these files have {size >> 20} MiB. [node] files_max on {os.uname().nodename} is "
                f"{self._bytes_max >> 20} MiB, which allows {int(min(limit, own_limit)) >> 20} MiB for them: "
                "raise it, or use a shared disk"
            )
        disk = os.statvfs(self._directory.parent)
        free = disk.f_bavail * disk.f_frsize - self._free_min_bytes
        if self._is_cache:  # It shrinks if the disk is nearly full. Tasks unpack the files on the same disk.
            free += self._taken.total() - size
            limit = min(limit, free)
        if free < size:
            raise DiskFull(f"the disk of {self._directory} on {os.uname().nodename} is nearly full: make room there")
        self._directory.mkdir(mode=0o700, exist_ok=True)

        def excess() -> float:
            return max(self._taken.total() + size - limit, self._taken[source] + size - own_limit)

        if excess() > 0 and time.monotonic() - self._counted_at > RECOUNT_S:
            self._counted_at = time.monotonic()
            for gone in self._sizes.keys() - set(os.listdir(self._directory)):
                self._forget(gone)
        for old, _, _ in self.all() if self._is_cache and excess() > 0 and size <= limit else ():
            if excess() <= 0:
                break
            self.path(old).unlink(missing_ok=True)
            self._forget(old)
        if excess() > 0:
            which = f"a quarter of it, the most for {source}," if self._taken[source] + size > own_limit else "it"
            raise DiskFull(
                f"no room for these files: [node] files_max on {os.uname().nodename} is {self._bytes_max >> 20} MiB, "
                f"and {which} is full. Wait until old files are deleted, or raise it"
            )
        if used_s is None:
            used_s = time.time() + (0.0 if is_result or self._is_cache else UNNAMED_S - self._keep_s)
        with _explained():
            arrival = Arrival(self.path(name), used_s)
        self._note(arrival.temporary.name, size, source)
        return arrival

    def end(self, arrival: Arrival) -> None:
        """It is here, or was given up."""
        size, source = self._forget(arrival.temporary.name)
        if arrival.is_kept:
            self._note(arrival.path.name, size, source)

    def _note(self, name: str, size: int, source: str) -> None:
        self._forget(name)
        self._sizes[name] = size, source
        self._taken[source] += size

    def _forget(self, name: str) -> tuple[int, str]:
        size, source = self._sizes.pop(name, (0, ""))
        self._taken[source] -= size
        return size, source


class Arrival:
    """An archive that is arriving. It gets its name when it is complete and on disk. For threads."""

    def __init__(self, path: Path, used_s: float) -> None:
        self.path = path
        self.temporary = path.with_name(f"{secrets.token_hex(8)}.new")
        self.used_s = used_s
        self.is_kept = False
        self._file = self.temporary.open("xb")
        self._tally = Tally(self._file)
        self._lock = threading.Lock()  # A request that is cancelled drops it while a thread still writes.

    def write(self, part: bytes) -> None:
        """Add bytes. Raises DiskFull, OSError."""
        with self._lock, _explained():
            self._tally.write(part)

    def keep(self) -> None:
        """Make it durable under its name. Raises Conflict if the bytes are not those of the name, DiskFull, OSError."""
        with self._lock, _explained():
            if self._tally.name != self.path.name:
                raise Conflict(f"these are not the bytes of {self.path.name}: send the files again")
            self._file.flush()
            os.fsync(self._file)
            os.utime(self.temporary, (self.used_s, self.used_s))
            self.temporary.rename(self.path)
            sync_directory(self.path.parent)
            self.is_kept = True

    def drop(self) -> None:
        """Let go of it, and remove it if it was not kept."""
        with self._lock:
            self.temporary.unlink(missing_ok=True)
            with contextlib.suppress(OSError):  # Of a full disk.
                self._file.close()


@contextlib.contextmanager
def _explained() -> Iterator[None]:
    """Raise DiskFull if the disk is full."""
    try:
        yield
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            raise DiskFull(f"the disk for files on {os.uname().nodename} is full: make room there") from None
        raise
