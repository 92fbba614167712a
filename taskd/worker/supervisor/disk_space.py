"""Detects low space on the task disk and asks the worker to evict files.

Space means both bytes and inodes. A disk is low on space if it has less free than it should, critical below
`pressure_bytes`, and full if it has almost none (see DiskState). Results occupy the disk until they are uploaded. A
task is starved if it fails because pending uploads or evictable files took the space it needed.

The worker decides what to delete (daemon/worker/evictor.py). See docs/decisions/0113-retention-and-eviction.md.
"""

import contextlib
import itertools
import math
import os
import time
from collections import deque
from collections.abc import Callable

from msgspec.structs import replace

from taskd.files.eviction import HEADROOM_FRACTION, DiskState
from taskd.files.leftover_files import NO_USAGE, DiskUsage
from taskd.util.ipc.loop import Loop
from taskd.worker.supervisor import messages as msg
from taskd.worker.supervisor.delivery import Delivery

EVICTION_WAIT_S = 5.0  # How long a start, an exit or a check waits for the worker to free space.
REQUEST_INTERVAL_S = 10.0  # while the shortage is unchanged
# Results are evicted only after space has been critical this long, since scratch space frees up quickly.
CRITICAL_S_MIN = 5.0
FULL_DISK_S = 2.0  # A command that fails within this time after the disk was full may have failed for that reason.
SIGNIFICANT_FRACTION = 0.1  # Files that take less than this fraction of a task's free space did not cause its failure.
# How much space a starved task needs is unknown. For its next attempt, the worker frees GROWTH_FACTOR times the space
# it had, but at most FREED_FRACTION_MAX of what can be deleted.
GROWTH_FACTOR = 2
FREED_FRACTION_MAX = 0.75


def measure_disk(path: str | os.PathLike[str]) -> DiskState:
    """Return the size and free space of the file system containing `path`. Blocks if the disk hangs. Raises OSError."""
    disk = os.statvfs(path)
    total = DiskUsage(disk.f_blocks * disk.f_frsize, disk.f_files)
    return DiskState(os.stat(path).st_dev, total, DiskUsage(disk.f_bavail * disk.f_frsize, disk.f_favail))


class DiskSpaceMonitor:
    """Tracks free space on the disk that holds the scratch directories.

    All times are monotonic. The constructor raises OSError.

    Args:
        cache_directory: Also watched, because it may be on a separate disk.
        send: Sends a message to the worker, if one is connected.
    """

    def __init__(
        self, loop: Loop, directory: str, cache_directory: str, send: Callable[[msg.FreeSpaceRequest], None]
    ) -> None:
        self.deliveries: dict[str, Delivery] = {}  # by attempt name
        self._loop = loop
        self._directory = directory
        self._cache_directory = cache_directory
        self._send = send
        self._disk = measure_disk(directory)  # the last measurement
        self._call_numbers = itertools.count()
        # Callbacks awaiting each response, by call number.
        self._pending_requests: dict[int, list[Callable[[], None]]] = {}
        self._next_request_at = 0.0
        self._free_at_last_response = NO_USAGE
        self._removable = NO_USAGE  # from the last response
        self._low_on_space_at = -math.inf
        self._full_at = -math.inf
        self._critical_since: float | None = None  # when free space fell below `pressure_bytes`; None once recovered
        self._was_critical_at_request = False
        self.has_pressure = False  # Space is critical, and eviction cannot fix that.
        self._recently_freed = deque[
            tuple[float, DiskUsage]
        ]()  # (time, amount) of space recently freed by evictions and deliveries

    def measure(self) -> DiskState:
        """Measure the free disk space, and update when the disk was last low on space, critical or full.

        The critical state has hysteresis: it starts below `pressure_bytes` and ends at `recovery_bytes`. On error, the
        last measurement is reused.
        """
        with contextlib.suppress(OSError):
            self._disk = measure_disk(self._directory)
        if self._disk.is_low_on_space:
            self._low_on_space_at = time.monotonic()
        if self._disk.is_full:
            self._full_at = time.monotonic()
        if self._disk.free.size_bytes >= self._disk.recovery_bytes:
            self._critical_since = None
            self.has_pressure = False
        elif self._disk.free.size_bytes < self._disk.pressure_bytes and self._critical_since is None:
            self._critical_since = time.monotonic()
        return self._disk

    @property
    def _is_critical(self) -> bool:
        return self._critical_since is not None

    # -- Requests to the worker ----------------------------------------------------------------------------------------

    @property
    def has_pending_request(self) -> bool:
        return bool(self._pending_requests)

    def check(self, *, has_too_many_directories: bool = False) -> None:
        """Request eviction from the worker if necessary, unless a request is already pending.

        A request is sent immediately if the disk has become low on space, or significantly lower, since the last
        response. It is repeated every REQUEST_INTERVAL_S while this disk or the cache's disk stays low on space, or
        while too many directories are retained.
        """
        disk = self.measure()
        if self._pending_requests:
            return
        is_due = time.monotonic() >= self._next_request_at
        if disk.is_low_on_space:
            was_low = replace(disk, free=self._free_at_last_response).is_low_on_space
            has_state_changed = not was_low or self._is_critical != self._was_critical_at_request
            if is_due or has_state_changed or self.should_request_space(self._free_at_last_response.minus(disk.free)):
                self.request_space(self._recovery_need())
            return
        self._free_at_last_response = disk.free
        with contextlib.suppress(OSError):  # The cache may not exist yet.
            if is_due and (has_too_many_directories or measure_disk(self._cache_directory).is_low_on_space):
                self.request_space()

    def _recovery_need(self) -> DiskUsage:
        """Return the free space to request in order to recover from a critical shortage, or NO_USAGE if there is none.

        A shortage counts only after CRITICAL_S_MIN, because recovery may evict results and scratch space frees up
        quickly.
        """
        if self._critical_since is None or time.monotonic() < self._critical_since + CRITICAL_S_MIN:
            return NO_USAGE
        return DiskUsage(self._disk.recovery_bytes)

    def should_request_space(self, change: DiskUsage) -> bool:
        """Whether the disk is low on space and `change` in its usage is large enough to justify another request."""
        disk = self.measure()
        counted = change if disk.total.inodes else DiskUsage(change.size_bytes)
        return disk.is_low_on_space and counted.exceeds(disk.threshold.times(HEADROOM_FRACTION))

    def request_space(self, need: DiskUsage = NO_USAGE) -> None:
        """Ask the worker to free space. `need` is the free space that a task requires.

        The request times out after EVICTION_WAIT_S, so that nothing waits forever for an absent worker.
        """
        call = next(self._call_numbers)
        self._pending_requests[call] = []
        self._was_critical_at_request = self._is_critical
        self._send(msg.FreeSpaceRequest(call, self._disk.device, need, self._is_critical))
        self._loop.call_later(EVICTION_WAIT_S, lambda: self._complete_request(call))

    def after_response(self, callback: Callable[[], None]) -> None:
        """Run `callback` once the latest space request completes or times out, or immediately if none is pending."""
        if self._pending_requests:
            self._pending_requests[max(self._pending_requests)].append(callback)
        else:
            callback()

    def on_eviction(self, message: msg.RemoveStored) -> None:
        """Record the space freed by the worker's eviction, if it is on this disk."""
        if message.device == self.measure().device:
            self._record_freed(DiskUsage.total(item.usage for item in message.items))

    def on_response(self, response: msg.FreeSpaceResponse) -> None:
        """Complete a space request, and flag disk pressure if further eviction cannot free enough space."""
        self._removable = response.removable
        disk = self.measure()
        if self._is_critical and disk.free.plus(response.removable).size_bytes < disk.recovery_bytes:
            self.has_pressure = True
        self._complete_request(response.call)

    def on_new_worker(self) -> None:
        """Complete all pending requests, because a newly connected worker will not respond to them."""
        for call in list(self._pending_requests):
            self._complete_request(call)
        self._next_request_at = 0.0

    def _complete_request(self, call: int) -> None:
        """Complete a space request on its response or timeout, whichever is first, and schedule its callbacks."""
        if call in self._pending_requests:
            self._free_at_last_response = self.measure().free
            self._next_request_at = time.monotonic() + REQUEST_INTERVAL_S
            for callback in self._pending_requests.pop(call):
                self._loop.call_later(0.0, callback)

    # -- Pending uploads -----------------------------------------------------------------------------------------------

    @property
    def pending_upload_usage(self) -> DiskUsage:
        """The space taken by all results that are still being uploaded."""
        return DiskUsage.total(delivery.usage for delivery in self.deliveries.values())

    def remove_delivery(self, name: str, *, is_kept: bool) -> None:
        """Stop tracking an attempt's delivery. Its space counts as freed unless the directory is retained."""
        delivery = self.deliveries.pop(name, None)
        if delivery is not None and not is_kept:
            self._record_freed(delivery.usage)

    def blocking_deliveries(self, start: msg.StartProcess) -> list[Delivery]:
        """Return the result uploads that must finish before this command starts, so that it does not run out of space.

        A command that produces result files waits for its owner's uploads if the disk cannot hold another set of
        results of that size. Any command waits for uploads that made an earlier task of its owner run out of space (see
        `delay_owner`) until the required space is free.
        """
        owner_deliveries = [delivery for delivery in self.deliveries.values() if delivery.owner == start.owner]
        if owner_deliveries and start.returns_files:
            disk = self.measure()
            usage = DiskUsage.total(delivery.usage for delivery in owner_deliveries)
            if usage.size_bytes > disk.free.size_bytes or (disk.total.inodes and usage.inodes > disk.free.inodes):
                return owner_deliveries
        starving = [delivery for delivery in self.deliveries.values() if start.owner in delivery.starved_owners]
        return [delivery for delivery in starving if delivery.starved_owners[start.owner].exceeds(self.measure().free)]

    def delay_owner(self, owner: str, need: DiskUsage) -> None:
        """Delay the owner's next commands until `need` is free or the current deliveries have finished."""
        for delivery in self.deliveries.values():
            delivery.starved_owners[owner] = need

    def is_about_to_be_free(self, need: DiskUsage) -> bool:
        """Whether `need` is not free now but will be once the current deliveries finish."""
        free = self.measure().free
        return need.exceeds(free) and not need.exceeds(free.plus(self.pending_upload_usage))

    # -- Failed tasks --------------------------------------------------------------------------------------------------

    def was_low_on_space(self, since: float) -> bool:
        """Whether the disk was low on space in any measurement after the monotonic time `since`."""
        return self.measure().is_low_on_space or self._low_on_space_at >= since

    def was_full(self, since: float) -> bool:
        """Whether the disk was full after the recent time `since`, or would be without the space freed since then."""
        disk = self.measure()
        return self._full_at >= since or disk.minimum.exceeds(disk.free.minus(self._freed_since(since)))

    def free_space_for_retry(
        self, owner: str, free_at_start: DiskUsage, disk_at_exit: DiskState, *, since: float, task_usage: DiskUsage
    ) -> bool:
        """Free space for the next attempt of a task that filled the disk. Return whether other files starved it.

        If pending uploads take a significant amount of space, the owner's commands are delayed until they finish.
        Otherwise, if evictable files do, the worker is asked to delete some. Amounts are in bytes or inodes, whichever
        was scarcer.

        Args:
            free_at_start: The free space when the task started.
            disk_at_exit: The state of the disk when the task exited.
            since: Shortly before the exit. Files deleted after this still count as having taken space.
            task_usage: The space taken by the task's directory.
        """
        are_inodes_scarcer = (
            disk_at_exit.free.inodes * disk_at_exit.total.size_bytes
            < disk_at_exit.free.size_bytes * disk_at_exit.total.inodes
        )

        def amount(usage: DiskUsage) -> int:
            return usage.inodes if are_inodes_scarcer else usage.size_bytes

        def start_space_plus(extra: int) -> DiskUsage:
            return (
                DiskUsage(inodes=free_at_start.inodes + extra)
                if are_inodes_scarcer
                else DiskUsage(free_at_start.size_bytes + extra)
            )

        significant_amount = max(
            amount(disk_at_exit.minimum),
            min(amount(free_at_start) * SIGNIFICANT_FRACTION, amount(disk_at_exit.threshold)),
        )
        if amount(self.pending_upload_usage) > significant_amount:
            self.delay_owner(owner, start_space_plus(amount(self.pending_upload_usage)))
            return True
        evictable = amount(self._removable.plus(self._freed_since(since)).minus(task_usage))
        if evictable <= significant_amount:
            return False
        growth = GROWTH_FACTOR * max(amount(free_at_start), amount(disk_at_exit.threshold))
        # Other tasks may have consumed some of the space that this one had. Reclaiming it also deletes files.
        attainable = amount(self.measure().free.plus(self._removable))
        taken_by_others = max(0, amount(free_at_start) + evictable - attainable)
        extra = min(growth, int(evictable * FREED_FRACTION_MAX) - taken_by_others)
        if extra > 0:
            self.request_space(start_space_plus(extra))
        return True

    def _record_freed(self, usage: DiskUsage) -> None:
        """Record space freed by an eviction or upload, and drop records too old to explain a task failure."""
        now = time.monotonic()
        self._recently_freed.append((now, usage))
        while self._recently_freed[0][0] < now - FULL_DISK_S - 2 * EVICTION_WAIT_S:
            self._recently_freed.popleft()

    def _freed_since(self, since: float) -> DiskUsage:
        return DiskUsage.total(usage for at, usage in self._recently_freed if at >= since)
