"""The cache of a worker: directories that the tasks of one owner share, with unpacked data and Python environments.

This is the supervisor's side. It makes an empty entry for the user of a task, and removes entries that no process uses.
Shims fill the entries (shim/cache_entry.py). See docs/decisions/0071-projects.md.

When two versions of a data set have a part in common, its files are stored only once. The sizes of a version's parts
are recorded in ENTRY.parts. That file is kept outside the entry, where tasks cannot change it.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import shutil
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

import msgspec

from taskd.files.eviction import Rank, StoredItem
from taskd.files.left_files import DiskUsage
from taskd.supervisor import messages as msg
from taskd.supervisor.shim.cache_entry import recorded_usage
from taskd.supervisor.shim_pool import ShimKey
from taskd.supervisor.workdirs import Workdirs
from taskd.system.uv_program import find_uv

UNUSED_MAX = 500  # Entries that no process uses. Reading them takes about 15 ms.
UNUSED_S_MAX = 30 * 86400.0
# A task can record any size for its entries. With these bounds, their sum still fits into a message.
ENTRY_BYTES_MAX = 1 << 46
ENTRY_INODES_MAX = 1 << 32
_UV = "uv"
_PARTS_SUFFIX = ".parts"

Wanted = Mapping[msg.CacheKey, Mapping[str, int]]  # see `StartProcess.cached`


class _StoredEntry(NamedTuple):
    used_utc: float
    path: str
    uid: int
    sizes: dict[str, int]  # in bytes. Entries with the same key in here share those bytes.
    is_data: bool
    is_complete: bool
    name: str
    inodes: int


class WorkerCache:
    """The entries in `directory`, which is made when it is first needed. Methods raise OSError."""

    def __init__(self, directory: str, workdirs: Workdirs) -> None:
        self._directory = directory
        self._workdirs = workdirs
        self._has_copied_uv = False
        self._in_use: dict[str, list[str]] = {}  # the paths of the entries that each process uses
        self._views: dict[str, str] = {}  # the path of the view, by process

    def acquire(self, process: str, wanted: Wanted, shim: ShimKey) -> dict[msg.CacheKey, str]:
        """The paths of the wanted entries, which are kept until `release`. New entries are empty."""
        paths = {key: self._path_of(key, shim) for key in wanted}
        if not paths:
            return {}
        self._in_use[process] = list(paths.values())
        if new := [path for path in paths.values() if not os.path.isdir(path)]:
            os.makedirs(self._directory, 0o711, exist_ok=True)
            os.chmod(self._directory, 0o711)  # noqa: S103  # the user of a task passes through to the owner's entries
            for path in new:
                _make_entry(path, shim)
        for key, sizes in wanted.items():
            if sizes and not _read_parts(paths[key]):
                self._write_parts(paths[key], {_digest(part, shim): size for part, size in sizes.items()})
        if any(recorded_usage(path) is None for path in paths.values()):
            self.trim(shim.common.settings.data_bytes_max)
        return paths

    def make_view(self, process: str, directory: str, shim: ShimKey) -> str:
        """After `acquire`: the path of an empty entry for hard links to the data of a task with `resume`.

        Programs store resolved paths in their checkpoints. So this path depends only on the name of the task's private
        directory, and leads to the present data in each attempt. `release` removes a view, or `trim` after a crash.
        """
        path = f"{self._directory}/data-{directory}"
        self._remove_view(path)
        _make_entry(path, shim)
        self._in_use[process].append(path)
        self._views[process] = path
        return path

    def _remove_view(self, path: str) -> None:
        with contextlib.suppress(OSError):
            self._workdirs.discard(path, os.lstat(path).st_uid)

    def _write_parts(self, path: str, sizes: dict[str, int]) -> None:
        """A part comes without its size if the worker has only its unpacked files, in another entry."""
        entries = [] if all(sizes.values()) else self._entries()
        known = {digest: size for entry in entries for digest, size in entry.sizes.items() if size}
        with open(path + _PARTS_SUFFIX, "wb") as file:
            file.write(msgspec.json.encode({digest: size or known.get(digest, 0) for digest, size in sizes.items()}))

    def unpacked(self, parts: msg.DataParts) -> list[str]:
        """Those of these parts that a complete entry has."""
        complete = [entry for entry in self._entries() if entry.is_data and entry.is_complete]
        digests = {digest for entry in complete for digest in entry.sizes}
        users = {(entry.uid, parts.owner, parts.origin) for entry in complete}
        return [name for name in parts.names if any(_hash(name, *user) in digests for user in users)]

    def find_parts(self, wanted: Wanted, shim: ShimKey) -> dict[str, str]:
        """For the parts of wanted data that is not unpacked yet: the newest complete entry of this owner that has them.

        Such an entry may be removed at any time, so that an old version never keeps a new one from fitting.
        """
        new = (sizes for key, sizes in wanted.items() if sizes and recorded_usage(self._path_of(key, shim)) is None)
        parts = {_digest(part, shim): part for sizes in new for part in sizes}
        entries = sorted(entry for entry in self._entries() if entry.is_complete) if parts else []
        return {parts[digest]: entry.path for entry in entries for digest in entry.sizes if digest in parts}

    def release(self, process: str) -> None:
        """Record that a process has ended, and that its entries were in use until now."""
        for path in self._in_use.pop(process, ()):
            with contextlib.suppress(OSError):
                os.utime(path)
        if process in self._views:
            self._remove_view(self._views.pop(process))

    def _path_of(self, key: msg.CacheKey, shim: ShimKey) -> str:
        return f"{self._directory}/{key.kind}-{_digest(key, shim)}"

    def uv(self) -> str:
        """The path of a copy of uv. Users of tasks may have no access to the place where taskd is installed."""
        path = f"{self._directory}/{_UV}"
        if not self._has_copied_uv or not os.path.exists(path):
            shutil.copyfile(find_uv(), f"{path}.new")
            os.chmod(f"{path}.new", 0o755)  # noqa: S103
            os.replace(f"{path}.new", path)
            self._has_copied_uv = True
        return path

    def trim(self, data_bytes_max: int) -> None:
        """Remove unused entries, the least recently used first.

        Data is removed while all data together exceeds `data_bytes_max`. Any entry is removed after UNUSED_S_MAX, or
        beyond UNUSED_MAX. Data that a killed shim has left incomplete is always removed.
        """
        if not os.path.isdir(self._directory):
            return
        in_use = self._names_in_use()
        entries = sorted(self._entries())
        unused = [entry for entry in entries if entry.name not in in_use]
        surplus = {entry.path for entry in unused[:-UNUSED_MAX]}
        holders = Counter(share for entry in entries for share in entry.sizes)
        data = {share: size for entry in entries if entry.is_data for share, size in entry.sizes.items()}
        excess_bytes = sum(data.values()) - data_bytes_max
        for entry in unused:
            is_abandoned = entry.is_data and not entry.is_complete
            is_expired = is_abandoned or entry.path in surplus or time.time() - entry.used_utc > UNUSED_S_MAX
            if is_expired or (entry.is_data and excess_bytes > 0):
                self._remove(entry)
                holders.subtract(entry.sizes.keys())
                if entry.is_data:
                    excess_bytes -= sum(size for share, size in entry.sizes.items() if not holders[share])

    def items(self, needs: Sequence[msg.TaskNeeds] = ()) -> list[StoredItem]:
        """The entries, for the worker's evictions. A shared part counts for the entry that would go last."""
        entries = list(self._entries())
        in_use = self._names_in_use()
        for uid in {entry.uid for entry in entries}:
            in_use.update(f"{key.kind}-{_hash(key, uid, it.owner, it.origin)}" for it in needs for key in it.cached)
        counted: set[str] = set()
        found = []
        for entry in sorted(entries, key=lambda entry: (entry.name in in_use, entry.used_utc), reverse=True):
            size_bytes = sum(size for share, size in entry.sizes.items() if share not in counted)
            counted.update(entry.sizes)
            usage = DiskUsage(min(size_bytes, ENTRY_BYTES_MAX), entry.inodes)
            found.append(StoredItem("cache entry", entry.name, Rank.CACHE, usage, entry.used_utc, entry.name in in_use))
        return found

    def evict(self, items: Iterable[StoredItem]) -> None:
        """Remove these entries, unless a process uses them by now."""
        names = {item.name for item in items} - self._names_in_use()
        if not names:
            return
        for entry in list(self._entries()):
            if entry.name in names:
                self._remove(entry)

    def _names_in_use(self) -> set[str]:
        return {os.path.basename(path) for paths in self._in_use.values() for path in paths}

    def _remove(self, entry: _StoredEntry) -> None:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(entry.path + _PARTS_SUFFIX)
        self._workdirs.discard(entry.path, entry.uid)

    def _entries(self) -> Iterator[_StoredEntry]:
        with os.scandir(self._directory) as found:
            for entry in found:
                if entry.is_dir(follow_symlinks=False) and entry.path not in self._workdirs.leaving:
                    yield _read_entry(entry)


def _make_entry(path: str, shim: ShimKey) -> None:
    os.mkdir(path, 0o700)
    os.chown(path, shim.user.uid, shim.user.gid)


def _digest(what: object, shim: ShimKey) -> str:
    """Owners never share an entry or a part, even if their tasks run as the same user."""
    return _hash(what, shim.user.uid, shim.owner, shim.origin)


def _hash(what: object, uid: int, owner: str, origin: str) -> str:
    return hashlib.sha256(msgspec.msgpack.encode((what, uid, owner, origin))).hexdigest()[:32]


def _read_entry(entry: os.DirEntry[str]) -> _StoredEntry:
    status = entry.stat(follow_symlinks=False)
    recorded = recorded_usage(entry.path)
    is_data = entry.name.startswith("data-")
    return _StoredEntry(
        # A task can set the first time to the future, but not the second.
        used_utc=min(status.st_mtime, status.st_ctime),
        path=entry.path,
        uid=status.st_uid,
        sizes=(_read_parts(entry.path) if is_data else {}) or {entry.name: recorded.size_bytes if recorded else 0},
        is_data=is_data,
        is_complete=recorded is not None,
        name=entry.name,
        inodes=max(1, min(recorded.inodes, ENTRY_INODES_MAX)) if recorded else 1,
    )


def _read_parts(entry: str) -> dict[str, int]:
    """The sizes of an entry's parts, by `_digest`. Empty if the file is missing or damaged."""
    with contextlib.suppress(FileNotFoundError, ValueError), open(entry + _PARTS_SUFFIX, "rb") as file:
        return msgspec.json.decode(file.read(), type=dict[str, int])
    return {}
