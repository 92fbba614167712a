"""Applies the retention policy to a scheduler's file store, based on its local database.

An archive is safe while it is referenced by a schedule, or by a task that is unfinished, younger than
`finished_age_max`, or held by such a task. After that, input files are deleted. Results and final snapshots become
evictable: they stay with their task unless the file server needs the space (fileserver/eviction.py).

An archive is expired if it has been unused for `finished_age_max`, and released if its deletion was requested. "Purge"
is the periodic deletion; "clean" is deletion by `taskd clean`.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from math import inf

from taskd.api.service import CleanedArchives, CleanRequest, MetadataRows
from taskd.core.tasks.archives import output_archives, referenced_archives
from taskd.core.tasks.spec import decode_record
from taskd.daemon.archive_references import HeldTasks, archives_of_schedules, tasks_referencing
from taskd.daemon.files import Files
from taskd.daemon.logs import log
from taskd.daemon.shell import monotonic
from taskd.daemon.snapshot_pruning import SnapshotPruner
from taskd.errors import Overloaded, StoreError, Unavailable
from taskd.fileserver.blob_store import (
    EXPIRED_UTC,
    RELEASED_UTC,
    SPARE_UTC,
    UNREFERENCED_TTL_S,
    ArchiveStore,
    EvictableKind,
)
from taskd.protocol.messages import TaskRow
from taskd.scheduler.disk.ages import stored_commits_older_than
from taskd.store.base import UNFINISHED, Query, Store
from taskd.util.system.time_scale import scaled

SNAPSHOT_PRUNE_S = 30.0  # Interval between scans for superseded snapshots.
PURGE_S = 600.0  # Interval between purges.
REVIEW_S = 86_400.0  # Interval between purges that also review the evictable archives.
INTERVAL_S_MIN = 1.0  # The intervals shrink to a tenth of a short `finished_age_max`, but not below this.
DUTY_CYCLE_MAX = 0.05  # Intervals grow with the database so that scans take at most this fraction of the time.
IDLE_S = 300.0  # More recently used archives are not cleaned, because their task or result may not be written yet.


@dataclass
class _ArchiveClassification:
    """Archives classified by what the tasks in the database need from them.

    `safe` archives are kept, `evictable` ones are kept until their space is needed, and `deletable` ones can be
    deleted. If an archive is in several groups, the first one wins.
    """

    safe: set[str] = field(default_factory=set)
    evictable: dict[str, tuple[EvictableKind, float]] = field(default_factory=dict)  # with the latest task finish time
    deletable: set[str] = field(default_factory=set)  # input files and superseded snapshots of expired tasks

    def add_expired_task(self, row: TaskRow, names: set[str]) -> None:
        """Classify an expired task's archives: its results and final snapshot are evictable, the rest deletable."""
        results = output_archives(row) & names
        for name in _archives_kept_after_expiry(row) & names:
            kind, finished_utc = self.evictable.get(name, ("states", 0.0))
            self.evictable[name] = "results" if name in results else kind, max(finished_utc, row.finished_s)
        self.deletable |= names


class ArchiveRetention:
    """Enforces archive retention on one scheduler.

    `purge` and `clean` raise OSError, StoreError, Unavailable and Overloaded.
    """

    def __init__(self, files: Files, store: Store, metadata: MetadataRows) -> None:
        self._files = files
        self._store = store
        self._metadata = metadata
        # Increasing `finished_age_max` makes evictable archives safe again.
        self._reviewed_config = files.server.config
        self._reviewed_at = -inf
        self._unreferenced_since: dict[str, float] = {}  # archives that were unreferenced when last checked
        self._snapshot_pruner = SnapshotPruner(files.deletion.lock)
        self._scan_lock = asyncio.Lock()  # Purging and pruning both change the marks of archives.

    async def purge_once(self, is_state_lost: Callable[[], bool]) -> float:
        """Purge the expired archives, and return the pause until the next purge.

        Nothing is deleted while the database's state is lost, because the tasks may be recovered.
        """
        if is_state_lost():
            return self.interval_s(SNAPSHOT_PRUNE_S)  # The purge remains due.
        return await self._scan(self.purge, PURGE_S) or PURGE_S

    async def prune_snapshots_once(self, is_state_lost: Callable[[], bool]) -> float:
        """Mark and delete superseded snapshots unless the state is lost, and return the pause until the next pass."""
        prune = partial(self._snapshot_pruner.prune, self._files.access.store, self._store, self._metadata)
        pause_s = None if is_state_lost() else await self._scan(prune, SNAPSHOT_PRUNE_S)
        return min(pause_s or self.interval_s(SNAPSHOT_PRUNE_S), PURGE_S)

    def interval_s(self, default_s: float) -> float:
        """Return the pause between scans, which is less than `default_s` if `finished_age_max` is short."""
        age_max_s = self._files.server.config.scheduler.finished_age_max or inf
        return max(INTERVAL_S_MIN, min(default_s, age_max_s / 10))

    async def _scan(self, scan: Callable[[], Awaitable[None]], default_s: float) -> float | None:
        """Run one scan. Return the pause until the next, which grows if this one was slow, or None if it failed."""
        async with self._scan_lock:
            started_at = monotonic()
            try:
                await scan()
            except (OSError, StoreError, Unavailable, Overloaded) as error:
                log("error", "cannot delete expired task files", reason=str(error))
                return None
        return max(self.interval_s(default_s), (monotonic() - started_at) / DUTY_CYCLE_MAX)

    async def _make_expiry_check(self) -> Callable[[TaskRow], bool]:
        """Return a predicate that tests whether a task finished more than `finished_age_max` ago.

        The wall clock may be wrong, so the commit that finished the task must also be that old in leader uptime.
        """
        archives = self._files.access.store
        loaded = await self._store.load()  # With a shared database, a standby has no commit ages in memory.
        expired_commits = stored_commits_older_than(loaded, self._files.server.config.scheduler.finished_age_max)

        def is_expired(row: TaskRow) -> bool:
            if not row.finished_s or not archives.is_expired(row.finished_s):
                return False
            return expired_commits.covers(decode_record(row.record).decided or row.commit_id)

        return is_expired

    # -- Periodic purge ------------------------------------------------------------------------------------------------

    async def purge(self) -> None:
        """Keep, mark as evictable, or delete each expired archive.

        Archives that are already evictable are reviewed once a day and after a settings change.
        """
        archives = self._files.access.store
        for name in await archives_of_schedules(self._metadata):
            archives.renew(name)
        await asyncio.to_thread(archives.clamp_future_times)
        expired = await asyncio.to_thread(archives.expired)
        released = {name for name, used_utc in expired.items() if used_utc == RELEASED_UTC}
        await self._purge_released(released, archives)
        names = expired.keys() - released
        if monotonic() >= self._reviewed_at + REVIEW_S or self._files.server.config != self._reviewed_config:
            self._reviewed_config = self._files.server.config
            self._reviewed_at = monotonic()
            await asyncio.to_thread(archives.tombstones.trim)
            names.update(archive.name for archive in await asyncio.to_thread(archives.list_evictable))
        names |= self._unreferenced_since.keys()
        if names:
            await self._purge_by_references(names, expired, archives)
        await self._files.deletion.ensure_eviction_running()

    async def _purge_by_references(self, names: set[str], expired: dict[str, float], archives: ArchiveStore) -> None:
        """Keep, mark as evictable, or delete each archive, depending on the tasks that reference it.

        `expired` maps the archives that are past their retention time to their last-use times. Archives that are pinned
        meanwhile are kept. An unreferenced archive is deleted only after an hour of process uptime, because the clock
        may be wrong and a new archive's task may not have arrived yet.
        """
        with self._files.deletion.pins.watch() as pinned:
            classification = await self._classify(names)
            unreferenced = names - classification.safe - classification.deletable
            self._unreferenced_since = {name: self._unreferenced_since.get(name, monotonic()) for name in unreferenced}
            for name in names:
                async with self._files.deletion.lock:
                    if name in classification.safe or name in pinned:
                        if expired.get(name) not in (EXPIRED_UTC, SPARE_UTC):  # These marks belong to SnapshotPruner.
                            await asyncio.to_thread(archives.extend_expiry, name)
                    elif name in classification.evictable:
                        if name in expired:
                            await asyncio.to_thread(archives.retire, name, *classification.evictable[name])
                    elif (
                        name in classification.deletable
                        or monotonic() - self._unreferenced_since[name] >= UNREFERENCED_TTL_S
                    ):
                        self._unreferenced_since.pop(name, None)
                        await asyncio.to_thread(archives.purge, name)
                await asyncio.sleep(0)

    async def _classify(self, names: set[str]) -> _ArchiveClassification:
        """Scan all tasks to classify these archives as safe (still needed), evictable or deletable.

        An archive that no task references is in none of the groups.
        """
        is_expired = await self._make_expiry_check()
        held = HeldTasks(self._store)
        await held.add_file_sources()
        await held.add_unexpired_sweeps(is_expired)
        classification = _ArchiveClassification()
        undecided = set(names)
        async for row, referenced in tasks_referencing(undecided, self._store, Query()):
            if row.id in held or not is_expired(row):
                classification.safe |= referenced
                undecided -= referenced
            else:
                classification.add_expired_task(row, referenced)
        return classification

    async def _purge_released(self, names: set[str], archives: ArchiveStore) -> None:
        """Delete the archives whose deletion was requested, unless a task still needs them. Those are renewed instead.

        A task needs an archive that it references if the task is unfinished, or finished after `taskd clean` deleted
        the archive.
        """
        cleaned = await asyncio.to_thread(lambda: {name: archives.tombstones.cleaned_utc(name) for name in names})
        earliest_utc = min(filter(None, cleaned.values()), default=None)
        unneeded = set(names)
        query = UNFINISHED if earliest_utc is None else Query(finished_after_utc=earliest_utc)
        async for row, referenced in tasks_referencing(unneeded, self._store, query):
            unneeded -= {name for name in referenced if _needs_released_archive(row, cleaned[name])}
        for name in names:
            async with self._files.deletion.lock:
                if name in unneeded:
                    await asyncio.to_thread(archives.purge, name)
                elif cleaned[name] is None:
                    await asyncio.to_thread(archives.extend_expiry, name)
                else:  # Other schedulers fetch only archives that were used after their deletion.
                    await asyncio.to_thread(archives.renew, name)

    # -- taskd clean ---------------------------------------------------------------------------------------------------

    async def clean(self, request: CleanRequest) -> CleanedArchives:
        """Delete the archives requested by `taskd clean`, here and on the connected standbys.

        An archive is kept if another task or a schedule needs it, another user uploaded it, or it was used recently.
        """
        archives = self._files.access.store
        # An archive used after its task finished may belong to a task whose row has not been written yet.
        used_before_utc = await asyncio.to_thread(_clean_candidates, request, archives)
        deleted_bytes = 0
        retained = set(used_before_utc)
        with self._files.deletion.pins.watch() as pinned:
            for name in await self._referenced_only_by(request.tasks, set(used_before_utc)):
                async with self._files.deletion.lock:
                    # The user is empty if the uploader is unknown.
                    can_owners_delete = archives.uploader(name).user in ("", *request.owners)
                    if (
                        can_owners_delete
                        and name not in pinned
                        and not archives.was_used_since(name, used_before_utc[name])
                    ):
                        deleted_bytes += await asyncio.to_thread(archives.clean, name)
                        retained.remove(name)
                        await self._files.deletion.announce_clean(name)
        return CleanedArchives(
            deleted_bytes, retained.difference(await asyncio.to_thread(archives.find_absent, retained))
        )

    async def _referenced_only_by(self, tasks: set[bytes], names: set[str]) -> set[str]:
        """Remove from `names` the archives that a schedule or a task outside `tasks` needs, and return the rest."""
        names -= await archives_of_schedules(self._metadata)
        if not names:
            return names
        is_expired = await self._make_expiry_check()
        sources = HeldTasks(self._store)
        await sources.add_file_sources()
        async for row, referenced in tasks_referencing(names, self._store, Query()):
            if row.id in sources:
                names -= referenced
            elif row.id not in tasks:
                names -= _archives_kept_after_expiry(row) if is_expired(row) else referenced
        return names


def _needs_released_archive(row: TaskRow, cleaned_utc: float | None) -> bool:
    """Whether a task still needs an archive that it references but whose deletion was requested.

    It does if it is unfinished, or finished after `cleaned_utc`: the time at which `taskd clean` deleted the archive,
    or None if it did not.
    """
    if not row.finished_s:
        return True
    if not cleaned_utc:
        return False
    return row.finished_s > cleaned_utc


def _archives_kept_after_expiry(row: TaskRow) -> set[str]:
    """Return the archives that an expired task still retains: its results and its latest snapshot."""
    return output_archives(row) | referenced_archives(row).latest_snapshot_archives


def _clean_candidates(request: CleanRequest, archives: ArchiveStore) -> dict[str, float]:
    """Map each archive that `taskd clean` may delete to a UTC cutoff. An archive used after its cutoff is kept.

    A later use may be by a new task whose row is not written yet. The cutoff is when the archive's last task finished,
    but no earlier than IDLE_S ago. Blocking.
    """
    # All uploads of idle owners are candidates, even those that have no task and thus no finish time.
    finish_times = dict.fromkeys(archives.uploaded_by(request.idle_owners), 0.0) if request.idle_owners else {}
    finish_times |= request.archives
    idle_since_utc = time.time() - scaled(IDLE_S)
    for name, deletion in archives.find_absent(finish_times).items():
        if deletion is None or deletion.reason != "evicted":  # An evicted archive may still be on a standby.
            del finish_times[name]
    return {name: max(finished_utc, idle_since_utc) for name, finished_utc in finish_times.items()}
