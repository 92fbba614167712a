"""Synchronizes evictable archives and deletions between schedulers. replication.py handles protected archives.

Evictable archives are results and states past their retention time. A scheduler fetches one only if it fits in free
space, and never refetches one that it deleted. `taskd clean` applies to all schedulers, including any that were
offline. An eviction applies only to the scheduler that needed the space.
"""

import asyncio
import contextlib

import aiohttp
import msgspec
from msgspec import Struct

from taskd.core.tasks.archives import AbsentArchives
from taskd.errors import TaskdError, Unavailable
from taskd.fileserver.blob_store import ArchiveStore, EvictableArchive
from taskd.fileserver.eviction import StoreEvictor
from taskd.fileserver.replication import SPACE_CHECK_TIMEOUT_S, STALL_TIMEOUT_S, SYNC_INTERVAL_S, ArchiveReplicator
from taskd.fileserver.schedulers import FilesPort, OtherSchedulers
from taskd.schema.tasks import ArchiveName

LISTING_NAME = "old"  # `GET /v1/files/old`
LOOKUP_NAME = "absent"  # `POST /v1/files/absent`
LOOKUP_NAMES_MAX = 10_000
EVICTABLE_SYNC_INTERVAL_S = 3600.0  # Schedulers also sync when they connect.


class EvictableListing(Struct, frozen=True):
    """A scheduler's evictable archives, and the times at which `taskd clean` deleted others."""

    archives: list[EvictableArchive]
    cleaned: dict[ArchiveName, float]


class ArchiveLookup(Struct, frozen=True):
    """A query for which archives are absent. `should_retain` protects evictable ones, because a new task needs them."""

    names: list[ArchiveName]
    should_retain: bool = msgspec.field(name="keeps")


class EvictableReplicator:
    """Synchronizes evictable archives and tombstones with the other schedulers. Methods raise OSError."""

    def __init__(
        self, store: ArchiveStore, others: OtherSchedulers, replicator: ArchiveReplicator, evictor: StoreEvictor
    ) -> None:
        self.compare_now = asyncio.Event()
        self._store = store
        self._other_schedulers = others
        self._replicas = replicator
        self._evictor = evictor

    def listing(self) -> EvictableListing:
        """List the evictable and cleaned archives for another scheduler. Does blocking disk I/O."""
        return EvictableListing(self._store.list_evictable(), self._store.tombstones.times("cleaned"))

    async def look_up(self, lookup: ArchiveLookup, *, should_query_others: bool) -> AbsentArchives:
        """Return the requested archives that are absent, each with its tombstone or None.

        With `should_query_others`, an archive is absent only if no reachable scheduler has it either. With
        `lookup.should_retain`, those that exist are retained for at least an hour.
        """
        if lookup.should_retain:
            await asyncio.to_thread(self._store.retain_for_task, lookup.names)
        absent = await asyncio.to_thread(self._store.find_absent, lookup.names)
        if not should_query_others:
            return absent
        have_all_responded = True
        for port in self._other_schedulers.cluster.schedulers:
            try:
                await self._query_scheduler(port, absent, should_retain=lookup.should_retain)
            except Unavailable:
                have_all_responded = False
        if not have_all_responded:
            for name, deletion in absent.items():
                if deletion is not None and deletion.reason == "evicted":
                    absent[name] = None  # An unreachable scheduler may still have this archive.
        return absent

    async def _query_scheduler(self, port: FilesPort, absent: AbsentArchives, *, should_retain: bool) -> None:
        """Query another scheduler about the archives in `absent`, and remove those that it has from the dict.

        If it is also missing one, its tombstone (if any) replaces ours. Cleaned archives are skipped, because
        `taskd clean` applies to all schedulers.
        """
        names = [name for name, deletion in absent.items() if deletion is None or deletion.reason != "cleaned"]
        if not names:
            return
        body = msgspec.msgpack.encode(ArchiveLookup(names, should_retain))
        remote = await self._request(port, "POST", LOOKUP_NAME, body, AbsentArchives, SPACE_CHECK_TIMEOUT_S)
        for name in names:
            if name in remote:
                absent[name] = remote[name] or absent[name]
            else:
                del absent[name]

    async def run_once(self) -> float | None:
        """Sync deletions and evictable archives with the other schedulers. Repeats sooner after a failure."""
        delay_s = None
        for port in self._other_schedulers.cluster.schedulers:
            try:
                await self.sync_with(port)
            except Unavailable, OSError:
                delay_s = SYNC_INTERVAL_S
        return delay_s

    async def sync_with(self, port: FilesPort) -> None:
        """Apply another scheduler's `taskd clean` deletions, and fetch its evictable archives into free space.

        They stay evictable here. Raises Unavailable, OSError.
        """
        remote = await self._request(port, "GET", LISTING_NAME, None, EvictableListing, STALL_TIMEOUT_S)
        missing = await asyncio.to_thread(self._apply_listing, remote)
        await self._evictor.refresh()
        for archive in missing:
            if self._store.fits_without_eviction(archive.size_bytes):
                with contextlib.suppress(TaskdError):  # The next sync will retry.
                    await self._replicas.fetch(archive.name, archive.finished_utc)
                    await asyncio.to_thread(self._store.retire, archive.name, archive.kind, archive.finished_utc)

    def _apply_listing(self, remote: EvictableListing) -> list[EvictableArchive]:
        """Apply another scheduler's `taskd clean` deletions, and return the evictable archives to fetch from it.

        The result is in reverse eviction order.
        """
        for name, cleaned_utc in remote.cleaned.items():
            self._store.apply_remote_clean(name, cleaned_utc)
        absent = self._store.find_absent([archive.name for archive in remote.archives])

        def is_missing(archive: EvictableArchive) -> bool:
            """Whether an archive is absent here and was not deliberately deleted after its task finished."""
            deletion = absent.get(archive.name)
            return archive.name in absent and (deletion is None or deletion.at_utc < archive.finished_utc)

        return sorted(filter(is_missing, remote.archives), key=lambda archive: archive.eviction_order, reverse=True)

    async def _request[ResponseT](
        self,
        port: FilesPort,
        method: str,
        name: str,
        body: bytes | None,
        response_type: type[ResponseT],
        timeout_s: float,
    ) -> ResponseT:
        """Send a request to another scheduler and decode the response. Raises Unavailable."""
        async with self._other_schedulers.request(
            port, method, name, data=body, timeout=aiohttp.ClientTimeout(timeout_s)
        ) as response:
            response.raise_for_status()
            try:
                return msgspec.msgpack.decode(await response.read(), type=response_type)
            except ValueError:
                raise port.error(f"{port.name} sent a malformed response about its files") from None
