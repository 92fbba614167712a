"""Garbage-collects superseded snapshots in a scheduler's file store, based on its local database.

An archive referenced only by older snapshots is marked spare, and one that no row references is marked expired.
Schedulers do not fetch marked archives from each other, and the file server deletes them as soon as it needs the space.
Any use clears a mark. Otherwise an expired archive is deleted after UNUSED_S.

A snapshot consists of several archives, one of which is its index. A mark is a sentinel last-use time: SPARE_UTC or
EXPIRED_UTC. An archive may be marked only once it is settled, meaning that no worker report that references it can
still arrive.
"""

import asyncio
from collections import defaultdict
from dataclasses import dataclass, field

from taskd.api.service import MetadataRows
from taskd.core.tasks.archives import ReferencedArchives, referenced_archives
from taskd.core.tasks.arrays import is_array
from taskd.core.tasks.checkpoints import SnapshotId, is_settled
from taskd.core.tasks.spec import SUCCEEDED, decode_record
from taskd.daemon.archive_references import archives_of_schedules, tasks_referencing
from taskd.daemon.shell import monotonic
from taskd.fileserver.blob_store import EXPIRED_UTC, RELEASED_UTC, SPARE_UTC, ArchiveStore
from taskd.protocol.messages import TaskRow
from taskd.store.base import Query, Store
from taskd.util.system.time_scale import scaled

UNUSED_S = 300.0
ROW_BATCH_SIZE = 100


@dataclass
class _SnapshotUsage:
    """How the task rows read so far use snapshot archives."""

    settled: set[str] = field(default_factory=set)  # No report that references these can still arrive.
    needed: set[str] = field(default_factory=set)
    spare: set[str] = field(default_factory=set)
    superseded: set[str] = field(default_factory=set)  # Inherited by a retry that now has a newer snapshot.
    # Archive -> indexes of the snapshots that contain it and that finished tasks and arrays keep for later tasks.
    retained_by: dict[str, set[str]] = field(default_factory=dict)

    def add(self, row: TaskRow) -> ReferencedArchives:
        """Record which of a task's archives are needed and which are spare, and return all that it references.

        An unfinished task needs its latest snapshots. A finished task or an array keeps them only until a retry
        supersedes them.
        """
        referenced = referenced_archives(row)
        self.needed |= referenced.needed
        self.spare |= referenced.evictable
        if row.state < SUCCEEDED and not is_array(row.id):
            self.needed |= referenced.latest_snapshot_archives
        else:
            for snapshot in referenced.latest_snapshots:
                for name in snapshot.archives:
                    self.retained_by.setdefault(name, set()).add(snapshot.index)
        return referenced

    def is_needed(self, name: str) -> bool:
        """Whether a task needs the archive, or keeps it for a retry in a snapshot that is not yet superseded."""
        return name in self.needed or not self.superseded.issuperset(self.retained_by.get(name, ()))

    def mark_for(self, name: str) -> float | None:
        """Return an archive's garbage collection mark, or None if it is needed or not yet settled.

        SPARE_UTC means that only older snapshots reference it, and EXPIRED_UTC that nothing does.
        """
        if self.is_needed(name) or name not in self.settled:
            return None
        return SPARE_UTC if name in self.spare else EXPIRED_UTC


class SnapshotPruner:
    """Marks and deletes the archives of superseded snapshots. `deletion_lock` is held during each deletion."""

    def __init__(self, deletion_lock: asyncio.Lock) -> None:
        self._deletion_lock = deletion_lock
        self._snapshot_ids: dict[str, SnapshotId | None] = {}  # per stored archive; None if it cannot be superseded
        self._other_tasks: dict[str, bytes] = {}  # archive -> a task that references it but did not upload it
        self._expired_at: dict[str, float] = {}  # monotonic

    async def prune(self, archives: ArchiveStore, store: Store, metadata: MetadataRows) -> None:
        """Run one mark-and-sweep pass over the archives of superseded snapshots.

        Archives that are needed again are unmarked, and those marked as expired for UNUSED_S are deleted. Raises
        OSError, StoreError, Overloaded.
        """
        used_utc = await asyncio.to_thread(self._read_archives, archives)
        if not used_utc:
            return
        usage = await self._usage_by_known_tasks(store)
        usage.settled.update(name for name in used_utc if used_utc[name] in (RELEASED_UTC, EXPIRED_UTC))
        usage.needed |= await archives_of_schedules(metadata)
        now = monotonic()
        expired = (name for name in used_utc if used_utc[name] == usage.mark_for(name) == EXPIRED_UTC)
        self._expired_at = {name: self._expired_at.get(name, now) for name in expired}
        due = {name for name, at in self._expired_at.items() if now - at >= scaled(UNUSED_S)}
        to_mark = {name for name in used_utc if usage.mark_for(name) not in (None, used_utc[name])}
        # A full scan is only worthwhile for archives that are about to be marked or deleted.
        await self._scan_all_tasks(to_mark | due, usage, store)
        for name in used_utc:
            mark = usage.mark_for(name)
            if mark is None and usage.is_needed(name) and used_utc[name] in (EXPIRED_UTC, SPARE_UTC):
                await asyncio.to_thread(archives.renew, name)
            elif mark is not None and mark != used_utc[name]:
                await asyncio.to_thread(archives.renew, name, mark)
                self._expired_at[name] = monotonic()
            elif mark == EXPIRED_UTC and name in due:
                async with self._deletion_lock:
                    await asyncio.to_thread(archives.purge, name)

    def _read_archives(self, archives: ArchiveStore) -> dict[str, float]:
        """List the file store, and return the last-use time or mark of each archive that belongs to a snapshot.

        Also refreshes the archive-to-snapshot mapping and drops archives that no longer exist.
        """
        known = self._snapshot_ids
        stored = archives.all()
        self._snapshot_ids = {
            name: known[name] if name in known else archives.snapshot_id(name) for name, _, _ in stored
        }
        self._other_tasks = {name: task for name, task in self._other_tasks.items() if name in self._snapshot_ids}
        return {name: used_utc for name, used_utc, _ in stored if self._snapshot_ids[name] is not None}

    async def _usage_by_known_tasks(self, store: Store) -> _SnapshotUsage:
        """Collect usage without a full scan, from the tasks that uploaded the archives or that earlier scans found."""
        by_task: defaultdict[bytes, dict[str, SnapshotId]] = defaultdict(dict)
        for name, snapshot in self._snapshot_ids.items():
            if snapshot is not None:
                by_task[snapshot.task_id][name] = snapshot
                by_task[self._other_tasks.get(name, snapshot.task_id)][name] = snapshot
        usage = _SnapshotUsage(settled=set(self._other_tasks))  # The uploading tasks may have been purged.

        def add_rows(rows: list[TaskRow]) -> None:
            for row in rows:
                self._add_task_usage(row, by_task[row.id], usage)

        tasks = list(by_task)
        for start in range(0, len(tasks), ROW_BATCH_SIZE):
            await asyncio.to_thread(add_rows, await store.rows(tasks[start : start + ROW_BATCH_SIZE]))
        return usage

    def _add_task_usage(self, row: TaskRow, task_archives: dict[str, SnapshotId], usage: _SnapshotUsage) -> None:
        """Record in `usage` which snapshot archives one task still needs, and which may be garbage-collected.

        `task_archives` maps each stored archive that the task uploaded or references to its snapshot.
        """
        attempts = decode_record(row.record).attempts
        referenced = usage.add(row)
        # Give up older snapshots only if this store has all archives of the latest ones.
        if referenced.latest_snapshot_archives <= self._snapshot_ids.keys():
            usage.superseded |= referenced.superseded
            usage.settled |= referenced.superseded  # The uploading task may have been purged.
        else:  # An older snapshot is better than none, as long as there is space for it.
            usage.spare.update(task_archives)
        # Only a retry's row shows that a snapshot is superseded, so keep reading it while that snapshot is stored.
        is_done = row.state == SUCCEEDED and self._snapshot_ids.keys().isdisjoint(referenced.superseded)
        for name, snapshot in task_archives.items():
            if snapshot.task_id == row.id and is_settled(snapshot, attempts):
                usage.settled.add(name)
            if is_done and name in referenced.needed:
                self._snapshot_ids[name] = None  # The task keeps this archive, so later rounds skip it.

    async def _scan_all_tasks(self, names: set[str], usage: _SnapshotUsage, store: Store) -> None:
        """Update `usage` by scanning all tasks for these archives, since retries and others may reference them too.

        An archive that turns out to be needed is removed from `names`.
        """
        async for row, referenced in tasks_referencing(names, store, Query()):
            if names.isdisjoint(referenced):
                continue
            await asyncio.to_thread(usage.add, row)
            for name in referenced & names:
                if (snapshot := self._snapshot_ids[name]) is not None and snapshot.task_id != row.id:
                    self._other_tasks[name] = row.id
                if usage.is_needed(name):
                    names.discard(name)
