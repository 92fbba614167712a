"""Manages the scratch directories of commands, from their start until removal, which may be long after they exit.

A directory is created at its final path, so it survives anything that kills its command, including a power loss. The
supervisor never opens a file in one: shims and helpers read, measure and empty it as its user. See
docs/decisions/0113-retention-and-eviction.md.
"""

import contextlib
import hashlib
import math
import os
import re
import stat
import time
from collections import Counter
from collections.abc import Collection, Iterable
from pathlib import Path

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from taskd.files.directory_query import DirectoryId, DirectoryState, LastUse
from taskd.files.eviction import Rank, StoredItem
from taskd.files.leftover_files import CLEAN, WORK, DiskUsage, KnownFiles, survey
from taskd.util.formats.limits import KEPT_PER_WORKER_MAX
from taskd.worker.supervisor.children import ChildProcesses
from taskd.worker.supervisor.holders import DirectoryHolders
from taskd.worker.supervisor.messages import TaskNeeds
from taskd.worker.supervisor.users import TaskIdentity
from taskd.worker.supervisor.workdirs import Workdirs, become_owner

SCRATCH_NAME_PATTERN = re.compile(r"[0-9a-f]{16}-[0-9a-f]{16}")  # see `scratch_name`
MEASURE_S_MAX = 60.0
MEASURE_BATCH_SIZE = 1000  # A helper's result must fit in a pipe buffer.
# A worker is not notified when a task finishes elsewhere. After this long, its directory ranks like any other.
UNSAVED_S_MAX = 60 * 86_400.0
_UNMEASURED = DiskUsage(0, 1)


class RetainedDirectory(Struct, array_like=True, gc=False):
    """The supervisor's metadata about a retained scratch directory."""

    owner: str
    usage: DiskUsage
    ran_s: float  # how long its command ran
    kept_utc: float  # when its command exited, or a retry protected it
    is_unsaved: bool = False  # see `Rank.UNSAVED`
    task: str = ""  # the task ID to pass to `taskd clean`; empty if lost in a crash
    displaced_from: str = ""  # its former name, if a later attempt needed that name


class _Index(Struct, forbid_unknown_fields=True):
    """The persisted directory metadata. If it is missing or unreadable, all directories count as unsaved work."""

    kept: dict[str, RetainedDirectory] = {}


def scratch_name(directory: DirectoryId) -> str:
    """Return a scratch directory's name: digests of (owner, origin) and of the attempt's fencing token.

    The name is short because Unix socket paths have a length limit. With `resume`, the retry chain takes the place of
    the attempt.
    """
    return f"{owner_digest(directory.owner, directory.origin)}-{_digest(directory.fence)}"


def owner_digest(owner: str, origin: str) -> str:
    """Return the digest used as `StoredItem.owner`."""
    return _digest((owner, origin))


def _digest(value: object) -> str:
    return hashlib.sha256(msgspec.msgpack.encode(value)).hexdigest()[:16]


def _owner_prefix(name: str) -> str:
    """Return the owner digest with which a directory name starts."""
    return name.partition("-")[0]


class ScratchDirectories:
    """The scratch directories in `path`, by `scratch_name`. The constructor raises OSError."""

    def __init__(self, children: ChildProcesses, workdirs: Workdirs, path: str) -> None:
        """Recover the scratch directories that earlier supervisors left in `path`, even those not in the index."""
        self.holders = DirectoryHolders(f"{path}.holders")
        self._children = children
        self._workdirs = workdirs
        self._path = path
        self._index_path = Path(f"{path}.index")
        self._retained: dict[str, RetainedDirectory] = {}  # every directory in which a command has started
        self._in_use = Counter[str]()  # how many processes use each directory
        self.unmeasured: set[str] = set()
        self._names_to_remove: set[str] = set()
        self._is_measuring = False
        self._is_index_saved = True
        index = self._read_index()
        self._indexed_names = set(index.kept)  # what the index on disk lists, including directories that are gone
        for name in filter(SCRATCH_NAME_PATTERN.fullmatch, os.listdir(path)):
            if name in index.kept:
                self._retained[name] = index.kept[name]
            else:  # Its supervisor probably died, and it may hold days of work.
                self.retain(name, usage=None, ran_s=math.inf, is_unsaved=True)

    def resolve_name(self, directory: DirectoryId) -> str:
        """Return the current name of an attempt's directory."""
        return self.holders.resolve_directory(scratch_name(directory))

    def last_use(self, name: str) -> LastUse | None:
        """Return the last use of a `resume` task's directory, or None if it is gone or is not such a directory.

        The worker uses this to choose between resuming from the directory and from a snapshot.
        """
        if name not in self.holders or self.state(name) == "gone":
            return None
        is_clean = os.path.lexists(f"{self._directory_path(name)}/{CLEAN}")
        return replace(self.holders.last_use(name), is_clean=is_clean, is_unsaved=self.is_unsaved(name))

    def is_in_use(self, name: str) -> bool:
        return name in self._in_use

    def is_unsaved(self, name: str) -> bool:
        """Whether the directory holds work that exists nowhere else, and so is not evicted (`Rank.UNSAVED`)."""
        return name in self._retained and self._retained[name].is_unsaved

    def state(self, name: str) -> DirectoryState:
        """Return whether a task's directory is "in_use", "kept" (retained after its command exited) or "gone".

        It counts as gone until its command has started.
        """
        if name not in self._retained or not os.path.lexists(self._directory_path(name)):
            return "gone"
        if name in self.holders and not self._has_work_directory(name):
            return "gone"
        return "in_use" if name in self._in_use else "kept"

    def _has_work_directory(self, name: str) -> bool:
        """Whether the subdirectory in which the command ran is still a real directory.

        A later attempt on another worker of this machine replaces it with a link: see FormerPaths.
        """
        with contextlib.suppress(OSError):
            return stat.S_ISDIR(os.lstat(f"{self._directory_path(name)}/{WORK}").st_mode)
        return False

    # -- Directory lifecycle -------------------------------------------------------------------------------------------

    def create(self, name: str, user: TaskIdentity, *, protects_displaced: bool = False) -> None:
        """Create an empty scratch directory that only `user` can enter. Raises OSError.

        An earlier attempt's retained directory of that name is renamed (see `displace`) and, with `protects_displaced`,
        protected from eviction. An empty directory of the same owner that is awaiting removal is reused.
        """
        # `resume` attempts share a name, and a worker that lost its journal can receive the same attempt again.
        if name in self._retained and os.path.lexists(self._directory_path(name)):
            self.displace(name, protects=protects_displaced)
        if name in self._retained or name in self._names_to_remove or os.path.lexists(self._directory_path(name)):
            self.remove(name)
        spare = next((other for other in self._names_to_remove if _owner_prefix(other) == _owner_prefix(name)), None)
        if spare is not None and self._is_reusable(spare, user):
            # Ten times cheaper than rmdir plus mkdir.
            os.rename(self._directory_path(spare), self._directory_path(name))
            self._names_to_remove.remove(spare)
            return
        os.mkdir(self._directory_path(name), 0o700)
        os.chown(self._directory_path(name), user.uid, user.gid)

    def displace(self, name: str, *, protects: bool = False) -> None:
        """Move a retained directory out of the way of a new attempt that needs its name. Raises OSError.

        It is renamed after the last attempt that ran in it, so that it can still be fetched. It is protected from
        eviction as unsaved work if it already was, or if `protects` is set. It then supersedes the task's earlier
        displaced directories, which become evictable. One without a holder supersedes nothing, because it may be the
        remains of an interrupted restore.
        """
        holder = self.holders.get_holder(name)
        new_name = holder or f"{_owner_prefix(name)}-{os.urandom(8).hex()}"
        os.rename(self._directory_path(name), self._directory_path(new_name))
        self.holders.remove(name)
        displaced = self._retained.pop(name)
        if protects or displaced.is_unsaved:
            for other in self._retained.values():
                if holder is not None and other.displaced_from == name:
                    other.is_unsaved = False
            displaced = replace(displaced, is_unsaved=True, kept_utc=time.time())
        self._retained[new_name] = replace(displaced, displaced_from=name)
        if name in self.unmeasured:
            self.unmeasured.remove(name)
            self.unmeasured.add(new_name)
        self._is_index_saved = False

    def belongs_to(self, name: str, user: TaskIdentity) -> bool:
        """Whether `user` owns the directory. The task user setting may have changed since it was created.

        Another user must not reuse the directory, because it would follow the symlinks there with its own privileges.
        """
        with contextlib.suppress(OSError):
            return os.lstat(self._directory_path(name)).st_uid == user.uid
        return False

    def _is_reusable(self, name: str, user: TaskIdentity) -> bool:
        """Whether a directory is exactly as `create` would leave it for `user`: empty, with the same owner and mode."""
        with contextlib.suppress(OSError), os.scandir(self._directory_path(name)) as dir_entries:
            status = os.lstat(self._directory_path(name))
            return (status.st_uid, stat.S_IMODE(status.st_mode)) == (user.uid, 0o700) and next(
                dir_entries, None
            ) is None
        return False

    def acquire(self, name: str, *, is_read_only: bool = False) -> str:
        """Protect a directory from eviction until `release`, and return its path.

        Unless `is_read_only`, its entry is first dropped from the index on disk, so that the directory counts as
        unsaved work after a crash.
        """
        self._in_use[name] += 1
        if name in self._indexed_names and not is_read_only:
            self._replace_stale_index()
        return self._directory_path(name)

    def release(self, name: str) -> None:
        """Undo one `acquire`. A retained directory can then reappear in the index, so this marks the index dirty."""
        self._in_use[name] -= 1
        if not self._in_use[name]:
            del self._in_use[name]
        self._is_index_saved = self._is_index_saved and name not in self._retained

    def on_command_started(self, name: str) -> None:
        """Start tracking a directory, because from now on it may hold files that are worth keeping."""
        self._retained.setdefault(
            name, RetainedDirectory(_owner_prefix(name), _UNMEASURED, ran_s=0.0, kept_utc=time.time())
        )

    def set_task(self, name: str, task: str) -> None:
        """Record which task owns a directory. With `resume`, each retry takes it over."""
        self._retained[name].task = task

    def retain(self, name: str, usage: DiskUsage | None, ran_s: float, *, is_unsaved: bool = False) -> None:
        """Retain a directory after its command exits. If `usage` is None, a helper measures it later.

        `is_unsaved` means that it holds work that is stored nowhere else.
        """
        self.on_command_started(name)
        previous = self._retained[name]
        self._retained[name] = replace(
            previous,
            usage=usage or previous.usage,
            ran_s=previous.ran_s + ran_s,
            kept_utc=time.time(),
            is_unsaved=is_unsaved,
        )
        self._is_index_saved = False
        if usage is None:
            self.unmeasured.add(name)

    def protect(self, names: Collection[str]) -> None:
        """Treat retained directories as unsaved work for the next UNSAVED_S_MAX, because retries depend on them."""
        for name in names:
            self._retained[name].is_unsaved = True
            self._retained[name].kept_utc = time.time()
        if names:
            self._replace_stale_index()

    def mark_for_removal(self, name: str) -> None:
        """Mark a directory for removal by the next `clean_up`. Until then, `create` may reuse it for the same owner."""
        self._retained.pop(name, None)
        self._names_to_remove.add(name)
        self.holders.remove(name)

    def remove(self, name: str) -> None:
        """Remove a directory: immediately if it is empty, otherwise in the background."""
        self._retained.pop(name, None)
        self.unmeasured.discard(name)
        self._names_to_remove.discard(name)
        self.holders.remove(name)
        path = self._directory_path(name)
        try:
            os.rmdir(path)
        except OSError:
            with contextlib.suppress(OSError):  # Either it is gone or the next supervisor will find it.
                self._workdirs.discard(path, os.lstat(path).st_uid)

    def clean_up(self) -> None:
        """Remove the directories marked for removal, and measure those of unknown size."""
        for name in list(self._names_to_remove):
            self.remove(name)
        with contextlib.suppress(OSError):  # The next call tries again.
            self._measure_next_batch()

    # -- Eviction ------------------------------------------------------------------------------------------------------

    @property
    def is_over_limit(self) -> bool:
        return len(self._retained) > KEPT_PER_WORKER_MAX

    def list_items(self, needs: Iterable[TaskNeeds] = ()) -> list[StoredItem]:
        """List the retained directories, so that the worker can choose which to evict.

        Directories that assigned attempts will use (`needs`) count as in use.
        """
        in_use = {
            *self._in_use,
            *(
                self.resolve_name(DirectoryId(directory.owner, directory.origin, directory.directory))
                for directory in needs
            ),
        }
        stored_items = []
        for name, directory in self._retained.items():
            rank = (
                Rank.UNSAVED
                if directory.is_unsaved and time.time() - directory.kept_utc < UNSAVED_S_MAX
                else Rank.RESULT
            )
            stored_items.append(
                StoredItem(
                    kind="directory",
                    name=name,
                    rank=rank,
                    usage=directory.usage,
                    used_utc=directory.kept_utc,
                    is_in_use=name in in_use,
                    owner=directory.owner,
                    ran_s=directory.ran_s,
                )
            )
        return stored_items

    def sizes_by_task(self) -> Counter[str]:
        """Return each task's total bytes in retained directories."""
        sizes = Counter[str]()
        for directory in self._retained.values():
            if directory.task:
                sizes[directory.task] += directory.usage.size_bytes
        return sizes

    def evict(self, items: Iterable[StoredItem]) -> None:
        """Remove these directories, unless they were used after `items` listed them."""
        for item in items:
            directory = self._retained.get(item.name)
            if directory is not None and directory.kept_utc == item.used_utc and item.name not in self._in_use:
                self.remove(item.name)

    def _measure_next_batch(self) -> None:
        """Start a helper that measures one user's unmeasured directories, unless one is running. Raises OSError."""
        if self._is_measuring or not self.unmeasured:
            return
        uids = self._next_to_measure()
        if not uids:
            return
        uid = min(uids.values())  # Pick any user; later calls handle the others.
        names = [name for name in uids if uids[name] == uid]

        def measure() -> bytes:
            become_owner(uid)
            surveys = (survey(self._directory_path(name), KnownFiles(), has_exited=True) for name in names)
            return msgspec.msgpack.encode([result.usage for result in surveys])

        def on_measured(encoded: bytes) -> None:
            self._is_measuring = False
            self.unmeasured.difference_update(names)
            self._is_index_saved = False
            with contextlib.suppress(msgspec.DecodeError):  # A task of the same user can kill the helper.
                for name, usage in zip(names, msgspec.msgpack.decode(encoded, type=list[DiskUsage]), strict=True):
                    if name in self._retained:
                        self._retained[name].usage = usage

        self._children.query_helper(measure, MEASURE_S_MAX, on_measured)
        self._is_measuring = True

    def _next_to_measure(self) -> dict[str, int]:
        """Return a batch of unmeasured directory names with their owners' UIDs, dropping any that have vanished."""
        uids = {}
        for name in sorted(self.unmeasured)[:MEASURE_BATCH_SIZE]:
            try:
                uids[name] = os.lstat(self._directory_path(name)).st_uid
            except FileNotFoundError:
                self.remove(name)
        return uids

    # -- Index ---------------------------------------------------------------------------------------------------------

    def save_index(self) -> None:
        """Persist the list of retained scratch directories for the next supervisor, if it changed. Best effort.

        Directories whose size is unknown or may still change are omitted.
        """
        if self._is_index_saved:
            return
        excluded = {*self._in_use, *self.unmeasured}
        index = _Index({name: it for name, it in self._retained.items() if name not in excluded})
        temporary = self._index_path.with_suffix(".new")
        with contextlib.suppress(OSError):
            temporary.touch(0o600)
            temporary.write_bytes(msgspec.msgpack.encode(index))
            temporary.replace(self._index_path)
            self._indexed_names = set(index.kept)
            self._is_index_saved = True

    def _replace_stale_index(self) -> None:
        """Save the index now or, failing that, delete it. A stale entry would make unsaved work evictable."""
        self._is_index_saved = False
        self.save_index()
        if not self._is_index_saved:
            with contextlib.suppress(OSError):
                self._index_path.unlink()
                self._indexed_names.clear()

    def _read_index(self) -> _Index:
        try:
            return msgspec.msgpack.decode(self._index_path.read_bytes(), type=_Index)
        except OSError, ValueError:
            return _Index()

    def _directory_path(self, name: str) -> str:
        return f"{self._path}/{name}"
