"""Deletes archives from a worker's cache, and prevents a scheduler from deleting archives that new tasks need.

archive_retention.py decides which archives a scheduler deletes.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import Iterable
from http import HTTPStatus

import aiohttp
import msgspec

from taskd.api.time_slicing import FairShare
from taskd.core.events import NewTask
from taskd.core.tasks.archives import AbsentArchives
from taskd.core.tasks.spec import sent_archives
from taskd.daemon.archive_access import ArchiveAccess
from taskd.daemon.archive_pins import ArchivePins
from taskd.daemon.file_process import FileProcessMonitor
from taskd.daemon.file_transfers import ask, open_session
from taskd.daemon.logs import log
from taskd.daemon.relay.outputs import error_of
from taskd.errors import FilesMissing
from taskd.fileserver.blob_store import NAME
from taskd.fileserver.main import machine_error
from taskd.fileserver.old_replication import LOOKUP_NAME, LOOKUP_NAMES_MAX, ArchiveLookup
from taskd.fileserver.replication import CLEANED_HEADER

PURGE_S = 600.0
MISSING_NAMED_MAX = 10_000  # Per error. Clients read only 1 MiB of it, and get the rest on their next try.
RENEWALS_AT_ONCE = 100  # Archives renewed per event loop iteration.
COUNTS_AT_ONCE = 4  # Concurrent requests per submission. The file server limits our connections.
COUNTING_S_MAX = 20.0  # An unresponsive standby delays each request, and clients time out after 30 s.
COUNTING_MAX = 24  # Submissions that replicate archives concurrently.
OWNER_COUNTING_MAX = 8


class ArchiveDeletion:
    """Coordinates archive deletion with the submissions that reference the archives."""

    def __init__(self, process: FileProcessMonitor, access: ArchiveAccess) -> None:
        self._process = process
        self._access = access
        # Held while an archive is deleted, so that no task that needs the archive is accepted meanwhile.
        self.lock = asyncio.Lock()
        self.pins = ArchivePins()
        self._counting = FairShare(COUNTING_MAX, OWNER_COUNTING_MAX)

    # -- Protecting archives -------------------------------------------------------------------------------------------

    async def keep_for(self, tasks: Iterable[NewTask]) -> bool:
        """Protect the archives of new tasks from deletion, and return whether all are replicated to a second scheduler.

        Missing archives are fetched from the other schedulers. Raises FilesMissing, DiskFull and Unavailable.
        """
        specs = [task.spec for task in tasks if task.spec.files is not None]
        names = {name for spec in specs for name in sent_archives(spec)}
        if not names:
            return True
        owner = specs[0].owner
        store = self._access.store
        has_copies = bool(self._process.cluster.schedulers) and await self._have_copies(names, owner)
        async with self.lock:
            missing = []
            for count, name in enumerate(names, 1):
                try:
                    if not store.renew(name):
                        missing.append(name)
                except OSError as error:
                    raise machine_error(error, self._process.node.name) from None
                if count % RENEWALS_AT_ONCE == 0:
                    await asyncio.sleep(0)
        if missing:
            raise FilesMissing(missing[:MISSING_NAMED_MAX])
        return has_copies

    async def _have_copies(self, names: set[str], owner: str) -> bool:
        """Replicate archives to all connected schedulers, and return whether each has at least two replicas."""
        waiting = set(names)
        copied = set()

        async def ask_for_some(session: aiohttp.ClientSession) -> None:
            """Replicate archives until none is pending. Several of these loops run concurrently."""
            while waiting:
                name = waiting.pop()
                response = await ask(session, "POST", name)
                if response.status == HTTPStatus.OK and json.loads(response.body)["copies"] > 1:
                    copied.add(name)

        async with self._counting.hold(owner, 1), open_session(self._process.socket) as session:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(COUNTING_S_MAX), asyncio.TaskGroup() as group:
                    for _ in range(COUNTS_AT_ONCE):
                        group.create_task(ask_for_some(session))
        return copied == names

    async def absent(self, names: set[str], *, keeps: bool = False) -> AbsentArchives:
        """Return the archives that are missing both here and on every other responsive scheduler.

        With `should_protect`, existing archives are protected from deletion for at least an hour. Raises DiskFull,
        Unavailable.
        """
        valid = set(filter(NAME.fullmatch, names))  # Names come from workers. An invalid one counts as missing.
        try:
            if keeps:
                async with self.lock:
                    await asyncio.to_thread(self._access.store.keep_for_task, valid)
            absent = await asyncio.to_thread(self._access.store.absent, valid)
        except OSError as error:
            raise machine_error(error, self._process.node.name) from None
        if absent and self._process.cluster.schedulers:
            absent = await self._absent_elsewhere(list(absent), keeps=keeps)
        return absent | dict.fromkeys(names - valid)

    async def _absent_elsewhere(self, names: list[str], *, keeps: bool) -> AbsentArchives:
        """Query the other schedulers through the file server, and return the archives that none of them has."""
        absent: AbsentArchives = {}
        async with open_session(self._process.socket) as session:
            for start in range(0, len(names), LOOKUP_NAMES_MAX):
                body = msgspec.msgpack.encode(ArchiveLookup(names[start : start + LOOKUP_NAMES_MAX], keeps))
                response = await ask(session, "POST", LOOKUP_NAME, body)
                if response.status != HTTPStatus.OK:
                    raise error_of(response)
                absent |= msgspec.msgpack.decode(response.body, type=AbsentArchives)
        return absent

    # -- Deleting archives ---------------------------------------------------------------------------------------------

    def remove_cached(self, names: Iterable[str]) -> None:
        """Delete archives from the worker's cache. Blocking. Raises OSError."""
        assert self._access.is_cache
        for path in map(self._access.store.path, names):
            path.unlink(missing_ok=True)

    async def keep_pruning_cache(self) -> None:
        """Delete cached archives that have been unused for `finished_age_max`, until canceled.

        For worker-only nodes. A task that needs a deleted archive downloads it again.
        """
        while True:
            await asyncio.sleep(PURGE_S)
            archives = self._access.store
            try:
                for name in await asyncio.to_thread(archives.expired):
                    await asyncio.to_thread(archives.purge, name)
            except OSError as error:
                log("error", "cannot delete expired task files", reason=str(error))

    async def watch_old_archives(self) -> None:
        """Start the file server if the store has evictable archives, so that it can evict them when space is low."""
        with contextlib.suppress(OSError):
            version = await asyncio.to_thread(self._access.store.old_version)
            if version and not self._process.is_running:
                # Any request starts the file server.
                await self._access.ask("GET", "")

    async def announce_clean(self, name: str) -> None:
        """Notify the file server and the standbys that `taskd clean` deleted an archive here. Raises Unavailable."""
        response = await self._access.ask("DELETE", name, **{CLEANED_HEADER: "1"})
        if response.status != HTTPStatus.OK:
            raise error_of(response)
