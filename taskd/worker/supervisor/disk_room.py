"""Notices that the disk of the tasks is running out of space, and asks the worker to free some.

*Room* is free bytes and free inodes. A disk is *short* if it has less room than should stay free, and *full* if it has
almost none (see DiskState). Results *travel* while they are being uploaded, and still occupy the disk until then. A
task is *crowded out* if it fails for lack of room that pending uploads or evictable files have taken.

The worker decides what is deleted (daemon/worker/evictor.py). See docs/decisions/0113-retention-and-eviction.md.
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

ROOM_WAIT_S = 5.0  # The longest that a start, an end or a check waits for the worker to make room.
ASK_AGAIN_S = 10.0  # while a disk stays as short as it was
LOW_S_MIN = 5.0  # No result is evicted for a disk that has been low for less time: scratch space is soon free again.
FULL_DISK_S = 2.0  # A command that fails within this time after the disk was full may have failed for that reason.
NOTABLE_PART = 0.1  # Files that take a smaller part of the room that a task had are not the cause of its failure.
# Nobody knows how much room a crowded task needs. For its next attempt, the worker frees GROWTH times the room that it
# had, but at most FREED_PART_MAX of what can be deleted.
GROWTH = 2
FREED_PART_MAX = 0.75


def measure_disk(path: str | os.PathLike[str]) -> DiskState:
    """The size and the free room of the file system of a path. Blocks while the disk hangs. Raises OSError."""
    disk = os.statvfs(path)
    total = DiskUsage(disk.f_blocks * disk.f_frsize, disk.f_files)
    return DiskState(os.stat(path).st_dev, total, DiskUsage(disk.f_bavail * disk.f_frsize, disk.f_favail))


class DiskRoom:
    """The room on the disk of the private directories. All times are monotonic. The constructor raises OSError.

    Args:
        cache_directory: It is watched too, because it may have a disk of its own.
        send: Sends a message to the worker, if one is connected.
    """

    def __init__(
        self, loop: Loop, directory: str, cache_directory: str, send: Callable[[msg.RoomWanted], None]
    ) -> None:
        self.deliveries: dict[str, Delivery] = {}  # by the name of the attempt
        self._loop = loop
        self._directory = directory
        self._cache_directory = cache_directory
        self._send = send
        self._disk = measure_disk(directory)  # the last measurement
        self._call_numbers = itertools.count()
        self._open_requests: dict[int, list[Callable[[], None]]] = {}  # what waits for each answer, by call
        self._ask_again_at = 0.0
        self._free_at_last_answer = NO_USAGE  # the free room at the last answer
        self._removable = NO_USAGE  # from the last answer
        self._short_at = -math.inf
        self._full_at = -math.inf
        self._low_since: float | None = None  # since when the disk is below `pressure_bytes`, until it has recovered
        self._was_low_at_request = False
        self.has_pressure = False  # The disk is low, and eviction cannot change that.
        self._recently_freed = deque[
            tuple[float, DiskUsage]
        ]()  # when evictions and deliveries have recently freed how much

    def measure(self) -> DiskState:
        """Measure the disk, and note if it is short, low or full. After an error, the last measurement is used."""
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

    # -- Asking the worker ---------------------------------------------------------------------------------------------

    @property
    def has_open_request(self) -> bool:
        """Whether a request for room is still waiting for the worker's answer."""
        return bool(self._open_requests)

    def check(self, *, has_too_many: bool = False) -> None:
        """Ask the worker for room if necessary, unless an earlier request is still open.

        The worker is asked at once if the disk has become short, or noticeably shorter, since its last answer. It is
        asked every ASK_AGAIN_S while this disk or that of the cache stays short, or while too many directories are kept
        (`has_too_many`).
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
        """Whether the disk is short, and `change` in its usage is large enough to ask the worker for room again."""
        disk = self.measure()
        counted = change if disk.total.inodes else DiskUsage(change.size_bytes)
        return disk.is_short and counted.exceeds(disk.threshold.times(EXTRA_PART))

    def ask(self, need: DiskUsage = NO_USAGE) -> None:
        """Ask the worker to free room. `need` is how much must be free for a task.

        The request counts as answered after ROOM_WAIT_S, so that nothing waits for ever for an absent worker.
        """
        call = next(self._call_numbers)
        self._open_requests[call] = []
        self._was_low_at_request = self._is_low
        self._send(msg.RoomWanted(call, self._disk.device, need, self._is_low))
        self._loop.call_later(ROOM_WAIT_S, lambda: self._close_request(call))

    def when_answered(self, action: Callable[[], None]) -> None:
        """Call `action` when the worker has answered the latest request for room, or at once if none is open."""
        if self._open_requests:
            self._open_requests[max(self._open_requests)].append(action)
        else:
            action()

    def on_eviction(self, message: msg.RemoveStored) -> None:
        """Record the room that the worker's eviction frees, if it is on this disk."""
        if message.device == self.measure().device:
            self._note_freed(DiskUsage.total(item.usage for item in message.items))

    def on_answer(self, answer: msg.RoomMade) -> None:
        self._removable = answer.removable
        disk = self.measure()
        if self._is_low and disk.free.plus(answer.removable).size_bytes < disk.recovery_bytes:
            self.has_pressure = True
        self._close_request(answer.call)

    def on_new_worker(self) -> None:
        """Stop waiting for open requests, because a newly connected worker will not answer them."""
        for call in list(self._open_requests):
            self._close_request(call)
        self._ask_again_at = 0.0

    def _close_request(self, call: int) -> None:
        """Close a request that was answered or has timed out, and schedule the actions that wait for it."""
        if call in self._open_requests:
            self._free_at_last_answer = self.measure().free
            self._ask_again_at = time.monotonic() + ASK_AGAIN_S
            for action in self._open_requests.pop(call):
                self._loop.call_later(0.0, action)

    # -- Results that still travel -------------------------------------------------------------------------------------

    @property
    def pending_upload_usage(self) -> DiskUsage:
        """The room taken by all results that are still being uploaded."""
        return DiskUsage.total(delivery.usage for delivery in self.deliveries.values())

    def end_delivery(self, name: str, *, is_kept: bool) -> None:
        """Forget the delivery of an attempt. Its room counts as freed, unless the attempt's directory is kept."""
        delivery = self.deliveries.pop(name, None)
        if delivery is not None and not is_kept:
            self._note_freed(delivery.usage)

    def awaited_deliveries(self, start: msg.StartProcess) -> list[Delivery]:
        """The deliveries that must end before this command starts, so that it does not run out of room.

        A command that returns files waits for its owner's deliveries if the disk cannot hold results of that size a
        second time. Any command waits for the deliveries that have crowded its owner out (see `hold_back`), as long as
        the room that was needed is not free.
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
        """Delay the owner's next commands until the room `need` is free, or the current deliveries have ended."""
        for delivery in self.deliveries.values():
            delivery.crowded_owners[owner] = need

    def is_about_to_be_free(self, need: DiskUsage) -> bool:
        """Whether the room `need` is not free now, but will be once the current deliveries have ended."""
        free = self.measure().free
        return need.exceeds(free) and not need.exceeds(free.plus(self.pending_upload_usage))

    # -- Tasks that have failed ----------------------------------------------------------------------------------------

    def was_short(self, since: float) -> bool:
        """Whether a measurement after this time has found the disk short."""
        return self.measure().is_short or self._short_at >= since

    def was_full(self, since: float) -> bool:
        """Whether the disk was full after a recent time, or would be full without the room that was freed since."""
        disk = self.measure()
        return self._full_at >= since or disk.minimum.exceeds(disk.free.minus(self._freed_since(since)))

    def make_room_for_retry(self, owner: str, had: DiskUsage, full: DiskState, *, since: float, own: DiskUsage) -> bool:
        """Make more room for the next attempt of a task that ran out of it. Returns whether the task was crowded out.

        If pending uploads take a notable amount of room, the owner's commands are held back for them. Otherwise, if
        evictable files do, the worker is asked to delete some. Amounts are bytes or inodes, whichever was scarcer.

        Args:
            had: The free room when the task started.
            full: The disk when the task ended.
            since: A moment before that end. Files that were deleted later still count as having taken the room.
            own: The room that the task's own directory takes.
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
        # Other tasks may have filled a part of the room that this one had. Winning it back deletes files too.
        reachable = amount(self.measure().free.plus(self._removable))
        taken_by_others = max(0, amount(had) + evictable - reachable)
        more = min(growth, int(evictable * FREED_PART_MAX) - taken_by_others)
        if more > 0:
            self.ask(with_more(more))
        return True

    def _note_freed(self, usage: DiskUsage) -> None:
        """Record that room was just freed, and drop the records that are too old to explain the failure of a task."""
        now = time.monotonic()
        self._recently_freed.append((now, usage))
        while self._recently_freed[0][0] < now - FULL_DISK_S - 2 * ROOM_WAIT_S:
            self._recently_freed.popleft()

    def _freed_since(self, since: float) -> DiskUsage:
        return DiskUsage.total(usage for at, usage in self._recently_freed if at >= since)
