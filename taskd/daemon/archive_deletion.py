"""Deletes archives from a worker's cache, and prevents a scheduler from deleting archives that new tasks need.

archive_retention.py decides which archives a scheduler deletes.
"""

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
from taskd.core.tasks.spec import input_archives
from taskd.daemon.archive_access import ArchiveAccess
from taskd.daemon.archive_pins import ArchivePins
from taskd.daemon.file_server_monitor import FileServerMonitor
from taskd.daemon.file_transfers import open_session, request_file_server
from taskd.daemon.logs import log
from taskd.daemon.relay.outputs import error_from_response
from taskd.errors import FilesMissing
from taskd.fileserver.blob_store import NAME
from taskd.fileserver.evictable_replication import LOOKUP_NAME, LOOKUP_NAMES_MAX, ArchiveLookup
from taskd.fileserver.main import storage_error
from taskd.fileserver.replication import CLEANED_HEADER

PURGE_S = 600.0
MISSING_LISTED_MAX = 10_000  # Per error. Clients read only 1 MiB of it, and get the rest on their next try.
RENEWAL_BATCH_SIZE = 100  # Archives renewed per event loop iteration.
REPLICATION_CONCURRENCY = 4  # Concurrent requests per submission. The file server limits our connections.
REPLICATION_TIMEOUT_S = 20.0  # An unresponsive standby delays each request, and clients time out after 30 s.
REPLICATING_MAX = 24  # Submissions that replicate archives concurrently.
OWNER_REPLICATING_MAX = 8


class ArchiveDeletion:
    """Coordinates archive deletion with the submissions that reference the archives."""

    def __init__(self, process: FileServerMonitor, access: ArchiveAccess) -> None:
        self._process = process
        self._access = access
        # Held while an archive is deleted, so that no task that needs the archive is accepted meanwhile.
        self.lock = asyncio.Lock()
        self.pins = ArchivePins()
        self._replication_slots = FairShare(REPLICATING_MAX, OWNER_REPLICATING_MAX)

    # -- Protecting archives -------------------------------------------------------------------------------------------

    async def protect_archives(self, tasks: Iterable[NewTask]) -> bool:
        """Protect the archives of new tasks from deletion, and return whether all are replicated to a second scheduler.

        Missing archives are fetched from the other schedulers. Raises FilesMissing, DiskFull and Unavailable.
        """
        specs = [task.spec for task in tasks if task.spec.files is not None]
        names = {name for spec in specs for name in input_archives(spec)}
        if not names:
            return True
        owner = specs[0].owner
        store = self._access.store
        is_replicated = bool(self._process.cluster.schedulers) and await self._replicate(names, owner)
        async with self.lock:
            missing = []
            for count, name in enumerate(names, 1):
                try:
                    if not store.renew(name):
                        missing.append(name)
                except OSError as error:
                    raise storage_error(error, self._process.node.name) from None
                if count % RENEWAL_BATCH_SIZE == 0:
                    await asyncio.sleep(0)
        if missing:
            raise FilesMissing(missing[:MISSING_LISTED_MAX])
        return is_replicated

    async def _replicate(self, names: set[str], owner: str) -> bool:
        """Replicate archives to all connected schedulers, and return whether each has at least two replicas."""
        pending = set(names)
        replicated = set()

        async def replicate_pending(session: aiohttp.ClientSession) -> None:
            """Replicate archives until none is pending. Several of these loops run concurrently."""
            while pending:
                name = pending.pop()
                response = await request_file_server(session, "POST", name)
                if response.status == HTTPStatus.OK and json.loads(response.body)["copies"] > 1:
                    replicated.add(name)

        async with self._replication_slots.hold(owner, 1), open_session(self._process.socket) as session:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(REPLICATION_TIMEOUT_S), asyncio.TaskGroup() as group:
                    for _ in range(REPLICATION_CONCURRENCY):
                        group.create_task(replicate_pending(session))
        return replicated == names

    async def find_absent(self, names: set[str], *, should_protect: bool = False) -> AbsentArchives:
        """Return the archives that are missing both here and on every other responsive scheduler.

        With `should_protect`, existing archives are protected from deletion for at least an hour. Raises DiskFull,
        Unavailable.
        """
        valid = set(filter(NAME.fullmatch, names))  # Names come from workers. An invalid one counts as missing.
        try:
            if should_protect:
                async with self.lock:
                    await asyncio.to_thread(self._access.store.retain_for_task, valid)
            absent = await asyncio.to_thread(self._access.store.find_absent, valid)
        except OSError as error:
            raise storage_error(error, self._process.node.name) from None
        if absent and self._process.cluster.schedulers:
            absent = await self._find_absent_remotely(list(absent), should_protect=should_protect)
        return absent | dict.fromkeys(names - valid)

    async def _find_absent_remotely(self, names: list[str], *, should_protect: bool) -> AbsentArchives:
        """Query the other schedulers through the file server, and return the archives that none of them has."""
        absent: AbsentArchives = {}
        async with open_session(self._process.socket) as session:
            for start in range(0, len(names), LOOKUP_NAMES_MAX):
                body = msgspec.msgpack.encode(ArchiveLookup(names[start : start + LOOKUP_NAMES_MAX], should_protect))
                response = await request_file_server(session, "POST", LOOKUP_NAME, body)
                if response.status != HTTPStatus.OK:
                    raise error_from_response(response)
                absent |= msgspec.msgpack.decode(response.body, type=AbsentArchives)
        return absent

    # -- Deleting archives ---------------------------------------------------------------------------------------------

    def remove_cached(self, names: Iterable[str]) -> None:
        """Delete archives from the worker's cache. Blocking. Raises OSError."""
        assert self._access.is_cache
        for path in map(self._access.store.path, names):
            path.unlink(missing_ok=True)

    async def prune_cache_once(self) -> None:
        """Delete cached archives that have been unused for `finished_age_max`.

        For worker-only nodes. A task that needs a deleted archive downloads it again.
        """
        archives = self._access.store
        try:
            for name in await asyncio.to_thread(archives.expired):
                await asyncio.to_thread(archives.purge, name)
        except OSError as error:
            log("error", "cannot delete expired task files", reason=str(error))

    async def ensure_eviction_running(self) -> None:
        """Start the file server if the store has evictable archives, so that it can evict them when space is low."""
        with contextlib.suppress(OSError):
            version = await asyncio.to_thread(self._access.store.evictable_version)
            if version and not self._process.is_running:
                # Any request starts the file server.
                await self._access.request("GET", "")

    async def announce_clean(self, name: str) -> None:
        """Notify the file server and the standbys that `taskd clean` deleted an archive here. Raises Unavailable."""
        response = await self._access.request("DELETE", name, **{CLEANED_HEADER: "1"})
        if response.status != HTTPStatus.OK:
            raise error_from_response(response)
