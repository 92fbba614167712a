"""Deletes the old results and states of a scheduler's file store when their room is needed, and not before.

The owner who has most loses the oldest archive, states before results. Room is made while the bytes of an upload
arrive, so an upload that is announced and given up costs nobody a result. The same holds for the files of a worker
in the same daemon.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from math import inf

from taskd.fileserver.blob_store import FILE_BYTES, ArchiveStore, OldArchive
from taskd.fileserver.local_worker import LocalWorker

CHECK_S = 2.0  # Other programs can fill the disk too.
REREAD_S = 60.0
WORKER_STEP_BYTES = 64 << 20  # The worker lists all its files for each request, so it is not asked for each part.
WORKER_TRIES = 3  # Another writer may take the room that the worker has just made.


class EvictionQueue:
    """Old archives in the order in which they go. Pure."""

    def __init__(self, archives: Iterable[OldArchive]) -> None:
        self.bytes_by_owner = Counter[str]()
        self._by_owner = defaultdict[str, list[OldArchive]](list)  # The last archive of a list goes first.
        for archive in sorted(archives, key=lambda archive: (archive.rank, archive.name), reverse=True):
            self._by_owner[archive.owner].append(archive)
            self.bytes_by_owner[archive.owner] += archive.size_bytes

    def __bool__(self) -> bool:
        return bool(self._by_owner)

    def pop(self, safe_bytes: Mapping[str, int]) -> OldArchive:
        """Remove and return the next archive to evict, which belongs to the owner who uses most of the store.

        `safe_bytes` is what each owner has in the store apart from old archives.
        """
        owner = max(self._by_owner, key=lambda owner: (self.bytes_by_owner[owner] + safe_bytes.get(owner, 0), owner))
        archive = self._by_owner[owner].pop()
        self.bytes_by_owner[owner] -= archive.size_bytes
        if not self._by_owner[owner]:
            del self._by_owner[owner]
            del self.bytes_by_owner[owner]
        return archive


class StoreEvictor:
    """Evicts old archives when uploads or the disk need space. Runs in the file process. Methods raise OSError."""

    def __init__(self, store: ArchiveStore, worker: LocalWorker | None = None) -> None:
        self._store = store
        self._worker = worker
        self._queue = EvictionQueue(())
        self._read_version: tuple[int, ...] = ()  # the `ArchiveStore.old_version` that the queue shows
        self._reread_at = inf  # monotonic
        self._lock = asyncio.Lock()

    async def keep_room(self) -> None:
        """Keep room for the database and for tasks on the same disk, until cancelled."""
        while True:
            with contextlib.suppress(OSError):  # Uploads meet the same error, and report it.
                await self.refresh()
                await self.make_room(0)
            await asyncio.sleep(CHECK_S)

    async def refresh(self) -> None:
        """Read the old archives again, if the daemon has changed them."""
        async with self._lock:
            await self._refresh()

    async def _refresh(self) -> None:
        """Rebuild the queue and the store's totals from the disk if they may be stale. The caller holds the lock."""
        version = self._store.old_version()
        if version != self._read_version or time.monotonic() >= self._reread_at:
            self._reread_at = inf
            self._queue = await asyncio.to_thread(lambda: EvictionQueue(self._store.all_old()))
            self._read_version = version
            self._store.old_bytes = self._queue.bytes_by_owner
            self._store.recount()

    async def make_room(self, arriving_bytes: int) -> None:
        """Evict until the store can take the next part of an upload."""
        if not self._queue or not self._store.bytes_to_evict(arriving_bytes):
            return
        async with self._lock:
            await self._refresh()
            left_bytes = self._store.bytes_to_evict(arriving_bytes)
            safe_bytes = self._store.safe_bytes()
            while left_bytes > 0 and self._queue:
                archive = self._queue.pop(safe_bytes)
                await asyncio.to_thread(self._store.evict, archive)
                left_bytes -= archive.size_bytes
            # Reading everything after each eviction would be slow. But the daemon may have changed something meanwhile.
            self._read_version = self._store.old_version()
            self._reread_at = min(self._reread_at, time.monotonic() + REREAD_S)

    async def count_worker_files(self, announced_bytes: int) -> None:
        """If the disk lacks room for an upload, let the store know how much the worker could delete for it."""
        if self._worker is None or announced_bytes > self._store.bytes_max:
            return
        room_without_worker = self._store.disk_room() + self._store.old_bytes.total()
        if room_without_worker < announced_bytes + FILE_BYTES:
            self._store.worker_evictable_bytes = await self._worker.evictable_bytes()

    async def take_room_from_worker(self, arriving_bytes: int, missing_bytes: int) -> None:
        """Have the worker delete files if the next part of an upload does not fit. Raises DiskFull if that fails.

        `missing_bytes` is the rest of the upload, including this part.
        """
        if self._worker is None or arriving_bytes <= self._store.disk_room():
            return
        for _ in range(WORKER_TRIES):
            await self._worker.make_room(self._store.free_min_bytes + min(missing_bytes, WORKER_STEP_BYTES))
            if arriving_bytes <= self._store.disk_room():
                return
        raise self._store.disk_full_error(missing_bytes, self._store.disk_room())
