"""The worker's cache of unpacked data and Python environments, in directories shared by the tasks of one owner.

This is the supervisor's side: it creates empty directories owned by the task's user and removes unused ones. Shims fill
them (shim/cached_directory.py), after which they are complete. See docs/decisions/0071-project-environments.md.

A data set is transferred as several archives, called parts. When two versions of a data set share a part, its files are
stored only once. A version's part sizes are recorded in DIRECTORY.parts, outside the directory, where tasks cannot
change them.

A stable data path (view) is a directory of hard links to cached data, at a path that is the same for every attempt of a
task.
"""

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
from taskd.files.leftover_files import DiskUsage
from taskd.util.system.uv_program import find_uv
from taskd.worker.supervisor import messages as msg
from taskd.worker.supervisor.shim.cached_directory import recorded_usage
from taskd.worker.supervisor.shim_pool import ShimKey
from taskd.worker.supervisor.workdirs import Workdirs

UNUSED_MAX = 500  # Limit on unused directories. Scanning this many takes about 15 ms.
UNUSED_S_MAX = 30 * 86400.0
# A task can record any size for its directories. These limits ensure that the sum still fits in a message.
DIRECTORY_BYTES_MAX = 1 << 46
DIRECTORY_INODES_MAX = 1 << 32
_UV = "uv"
_PARTS_SUFFIX = ".parts"

RequestedDirectories = Mapping[msg.CacheKey, Mapping[str, int]]  # see `StartProcess.cached`


class _CachedDirectory(NamedTuple):
    used_utc: float
    path: str
    uid: int
    sizes: dict[str, int]  # bytes by part; directories with the same part share those bytes
    is_data: bool
    is_complete: bool
    name: str
    inodes: int


class WorkerCache:
    """The cache in `directory`, which is created on first use. Methods raise OSError."""

    def __init__(self, directory: str, workdirs: Workdirs) -> None:
        self._directory = directory
        self._workdirs = workdirs
        self._has_copied_uv = False
        self._in_use: dict[str, list[str]] = {}  # the paths of the directories that each process uses
        self._stable_data_paths: dict[str, str] = {}  # by process

    def acquire(self, process: str, requested: RequestedDirectories, shim: ShimKey) -> dict[msg.CacheKey, str]:
        """Reserve the requested directories for a process until `release`, and return their paths.

        Missing directories are created empty. If any still needs to be filled, the cache is trimmed to free space.
        """
        paths = {key: self._directory_path(key, shim) for key in requested}
        if not paths:
            return {}
        self._in_use[process] = list(paths.values())
        if missing := [path for path in paths.values() if not os.path.isdir(path)]:
            os.makedirs(self._directory, 0o711, exist_ok=True)
            os.chmod(self._directory, 0o711)  # noqa: S103 # task users must be able to traverse it
            for path in missing:
                _make_directory(path, shim)
        for key, sizes in requested.items():
            if sizes and not _read_part_sizes(paths[key]):
                self._write_part_sizes(paths[key], {_owner_digest(part, shim): size for part, size in sizes.items()})
        if any(recorded_usage(path) is None for path in paths.values()):
            self.trim(shim.process_environment.settings.data_bytes_max)
        return paths

    def create_stable_data_path(self, process: str, scratch_name: str, shim: ShimKey) -> str:
        """Create an empty directory for hard links to a `resume` task's cached data, and return its path.

        Programs store resolved paths in their checkpoints, so this path depends only on the name of the task's scratch
        directory and holds the current data in every attempt. Call `acquire` first. `release` removes the directory, or
        `trim` does after a crash.
        """
        path = f"{self._directory}/data-{scratch_name}"
        self._remove_stable_data_path(path)
        _make_directory(path, shim)
        self._in_use[process].append(path)
        self._stable_data_paths[process] = path
        return path

    def _remove_stable_data_path(self, path: str) -> None:
        with contextlib.suppress(OSError):
            self._workdirs.discard(path, os.lstat(path).st_uid)

    def _write_part_sizes(self, path: str, sizes: dict[str, int]) -> None:
        """Record the size of each data archive (part) unpacked in `path`, by digest, for the cache's size accounting.

        A size is 0 if the worker has only the part's unpacked files and not its archive. In that case, use the size
        that another directory recorded for the part.
        """
        directories = [] if all(sizes.values()) else self._scan_directories()
        known_sizes = {digest: size for directory in directories for digest, size in directory.sizes.items() if size}
        with open(path + _PARTS_SUFFIX, "wb") as file:
            file.write(
                msgspec.json.encode({digest: size or known_sizes.get(digest, 0) for digest, size in sizes.items()})
            )

    def unpacked_parts(self, parts: msg.DataParts) -> list[str]:
        """Return which of these `--data` archives are fully unpacked in their owner's cache on this worker.

        The worker need not download or keep those archives.
        """
        complete = [directory for directory in self._scan_directories() if directory.is_data and directory.is_complete]
        digests = {digest for directory in complete for digest in directory.sizes}
        users = {(directory.uid, parts.owner, parts.origin) for directory in complete}

        def is_unpacked(name: str) -> bool:
            return any(_scoped_hash(name, *user) in digests for user in users)

        return list(filter(is_unpacked, parts.names))

    def find_parts(self, requested: RequestedDirectories, shim: ShimKey) -> dict[str, str]:
        """Map each data archive (part) that still needs unpacking to the owner's latest directory that contains it.

        The shim hard-links the files from there instead of unpacking them. That directory is not reserved, so that an
        old version of the data never prevents a new one from fitting.
        """
        incomplete = (
            sizes
            for key, sizes in requested.items()
            if sizes and recorded_usage(self._directory_path(key, shim)) is None
        )
        parts = {_owner_digest(part, shim): part for sizes in incomplete for part in sizes}
        if not parts:
            return {}
        complete = [directory for directory in self._scan_directories() if directory.is_complete]
        paths = {}
        for directory in sorted(complete):  # The most recently used comes last, and wins.
            for digest in directory.sizes:
                if digest in parts:
                    paths[parts[digest]] = directory.path
        return paths

    def release(self, process: str) -> None:
        """Release the directories of an exited process, and update their last-use time."""
        for path in self._in_use.pop(process, ()):
            with contextlib.suppress(OSError):
                os.utime(path)
        if process in self._stable_data_paths:
            self._remove_stable_data_path(self._stable_data_paths.pop(process))

    def _directory_path(self, key: msg.CacheKey, shim: ShimKey) -> str:
        return f"{self._directory}/{key.kind}-{_owner_digest(key, shim)}"

    def ensure_uv(self) -> str:
        """Copy uv into the cache if needed and return its path. Task users may be unable to read taskd's install."""
        path = f"{self._directory}/{_UV}"
        if not self._has_copied_uv or not os.path.exists(path):
            shutil.copyfile(find_uv(), f"{path}.new")
            os.chmod(f"{path}.new", 0o755)  # noqa: S103
            os.replace(f"{path}.new", path)
            self._has_copied_uv = True
        return path

    def trim(self, data_bytes_max: int) -> None:
        """Evict unused data sets and Python environments from the cache, least recently used first.

        Data sets are removed while their total size exceeds `data_bytes_max`. Any directory is removed after
        UNUSED_S_MAX or beyond UNUSED_MAX. Data left incomplete by a killed shim is always removed.
        """
        if not os.path.isdir(self._directory):
            return
        in_use = self._names_in_use()
        directories = sorted(self._scan_directories())
        unused = [directory for directory in directories if directory.name not in in_use]
        beyond_count_limit = {directory.path for directory in unused[:-UNUSED_MAX]}

        # Directories share parts, so a part's bytes are freed only when its last directory is removed.
        reference_counts = Counter(part for directory in directories for part in directory.sizes)
        data_sizes = {
            part: size for directory in directories if directory.is_data for part, size in directory.sizes.items()
        }
        excess_bytes = sum(data_sizes.values()) - data_bytes_max

        for directory in unused:
            is_abandoned = directory.is_data and not directory.is_complete
            is_expired = (
                is_abandoned or directory.path in beyond_count_limit or time.time() - directory.used_utc > UNUSED_S_MAX
            )
            if is_expired or (directory.is_data and excess_bytes > 0):
                self._remove(directory)
                reference_counts.subtract(directory.sizes.keys())
                if directory.is_data:
                    excess_bytes -= sum(size for part, size in directory.sizes.items() if not reference_counts[part])

    def list_items(self, needs: Sequence[msg.TaskNeeds] = ()) -> list[StoredItem]:
        """List the directories with their sizes, so that the worker can choose which to evict.

        Directories that assigned attempts will use (`needs`) count as in use. A shared part is charged to the directory
        that would be evicted last, because only that eviction frees its bytes.
        """
        directories = list(self._scan_directories())
        in_use = self._names_in_use()
        for uid in {directory.uid for directory in directories}:
            in_use.update(
                f"{key.kind}-{_scoped_hash(key, uid, need.owner, need.origin)}" for need in needs for key in need.cached
            )
        counted: set[str] = set()
        stored_items = []
        for directory in sorted(
            directories, key=lambda directory: (directory.name in in_use, directory.used_utc), reverse=True
        ):
            size_bytes = sum(size for part, size in directory.sizes.items() if part not in counted)
            counted.update(directory.sizes)
            usage = DiskUsage(min(size_bytes, DIRECTORY_BYTES_MAX), directory.inodes)
            stored_items.append(
                StoredItem(
                    "cache entry", directory.name, Rank.CACHE, usage, directory.used_utc, directory.name in in_use
                )
            )
        return stored_items

    def evict(self, items: Iterable[StoredItem]) -> None:
        """Remove these directories, except any that a process has started using in the meantime."""
        names = {item.name for item in items} - self._names_in_use()
        if not names:
            return
        for directory in list(self._scan_directories()):
            if directory.name in names:
                self._remove(directory)

    def _names_in_use(self) -> set[str]:
        return {os.path.basename(path) for paths in self._in_use.values() for path in paths}

    def _remove(self, directory: _CachedDirectory) -> None:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(directory.path + _PARTS_SUFFIX)
        self._workdirs.discard(directory.path, directory.uid)

    def _scan_directories(self) -> Iterator[_CachedDirectory]:
        with os.scandir(self._directory) as entries:
            for dir_entry in entries:
                if dir_entry.is_dir(follow_symlinks=False) and dir_entry.path not in self._workdirs.being_removed:
                    yield _read_directory(dir_entry)


def _make_directory(path: str, shim: ShimKey) -> None:
    os.mkdir(path, 0o700)
    os.chown(path, shim.user.uid, shim.user.gid)


def _owner_digest(value: object, shim: ShimKey) -> str:
    """Hash a cache key or part name together with the shim's user and owner.

    This ensures that owners never share a directory or a part, even if their tasks run as the same user.
    """
    return _scoped_hash(value, shim.user.uid, shim.owner, shim.origin)


def _scoped_hash(value: object, uid: int, owner: str, origin: str) -> str:
    return hashlib.sha256(msgspec.msgpack.encode((value, uid, owner, origin))).hexdigest()[:32]


def _read_directory(dir_entry: os.DirEntry[str]) -> _CachedDirectory:
    """Describe a cache directory from its recorded metadata, without walking the tree."""
    status = dir_entry.stat(follow_symlinks=False)
    recorded = recorded_usage(dir_entry.path)
    is_data = dir_entry.name.startswith("data-")
    sizes = _read_part_sizes(dir_entry.path) if is_data else {}
    if not sizes:  # The whole directory counts as one part.
        # Tasks can write the marker, so its size must not count toward the data limit, which all owners share.
        sizes = {dir_entry.name: recorded.size_bytes if recorded and not is_data else 0}
    return _CachedDirectory(
        # A task can set the mtime to the future, but not the ctime.
        used_utc=min(status.st_mtime, status.st_ctime),
        path=dir_entry.path,
        uid=status.st_uid,
        sizes=sizes,
        is_data=is_data,
        is_complete=recorded is not None,
        name=dir_entry.name,
        inodes=max(1, min(recorded.inodes, DIRECTORY_INODES_MAX)) if recorded else 1,
    )


def _read_part_sizes(path: str) -> dict[str, int]:
    """Return the sizes of a directory's parts by digest, or {} if the parts file is missing or corrupt."""
    with contextlib.suppress(FileNotFoundError, ValueError), open(path + _PARTS_SUFFIX, "rb") as file:
        return msgspec.json.decode(file.read(), type=dict[str, int])
    return {}
