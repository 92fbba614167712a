"""Notices that the disk of the tasks is short, and asks the worker for room.

The worker decides what is deleted (daemon/worker/evictor.py). See docs/decisions/0133-one-order-for-a-workers-disk.md.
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
from taskd.ipc.loop import Loop
from taskd.supervisor import messages as msg
from taskd.supervisor.delivery import Delivery

ROOM_WAIT_S = 5.0  # The longest that a start, an end or a check waits for the worker to make room.
ASK_AGAIN_S = 10.0  # while a disk stays as short as it was
FULL_DISK_S = 2.0  # A command that fails within this time after the disk was full may have failed for that reason.
NOTABLE_PART = 0.1  # Files that take a smaller part of the room that a task had are not the cause of its failure.
# Nobody knows how much room a crowded task needs. For its next attempt, the worker frees GROWTH times the room that it
# had, but at most FREED_PART_MAX of what can be deleted.
GROWTH = 2
FREED_PART_MAX = 0.75


def measure_disk(path: str | os.PathLike[str]) -> DiskState:
    """The file system of a path. Blocks while the disk hangs. Raises OSError."""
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
        self._calls = itertools.count()
        self._waiting: dict[int, list[Callable[[], None]]] = {}  # what waits for each answer, by call
        self._ask_again_at = 0.0
        self._answered_free = NO_USAGE  # the free room at the last answer
        self._removable = NO_USAGE  # from the last answer
        self._short_at = -math.inf
        self._full_at = -math.inf
        self._freed = deque[tuple[float, DiskUsage]]()  # when evictions and deliveries have recently freed how much

    def measure(self) -> DiskState:
        """The disk now, or when it last answered."""
        with contextlib.suppress(OSError):
            self._disk = measure_disk(self._directory)
        if self._disk.is_short:
            self._short_at = time.monotonic()
        if self._disk.is_full:
            self._full_at = time.monotonic()
        return self._disk

    # -- Asking the worker ---------------------------------------------------------------------------------------------

    @property
    def is_being_made(self) -> bool:
        return bool(self._waiting)

    def check(self, *, has_too_many: bool = False) -> None:
        """Ask for room if the disk has become shorter, and from time to time while any bound is exceeded."""
        disk = self.measure()
        if self._waiting:
            return
        is_due = time.monotonic() >= self._ask_again_at
        if disk.is_short:
            was_short = replace(disk, free=self._answered_free).is_short
            if is_due or not was_short or self.is_worth_asking(self._answered_free.minus(disk.free)):
                self.ask()
            return
        self._answered_free = disk.free
        with contextlib.suppress(OSError):  # The cache may not exist yet.
            if is_due and (has_too_many or measure_disk(self._cache_directory).is_short):
                self.ask()

    def is_worth_asking(self, change: DiskUsage) -> bool:
        """Whether the disk is short, and the worker may decide differently after a change of this size."""
        disk = self.measure()
        counted = change if disk.total.inodes else DiskUsage(change.size_bytes)
        return disk.is_short and counted.exceeds(disk.threshold.times(EXTRA_PART))

    def ask(self, need: DiskUsage = NO_USAGE) -> None:
        """`need` is the free room that a task needs."""
        call = next(self._calls)
        self._waiting[call] = []
        self._send(msg.RoomWanted(call, self._disk.device, need))
        self._loop.call_later(ROOM_WAIT_S, lambda: self._end_wait(call))

    def when_made(self, action: Callable[[], None]) -> None:
        """Act when the worker has answered what was asked so far. Usually that is at once."""
        if self._waiting:
            self._waiting[max(self._waiting)].append(action)
        else:
            action()

    def on_eviction(self, message: msg.RemoveStored) -> None:
        if message.device == self.measure().device:
            self._note_freed(DiskUsage.total(item.usage for item in message.items))

    def on_made(self, answer: msg.RoomMade) -> None:
        self._removable = answer.removable
        self._end_wait(answer.call)

    def on_new_worker(self) -> None:
        """Earlier requests will not be answered."""
        for call in list(self._waiting):
            self._end_wait(call)
        self._ask_again_at = 0.0

    def _end_wait(self, call: int) -> None:
        if call in self._waiting:
            self._answered_free = self.measure().free
            self._ask_again_at = time.monotonic() + ASK_AGAIN_S
            for action in self._waiting.pop(call):
                self._loop.call_later(0.0, action)

    # -- Results that still travel -------------------------------------------------------------------------------------

    @property
    def travelling(self) -> DiskUsage:
        return DiskUsage.total(delivery.usage for delivery in self.deliveries.values())

    def end_delivery(self, name: str, *, is_kept: bool) -> None:
        delivery = self.deliveries.pop(name, None)
        if delivery is not None and not is_kept:
            self._note_freed(delivery.usage)

    def awaited_deliveries(self, start: msg.StartProcess) -> list[Delivery]:
        """The deliveries that have to end before a command starts.

        These are its owner's results if there is no room for as much again, and those that have crowded its owner
        out, while that room is still lacking.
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
        """Let an owner's commands wait until so much room is free, or the present deliveries have ended."""
        for delivery in self.deliveries.values():
            delivery.crowded_owners[owner] = need

    def is_about_to_be_free(self, need: DiskUsage) -> bool:
        """Whether so much room is lacking only because of results that still travel."""
        free = self.measure().free
        return need.exceeds(free) and not need.exceeds(free.plus(self.travelling))

    # -- Tasks that have failed ----------------------------------------------------------------------------------------

    def was_short(self, since: float) -> bool:
        """Whether a measurement after this time has found the disk short."""
        return self.measure().is_short or self._short_at >= since

    def was_full(self, since: float) -> bool:
        """Whether the disk was full after a recent time, or would be full without the room that was freed since."""
        disk = self.measure()
        return self._full_at >= since or disk.minimum.exceeds(disk.free.minus(self._freed_since(since)))

    def clear_the_way(self, owner: str, had: DiskUsage, full: DiskState, *, since: float, own: DiskUsage) -> bool:
        """Whether taskd's own files were in the way of a task that ran out of room.

        If so, its next attempt waits for the results that travel. Without those, the worker is asked for more room.

        Args:
            had: The free room when the task started.
            full: The disk when the task ended.
            since: A moment before that. What was freed afterwards was still in the way.
            own: What the task has left.
        """
        lacks_inodes = full.free.inodes * full.total.size_bytes < full.free.size_bytes * full.total.inodes

        def amount(usage: DiskUsage) -> int:
            return usage.inodes if lacks_inodes else usage.size_bytes

        def with_more(more: int) -> DiskUsage:
            return DiskUsage(inodes=had.inodes + more) if lacks_inodes else DiskUsage(had.size_bytes + more)

        notable = max(amount(full.minimum), min(amount(had) * NOTABLE_PART, amount(full.threshold)))
        if amount(self.travelling) > notable:
            self.hold_back(owner, with_more(amount(self.travelling)))
            return True
        stored = amount(self._removable.plus(self._freed_since(since)).minus(own))
        if stored > notable:
            growth = GROWTH * max(amount(had), amount(full.threshold))
            self.ask(with_more(min(growth, int(stored * FREED_PART_MAX))))
            return True
        return False

    def _note_freed(self, usage: DiskUsage) -> None:
        now = time.monotonic()
        self._freed.append((now, usage))
        while self._freed[0][0] < now - FULL_DISK_S - 2 * ROOM_WAIT_S:
            self._freed.popleft()

    def _freed_since(self, since: float) -> DiskUsage:
        return DiskUsage.total(usage for at, usage in self._freed if at >= since)
