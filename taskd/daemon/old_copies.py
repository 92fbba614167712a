"""Deletes the old copies of checkpoints from the file store of one scheduler, by what its own database says.

A copy goes in two steps. When its task has newer ones, it is marked as expired, so that schedulers stop fetching it
from each other. Any use removes that mark. It is deleted if it still has the mark after UNUSED_S.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict

from taskd.api.service import MetadataRows
from taskd.core.tasks.checkpoints import CopyId, is_outdated, newest_copy
from taskd.core.tasks.spec import decode_record
from taskd.daemon.archive_names import names_of_schedules, names_of_task, tasks_that_name
from taskd.daemon.shell import monotonic
from taskd.fileserver.blob_store import ArchiveStore
from taskd.protocol.messages import TaskRow
from taskd.store.base import Query, Store

UNUSED_S = 300.0
ROWS_AT_ONCE = 100


class OldCopies:
    """`deleting` is held while an archive is deleted."""

    def __init__(self, deleting: asyncio.Lock) -> None:
        self._deleting = deleting
        self._ids: dict[str, CopyId | None] = {}  # for each archive of the store
        self._other_users: dict[str, bytes] = {}  # for a copy: another task that has named the same bytes
        self._released_at: dict[str, float] = {}  # monotonic

    async def prune(self, archives: ArchiveStore, store: Store, metadata: MetadataRows) -> None:
        """Take the next step for each old copy. Raises OSError, StoreError, Overloaded."""
        expired = await asyncio.to_thread(self._read_archives, archives)
        released, not_replaced = await self._find_released(store)
        if released:
            released -= await names_of_schedules(metadata)
        now = monotonic()
        self._released_at = {name: self._released_at.get(name, now) for name in released & expired}
        due = {name for name, at in self._released_at.items() if now - at >= UNUSED_S} - not_replaced
        unnamed = (released - expired) | due
        async for name, row in tasks_that_name(unnamed, store, Query()):
            unnamed.discard(name)
            self._other_users[name] = row.id
            await asyncio.to_thread(archives.renew, name)
        for name in unnamed - due:
            await asyncio.to_thread(archives.expire, name)
            self._released_at[name] = monotonic()
        for name in unnamed & due:
            async with self._deleting:
                await asyncio.to_thread(archives.purge, name)

    def _read_archives(self, archives: ArchiveStore) -> set[str]:
        """Note which archives are copies, and return the names of the expired archives."""
        known = self._ids
        found = archives.all()
        self._ids = {name: known[name] if name in known else archives.copy_id(name) for name, _, _ in found}
        self._other_users = {name: task for name, task in self._other_users.items() if name in self._ids}
        return {name for name, used_s, _ in found if archives.is_expired(used_s)}

    async def _find_released(self, store: Store) -> tuple[set[str], set[str]]:
        """The copies that their tasks no longer name, and those whose task has a newer one that is not here."""
        by_task: defaultdict[bytes, dict[str, CopyId]] = defaultdict(dict)
        for name, copy in self._ids.items():
            if copy is not None:
                by_task[copy.task_id][name] = copy
                by_task[self._other_users.get(name, copy.task_id)][name] = copy
        outdated: set[str] = set()
        named: set[str] = set()
        not_replaced: set[str] = set()

        def read(rows: list[TaskRow]) -> None:
            for row in rows:
                attempts = decode_record(row.record).attempts
                copies = by_task[row.id].items()
                outdated.update(name for name, copy in copies if copy.task_id == row.id and is_outdated(copy, attempts))
                named.update(names_of_task(row))
                newest = newest_copy(attempts)
                if newest is not None and newest.data is None and newest.name not in self._ids:
                    not_replaced.update(by_task[row.id])

        tasks = list(by_task)
        for start in range(0, len(tasks), ROWS_AT_ONCE):
            await asyncio.to_thread(read, await store.rows(tasks[start : start + ROWS_AT_ONCE]))
        return outdated - named, not_replaced
