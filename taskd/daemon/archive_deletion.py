"""Deletes archives from a worker's cache, and keeps a scheduler from deleting those that new tasks need.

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
MISSING_NAMED_MAX = 10_000  # Archives in one error. Clients read 1 MiB of it, and learn of the others next time.
RENEWALS_AT_ONCE = 100  # Archives that are renewed in one turn of the event loop.
COUNTS_AT_ONCE = 4  # Concurrent requests for the copies of one submission. The file process limits our connections.
COUNTING_S_MAX = 20.0  # A silent standby delays each of these requests, and a client waits 30 s for its submission.
COUNTING_MAX = 24  # Submissions that make such requests at the same time.
OWNER_COUNTING_MAX = 8


class ArchiveDeletion:
    """Coordinates the deletion of archives with the submissions that name them."""

    def __init__(self, process: FileProcessMonitor, access: ArchiveAccess) -> None:
        self._process = process
        self._access = access
        # Held while an archive is deleted, so that no task that needs the archive is accepted meanwhile.
        self.lock = asyncio.Lock()
        self.pins = ArchivePins()
        self._counting = FairShare(COUNTING_MAX, OWNER_COUNTING_MAX)

    # -- Protecting archives -------------------------------------------------------------------------------------------

    async def keep_for(self, tasks: Iterable[NewTask]) -> bool:
        """Protect the archives of new tasks from deletion, and return whether all of them are on a second scheduler.

        Archives that this scheduler lacks are fetched from the other schedulers. Raises FilesMissing, DiskFull and
        Unavailable.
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
        """Copy these archives to all connected schedulers. Returns whether each has at least two copies."""
        waiting = set(names)
        copied = set()

        async def ask_for_some(session: aiohttp.ClientSession) -> None:
            """Have the file process replicate archives until none is waiting. Several of these loops run at once."""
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
        """Find out which of these archives are missing here and on all other schedulers that answer.

        With `keeps`, the archives that exist are protected from deletion for at least an hour. Raises DiskFull,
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
        """Ask the other schedulers, through the file process, and return the archives that none of them has."""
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
        """Delete these archives from the worker's cache. Blocks. Raises OSError."""
        assert self._access.is_cache
        for path in map(self._access.store.path, names):
            path.unlink(missing_ok=True)

    async def keep_pruning_cache(self) -> None:
        """On a node that is only a worker, delete the archives that no task has used for `finished_age_max`. A task
        that needs one downloads it again. Runs until cancelled."""
        while True:
            await asyncio.sleep(PURGE_S)
            archives = self._access.store
            try:
                for name in await asyncio.to_thread(archives.expired):
                    await asyncio.to_thread(archives.purge, name)
            except OSError as error:
                log("error", "old files of tasks cannot be deleted", reason=str(error))

    async def watch_old_archives(self) -> None:
        """Start the file process if the store has old results, because that process evicts them when space is short."""
        with contextlib.suppress(OSError):
            version = await asyncio.to_thread(self._access.store.old_version)
            if version and not self._process.is_running:
                # Any request starts the process.
                await self._access.ask("GET", "")

    async def announce_clean(self, name: str) -> None:
        """Tell the file process and the standbys that an archive was cleaned here. Raises Unavailable."""
        response = await self._access.ask("DELETE", name, **{CLEANED_HEADER: "1"})
        if response.status != HTTPStatus.OK:
            raise error_of(response)
