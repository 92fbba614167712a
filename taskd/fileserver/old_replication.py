"""Synchronizes evictable archives and deletions between schedulers. replication.py handles protected archives.

Evictable archives are results and states past their retention time. A scheduler fetches one only if it fits in free
space, and never refetches one that it deleted. `taskd clean` applies to all schedulers, including any that were
offline. An eviction applies only to the scheduler that needed the space.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import TypeVar

import aiohttp
import msgspec
from msgspec import Struct

from taskd.core.tasks.archives import AbsentArchives
from taskd.errors import TaskdError, Unavailable
from taskd.fileserver.blob_store import ArchiveStore, OldArchive
from taskd.fileserver.eviction import StoreEvictor
from taskd.fileserver.replication import COMPARE_S, ROOM_S, SILENCE_S, Copies
from taskd.fileserver.schedulers import FilesPort, OtherSchedulers
from taskd.schema.tasks import ArchiveName

LISTING_NAME = "old"  # `GET /v1/files/old`
LOOKUP_NAME = "absent"  # `POST /v1/files/absent`
LOOKUP_NAMES_MAX = 10_000
COMPARE_OLD_S = 3600.0  # Schedulers also sync when they connect.

_Answer = TypeVar("_Answer")


class OldListing(Struct, frozen=True):
    """A scheduler's evictable archives, and the times at which `taskd clean` deleted others."""

    archives: list[OldArchive]
    cleaned: dict[ArchiveName, float]


class ArchiveLookup(Struct, frozen=True):
    """Asks which archives are absent. `should_retain` protects evictable ones, because a new task needs them."""

    names: list[ArchiveName]
    keeps: bool


class OldReplicas:
    """Synchronizes evictable archives and tombstones with the other schedulers. Methods raise OSError."""

    def __init__(self, store: ArchiveStore, others: OtherSchedulers, copies: Copies, evictor: StoreEvictor) -> None:
        self.compare_now = asyncio.Event()
        self._store = store
        self._other_schedulers = others
        self._replicas = copies
        self._evictor = evictor

    def listing(self) -> OldListing:
        """List the evictable and cleaned archives for another scheduler. Does blocking disk I/O."""
        return OldListing(self._store.all_old(), self._store.tombstones.times("cleaned"))

    async def look_up(self, lookup: ArchiveLookup, *, asks_others: bool) -> AbsentArchives:
        """Return the archives absent here and, with `should_query_others`, from all reachable schedulers too."""
        if lookup.keeps:
            await asyncio.to_thread(self._store.keep_for_task, lookup.names)
        absent = await asyncio.to_thread(self._store.absent, lookup.names)
        if not asks_others:
            return absent
        have_all_answered = True
        for port in self._other_schedulers.cluster.schedulers:
            try:
                await self._look_up_at(port, absent, keeps=lookup.keeps)
            except Unavailable:
                have_all_answered = False
        if not have_all_answered:
            for name, deletion in absent.items():
                if deletion is not None and deletion.reason == "evicted":
                    absent[name] = None  # An unreachable scheduler may still have this archive.
        return absent

    async def _look_up_at(self, port: FilesPort, absent: AbsentArchives, *, keeps: bool) -> None:
        """Query another scheduler about the archives in `absent`, and remove those that it has from the dict.

        If it is also missing one, its tombstone (if any) replaces ours. Cleaned archives are skipped, because
        `taskd clean` applies to all schedulers.
        """
        names = [name for name, deletion in absent.items() if deletion is None or deletion.reason != "cleaned"]
        if not names:
            return
        body = msgspec.msgpack.encode(ArchiveLookup(names, keeps))
        theirs = await self._ask(port, "POST", LOOKUP_NAME, body, AbsentArchives, ROOM_S)
        for name in names:
            if name in theirs:
                absent[name] = theirs[name] or absent[name]
            else:
                del absent[name]

    async def keep_complete(self) -> None:
        """Periodically sync with the other schedulers until canceled."""
        while True:
            self.compare_now.clear()
            pause_s = COMPARE_OLD_S
            for port in self._other_schedulers.cluster.schedulers:
                try:
                    await self.compare(port)
                except (Unavailable, OSError):
                    pause_s = COMPARE_S
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self.compare_now.wait(), pause_s)

    async def compare(self, port: FilesPort) -> None:
        """Apply another scheduler's `taskd clean` deletions, and fetch as many of its evictable archives as fit.

        Raises Unavailable, OSError.
        """
        theirs = await self._ask(port, "GET", LISTING_NAME, None, OldListing, SILENCE_S)
        lacking = await asyncio.to_thread(self._apply_listing, theirs)
        await self._evictor.refresh()
        for archive in lacking:
            if self._store.has_free_room(archive.size_bytes):
                with contextlib.suppress(TaskdError):  # The next sync will retry.
                    await self._replicas.fetch(archive.name, archive.ended_utc)
                    await asyncio.to_thread(self._store.retire, archive.name, archive.kind, archive.ended_utc)

    def _apply_listing(self, theirs: OldListing) -> list[OldArchive]:
        """Apply another scheduler's `taskd clean` deletions, and return the evictable archives to fetch from it.

        The result is in reverse eviction order.
        """
        for name, cleaned_utc in theirs.cleaned.items():
            self._store.apply_remote_clean(name, cleaned_utc)
        absent = self._store.absent([archive.name for archive in theirs.archives])

        def is_lacking(archive: OldArchive) -> bool:
            """Whether an archive is absent here and was not deliberately deleted after its task finished."""
            deletion = absent.get(archive.name)
            return archive.name in absent and (deletion is None or deletion.at_utc < archive.ended_utc)

        return sorted(filter(is_lacking, theirs.archives), key=lambda archive: archive.rank, reverse=True)

    async def _ask(
        self, port: FilesPort, method: str, name: str, body: bytes | None, kind: type[_Answer], timeout_s: float
    ) -> _Answer:
        """Send a request to another scheduler and decode the response. Raises Unavailable."""
        async with self._other_schedulers.ask(
            port, method, name, data=body, timeout=aiohttp.ClientTimeout(timeout_s)
        ) as response:
            response.raise_for_status()
            try:
                return msgspec.msgpack.decode(await response.read(), type=kind)
            except ValueError:
                raise port.error(f"{port.name} sent a malformed response about its files") from None
