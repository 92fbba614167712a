"""The directories of commands, from their start until they are removed, which may be days after their end.

A directory is made where it stays, so it survives whatever ends its command, a power cut included. The supervisor never
opens a file in one: shims and helpers read, measure and empty it, as its user. See
docs/decisions/0113-a-directory-outlives-its-command.md.
"""

from __future__ import annotations

import contextlib
import hashlib
import math
import os
import stat
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path

import msgspec
from msgspec import Struct

from taskd.files.directory_query import DirectoryId, DirectoryState, LastUse
from taskd.files.left_files import WORK, DiskUsage, KnownFiles, survey
from taskd.supervisor.children import ChildProcesses
from taskd.supervisor.eviction import KeptDirectory, evict, protected_states
from taskd.supervisor.holders import Holders
from taskd.supervisor.machine_check import check_space
from taskd.supervisor.users import TaskIdentity
from taskd.supervisor.workdirs import PRIVATE_NAME, Workdirs, become_owner

FREE_PART = 0.1  # of the disk and of its inodes
COUNT_MAX = 10_000
# Above a bound, this part of the bound is freed in addition. Otherwise each short task would start a removal.
EXTRA_PART = 0.01
MEASURE_S_MAX = 60.0
MEASURED_AT_ONCE = 1000  # The answer of a helper has to fit into a pipe.
FULL_DISK_S = 2.0  # A command that fails within this time after the disk was full may have failed for that reason.
SAVE_S = 600.0  # If only the ages have changed, the index is written at this interval.
_UNMEASURED = DiskUsage(0, 1)


class _Index(Struct):
    """What is known about the directories. If this is lost, they are measured again and kept for longer."""

    clock_s: float = 0.0  # for how long supervisors have run. A machine's own clock can be wrong.
    kept: dict[str, KeptDirectory] = {}


def name_of(directory: DirectoryId) -> str:
    """The name on the disk: a digest of owner and origin, and one of the attempt. Sockets need short paths.

    With `resume`, the chain of retries takes the place of the attempt.
    """
    parts = ((directory.owner, directory.origin), directory.fence)
    return "-".join(hashlib.sha256(msgspec.msgpack.encode(part)).hexdigest()[:16] for part in parts)


def _owner_in(name: str) -> str:
    return name.partition("-")[0]


class PrivateDirectories:
    """The directories in `path`, by `name_of`. The constructor raises OSError.

    Args:
        spooled_bytes: Measures what copies take of the disk for a moment. Nothing is evicted for those.
    """

    def __init__(
        self, children: ChildProcesses, workdirs: Workdirs, path: str, spooled_bytes: Callable[[], int] = int
    ) -> None:
        self.holders = Holders(f"{path}.holders")
        self._spooled_bytes = spooled_bytes
        self._children = children
        self._workdirs = workdirs
        self._path = path
        self._index_path = Path(f"{path}.index")
        self._kept: dict[str, KeptDirectory] = {}  # all in which a command has started
        self._in_use = Counter[str]()  # how many processes use each directory
        self._unmeasured: set[str] = set()
        self._unwanted: set[str] = set()
        self._is_measuring = False
        self._leaving: dict[str, DiskUsage] = {}  # by path: directories whose space is not free yet
        self._crowded_at = -math.inf  # monotonic: when kept directories were last found on a full disk
        self._evicted: list[tuple[float, int]] = []  # the monotonic time and the bytes of recent evictions
        self._save_at = math.inf  # monotonic
        index = self._read_index()
        self._clock_offset_s = index.clock_s - time.monotonic()
        for name in filter(PRIVATE_NAME.fullmatch, os.listdir(path)):
            if name in index.kept:
                self._kept[name] = index.kept[name]
                self._save_at = 0.0
            else:  # It has probably lost its supervisor, and may hold the work of days.
                self.keep(name, None, math.inf, is_only_state=name in self.holders)

    def find(self, directory: DirectoryId) -> str:
        """The name of the directory that an attempt has now."""
        return self.holders.directory_of(name_of(directory))

    def last_use(self, name: str) -> LastUse | None:
        """See UseQuery."""
        return self.holders.last_use(name) if name in self.holders and self.state(name) != "gone" else None

    def is_in_use(self, name: str) -> bool:
        return name in self._in_use

    def is_only_state(self, name: str) -> bool:
        """See KeptDirectory."""
        return name in self._kept and self._kept[name].is_only_state

    def state(self, name: str) -> DirectoryState:
        """A directory counts as gone until its command has started."""
        if name not in self._kept or not os.path.lexists(self._path_of(name)):
            return "gone"
        if name in self.holders and not self._has_work(name):
            return "gone"
        return "in_use" if name in self._in_use else "kept"

    def _has_work(self, name: str) -> bool:
        """False if a later attempt on another worker of this machine has taken the path: see FormerPaths."""
        with contextlib.suppress(OSError):
            return stat.S_ISDIR(os.lstat(f"{self._path_of(name)}/{WORK}").st_mode)
        return False

    # -- For processes -------------------------------------------------------------------------------------------------

    def make(self, name: str, user: TaskIdentity) -> None:
        """Make an empty directory that only this user can enter. Raises OSError."""
        # Attempts with `resume` share a name. And a worker that has lost its journal can get the same attempt again.
        if name in self._kept or name in self._unwanted or os.path.lexists(self._path_of(name)):
            self.remove(name)
        spare = next((other for other in self._unwanted if _owner_in(other) == _owner_in(name)), None)
        if spare is not None and self._is_as_new(spare, user):
            os.rename(self._path_of(spare), self._path_of(name))  # That costs a tenth of removing and making one.
            self._unwanted.remove(spare)
            return
        os.mkdir(self._path_of(name), 0o700)
        os.chown(self._path_of(name), user.uid, user.gid)

    def belongs_to(self, name: str, user: TaskIdentity) -> bool:
        """False if the settings have changed since. Another user would follow the links in there with other rights."""
        with contextlib.suppress(OSError):
            return os.lstat(self._path_of(name)).st_uid == user.uid
        return False

    def _is_as_new(self, name: str, user: TaskIdentity) -> bool:
        with contextlib.suppress(OSError), os.scandir(self._path_of(name)) as entries:
            status = os.lstat(self._path_of(name))
            return (status.st_uid, stat.S_IMODE(status.st_mode)) == (user.uid, 0o700) and next(entries, None) is None
        return False

    def acquire(self, name: str) -> str:
        """The path of a directory, which is not evicted until `release`."""
        self._in_use[name] += 1
        return self._path_of(name)

    def release(self, name: str) -> None:
        self._in_use[name] -= 1
        if not self._in_use[name]:
            del self._in_use[name]

    def on_command_started(self, name: str) -> None:
        self._kept.setdefault(name, KeptDirectory(_owner_in(name), _UNMEASURED, 0.0, self._clock_s()))

    def keep(self, name: str, usage: DiskUsage | None, ran_s: float, *, is_only_state: bool = False) -> None:
        """Record the end of a command in this directory. Without `usage`, a helper measures the directory."""
        self.on_command_started(name)
        before = self._kept[name]
        self._kept[name] = KeptDirectory(
            before.owner, usage or before.usage, before.ran_s + ran_s, self._clock_s(), is_only_state
        )
        self._save_at = 0.0
        if usage is None:
            self._unmeasured.add(name)

    def give_up(self, name: str) -> None:
        """Let the next `trim` remove a directory, unless `make` has used it for the same owner until then."""
        self._kept.pop(name, None)
        self._unwanted.add(name)
        self.holders.forget(name)

    def remove(self, name: str) -> None:
        """Remove a directory: at once if it is empty, otherwise in the background."""
        known = self._kept.pop(name, None)
        self._unmeasured.discard(name)
        self._unwanted.discard(name)
        self.holders.forget(name)
        path = self._path_of(name)
        try:
            os.rmdir(path)
        except OSError:
            with contextlib.suppress(OSError):  # It is gone, or the next supervisor finds it.
                moved = self._workdirs.discard(path, os.lstat(path).st_uid)
                self._leaving[moved] = known.usage if known is not None else _UNMEASURED

    # -- Bounds --------------------------------------------------------------------------------------------------------

    @property
    def is_making_room(self) -> bool:
        """Whether the disk is short, and directories are being removed."""
        with contextlib.suppress(OSError):
            return bool(self._being_freed().inodes) and max(_missing(os.statvfs(self._path))) > 0
        return False

    def were_in_the_way(self) -> bool:
        """Whether the disk is full, or was a moment ago, although removing kept directories would have made room."""
        with contextlib.suppress(OSError):
            self._to_free(0)
            # The disk may have been full between two looks, while a removal was on its way.
            disk = os.statvfs(self._path)
            reserve_bytes = disk.f_blocks * disk.f_frsize * FREE_PART
            evicted_bytes = sum(size_bytes for _, size_bytes in self._recent_evictions())
            would_be_full = disk.f_bavail * disk.f_frsize - evicted_bytes < reserve_bytes * EXTRA_PART
            if would_be_full and evicted_bytes > reserve_bytes:
                return True
        return time.monotonic() < self._crowded_at + FULL_DISK_S

    def _recent_evictions(self) -> list[tuple[float, int]]:
        return [(at, size_bytes) for at, size_bytes in self._evicted if time.monotonic() < at + FULL_DISK_S]

    def trim(self, free_bytes_needed: int = 0) -> None:
        """Remove directories until the bounds hold. This is cheap while they do.

        Args:
            free_bytes_needed: Free space that a task is waiting for. Nothing is removed for it if that cannot help.
        """
        for name in list(self._unwanted):
            self.remove(name)
        if not self._kept:
            return
        with contextlib.suppress(OSError):  # The next call tries again.
            self._measure_some()
        with contextlib.suppress(OSError):
            missing = self._to_free(free_bytes_needed)
            if max(missing) > 0:
                self._make_room(missing)
        if len(self._kept) > COUNT_MAX:
            surplus = len(self._kept) - int(COUNT_MAX * (1 - EXTRA_PART))
            for name in evict(self._kept, self._in_use, DiskUsage(), surplus):
                self.remove(name)

    def _make_room(self, missing: DiskUsage) -> None:
        """An only state does not give way to the reserve or to a new task, but to a full disk. Raises OSError."""
        stays_full = not self._being_freed().inodes and self._is_full()
        protected = protected_states(self._kept, self._in_use, is_last_resort=stays_full)
        self._evicted = self._recent_evictions()
        for name in evict(self._kept, {*self._in_use, *protected}, missing, surplus=0):
            was_only_state = self.is_only_state(name)
            self._evicted.append((time.monotonic(), self._kept[name].usage.size_bytes))
            self.remove(name)
            if was_only_state:  # The disk may no longer be full.
                return

    def expire(self, age_max_s: float) -> None:
        """Remove the directories that are too old, and write the index if that is due."""
        oldest = self._clock_s() - age_max_s
        for name in [name for name, it in self._kept.items() if it.kept_at < oldest and name not in self._in_use]:
            self.remove(name)
        if time.monotonic() >= self._save_at:
            self.save()

    def _to_free(self, free_bytes_needed: int) -> DiskUsage:
        """Raises OSError."""
        being_freed = self._being_freed()  # This comes first, or space that is freed meanwhile would not count at all.
        disk = os.statvfs(self._path)
        missing_bytes, missing_inodes = _missing(disk)
        if max(missing_bytes, missing_inodes, free_bytes_needed) <= 0:
            return DiskUsage()
        unused = [it for name, it in self._kept.items() if name not in self._in_use]
        available_bytes = sum(it.usage.size_bytes for it in unused) + being_freed.size_bytes
        if self._is_full():
            if available_bytes > disk.f_blocks * disk.f_frsize * FREE_PART:  # A tenth was too little for these tasks.
                self._crowded_at = time.monotonic()
                missing_bytes = max(missing_bytes, available_bytes // 2)
        elif self._is_measuring:
            return DiskUsage()  # It is not known yet who has most.
        else:  # A spool is smaller than the free space, unless a task has put its own files there.
            missing_bytes -= min(self._spooled_bytes(), disk.f_bavail * disk.f_frsize)
            if any(it.is_only_state for it in unused):
                others = _total([being_freed, *(it.usage for it in unused if not it.is_only_state)])
                available_bytes = others.size_bytes
                # A state that takes the reserve by itself must not displace the directories of everybody, in vain.
                missing_bytes = missing_bytes if missing_bytes <= others.size_bytes else 0
                missing_inodes = missing_inodes if missing_inodes <= others.inodes else 0
        if (lacking_bytes := free_bytes_needed - disk.f_bavail * disk.f_frsize) <= available_bytes:
            missing_bytes = max(missing_bytes, lacking_bytes)
        return DiskUsage(missing_bytes - being_freed.size_bytes, missing_inodes - being_freed.inodes)

    def _is_full(self) -> bool:
        return check_space(self._path, self._path, is_for_others=True) is not None

    def _being_freed(self) -> DiskUsage:
        self._leaving = {path: usage for path, usage in self._leaving.items() if path in self._workdirs.leaving}
        return _total(list(self._leaving.values()))

    def _measure_some(self) -> None:
        """Start a helper for unmeasured directories of one user, unless a helper runs. Raises OSError."""
        if self._is_measuring or not self._unmeasured:
            return
        uids = {}
        for name in sorted(self._unmeasured)[:MEASURED_AT_ONCE]:
            try:
                uids[name] = os.lstat(self._path_of(name)).st_uid
            except FileNotFoundError:
                self.remove(name)
        if not uids:
            return
        uid = min(uids.values())
        names = [name for name in uids if uids[name] == uid]

        def measure() -> bytes:
            become_owner(uid)
            surveys = (survey(self._path_of(name), KnownFiles(), has_ended=True) for name in names)
            return msgspec.msgpack.encode([found.usage for found in surveys])

        def on_measured(answer: bytes) -> None:
            self._is_measuring = False
            self._unmeasured.difference_update(names)
            self._save_at = 0.0
            with contextlib.suppress(msgspec.DecodeError):  # A task of the same user can kill the helper.
                for name, usage in zip(names, msgspec.msgpack.decode(answer, type=list[DiskUsage]), strict=True):
                    if name in self._kept:
                        self._kept[name].usage = usage

        self._children.ask_helper(measure, MEASURE_S_MAX, on_measured)
        self._is_measuring = True

    # -- The index -----------------------------------------------------------------------------------------------------

    def save(self) -> None:
        """Write the index. It leaves out the directories whose size is not known, or may change."""
        unsettled = {*self._in_use, *self._unmeasured}
        index = _Index(self._clock_s(), {name: it for name, it in self._kept.items() if name not in unsettled})
        temporary = self._index_path.with_suffix(".new")
        with contextlib.suppress(OSError):
            temporary.touch(0o600)
            temporary.write_bytes(msgspec.msgpack.encode(index))
            temporary.replace(self._index_path)
            self._save_at = time.monotonic() + SAVE_S if self._kept else math.inf

    def _read_index(self) -> _Index:
        try:
            return msgspec.msgpack.decode(self._index_path.read_bytes(), type=_Index)
        except (OSError, ValueError):
            return _Index()

    def _clock_s(self) -> float:
        return time.monotonic() + self._clock_offset_s

    def _path_of(self, name: str) -> str:
        return f"{self._path}/{name}"


def _total(usages: list[DiskUsage]) -> DiskUsage:
    return DiskUsage(sum(usage.size_bytes for usage in usages), sum(usage.inodes for usage in usages))


def _missing(disk: os.statvfs_result) -> DiskUsage:
    """How much has to be freed, so that FREE_PART of the disk is free. Some file systems have a total of 0 inodes."""

    def shortage(free: int, total: int) -> int:
        return math.ceil(total * FREE_PART * (1 + EXTRA_PART)) - free if free < total * FREE_PART else 0

    return DiskUsage(shortage(disk.f_bavail, disk.f_blocks) * disk.f_frsize, shortage(disk.f_favail, disk.f_files))
