"""Keeps a worker's disks from filling up: lists everything stored and deletes what files/eviction.py selects.

The daemon owns the archives and the output. The supervisor owns the directories and the cache of data and environments,
which it lists and removes on request. See docs/decisions/0113-retention-and-eviction.md.

Free space includes inodes. Files in transit are results and snapshots being uploaded, whose space will soon be freed.
"""

import asyncio
import contextlib
import os
import time
from collections import Counter
from collections.abc import Callable, Container, Mapping, Sequence

from taskd.core.tasks.history import HISTORY_S
from taskd.core.tasks.spec import TaskSpec
from taskd.daemon.files import Files
from taskd.daemon.logs import log
from taskd.daemon.worker.task_archives import TaskArchives
from taskd.files.eviction import DiskState, Rank, StoredItem, reclaimable_usage, select_evictions, select_surplus
from taskd.files.leftover_files import NO_USAGE, DiskUsage
from taskd.fileserver.blob_store import EvictableArchive
from taskd.protocol.messages import AttemptKey
from taskd.util.formats.sizes import format_size
from taskd.worker.runner.output.retention import OutputRetention
from taskd.worker.runner.supervisor_client import SupervisorClient
from taskd.worker.supervisor.disk_space import measure_disk
from taskd.worker.supervisor.messages import LISTING_S_MAX, DiskContent, FreeSpaceRequest, FreeSpaceResponse, TaskNeeds
from taskd.worker.supervisor.shim.task_setup import needed_keys

CHECK_S = 5.0  # For the daemon's disks. The supervisor watches its own.
DOWNLOAD_CHECK_S = 1.0  # While a download waits for uploads to free space.
STAYS_FULL_S = 10.0  # By then, a task that filled the disk has usually failed and its TMPDIR is gone.
SCHEDULER_MARGIN = 1.25  # Multiplies the free space below which a scheduler on this node rejects tasks.

GetAssigned = Callable[[], Mapping[AttemptKey, TaskSpec]]


class Evictor:
    """Deletes a worker's stored files when their space is needed or they exceed a limit."""

    def __init__(
        self,
        files: Files,
        archives: TaskArchives,
        output: OutputRetention,
        supervisor: SupervisorClient,
        output_bytes_max: int,
    ) -> None:
        self._files = files
        self._store = files.access.store
        self._evictable_archives: dict[str, EvictableArchive] = {}  # by name, as of `_evictable_version`
        self._evictable_version: tuple[int, ...] = ()
        self._archives = archives
        self._output = output
        self._supervisor = supervisor
        self._output_bytes_max = output_bytes_max
        self._requests: list[FreeSpaceRequest] = []
        self._archive_requests: dict[DiskUsage, asyncio.Event] = {}  # by required free space
        self._in_transit = NO_USAGE  # on the archive disk, as of the last listing: see DiskContent
        self._evictable = NO_USAGE  # on the same disk and as of the same listing, without the archives
        self._full_since: dict[int, float] = {}  # by device; monotonic
        self.has_work = asyncio.Event()

    def on_space_requested(self, request: FreeSpaceRequest) -> None:
        """Queue the supervisor's request for free space, and request a pass."""
        self._requests.append(request)
        self.has_work.set()

    def on_output_kept(self) -> None:
        """Request a pass if the output that was just stored brings the total over its limit."""
        if self._output.is_over_limit(self._output_bytes_max):
            self.has_work.set()

    async def reclaim_for_store(self, free_bytes: int) -> int:
        """Evict until the file store's disk has `free_bytes` free, if possible.

        Returns how many more bytes could be evicted there, excluding the store's own archives.
        """
        await self._request_archive_space(free_bytes)
        return self._evictable.size_bytes

    async def reclaim_for_download(self, free_bytes: int) -> None:
        """Evict until the archive disk has `free_bytes` free, if possible. Raises OSError.

        Also waits for running uploads of results and snapshots, if they would free the remainder.
        """
        while True:
            await self._request_archive_space(free_bytes)
            disk, _ = await asyncio.to_thread(self._measure_disks)
            if not 0 < free_bytes - disk.free.size_bytes <= self._in_transit.size_bytes:
                return
            await asyncio.sleep(DOWNLOAD_CHECK_S)

    async def _request_archive_space(self, free_bytes: int) -> None:
        """Request `free_bytes` on the archive disk, and wait until a pass has tried to free them."""
        self.has_work.set()
        await self._archive_requests.setdefault(DiskUsage(free_bytes), asyncio.Event()).wait()

    async def run_once(self, assigned: GetAssigned) -> None:
        """Check the disks, evict as needed, and reply to the requests for space.

        `assigned` returns the attempts that are running or queued on this worker.
        """
        requests = self._requests
        self._requests = []
        archive_requests = self._archive_requests
        self._archive_requests = {}
        try:
            await self._evict_if_needed(assigned, requests, list(archive_requests))
        except OSError as error:
            log("error", "cannot evict stored task files", reason=str(error))
        for is_done in archive_requests.values():
            is_done.set()

    async def _evict_if_needed(
        self, assigned: GetAssigned, requests: list[FreeSpaceRequest], archive_needs: list[DiskUsage]
    ) -> None:
        """Evict if a disk is low on space, space was requested, or there is too much output. Raises OSError.

        `requests` come from the supervisor, which gets its replies here. `archive_needs` lists the amounts of free
        space required on the archive disk.
        """
        await asyncio.to_thread(self._output.save_index)
        archives_disk, output_disk = await asyncio.to_thread(self._measure_disks)
        is_requested = bool(requests or archive_needs)
        if not self._files.access.is_cache:
            scheduler_need = DiskUsage(self._files.server.config.scheduler.free_disk_min_bytes).times(SCHEDULER_MARGIN)
            archive_needs = [*archive_needs, scheduler_need]
        is_low = archives_disk.is_low_on_space or output_disk.is_low_on_space or bool(self._full_since)
        is_needed = is_requested or any(need.exceeds(archives_disk.free) for need in archive_needs)
        if not (is_low or is_needed or self._output.is_over_limit(self._output_bytes_max)):
            return

        def needs_on(content: DiskContent) -> list[DiskUsage]:
            """Return the space requests that apply to this disk."""
            needs = [request.need for request in requests if request.device == content.disk.device]
            if content.disk.device == archives_disk.device:
                needs += self._archive_needs(archive_needs, content)
            return needs

        remaining = await self._reclaim_space(assigned, needs_on)
        on_archives_disk = remaining.get(archives_disk.device, DiskContent(archives_disk, []))
        self._in_transit = on_archives_disk.in_transit
        self._evictable = reclaimable_usage(
            (item for item in on_archives_disk.items if item.kind != "archive"), Rank.RESULT
        )
        for request in requests:
            removable = (
                reclaimable_usage(remaining[request.device].items, Rank.RESULT)
                if request.device in remaining
                else NO_USAGE
            )
            self._supervisor.send_space_response(FreeSpaceResponse(request.call, removable))

    def _archive_needs(self, requested: Sequence[DiskUsage], content: DiskContent) -> list[DiskUsage]:
        """Convert the free space requested for archives into eviction targets.

        Eviction assumes that running uploads will free their space. They do not if they go to a scheduler's store on
        this disk, so their size is then added to each unmet request.
        """
        if self._files.access.is_cache:
            return list(requested)
        # Files in transit free no space for the store, because they are being uploaded to it.
        in_transit = DiskUsage(content.in_transit.size_bytes)
        return [free.plus(in_transit) for free in requested if free.exceeds(content.disk.free)]

    async def _reclaim_space(
        self, assigned: GetAssigned, needs_on: Callable[[DiskContent], list[DiskUsage]]
    ) -> dict[int, DiskContent]:
        """Evict until nothing more is needed or possible, and return what remains, by device. Raises OSError.

        `needs_on` returns the amounts of free space required on a disk.
        """
        tried: set[str] = set()  # A directory that cannot be removed must not block the others.
        while True:
            disks, is_complete = await self._list_items(assigned, tried)
            count_before = len(tried)
            for device, content in disks.items():
                chosen, reason = self._choose_victims(content, needs_on(content), is_complete=is_complete)
                if chosen:
                    await self._remove(device, chosen, reason)
                    tried.update(item.name for item in chosen)
            if len(tried) == count_before:
                return disks

    def _choose_victims(
        self, content: DiskContent, needs: Sequence[DiskUsage], *, is_complete: bool
    ) -> tuple[list[StoredItem], str]:
        """Select the items to delete next from one disk, with a reason for the log.

        Items over a size or count limit go first. Unless the listing `is_complete`, only caches are evicted for
        `needs`.
        """
        items = content.items
        if victims := select_surplus([item for item in items if item.kind == "output"], self._output_bytes_max):
            return victims, "the worker has too much output"
        if victims := select_surplus([item for item in items if item.kind == "directory"]):
            return victims, "the worker has too many directories"
        if not is_complete:  # The supervisor may have caches, which must be evicted before any output.
            items = [item for item in items if item.rank is Rank.CACHE]
        if self._stays_full(content.disk):
            needs = [*needs, content.disk.minimum]
        return select_evictions(items, content.disk, needs, content.in_transit), "their space is needed"

    def _stays_full(self, disk: DiskState) -> bool:
        """Track how long a disk has been full, and return whether that is at least STAYS_FULL_S."""
        if not disk.is_full:
            self._full_since.pop(disk.device, None)
            return False
        now = time.monotonic()
        return now - self._full_since.setdefault(disk.device, now) >= STAYS_FULL_S

    async def _remove(self, device: int, items: list[StoredItem], reason: str) -> None:
        """Delete evicted items: directories and caches through the supervisor, output and archives directly."""
        self._supervisor.remove_stored(device, items)
        await asyncio.to_thread(self._output.remove, [item.name for item in items if item.kind == "output"])
        if archives := [item.name for item in items if item.kind == "archive"]:
            await asyncio.to_thread(self._remove_archives, archives)
        for kind, count in Counter(item.kind for item in items).items():
            size = format_size(sum(item.usage.size_bytes for item in items if item.kind == kind))
            log("info", "evicted stored files", kind=kind, count=count, size=size, reason=reason)

    def _remove_archives(self, names: list[str]) -> None:
        """Delete archives from the worker's cache, or evict them from a scheduler's store. Blocking. Raises OSError."""
        if self._files.access.is_cache:
            self._files.deletion.remove_cached(names)
        else:
            for name in names:
                self._store.evict(self._evictable_archives[name])

    # -- Listing -------------------------------------------------------------------------------------------------------

    async def _list_items(self, assigned: GetAssigned, excluded: Container[str]) -> tuple[dict[int, DiskContent], bool]:
        """Return the stored items not named in `excluded`, by device, and whether the listing is complete.

        The supervisor's items are missing if it does not respond in time. Raises OSError.
        """
        supervisor_disks: list[DiskContent] = []
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LISTING_S_MAX):
                needs = {_required_storage(key, spec) for key, spec in assigned().items()}
                supervisor_disks = await self._supervisor.list_stored(list(needs))
        in_use = {
            name for spec in assigned().values() if spec.files is not None for name in spec.files.required_archives
        }
        daemon_disks = await asyncio.to_thread(self._list_daemon_items, in_use | self._archives.in_use())
        disks: dict[int, DiskContent] = {}
        for content in (*supervisor_disks, *daemon_disks):  # Only the supervisor knows what is in transit.
            merged = disks.setdefault(content.disk.device, DiskContent(content.disk, [], content.in_transit))
            merged.items.extend(item for item in content.items if item.name not in excluded)
        return disks, bool(supervisor_disks)

    def _list_daemon_items(self, archives_in_use: Container[str]) -> list[DiskContent]:
        """List the eviction candidates that the daemon stores: archives and output. Blocking. Raises OSError."""
        archives = (
            self._cached_archives(archives_in_use) if self._files.access.is_cache else self._list_evictable_archives()
        )
        archives_disk, output_disk = self._measure_disks()
        return [DiskContent(archives_disk, archives), DiskContent(output_disk, self._output.scan_items())]

    def _cached_archives(self, in_use: Container[str]) -> list[StoredItem]:
        return [
            StoredItem("archive", name, Rank.CACHE, DiskUsage(size_bytes, 1), used_utc, name in in_use)
            for name, used_utc, size_bytes in self._store.all()
        ]

    def _list_evictable_archives(self) -> list[StoredItem]:
        """List the evictable results and snapshots in the file store, for a node that is also a scheduler."""
        if (version := self._store.evictable_version()) != self._evictable_version:
            self._evictable_archives = {archive.name: archive for archive in self._store.list_evictable()}
            self._evictable_version = version
        items = []
        for name, kind, owner, finished_utc, size_bytes in self._evictable_archives.values():
            # Snapshots are backdated so that they are evicted before results.
            used_utc = finished_utc if kind == "results" else finished_utc - HISTORY_S
            items.append(StoredItem("archive", name, Rank.RESULT, DiskUsage(size_bytes, 1), used_utc, owner=owner))
        return items

    def _measure_disks(self) -> list[DiskState]:
        """Measure the archive disk and the output disk. Blocking. Raises OSError."""
        directories = (self._files.server.directory, self._output.directory)
        return [measure_disk(path if os.path.exists(path) else path.parent) for path in directories]


def _required_storage(key: AttemptKey, spec: TaskSpec) -> TaskNeeds:
    """Return the kept directory and cached data that an assigned attempt will use, to protect them from eviction."""
    files = spec.files
    directory = ""
    if spec.exec_of is not None:
        directory = spec.exec_of.fence
    elif files is not None and files.resume:
        # A task and its retries share a directory, which is named after the first of them.
        directory = (files.inherited.chain if files.inherited is not None else key.task_id).hex()
    cached = needed_keys(files.data_parts, files.project) if files is not None else ()
    return TaskNeeds(spec.owner, spec.origin, directory, cached)
