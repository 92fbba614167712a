"""Evicts expired results and states from a scheduler's file store, only when their space is needed.

The owner with the highest usage loses their oldest archive first, states before results. Space is reclaimed as an
upload's bytes arrive, so an upload that is declared but abandoned evicts nothing. The same applies to the files of a
worker in the same daemon.
"""

import asyncio
import contextlib
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from math import inf

from taskd.fileserver.blob_store import FILE_OVERHEAD_BYTES, ArchiveStore, EvictableArchive
from taskd.fileserver.local_worker import LocalWorker

CHECK_INTERVAL_S = 2.0  # Other programs can fill the disk too.
RESCAN_INTERVAL_S = 60.0
WORKER_STEP_BYTES = 64 << 20  # The worker lists all its files per request, so request space in large steps.
WORKER_TRIES = 3  # Another writer may take the space that the worker just freed.


class EvictionQueue:
    """Evictable archives in eviction order. Performs no I/O."""

    def __init__(self, archives: Iterable[EvictableArchive]) -> None:
        self.bytes_by_owner = Counter[str]()
        self._by_owner = defaultdict[str, list[EvictableArchive]](list)  # Each list is evicted from the end.
        for archive in sorted(archives, key=lambda archive: (archive.eviction_order, archive.name), reverse=True):
            self._by_owner[archive.owner].append(archive)
            self.bytes_by_owner[archive.owner] += archive.size_bytes

    def __bool__(self) -> bool:
        return bool(self._by_owner)

    def pop(self, protected_bytes: Mapping[str, int]) -> EvictableArchive:
        """Remove and return the next archive to evict, taken from the owner with the highest total usage.

        `protected_bytes` is each owner's usage excluding evictable archives.
        """
        owner = max(
            self._by_owner, key=lambda owner: (self.bytes_by_owner[owner] + protected_bytes.get(owner, 0), owner)
        )
        archive = self._by_owner[owner].pop()
        self.bytes_by_owner[owner] -= archive.size_bytes
        if not self._by_owner[owner]:
            del self._by_owner[owner]
            del self.bytes_by_owner[owner]
        return archive


class StoreEvictor:
    """Evicts archives when an upload or the disk needs space. Runs in the file server. Methods raise OSError."""

    def __init__(self, store: ArchiveStore, worker: LocalWorker | None = None) -> None:
        self._store = store
        self._worker = worker
        self._queue = EvictionQueue(())
        self._scanned_version: tuple[int, ...] = ()  # the `ArchiveStore.evictable_version` that the queue reflects
        self._rescan_at = inf  # monotonic
        self._lock = asyncio.Lock()

    async def run_once(self) -> None:
        """Evict until enough disk space is free for the database and for tasks on the same disk."""
        with contextlib.suppress(OSError):  # Uploads hit the same error and report it.
            await self.refresh()
            await self.reclaim_space(0)

    async def refresh(self) -> None:
        """Rescan the evictable archives if the daemon has changed them."""
        async with self._lock:
            await self._refresh()

    async def _refresh(self) -> None:
        """Rebuild the queue and the store's totals from the disk if they may be stale. The caller holds the lock."""
        version = self._store.evictable_version()
        if version != self._scanned_version or time.monotonic() >= self._rescan_at:
            self._rescan_at = inf
            self._queue = await asyncio.to_thread(lambda: EvictionQueue(self._store.list_evictable()))
            self._scanned_version = version
            self._store.evictable_bytes = self._queue.bytes_by_owner
            self._store.recount()

    async def reclaim_space(self, incoming_bytes: int) -> None:
        """Evict archives until the store can accept `incoming_bytes` more."""
        if not self._queue or not self._store.bytes_to_evict(incoming_bytes):
            return
        async with self._lock:
            await self._refresh()
            remaining_bytes = self._store.bytes_to_evict(incoming_bytes)
            protected_bytes = self._store.protected_bytes()
            while remaining_bytes > 0 and self._queue:
                archive = self._queue.pop(protected_bytes)
                await asyncio.to_thread(self._store.evict, archive)
                remaining_bytes -= archive.size_bytes
            # Rescanning after every eviction would be slow, but the daemon may have changed something, so rescan later.
            self._scanned_version = self._store.evictable_version()
            self._rescan_at = min(self._rescan_at, time.monotonic() + RESCAN_INTERVAL_S)

    async def update_worker_evictable_bytes(self, upload_bytes: int) -> None:
        """If an upload does not fit on the disk, record how much space the worker in this daemon could free for it."""
        if self._worker is None or upload_bytes > self._store.bytes_max:
            return
        available_without_worker = self._store.usable_disk_bytes() + self._store.evictable_bytes.total()
        if available_without_worker < upload_bytes + FILE_OVERHEAD_BYTES:
            self._store.worker_evictable_bytes = await self._worker.evictable_bytes()

    async def reclaim_from_worker(self, incoming_bytes: int, missing_bytes: int) -> None:
        """Make the local worker delete files if an upload's next chunk does not fit. Raises DiskFull on failure.

        `missing_bytes` is the remainder of the upload, including this chunk.
        """
        if self._worker is None or incoming_bytes <= self._store.usable_disk_bytes():
            return
        for _ in range(WORKER_TRIES):
            await self._worker.reclaim_space(self._store.free_min_bytes + min(missing_bytes, WORKER_STEP_BYTES))
            if incoming_bytes <= self._store.usable_disk_bytes():
                return
        raise self._store.disk_full_error(missing_bytes, self._store.usable_disk_bytes())
