"""Content-addressed archive store: a directory of archives, each named by its SHA-256.

A scheduler stores task inputs and results. A worker caches what it has fetched, evicting the least recently used first.

An archive's mtime is its last-use time. An archive that no task has referenced yet is backdated so that it expires in
an hour. On a scheduler, the file NAME.sender records who is charged for the archive NAME.

A `resume` task stores snapshots of its directory, and the last snapshot is its *state*. An archive is *protected* from
deletion while a schedule or an unfinished or recent task references it. After that, results and states become
*evictable*: they move to the directories old-results and old-states, with the task's finish time as their mtime. They
count against no quota and are evicted when the space is needed (eviction.py). Any use moves them back.

An archive is *cleaned* if a user deleted it with `taskd clean`.
"""

import contextlib
import errno
import json
import os
import re
import secrets
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import product
from math import inf
from pathlib import Path
from typing import Literal, NamedTuple, get_args

import msgspec

from taskd.config.settings import Config
from taskd.core.tasks.archives import AbsentArchives, Deletion
from taskd.core.tasks.checkpoints import SnapshotId
from taskd.errors import Conflict, DiskFull, FilesDeleted, NotFound, TooLarge
from taskd.files.archive import HashingWriter
from taskd.files.eviction import target_free_bytes
from taskd.fileserver.tombstones import Tombstones
from taskd.schema.cluster import FileStore, OwnerFiles
from taskd.schema.tasks import ArchiveName
from taskd.util.formats.deletions import deletion_text
from taskd.util.formats.limits import ARCHIVE_NAME_PATTERN
from taskd.util.formats.sizes import format_size
from taskd.util.system.file_status import path_exists
from taskd.util.system.private_files import sync_directory

NAME = re.compile(ARCHIVE_NAME_PATTERN)
UNREFERENCED_TTL_S = 3600.0
FOREVER_S = 3660 * 86_400.0  # Archive retention when finished tasks are kept forever.
RELEASED_UTC = 0.0  # Last-use time given to a released archive, so that it counts as expired.
EXPIRED_UTC = 1.0  # Like RELEASED_UTC, but finished tasks also keep the archive alive.
SPARE_UTC = 2.0  # Like EXPIRED_UTC, for an archive referenced only by an older snapshot.
DISK_SHARE = 0.25  # Fraction of the disk that a store may fill, unless files_max is set.
USER_SHARE = 0.75  # One user's share of the space not used by others, so that the next user always finds some.
USER_UPLOADS_SHARE = 0.85  # Fraction of the store that users' uploads may fill. Administrators can upload more.
# Fraction of the store that submitted files may fill. The rest is reserved for results.
SUBMITTED_SHARE = 0.9
# Fraction of the store that one machine with only a worker key may fill. See attempt_claims.py for exemptions.
MACHINE_SHARE = 0.25
FILE_OVERHEAD_BYTES = 4096  # Charged per archive on top of its content, which also bounds the number of archives.
UPLOADER_SUFFIX = ".sender"
RECOUNT_INTERVAL_S = 5.0  # How often a full store checks which archives the daemon has purged.
OWNERS_SHOWN_MAX = 1000  # Limits the usage report, because a worker key can invent any number of owners.
FREE_SPACE_ADVICE = "Fetch finished results, and delete them with `taskd clean ID`"
DATABASE_MARGIN = 2  # Evictable archives leave this multiple of the database's minimum free space unused.
FREE_INODES_MIN = 100  # Eviction starts below this.
RECOUNT_BYTES = 1 << 20  # Always recount a cache that seems too full for an archive larger than this.
UNSYNCED_BYTES_MAX = 1 << 30  # The final fsync shows no progress, so it must not take minutes.
_WHOLE_STORE = "it"  # quota name in the "store is full" message
_NEW_FILE_FLAGS = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC


class Uploader(NamedTuple):
    """Who is charged for an archive. An empty `user` means unknown. `machine` is set for the origin `worker`."""

    user: str = ""
    is_admin: bool = False
    machine: str = ""
    snapshot: str = ""  # the serialized SnapshotId, if a `resume` task uploaded the archive

    @property
    def is_limited(self) -> bool:
        """Whether the quotas for regular users (USER_SHARE, USER_UPLOADS_SHARE) apply to this uploader."""
        return bool(self.user) and not self.is_admin

    @property
    def text(self) -> str:
        """This uploader serialized as one line of ASCII, for a file or an HTTP header."""
        return json.dumps(self)


NO_UPLOADER = Uploader()


def parse_uploader(text: str | bytes) -> Uploader:
    """Parse `Uploader.text`. Returns NO_UPLOADER if the text is empty or malformed."""
    try:
        return msgspec.json.decode(text, type=Uploader)
    except ValueError:
        return NO_UPLOADER


EvictableKind = Literal["states", "results"]


class EvictableArchive(NamedTuple):
    """A result or final snapshot that is past its retention and is kept only until its space is needed."""

    name: ArchiveName
    kind: EvictableKind
    owner: str
    finished_utc: float  # when its task finished
    size_bytes: int  # includes FILE_OVERHEAD_BYTES

    @property
    def eviction_order(self) -> tuple[bool, float]:
        """The sort key for evicting one owner's archives: states before results, oldest first."""
        return self.kind == "results", self.finished_utc


class ArchiveStore:
    """A node's archives. The file server adds and evicts them; the daemon retires and purges them."""

    def __init__(self, directory: Path, config: Config, *, is_cache: bool = False) -> None:
        self.node_name = config.node.name or os.uname().nodename
        self.tombstones = Tombstones(directory)
        self.evictable_bytes = Counter[str]()  # by owner; maintained by the evictor
        self.worker_evictable_bytes = 0  # bytes that a worker in the same daemon could delete; set by the evictor
        self._directory = directory
        self._evictable_directories: dict[EvictableKind, Path] = {
            kind: directory / f"old-{kind}" for kind in get_args(EvictableKind)
        }
        self._all_directories = (directory, *self._evictable_directories.values())
        self._evictable_cache: dict[str, EvictableArchive] = {}  # avoids rereading uploaders in `list_evictable`
        self._uploads: set[Upload] = set()
        self._files_max = config.node.files_max
        self.free_min_bytes = config.scheduler.free_disk_min_bytes
        self._retention_s = config.scheduler.finished_age_max or FOREVER_S
        self._is_cache = is_cache
        self._sizes_and_uploaders: dict[str, tuple[int, Uploader]] = {}  # file name -> (size on disk, uploader)
        # Bytes used, by (machine, user). None is the total over all machines or all users.
        self._charged_bytes: Counter[tuple[str | None, str | None]] = Counter()
        self._counted_at = 0.0

    @property
    def bytes_max(self) -> int:
        """`[node] files_max`, or its default. Raises OSError."""
        if self._files_max:
            return self._files_max
        disk = self._disk_stats()
        return int(disk.f_blocks * disk.f_frsize * DISK_SHARE)

    @property
    def count_max(self) -> int:
        """The maximum number of archives. Raises OSError."""
        return self.bytes_max // FILE_OVERHEAD_BYTES

    def _disk_stats(self) -> os.statvfs_result:
        # The directory may be a separate mount. If it is missing, do not create it: that would fail on a full disk.
        return os.statvfs(self._directory if path_exists(self._directory) else self._directory.parent)

    def open(self) -> None:
        """Remove a previous process's partial uploads and compute each uploader's usage. Raises OSError."""
        for path in self._directory.glob("*.new"):
            path.unlink()
        for path in self._directory.glob(f"*{UPLOADER_SUFFIX}"):
            if not (NAME.fullmatch(path.stem) and path_exists(self.path(path.stem))):
                path.unlink(missing_ok=True)
        self.recount()

    def path(self, name: str) -> Path:
        """Return an archive's path. The file may not exist."""
        assert NAME.fullmatch(name), name
        return next(
            (directory / name for directory in self._all_directories if path_exists(directory / name)),
            self._directory / name,
        )

    def uploader(self, name: str) -> Uploader:
        """Return the uploader who is charged for an archive."""
        for directory in self._all_directories:  # A power failure may have left the archive and its .sender file apart.
            with contextlib.suppress(OSError):
                return parse_uploader((directory / f"{name}{UPLOADER_SUFFIX}").read_bytes())
        return NO_UPLOADER

    def snapshot_id(self, name: str) -> SnapshotId | None:
        """Return the ID of the snapshot that an archive was first uploaded for, or None for other archives."""
        return SnapshotId.parse(self.uploader(name).snapshot)

    def all(self) -> list[tuple[str, float, int]]:
        """List (name, last-use time, size) for each non-evictable archive, least recently used first."""
        archives = []
        for path in self._directory.glob("[0-9a-f]" * 64):
            try:
                status = path.stat()
            except FileNotFoundError:
                continue  # Purged concurrently.
            archives.append((path.name, status.st_mtime, status.st_size))
        return sorted(archives, key=lambda archive: archive[1])

    def renew(self, name: str, used_utc: float = inf) -> bool:
        """Set an archive's last-use time (default: now), from which its expiry is counted.

        An evictable archive becomes protected again. Returns False if the archive is not in this store.
        """
        assert NAME.fullmatch(name), name
        used_utc = min(used_utc, time.time())
        if _set_mtime(self._directory / name, used_utc):
            return True
        for directory in self._evictable_directories.values():
            _move(name, directory, self._directory)
        return _set_mtime(self._directory / name, used_utc)

    def received_bytes(self, name: str) -> int:
        """Return how many bytes of an archive are on disk, even if it is still being received."""
        for path in (_primary_temporary_path(self.path(name)), self.path(name)):
            with contextlib.suppress(OSError):
                return path.stat().st_size
        return 0

    def release(self, name: str) -> None:
        """Let the next purge remove an archive, unless an unfinished task references it."""
        if not self.renew(name, RELEASED_UTC):
            self._uncharge(name)  # `taskd clean` just deleted the file.

    def extend_expiry(self, name: str) -> None:
        """Ensure that an archive is not evictable and does not expire within the next hour."""
        if not self.was_used_since(name, self._backdated_utc()) or self.is_evictable(name):
            self.renew(name, self._backdated_utc())

    def was_used_since(self, name: str, time_utc: float) -> bool:
        """Whether an archive exists and was last used after `time_utc`."""
        try:
            return self.path(name).stat().st_mtime > time_utc
        except FileNotFoundError:
            return False

    def uploaded_by(self, users: Collection[str]) -> set[str]:
        """Return the non-evictable archives that are charged to these users."""
        return {name for name in _list_archive_names(self._directory) if self.uploader(name).user in users}

    def is_expired(self, used_utc: float) -> bool:
        """Whether an archive with this last-use time may be deleted if no task references it."""
        return used_utc < time.time() - self._retention_s

    def expired(self) -> dict[str, float]:
        """Return the expired archives with their last-use times."""
        return {name: used_utc for name, used_utc, _ in self.all() if self.is_expired(used_utc)}

    def clamp_future_times(self) -> None:
        """Reset last-use times in the future, written while the clock was ahead, to now."""
        for name, used_utc, _ in self.all():
            if used_utc > time.time():
                self.renew(name)

    def purge(self, name: str) -> None:
        """Remove an expired archive, unless it was renewed in the meantime."""
        path = self.path(name)
        if self.was_used_since(name, time.time() - self._retention_s):
            return
        if self._remove(path) and path.parent != self._directory:
            # The archive was evictable. Other schedulers purge it hours later, so stop it from being fetched back.
            self.tombstones.add(name, Deletion("purged", time.time()))

    def _remove(self, path: Path) -> bool:
        """Delete an archive and its .sender file. Returns False if the archive is no longer at this path."""
        try:
            path.unlink()
        except FileNotFoundError:
            return False
        for directory in self._all_directories:
            (directory / f"{path.name}{UPLOADER_SUFFIX}").unlink(missing_ok=True)
        return True

    def drop_corrupt(self, name: str, descriptor: int) -> None:
        """Remove an archive that was found corrupt through `descriptor`, unless it has since been replaced."""
        path = self.path(name)
        with contextlib.suppress(FileNotFoundError):
            if os.path.samestat(path.stat(), os.fstat(descriptor)):
                self._remove(path)

    def _backdated_utc(self) -> float:
        """Return the last-use time that makes an archive expire one hour from now."""
        return time.time() + UNREFERENCED_TTL_S - self._retention_s

    def usage(self) -> FileStore:
        """Return the store's usage, including uploads in progress, which only the file server knows about."""
        self.recount()
        sizes: Counter[str] = Counter()
        uploaders: defaultdict[str, set[Uploader]] = defaultdict(set)
        for size, uploader in self._sizes_and_uploaders.values():
            sizes[uploader.user] += size
            uploaders[uploader.user].add(uploader)
        owners = []
        for user, _ in (sizes + self.evictable_bytes).most_common(OWNERS_SHOWN_MAX):
            user_uploaders = uploaders[user] or {Uploader(user)}
            free_bytes = max(min(self._free_bytes(uploader, is_result=False).values()) for uploader in user_uploaders)
            owners.append(
                OwnerFiles(user, sizes[user], sizes[user] + max(int(free_bytes), 0), self.evictable_bytes[user])
            )
        return FileStore(sizes.total(), self.bytes_max, owners, self.evictable_bytes.total())

    # -- Evictable archives --------------------------------------------------------------------------------------------

    def is_evictable(self, name: str) -> bool:
        return self.path(name).parent != self._directory

    def retire(self, name: str, kind: EvictableKind, finished_utc: float) -> None:
        """Make an expired archive evictable, so that it is kept only until its space is needed. No-op if it was
        renewed.
        """
        directory = self._evictable_directories[kind]
        directory.mkdir(exist_ok=True)
        expired_before_utc = time.time() - self._retention_s
        if not self.was_used_since(name, expired_before_utc):
            _move(name, self._directory, directory)
        if self.was_used_since(name, expired_before_utc):  # The other process may have renewed it just before the move.
            _move(name, directory, self._directory)
        else:
            _set_mtime(directory / name, finished_utc)

    def list_evictable(self) -> list[EvictableArchive]:
        """List the evictable archives in arbitrary order. Takes seconds for a large store."""
        archives = {}
        for kind, directory in self._evictable_directories.items():
            for name in _list_archive_names(directory):
                with contextlib.suppress(FileNotFoundError):
                    status = os.stat(f"{directory}/{name}")
                    cached = self._evictable_cache.get(name)
                    owner = cached.owner if cached is not None else self.uploader(name).user
                    archives[name] = EvictableArchive(
                        name, kind, owner, status.st_mtime, status.st_size + FILE_OVERHEAD_BYTES
                    )
        self._evictable_cache = archives
        return list(archives.values())

    def evictable_version(self) -> tuple[int, ...]:
        """Return a value that changes whenever the set of evictable archives does. Empty if there have never
        been any.
        """
        return tuple(
            directory.stat().st_mtime_ns for directory in self._evictable_directories.values() if path_exists(directory)
        )

    def protected_bytes(self) -> dict[str, int]:
        """Return the non-evictable bytes of each user who has evictable archives."""
        return {owner: self._charged_bytes[None, owner] for owner in self.evictable_bytes}

    def fits_without_eviction(self, size_bytes: int) -> bool:
        """Whether an archive fits without triggering eviction, here or by a worker on the same disk."""
        is_within_limit = self._used_bytes() + size_bytes <= self.bytes_max
        disk = self._disk_stats()
        required_bytes = max(DATABASE_MARGIN * self.free_min_bytes, target_free_bytes(disk.f_blocks * disk.f_frsize))
        return is_within_limit and size_bytes + required_bytes <= disk.f_bavail * disk.f_frsize

    def bytes_to_evict(self, incoming_bytes: int) -> int:
        """Return how many bytes to evict before writing `incoming_bytes` more.

        The store must stay within `bytes_max`. The disk should also keep some inodes and the disk space reserved for
        the database free, with a margin if possible. A disk shortfall is ignored if evicting everything would not cover
        it.
        """
        if (
            self._used_bytes() + incoming_bytes > self.bytes_max
            and time.monotonic() - self._counted_at > RECOUNT_INTERVAL_S
        ):
            self.recount()
        excess_bytes = max(0, self._used_bytes() + incoming_bytes - self.bytes_max)
        disk = self._disk_stats()
        if disk.f_files and disk.f_favail < FREE_INODES_MIN <= disk.f_favail + len(self._evictable_cache):
            excess_bytes = max(excess_bytes, FILE_OVERHEAD_BYTES)
        for required_bytes in (DATABASE_MARGIN * self.free_min_bytes, self.free_min_bytes):
            shortfall_bytes = required_bytes + incoming_bytes - disk.f_bavail * disk.f_frsize
            if shortfall_bytes <= self.evictable_bytes.total():
                return max(excess_bytes, shortfall_bytes)
        return excess_bytes

    def _used_bytes(self) -> int:
        """Return the bytes currently on disk, including evictable archives and the received part of each upload."""
        pending_bytes = sum(upload.missing_bytes for upload in self._uploads)
        return self._charged_bytes[None, None] - pending_bytes + self.evictable_bytes.total()

    # -- Deletions with tombstones -------------------------------------------------------------------------------------

    def evict(self, archive: EvictableArchive) -> None:
        """Delete an evictable archive to free space, unless it was used in the meantime."""
        if self._remove(self._evictable_directories[archive.kind] / archive.name):
            self.tombstones.add(archive.name, Deletion("evicted", time.time()))

    def clean(self, name: str) -> int:
        """Delete an archive for `taskd clean`. Return its size in bytes, or 0 if it is not here."""
        size_bytes = self.received_bytes(name)
        self._remove(self.path(name))
        self.tombstones.add(name, Deletion("cleaned", time.time()))
        return size_bytes

    def apply_remote_clean(self, name: str, cleaned_utc: float) -> None:
        """Apply a `taskd clean` from another scheduler, unless the archive has been used since.

        An evictable archive is deleted immediately. Others are only released, because a task in our database may still
        need them.
        """
        cleaned_utc = min(cleaned_utc, time.time())
        with contextlib.suppress(FileNotFoundError):
            if self._was_used_after_clean(self.path(name).stat().st_mtime, cleaned_utc):
                return
        if self.is_evictable(name):
            self._remove(self.path(name))
        tombstone = self.tombstones.get(name)
        if tombstone is None or tombstone.at_utc < cleaned_utc:
            self.tombstones.add(name, Deletion("cleaned", cleaned_utc))
        self.renew(name, RELEASED_UTC)

    def is_cleaned_replica(self, name: str, used_utc: float) -> bool:
        """Whether another scheduler's replica, last used at `used_utc`, is covered by a `taskd clean` on this node."""
        cleaned_utc = self.tombstones.cleaned_utc(name)
        return cleaned_utc is not None and not self._was_used_after_clean(used_utc, cleaned_utc)

    def _was_used_after_clean(self, used_utc: float, cleaned_utc: float) -> bool:
        """Whether a last-use time shows that an archive was uploaded or used again after `taskd clean` deleted it.

        `extend_expiry` sets backdated times without any real use, so times in the range that it could have set do not
        count.
        """
        may_be_extension = not self.is_expired(used_utc) and used_utc <= min(
            self._backdated_utc(), time.time() - UNREFERENCED_TTL_S
        )
        return used_utc > cleaned_utc and not may_be_extension

    def find_absent(self, names: Iterable[str]) -> AbsentArchives:
        """Return the archives in `names` that are missing, or cleaned and awaiting purge, with their tombstones."""
        return {name: self.tombstones.get(name) for name in names if self._is_absent(name)}

    def _is_absent(self, name: str) -> bool:
        """Whether an archive is missing, or was cleaned and released and is only awaiting purge."""
        if self.was_used_since(name, RELEASED_UTC):
            return False
        return not path_exists(self.path(name)) or self.tombstones.cleaned_utc(name) is not None

    def retain_for_task(self, names: Iterable[str]) -> None:
        """Retain a new task's archives for at least an hour, so that none is deleted before the task is recorded."""
        for name in names:
            if not self._is_absent(name):
                self.extend_expiry(name)

    def not_found_error(self, name: str) -> NotFound:
        """Build the error for an archive that is on neither this node nor any node that was queried."""
        if (deletion := self.tombstones.get(name)) is not None:
            return FilesDeleted(f"the files were {deletion_text(deletion.reason, deletion.at_utc)}")
        return NotFound(
            f"no reachable scheduler has an intact copy of the files {name}",
            advice="if no other scheduler has one, submit the task again",
        )

    # -- Uploads -------------------------------------------------------------------------------------------------------

    def receive(self, name: str, size: int, *, uploader: Uploader = NO_UPLOADER, is_result: bool = False) -> Upload:
        """Reserve space for a new archive of `size` bytes, and return the Upload to write it to.

        `is_result` is true for a task's result. On a scheduler, any other archive expires in an hour unless a task
        references it. Raises DiskFull, OSError, or TooLarge if the archive would not fit even in an empty store.
        """
        self._reclaim_space(size + FILE_OVERHEAD_BYTES, uploader, is_result)
        used_utc = time.time() if is_result or self._is_cache else self._backdated_utc()
        return self._start_upload(name, size + FILE_OVERHEAD_BYTES, uploader, used_utc)

    def check_space(self, size: int, uploader: Uploader, *, is_result: bool = False) -> None:
        """Raise whatever `receive` would raise for `size` bytes, without reserving or deleting. Not for caches."""
        self._require_space(size + FILE_OVERHEAD_BYTES, uploader, is_result)

    def receive_replica(self, name: str, size: int, uploader: Uploader, used_utc: float | None) -> Upload:
        """Like `receive`, but for a replica from another scheduler, which already checked the uploader's quota.

        `used_utc` is the archive's last-use time, or None for now.
        """
        self._reclaim_space(size + FILE_OVERHEAD_BYTES, uploader._replace(is_admin=True, machine=""), is_result=True)
        return self._start_upload(
            name, size + FILE_OVERHEAD_BYTES, uploader, time.time() if used_utc is None else used_utc
        )

    def _reclaim_space(self, size: int, uploader: Uploader, is_result: bool) -> None:
        """Delete cached archives or obsolete snapshots until `size` bytes fit. Raises TooLarge, DiskFull."""
        if self._is_cache:
            disk = self._disk_stats()
            self._shrink_cache(size, disk.f_bavail * disk.f_frsize)
            return
        for name in self._require_space(size, uploader, is_result):
            if self._space_error(size, uploader, is_result) is None:
                break
            self._drop_snapshot(name)
        self._drop_unreferenced_snapshots(size, uploader)

    def _drop_unreferenced_snapshots(self, size: int, uploader: Uploader) -> None:
        """Delete snapshots that no task references, so that this upload does not have to evict results.

        Skipped for small uploads, which are not worth the search.
        """
        if size <= RECOUNT_BYTES or not self.evictable_bytes or self.fits_without_eviction(size):
            return
        obsolete, _ = self._replaceable_snapshots(uploader)
        for name in obsolete:
            if not self.fits_without_eviction(size) and not self.was_used_since(name, EXPIRED_UTC):
                self._drop_snapshot(name)

    def _drop_snapshot(self, name: str) -> None:
        """Delete and uncharge an obsolete snapshot's archive.

        It survives if it was just renewed, or if the daemon just made it evictable.
        """
        if not self.is_evictable(name):  # Otherwise the daemon just retired it.
            self.purge(name)
        if not path_exists(self._directory / name):
            self._uncharge(name)

    def _require_space(self, size: int, uploader: Uploader, is_result: bool) -> list[str]:
        """Raise TooLarge or DiskFull unless `size` bytes would fit after all possible deletions.

        Returns the obsolete snapshot archives for the caller to delete, in order, or [] if the upload already fits.
        """
        self._check_size(size, uploader, is_result)
        if self._space_error(size, uploader, is_result) is None:
            return []
        if time.monotonic() - self._counted_at > RECOUNT_INTERVAL_S:
            self.recount()
        obsolete, superseded = self._replaceable_snapshots(uploader)
        # If two uploads both counted on evicting the same worker files, they would delete them all and then fail.
        reserved_bytes = sum(upload.missing_bytes for upload in self._uploads)
        freed_bytes = max(0, self.worker_evictable_bytes - reserved_bytes)
        error = self._space_error(
            size, uploader, is_result, deleted=obsolete, uncounted=superseded, freed_bytes=freed_bytes
        )
        if error is not None:
            raise error
        return obsolete

    def usable_disk_bytes(self) -> int:
        """Return the free disk space minus the space reserved for the database."""
        disk = self._disk_stats()
        return disk.f_bavail * disk.f_frsize - self.free_min_bytes

    def _replaceable_snapshots(self, uploader: Uploader) -> tuple[list[str], list[str]]:
        """Return the (obsolete, superseded) snapshot archives whose space an upload from `uploader` may use.

        Obsolete archives were marked by the daemon (daemon/snapshot_pruning.py). They are in deletion order: expired
        before spare (referenced only by an older snapshot), and within each kind, those of the same user and task
        first.

        If the upload is a result, it supersedes its task's other snapshots. They are deleted only after the result is
        stored, so the store briefly holds both.
        """
        incoming = SnapshotId.parse(uploader.snapshot)
        result_chain = incoming.chain if incoming is not None and incoming.is_result else None
        obsolete = {}
        superseded = []
        for name, (_, archive_uploader) in self._sizes_and_uploaders.items():
            snapshot_id = SnapshotId.parse(archive_uploader.snapshot) if archive_uploader.snapshot else None
            if snapshot_id is None or snapshot_id.is_result or not NAME.fullmatch(name):
                continue
            used_utc = EXPIRED_UTC
            with contextlib.suppress(FileNotFoundError):
                used_utc = self.path(name).stat().st_mtime
            if used_utc in (EXPIRED_UTC, SPARE_UTC):
                is_other_task = incoming is None or snapshot_id.chain != incoming.chain
                obsolete[name] = used_utc, archive_uploader.user != uploader.user, is_other_task
            elif snapshot_id.chain == result_chain and archive_uploader.user == uploader.user:
                superseded.append(name)
        return sorted(obsolete, key=obsolete.__getitem__), superseded

    def _space_error(
        self,
        size: int,
        uploader: Uploader,
        is_result: bool,
        *,
        deleted: Sequence[str] = (),
        uncounted: Sequence[str] = (),
        freed_bytes: int = 0,
    ) -> DiskFull | None:
        """Return the error that storing `size` more bytes would cause, or None if they fit. Has no side effects.

        Assumes that the archives in `deleted` are gone, that those in `uncounted` use disk space but count against no
        quota, and that `freed_bytes` were freed outside the store.
        """
        excluded = {name: self._uncharge(name) for name in (*deleted, *uncounted)}
        try:
            free_by_limit = self._free_bytes(uploader, is_result)
        finally:
            for name, (archive_size, archive_uploader) in excluded.items():
                self._charge(name, archive_size, archive_uploader)
        for quota_name, free_bytes in free_by_limit.items():
            if size > free_bytes:
                return self._store_full_error(
                    size, quota_name, FREE_SPACE_ADVICE, {} if quota_name == _WHOLE_STORE else {"owner": uploader.user}
                )
        deleted_bytes = sum(self._sizes_and_uploaders[name][0] for name in deleted)
        free = self.usable_disk_bytes() + self.evictable_bytes.total() + freed_bytes + deleted_bytes
        return self.disk_full_error(size, free) if free < size else None

    def _start_upload(self, name: str, size: int, uploader: Uploader, used_utc: float) -> Upload:
        """Create an upload's temporary file and charge its uploader for the full size up front."""
        with _translate_disk_full(self.node_name):
            self._directory.mkdir(mode=0o700, exist_ok=True)
            upload = Upload(self._directory / name, size - FILE_OVERHEAD_BYTES, used_utc, uploader, self.node_name)
        self._charge(upload.temporary.name, size, uploader)
        self._uploads.add(upload)
        return upload

    def _check_size(self, size: int, uploader: Uploader, is_result: bool) -> None:
        """Raise TooLarge if an archive exceeds what this uploader could store even to an empty store."""
        user_share = USER_SHARE if uploader.is_limited else 1.0
        machine_share = MACHINE_SHARE if uploader.machine else 1.0
        size_max = int(self.bytes_max * min(_max_fill_ratio(uploader, is_result), user_share) * machine_share)
        if size > size_max:
            raise TooLarge(
                f"these files total {size >> 20} MiB. {self._limit_text()}, which allows {size_max >> 20} MiB "
                "for them: raise it, or use a shared disk"
            )

    def _free_bytes(self, uploader: Uploader, is_result: bool) -> dict[str, float]:
        """Return this uploader's remaining bytes under each quota, keyed by the quota's name for error messages.

        The quotas are the store's fill limit and the user's share of the space that others do not use. If
        `uploader.machine` is set, both apply again within that machine's portion of the store.
        """
        share = _max_fill_ratio(uploader, is_result)
        user_share = USER_SHARE if uploader.is_limited else 1.0
        limits: dict[str | None, float] = {None: self.bytes_max}
        if uploader.machine:
            limits[uploader.machine] = self.bytes_max * MACHINE_SHARE
        free_bytes = {}
        for machine, bytes_max in limits.items():
            used_bytes = self._charged_bytes[machine, None]
            user_bytes = self._charged_bytes[machine, uploader.user]
            quota_name = f"a quarter of it, the most for {machine}," if machine else _WHOLE_STORE
            scope_text = f" in the quarter for {machine}" if machine else ""
            free_bytes[quota_name] = bytes_max * share - used_bytes
            free_bytes[f"the share of {uploader.user}{scope_text}"] = (
                user_share * (bytes_max - used_bytes + user_bytes) - user_bytes
            )
        return free_bytes

    def _shrink_cache(self, size: int, free: int) -> None:
        """Evict least recently used archives from a worker's cache until `size` more bytes fit. Raises DiskFull.

        `free` is the free disk space. An archive needs twice its size, because the task unpacks it on the same disk.
        """
        is_low_on_space = self._charged_bytes[None, None] + size > self.bytes_max or free < 2 * size
        if is_low_on_space and (size > RECOUNT_BYTES or time.monotonic() - self._counted_at > RECOUNT_INTERVAL_S):
            self.recount()  # The daemon removes stale archives and those whose data was unpacked.
        capacity = free + self._charged_bytes[None, None] - size
        limit = min(self.bytes_max, capacity)
        if capacity < size <= self.bytes_max:
            raise self.disk_full_error(2 * size, free)  # The archive is unpacked on this disk too.
        if size <= limit < self._charged_bytes[None, None] + size:
            for name, _, _ in self.all():
                if self._charged_bytes[None, None] + size > limit:
                    self.path(name).unlink(missing_ok=True)
                    self._uncharge(name)
        if self._charged_bytes[None, None] + size > limit:
            advice = "Raise it" if size > self.bytes_max else "Wait until old files are deleted, or raise it"
            raise self._store_full_error(size, _WHOLE_STORE, advice, {})

    def recount(self) -> None:
        """Resynchronize the accounting with the directory, where the daemon also deletes and moves archives."""
        self._counted_at = time.monotonic()
        present = _list_archive_names(self._directory)
        for removed_name in filter(
            NAME.fullmatch, self._sizes_and_uploaders.keys() - present
        ):  # The other names are uploads in progress.
            self._uncharge(removed_name)
        for name in present - self._sizes_and_uploaders.keys() - {upload.path.name for upload in self._uploads}:
            self._charge(name, self.received_bytes(name) + FILE_OVERHEAD_BYTES, self.uploader(name))

    def _limit_text(self) -> str:
        default = "" if self._files_max else " (a quarter of its disk)"
        return f"[node] files_max on {self.node_name} is {self.bytes_max >> 20} MiB{default}"

    def _store_full_error(self, size: int, quota_name: str, advice: str, details: dict[str, str]) -> DiskFull:
        return DiskFull(
            f"not enough space for these files ({format_size(size)}): {self._limit_text()}, and {quota_name} is full. "
            f"{advice}",
            details=details,
        )

    def disk_full_error(self, size: int, free: int) -> DiskFull:
        """Build the error for a disk with only `free` bytes available for an archive.

        For a rejected download, `free_bytes_needed` tells the worker how much free space is required.
        """
        return DiskFull(
            f"the disk of {self._directory} on {self.node_name} is nearly full: these files need {format_size(size)}, "
            f"but only {format_size(max(0, free))} is available. Free up space there",
            details={"free_bytes_needed": size} if self._is_cache else {},
        )

    def finish_upload(self, upload: Upload) -> None:
        """Update the accounting after an upload was committed or discarded."""
        size, uploader = self._uncharge(upload.temporary.name)
        self._uploads.discard(upload)
        if upload.is_committed:
            self._charge(upload.path.name, size, uploader)
            self.tombstones.remove(upload.path.name)

    def _charge(self, name: str, size: int, uploader: Uploader) -> None:
        """Charge an uploader for an archive or upload, replacing any earlier charge for that name."""
        self._uncharge(name)
        self._sizes_and_uploaders[name] = size, uploader
        self._add_to_totals(size, uploader)

    def _uncharge(self, name: str) -> tuple[int, Uploader]:
        """Remove the charge for an archive or an upload, if any, and return its size and uploader."""
        size, uploader = self._sizes_and_uploaders.pop(name, (0, NO_UPLOADER))
        self._add_to_totals(-size, uploader)
        return size, uploader

    def _add_to_totals(self, size: int, uploader: Uploader) -> None:
        """Add `size`, which may be negative, to the quota usage of the store and of an uploader.

        Usage is keyed by (machine, user), where None stands for all.
        """
        for key in product((uploader.machine, None), (uploader.user, None)):
            self._charged_bytes[key] += size
            if not self._charged_bytes[key]:
                del self._charged_bytes[key]


class Upload:
    """An archive being received. Renamed to its final name once complete and durable. Thread-safe."""

    def __init__(self, path: Path, size_bytes: int, used_utc: float, uploader: Uploader, node_name: str) -> None:
        """Open a temporary file for the archive `path`. `used_utc` becomes its last-use time."""
        self.path = path
        self.size_bytes = size_bytes
        self._node_name = node_name
        self.temporary = _primary_temporary_path(path)
        if path_exists(self.temporary):  # The same archive can be uploaded twice concurrently.
            self.temporary = path.with_name(f"{secrets.token_hex(8)}.new")
        self.used_utc = used_utc
        self.is_committed = False
        self.uploader = uploader
        # Make the file private regardless of the umask, or a task could reopen its descriptor for writing via /proc.
        self._file = open(os.open(self.temporary, _NEW_FILE_FLAGS, 0o600), "wb")  # noqa: SIM115 # see `close`
        self._writer = HashingWriter(self._file)
        self._synced_bytes = 0
        self._lock = threading.Lock()  # A cancelled request may call `close` while a thread is still writing.

    @property
    def missing_bytes(self) -> int:
        return self.size_bytes - self._writer.bytes

    def write(self, chunk: bytes) -> None:
        """Append a chunk. Raises DiskFull, OSError."""
        with self._lock, _translate_disk_full(self._node_name):
            self._writer.write(chunk)
            if self._writer.bytes - self._synced_bytes >= UNSYNCED_BYTES_MAX:
                self._synced_bytes = self._writer.bytes
                os.fdatasync(self._file)

    def commit(self) -> None:
        """Make the archive durable under its final name. Raises Conflict on a digest mismatch, DiskFull, OSError."""
        with self._lock, _translate_disk_full(self._node_name):
            if self._writer.name != self.path.name:
                raise Conflict(f"the uploaded bytes do not match {self.path.name}: send the files again")
            self._file.flush()
            os.fsync(self._file)
            os.utime(self.temporary, (self.used_utc, self.used_utc))
            if self.uploader != NO_UPLOADER:
                self._write_uploader()
            self.temporary.rename(self.path)
            sync_directory(self.path.parent)
            self.is_committed = True

    def _write_uploader(self) -> None:
        """Write the .sender file atomically: the same archive can be uploaded twice while it is also being forwarded.

        There is no fsync, because a power failure can at worst leave the archive charged to no user.
        """
        temporary = self.temporary.with_suffix(f"{UPLOADER_SUFFIX}.new")
        try:
            temporary.write_text(self.uploader.text)
            temporary.rename(self.path.with_suffix(UPLOADER_SUFFIX))
        finally:
            temporary.unlink(missing_ok=True)

    def close(self) -> None:
        """Close the file, and delete it unless it was committed."""
        with self._lock:
            if not self.is_committed:  # After a commit, the temporary name may belong to another upload.
                self.temporary.unlink(missing_ok=True)
            with contextlib.suppress(OSError):  # The disk may be full.
                self._file.close()


def _list_archive_names(directory: Path) -> set[str]:
    try:
        return set(filter(NAME.fullmatch, os.listdir(directory)))
    except FileNotFoundError:
        return set()


def _move(name: str, source: Path, target: Path) -> None:
    """Move an archive and its .sender file between directories, if the archive exists."""
    with contextlib.suppress(FileNotFoundError):
        for file_name in (name, f"{name}{UPLOADER_SUFFIX}"):
            (source / file_name).rename(target / file_name)


def _set_mtime(path: Path, time_utc: float) -> bool:
    """Set a file's atime and mtime. Returns False if the file does not exist."""
    try:
        os.utime(path, (time_utc, time_utc))
    except FileNotFoundError:
        return False
    return True


def _primary_temporary_path(path: Path) -> Path:
    """Return the path where an archive is received. The daemon tracks download progress by this file's size."""
    return path.with_suffix(".new")


def _max_fill_ratio(uploader: Uploader, is_result: bool) -> float:
    """Return the fraction of the store that may be full after this upload.

    Results may use all of it. Input files must leave space for results, and regular users must also leave space for
    administrators.
    """
    if is_result:
        return 1.0
    return USER_UPLOADS_SHARE if uploader.is_limited else SUBMITTED_SHARE


@contextlib.contextmanager
def _translate_disk_full(node_name: str) -> Iterator[None]:
    """Convert ENOSPC and EDQUOT to DiskFull."""
    try:
        yield
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            raise DiskFull(f"the disk for files on {node_name} is full: free up space there") from None
        raise
