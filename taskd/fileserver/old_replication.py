"""What schedulers exchange about old archives and about deletions. replication.py deals with the safe archives.

*Old* archives are results and states past their retention time, which stay only until their space is needed.
A scheduler fetches an old archive only into free room, and never one that it has deleted. `taskd clean` holds for all
schedulers, also for one that was away. An eviction holds only for the scheduler that needed the room.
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
COMPARE_OLD_S = 3600.0  # Apart from that, schedulers compare when they meet.

_Answer = TypeVar("_Answer")


class OldListing(Struct, frozen=True):
    """The old archives of a scheduler, and when `taskd clean` has deleted others."""

    archives: list[OldArchive]
    cleaned: dict[ArchiveName, float]


class ArchiveLookup(Struct, frozen=True):
    """Asks which of these archives are absent. With `keeps`, old ones become safe, because a new task needs them."""

    names: list[ArchiveName]
    keeps: bool


class OldReplicas:
    """The old archives and the tombstones of this scheduler, and those of the others. Methods raise OSError."""

    def __init__(self, store: ArchiveStore, others: OtherSchedulers, copies: Copies, evictor: StoreEvictor) -> None:
        self.compare_now = asyncio.Event()
        self._store = store
        self._other_schedulers = others
        self._replicas = copies
        self._evictor = evictor

    def listing(self) -> OldListing:
        """List our old archives and the deletions by `taskd clean`, for another scheduler. Blocks on the disk."""
        return OldListing(self._store.all_old(), self._store.tombstones.times("cleaned"))

    async def look_up(self, lookup: ArchiveLookup, *, asks_others: bool) -> AbsentArchives:
        """The archives that this scheduler lacks. With `asks_others`, those that no scheduler that answers has."""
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
                    absent[name] = None  # The silent scheduler may still have this archive.
        return absent

    async def _look_up_at(self, port: FilesPort, absent: AbsentArchives, *, keeps: bool) -> None:
        """Ask another scheduler about the archives in `absent`, and remove from that dict those that it has.

        If it lacks one too, its record of the deletion, if any, replaces ours. It is not asked about archives that
        `taskd clean` has deleted, because that holds for all schedulers.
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
        """Compare with the other schedulers, until cancelled."""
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
        """Apply another scheduler's deletions by `taskd clean`, and fetch its old archives as far as they fit here.

        Raises Unavailable, OSError.
        """
        theirs = await self._ask(port, "GET", LISTING_NAME, None, OldListing, SILENCE_S)
        lacking = await asyncio.to_thread(self._apply_listing, theirs)
        await self._evictor.refresh()
        for archive in lacking:
            if self._store.has_free_room(archive.size_bytes):
                with contextlib.suppress(TaskdError):  # The next comparison finds the archive again.
                    await self._replicas.fetch(archive.name, archive.ended_utc)
                    await asyncio.to_thread(self._store.retire, archive.name, archive.kind, archive.ended_utc)

    def _apply_listing(self, theirs: OldListing) -> list[OldArchive]:
        """Apply another scheduler's deletions by `taskd clean`, and return its old archives that we should fetch.

        The archives that would be evicted last come first.
        """
        for name, cleaned_utc in theirs.cleaned.items():
            self._store.apply_remote_clean(name, cleaned_utc)
        absent = self._store.absent([archive.name for archive in theirs.archives])

        def is_lacking(archive: OldArchive) -> bool:
            """Whether an archive is missing here, and we have not deleted it on purpose since its task ended."""
            deletion = absent.get(archive.name)
            return archive.name in absent and (deletion is None or deletion.at_utc < archive.ended_utc)

        return sorted(filter(is_lacking, theirs.archives), key=lambda archive: archive.rank, reverse=True)

    async def _ask(
        self, port: FilesPort, method: str, name: str, body: bytes | None, kind: type[_Answer], timeout_s: float
    ) -> _Answer:
        """Send a request to another scheduler, and decode its answer as `kind`. Raises Unavailable."""
        async with self._other_schedulers.ask(
            port, method, name, data=body, timeout=aiohttp.ClientTimeout(timeout_s)
        ) as response:
            response.raise_for_status()
            try:
                return msgspec.msgpack.decode(await response.read(), type=kind)
            except ValueError:
                raise port.error(f"the answer of {port.name} about its files is damaged") from None
