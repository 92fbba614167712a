"""Detects low space on the task disk and asks the worker to evict files.

Space means both bytes and inodes. A disk is short if it has less free space than it should, and full if it has almost
none (see DiskState). Results occupy the disk until they are uploaded. A task is starved if it fails because pending
uploads or evictable files took the space it needed.

The worker decides what to delete (daemon/worker/evictor.py). See docs/decisions/0113-retention-and-eviction.md.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import os
import time
from collections import deque
from collections.abc import Callable

from msgspec.structs import replace

from taskd.files.eviction import EXTRA_PART, DiskState
from taskd.files.left_files import NO_USAGE, DiskUsage
from taskd.util.ipc.loop import Loop
from taskd.worker.supervisor import messages as msg
from taskd.worker.supervisor.delivery import Delivery

ROOM_WAIT_S = 5.0  # How long a start, an exit or a check waits for the worker to free space.
ASK_AGAIN_S = 10.0  # while the shortage is unchanged
LOW_S_MIN = 5.0  # Results are evicted only after the disk has been low this long, since scratch space frees up quickly.
FULL_DISK_S = 2.0  # A command that fails within this time after the disk was full may have failed for that reason.
NOTABLE_PART = 0.1  # Files that take less than this fraction of a task's free space did not cause its failure.
# How much space a starved task needs is unknown. For its next attempt, the worker frees GROWTH_FACTOR times the space
# it had, but at most FREED_FRACTION_MAX of what can be deleted.
GROWTH = 2
FREED_PART_MAX = 0.75


def measure_disk(path: str | os.PathLike[str]) -> DiskState:
    """Return the size and free space of the file system containing `path`. Blocks if the disk hangs. Raises OSError."""
    disk = os.statvfs(path)
    total = DiskUsage(disk.f_blocks * disk.f_frsize, disk.f_files)
    return DiskState(os.stat(path).st_dev, total, DiskUsage(disk.f_bavail * disk.f_frsize, disk.f_favail))


class DiskRoom:
    """Tracks free space on the disk that holds the scratch directories.

    All times are monotonic. The constructor raises OSError.

    Args:
        cache_directory: Also watched, because it may be on a separate disk.
        send: Sends a message to the worker, if one is connected.
    """

    def __init__(
        self, loop: Loop, directory: str, cache_directory: str, send: Callable[[msg.RoomWanted], None]
    ) -> None:
        self.deliveries: dict[str, Delivery] = {}  # by attempt name
        self._loop = loop
        self._directory = directory
        self._cache_directory = cache_directory
        self._send = send
        self._disk = measure_disk(directory)  # the last measurement
        self._call_numbers = itertools.count()
        # Callbacks awaiting each response, by call number.
        self._open_requests: dict[int, list[Callable[[], None]]] = {}
        self._ask_again_at = 0.0
        self._free_at_last_answer = NO_USAGE
        self._removable = NO_USAGE  # from the last response
        self._short_at = -math.inf
        self._full_at = -math.inf
        self._low_since: float | None = None  # when free space fell below `pressure_bytes`; None once recovered
        self._was_low_at_request = False
        self.has_pressure = False  # The disk is low, and eviction cannot fix that.
        self._recently_freed = deque[
            tuple[float, DiskUsage]
        ]()  # (time, amount) of space recently freed by evictions and deliveries

    def measure(self) -> DiskState:
        """Measure the disk and record whether it is short, low or full. On error, reuse the last measurement."""
        with contextlib.suppress(OSError):
            self._disk = measure_disk(self._directory)
        if self._disk.is_short:
            self._short_at = time.monotonic()
        if self._disk.is_full:
            self._full_at = time.monotonic()
        if self._disk.free.size_bytes >= self._disk.recovery_bytes:
            self._low_since = None
            self.has_pressure = False
        elif self._disk.free.size_bytes < self._disk.pressure_bytes and self._low_since is None:
            self._low_since = time.monotonic()
        return self._disk

    @property
    def _is_low(self) -> bool:
        return self._low_since is not None

    # -- Requests to the worker ----------------------------------------------------------------------------------------

    @property
    def has_open_request(self) -> bool:
        return bool(self._open_requests)

    def check(self, *, has_too_many: bool = False) -> None:
        """Ask the worker to free space if necessary, unless a request is already pending.

        A request is sent immediately if the disk has become short, or significantly shorter, since the last response.
        It is repeated every REQUEST_INTERVAL_S while this disk or the cache's disk stays short, or while too many
        directories are retained.
        """
        disk = self.measure()
        if self._open_requests:
            return
        is_due = time.monotonic() >= self._ask_again_at
        if disk.is_short:
            was_short = replace(disk, free=self._free_at_last_answer).is_short
            is_news = not was_short or self._is_low != self._was_low_at_request
            if is_due or is_news or self.is_worth_asking(self._free_at_last_answer.minus(disk.free)):
                self.ask(self._need_to_recover())
            return
        self._free_at_last_answer = disk.free
        with contextlib.suppress(OSError):  # The cache may not exist yet.
            if is_due and (has_too_many or measure_disk(self._cache_directory).is_short):
                self.ask()

    def _need_to_recover(self) -> DiskUsage:
        if self._low_since is None or time.monotonic() < self._low_since + LOW_S_MIN:
            return NO_USAGE
        return DiskUsage(self._disk.recovery_bytes)

    def is_worth_asking(self, change: DiskUsage) -> bool:
        """Whether the disk is short and `change` in its usage is large enough to justify another request."""
        disk = self.measure()
        counted = change if disk.total.inodes else DiskUsage(change.size_bytes)
        return disk.is_short and counted.exceeds(disk.threshold.times(EXTRA_PART))

    def ask(self, need: DiskUsage = NO_USAGE) -> None:
        """Ask the worker to free space. `need` is the free space that a task requires.

        The request times out after EVICTION_WAIT_S, so that nothing waits forever for an absent worker.
        """
        call = next(self._call_numbers)
        self._open_requests[call] = []
        self._was_low_at_request = self._is_low
        self._send(msg.RoomWanted(call, self._disk.device, need, self._is_low))
        self._loop.call_later(ROOM_WAIT_S, lambda: self._close_request(call))

    def when_answered(self, action: Callable[[], None]) -> None:
        """Run `callback` once the latest space request completes, or immediately if none is pending."""
        if self._open_requests:
            self._open_requests[max(self._open_requests)].append(action)
        else:
            action()

    def on_eviction(self, message: msg.RemoveStored) -> None:
        """Record the space freed by the worker's eviction, if it is on this disk."""
        if message.device == self.measure().device:
            self._note_freed(DiskUsage.total(item.usage for item in message.items))

    def on_answer(self, answer: msg.RoomMade) -> None:
        self._removable = answer.removable
        disk = self.measure()
        if self._is_low and disk.free.plus(answer.removable).size_bytes < disk.recovery_bytes:
            self.has_pressure = True
        self._close_request(answer.call)

    def on_new_worker(self) -> None:
        """Complete all pending requests, because a newly connected worker will not respond to them."""
        for call in list(self._open_requests):
            self._close_request(call)
        self._ask_again_at = 0.0

    def _close_request(self, call: int) -> None:
        """Complete a request after a response or timeout, and schedule its callbacks."""
        if call in self._open_requests:
            self._free_at_last_answer = self.measure().free
            self._ask_again_at = time.monotonic() + ASK_AGAIN_S
            for action in self._open_requests.pop(call):
                self._loop.call_later(0.0, action)

    # -- Pending uploads -----------------------------------------------------------------------------------------------

    @property
    def pending_upload_usage(self) -> DiskUsage:
        """The space taken by all results that are still being uploaded."""
        return DiskUsage.total(delivery.usage for delivery in self.deliveries.values())

    def end_delivery(self, name: str, *, is_kept: bool) -> None:
        """Stop tracking an attempt's delivery. Its space counts as freed unless the directory is retained."""
        delivery = self.deliveries.pop(name, None)
        if delivery is not None and not is_kept:
            self._note_freed(delivery.usage)

    def awaited_deliveries(self, start: msg.StartProcess) -> list[Delivery]:
        """Return the deliveries that must finish before this command starts, so that it does not run out of space.

        A command that returns files waits for its owner's deliveries if the disk cannot hold another set of results of
        that size. Any command waits for the deliveries that starved its owner (see `delay_owner`) until the required
        space is free.
        """
        own = [it for it in self.deliveries.values() if it.owner == start.owner]
        if own and start.returns_files:
            disk = self.measure()
            usage = DiskUsage.total(it.usage for it in own)
            if usage.size_bytes > disk.free.size_bytes or (disk.total.inodes and usage.inodes > disk.free.inodes):
                return own
        crowding = [it for it in self.deliveries.values() if start.owner in it.crowded_owners]
        return [it for it in crowding if it.crowded_owners[start.owner].exceeds(self.measure().free)]

    def hold_back(self, owner: str, need: DiskUsage) -> None:
        """Delay the owner's next commands until `need` is free or the current deliveries have finished."""
        for delivery in self.deliveries.values():
            delivery.crowded_owners[owner] = need

    def is_about_to_be_free(self, need: DiskUsage) -> bool:
        """Whether `need` is not free now but will be once the current deliveries finish."""
        free = self.measure().free
        return need.exceeds(free) and not need.exceeds(free.plus(self.pending_upload_usage))

    # -- Failed tasks --------------------------------------------------------------------------------------------------

    def was_short(self, since: float) -> bool:
        """Whether the disk has been measured as short at any time after `since`."""
        return self.measure().is_short or self._short_at >= since

    def was_full(self, since: float) -> bool:
        """Whether the disk was full after the recent time `since`, or would be without the space freed since then."""
        disk = self.measure()
        return self._full_at >= since or disk.minimum.exceeds(disk.free.minus(self._freed_since(since)))

    def make_room_for_retry(self, owner: str, had: DiskUsage, full: DiskState, *, since: float, own: DiskUsage) -> bool:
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
        lacks_inodes = full.free.inodes * full.total.size_bytes < full.free.size_bytes * full.total.inodes

        def amount(usage: DiskUsage) -> int:
            return usage.inodes if lacks_inodes else usage.size_bytes

        def with_more(more: int) -> DiskUsage:
            return DiskUsage(inodes=had.inodes + more) if lacks_inodes else DiskUsage(had.size_bytes + more)

        notable = max(amount(full.minimum), min(amount(had) * NOTABLE_PART, amount(full.threshold)))
        if amount(self.pending_upload_usage) > notable:
            self.hold_back(owner, with_more(amount(self.pending_upload_usage)))
            return True
        evictable = amount(self._removable.plus(self._freed_since(since)).minus(own))
        if evictable <= notable:
            return False
        growth = GROWTH * max(amount(had), amount(full.threshold))
        # Other tasks may have consumed some of the space that this one had. Reclaiming it also deletes files.
        reachable = amount(self.measure().free.plus(self._removable))
        taken_by_others = max(0, amount(had) + evictable - reachable)
        more = min(growth, int(evictable * FREED_PART_MAX) - taken_by_others)
        if more > 0:
            self.ask(with_more(more))
        return True

    def _note_freed(self, usage: DiskUsage) -> None:
        """Record freed space, and drop records that are too old to explain a task failure."""
        now = time.monotonic()
        self._recently_freed.append((now, usage))
        while self._recently_freed[0][0] < now - FULL_DISK_S - 2 * ROOM_WAIT_S:
            self._recently_freed.popleft()

    def _freed_since(self, since: float) -> DiskUsage:
        return DiskUsage.total(usage for at, usage in self._recently_freed if at >= since)
