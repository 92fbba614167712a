"""A directory of archives, each named by the SHA-256 of its bytes. A scheduler stores what tasks need and return; a
worker caches what it fetched, and removes the oldest first.

The modification time of an archive is the time of its last use. An archive that no task has named so far is backdated,
so that it expires in an hour. On a scheduler, the file NAME.sender records who is charged for the archive NAME.
"""

from __future__ import annotations

import contextlib
import errno
import json
import os
import re
import secrets
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from itertools import product
from math import inf
from pathlib import Path
from typing import NamedTuple

import msgspec

from taskd.config.settings import Config
from taskd.core.tasks.checkpoints import CopyId
from taskd.errors import Conflict, DiskFull, TooLarge
from taskd.files.archive import HashingWriter
from taskd.formats.limits import ARCHIVE_NAME_PATTERN
from taskd.formats.sizes import format_size
from taskd.schema.cluster import FileStore, OwnerFiles
from taskd.system.private_files import sync_directory

NAME = re.compile(ARCHIVE_NAME_PATTERN)
UNNAMED_S = 3600.0
FOR_EVER_S = 3660 * 86_400.0  # If finished tasks are kept for ever, their archives are kept this long.
RELEASED_S = 0.0  # A released archive gets this time of last use, so that it counts as expired.
EXPIRED_S = 1.0  # Like RELEASED_S, but finished tasks keep the archive too.
SPARE_S = 2.0  # Like EXPIRED_S, for an archive that only an older copy of a task's directory names.
DISK_SHARE = 0.25  # The part of its disk that a store may fill, unless files_max is set.
USER_SHARE = 0.75  # One user's share of the space that the others leave, so the next user always finds space.
USERS_SENT_SHARE = 0.85  # The part of the store that users' uploads may fill. Administrators can send more.
# The part of the store that submitted files may fill. The rest is for results, so that they still fit.
SENT_SHARE = 0.9
# The part of the store that one machine with only a worker key may fill. See attempt_claims.py for what does not count.
SOURCE_SHARE = 0.25
FILE_BYTES = 4096  # What a file takes in addition to its content, so that the number of archives is bounded too.
SENDER_SUFFIX = ".sender"
RECOUNT_S = 5.0  # How often a full store checks which archives the daemon has purged.
OWNERS_SHOWN_MAX = 1000  # Owners in the usage report. Limited, because a worker key can invent any number of owners.
FREE_ADVICE = (
    "Delete the files of finished tasks with `taskd clean ID`, or ask an administrator to raise files_max or to "
    "delete files: taskd cluster files --free OWNER"
)
RECOUNT_BYTES = 1 << 20  # A cache that seems too full for a larger archive is always counted again.
UNSYNCED_BYTES_MAX = 1 << 30  # Nothing shows progress during the last fsync, so that must not take minutes.
_WHOLE_STORE = "it"  # in the message about a full store
_NEW_FILE = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC


class Sender(NamedTuple):
    """Who is charged for an archive. An empty `user` means unknown. `machine` is set for the origin `worker`."""

    user: str = ""
    is_admin: bool = False
    machine: str = ""
    copy: str = ""  # the text of a CopyId, if a task with `resume` has sent the archive

    @property
    def is_limited(self) -> bool:
        """Whether the limits for ordinary users (USER_SHARE, USERS_SENT_SHARE) apply to this sender."""
        return bool(self.user) and not self.is_admin

    @property
    def text(self) -> str:
        """This sender as one line of ASCII, for a file or an HTTP header."""
        return json.dumps(self)


NO_SENDER = Sender()


def parse_sender(text: str | bytes) -> Sender:
    """The sender with this `text`; NO_SENDER if the text is empty or damaged."""
    try:
        return msgspec.json.decode(text, type=Sender)
    except ValueError:
        return NO_SENDER


class ArchiveStore:
    """The archives of one node. The file process adds archives. The daemon reads, renews and purges them."""

    def __init__(self, directory: Path, config: Config, *, is_cache: bool = False) -> None:
        self.node_name = config.node.name or os.uname().nodename
        self._directory = directory
        self._files_max = config.node.files_max
        self._free_min_bytes = config.scheduler.free_disk_min_bytes
        self._keep_s = config.scheduler.finished_age_max or FOR_EVER_S
        self._is_cache = is_cache
        self._sizes: dict[str, tuple[int, Sender]] = {}  # by file name: the size on disk, and the sender
        # Bytes used, by (machine, user). None stands for all machines or all users.
        self._taken: Counter[tuple[str | None, str | None]] = Counter()
        self._counted_at = 0.0

    @property
    def bytes_max(self) -> int:
        """`[node] files_max`, or its default. Raises OSError."""
        if self._files_max:
            return self._files_max
        disk = self._disk()
        return int(disk.f_blocks * disk.f_frsize * DISK_SHARE)

    @property
    def count_max(self) -> int:
        """How many archives fit. Raises OSError."""
        return self.bytes_max // FILE_BYTES

    def _disk(self) -> os.statvfs_result:
        # The directory may be a disk of its own. If it does not exist yet, a full disk has no room to make it.
        return os.statvfs(self._directory if self._directory.exists() else self._directory.parent)

    def open(self) -> None:
        """Remove what an earlier process did not finish, and count what each sender has. Raises OSError."""
        for path in self._directory.glob("*.new"):
            path.unlink()
        for path in self._directory.glob(f"*{SENDER_SUFFIX}"):
            if not path.with_suffix("").exists():
                path.unlink(missing_ok=True)
        for name, _, size in self.all():
            self._note(name, size + FILE_BYTES, self.sender(name))

    def path(self, name: str) -> Path:
        """The path of an archive. The file may not exist."""
        assert NAME.fullmatch(name), name
        return self._directory / name

    def sender(self, name: str) -> Sender:
        """Who is charged for an archive."""
        try:
            return parse_sender(self.path(name).with_suffix(SENDER_SUFFIX).read_bytes())
        except OSError:
            return NO_SENDER

    def copy_id(self, name: str) -> CopyId | None:
        """For which copy of a directory an archive was first sent; None if it was something else."""
        return CopyId.parse(self.sender(name).copy)

    def all(self) -> list[tuple[str, float, int]]:
        """Name, time of last use and size of each archive, least recently used first."""
        found = []
        for path in self._directory.glob("[0-9a-f]" * 64):
            try:
                status = path.stat()
            except FileNotFoundError:
                continue  # The archive was purged just now.
            found.append((path.name, status.st_mtime, status.st_size))
        return sorted(found, key=lambda archive: archive[1])

    def renew(self, name: str, used_s: float = inf) -> bool:
        """Set the time of last use, by default to now. Returns False if the archive is not in this store."""
        path = self.path(name)
        used_s = min(used_s, time.time())
        try:
            os.utime(path, (used_s, used_s))
        except FileNotFoundError:
            return False
        return True

    def arrived_bytes(self, name: str) -> int:
        """How much of an archive is here, also while it arrives."""
        for path in (_first_temporary(self.path(name)), self.path(name)):
            with contextlib.suppress(OSError):
                return path.stat().st_size
        return 0

    def release(self, name: str) -> None:
        """Let the next purge remove an archive, unless an unfinished task names it."""
        self.renew(name, RELEASED_S)

    def extend(self, name: str) -> None:
        """Keep an expired archive for another hour."""
        self.renew(name, self._hour_left_s())

    def is_idle(self, name: str, idle_s: float) -> bool:
        """Whether an archive exists and has not been used for `idle_s` seconds."""
        try:
            return self.path(name).stat().st_mtime < time.time() - idle_s
        except FileNotFoundError:
            return False

    def sent_by(self, user: str) -> set[str]:
        """The archives for which this user is charged."""
        return {name for name, _, _ in self.all() if self.sender(name).user == user}

    def is_expired(self, used_s: float) -> bool:
        """Whether an archive with this time of last use can go, unless a task names it."""
        return used_s < time.time() - self._keep_s

    def expired(self) -> dict[str, float]:
        """The expired archives, with their times of last use."""
        return {name: used_s for name, used_s, _ in self.all() if self.is_expired(used_s)}

    def correct_times(self) -> None:
        """Set times of last use that lie in the future to now. A clock that was ahead has written them."""
        for name, used_s, _ in self.all():
            if used_s > time.time():
                self.renew(name)

    def purge(self, name: str) -> None:
        """Remove an expired archive, unless it was renewed meanwhile."""
        path = self.path(name)
        if path.exists() and self.is_expired(path.stat().st_mtime):
            path.with_suffix(SENDER_SUFFIX).unlink(missing_ok=True)
            path.unlink(missing_ok=True)

    def drop_damaged(self, name: str, descriptor: int) -> None:
        """Remove an archive that was found damaged through this descriptor, unless it was replaced meanwhile."""
        path = self.path(name)
        with contextlib.suppress(FileNotFoundError):
            if os.path.samestat(path.stat(), os.fstat(descriptor)):
                path.unlink()
                path.with_suffix(SENDER_SUFFIX).unlink(missing_ok=True)

    def _hour_left_s(self) -> float:
        return time.time() + UNNAMED_S - self._keep_s

    def usage(self) -> FileStore:
        """The usage of the store, including uploads in progress. Only the file process knows about those."""
        self._recount()
        sizes: Counter[str] = Counter()
        senders: defaultdict[str, set[Sender]] = defaultdict(set)
        for size, sender in self._sizes.values():
            sizes[sender.user] += size
            senders[sender.user].add(sender)
        owners = []
        for user, size in sizes.most_common(OWNERS_SHOWN_MAX):
            free_bytes = max(min(self._free_bytes(sender, is_result=False).values()) for sender in senders[user])
            owners.append(OwnerFiles(user, size, size + max(int(free_bytes), 0)))
        return FileStore(sizes.total(), self.bytes_max, owners)

    # -- Uploads -------------------------------------------------------------------------------------------------------

    def receive(self, name: str, size: int, *, sender: Sender = NO_SENDER, is_result: bool = False) -> Upload:
        """Start the upload of a new archive. `is_result` is true if a task returns the archive.

        Raises DiskFull, OSError, and TooLarge if it would not even fit into an empty store.
        """
        self._make_space(size + FILE_BYTES, sender, is_result)
        used_s = time.time() if is_result or self._is_cache else self._hour_left_s()
        return self._begin(name, size + FILE_BYTES, sender, used_s)

    def check_room(self, size: int, sender: Sender, *, is_result: bool = False) -> None:
        """Raise what `receive` would raise for so many bytes, but reserve and delete nothing. Not for a cache."""
        self._require_room(size + FILE_BYTES, sender, is_result)

    def receive_copy(self, name: str, size: int, sender: Sender, used_s: float | None) -> Upload:
        """Like `receive`, for an archive from another scheduler, which has already checked the sender's share."""
        self._make_space(size + FILE_BYTES, sender._replace(is_admin=True, machine=""), is_result=True)
        return self._begin(name, size + FILE_BYTES, sender, time.time() if used_s is None else used_s)

    def _make_space(self, size: int, sender: Sender, is_result: bool) -> None:
        if self._is_cache:
            self._evict(size, self._disk_room())
            return
        for name in self._require_room(size, sender, is_result):
            if self._refusal(size, sender, is_result) is None:
                break
            self.purge(name)
            if not self.path(name).exists():
                self._forget(name)

    def _require_room(self, size: int, sender: Sender, is_result: bool) -> list[str]:
        """Returns the old copies that have to go as far as their room is needed. Raises TooLarge, DiskFull."""
        self._check_size(size, sender, is_result)
        if self._refusal(size, sender, is_result) is None:
            return []
        if time.monotonic() - self._counted_at > RECOUNT_S:
            self._recount()
        marked, own = self._replaceable_copies(sender)
        if refusal := self._refusal(size, sender, is_result, deleted=marked, uncounted=own):
            raise refusal
        return marked

    def _disk_room(self) -> int:
        disk = self._disk()
        return disk.f_bavail * disk.f_frsize - self._free_min_bytes

    def _replaceable_copies(self, sender: Sender) -> tuple[list[str], list[str]]:
        """The archives of copies whose room this sender may take.

        Returns:
            Those that the daemon has marked (daemon/old_copies.py), in the order in which they go. And for a result,
            the other copies of its task. Those go only when the result is stored, so the store holds both for a while.
        """
        arriving = CopyId.parse(sender.copy)
        own_chain = arriving.chain if arriving is not None and arriving.is_result else None
        marked = {}
        own = []
        for name, (_, its_sender) in self._sizes.items():
            copy = CopyId.parse(its_sender.copy) if its_sender.copy else None
            if copy is None or copy.is_result or not NAME.fullmatch(name):
                continue
            used_s = EXPIRED_S
            with contextlib.suppress(FileNotFoundError):
                used_s = self.path(name).stat().st_mtime
            if used_s in (EXPIRED_S, SPARE_S):
                is_of_other_task = arriving is None or copy.chain != arriving.chain
                marked[name] = used_s, its_sender.user != sender.user, is_of_other_task
            elif copy.chain == own_chain and its_sender.user == sender.user:
                own.append(name)
        return sorted(marked, key=marked.__getitem__), own

    def _refusal(
        self, size: int, sender: Sender, is_result: bool, deleted: Sequence[str] = (), uncounted: Sequence[str] = ()
    ) -> DiskFull | None:
        """Why an archive does not fit, if some archives were `deleted`, and others counted for no limit."""
        free = self._disk_room() + sum(self._sizes[name][0] for name in deleted)
        if free < size:
            return self._nearly_full(size, free)
        left_out = {name: self._forget(name) for name in (*deleted, *uncounted)}
        try:
            free_by_limit = self._free_bytes(sender, is_result)
        finally:
            for name, (its_size, its_sender) in left_out.items():
                self._note(name, its_size, its_sender)
        for part, free_bytes in free_by_limit.items():
            if size > free_bytes:
                return self._full(size, part, FREE_ADVICE, {} if part == _WHOLE_STORE else {"owner": sender.user})
        return None

    def _begin(self, name: str, size: int, sender: Sender, used_s: float) -> Upload:
        with _explained(self.node_name):
            self._directory.mkdir(mode=0o700, exist_ok=True)
            upload = Upload(self.path(name), used_s, sender, self.node_name)
        self._note(upload.temporary.name, size, sender)
        return upload

    def _check_size(self, size: int, sender: Sender, is_result: bool) -> None:
        user_share = USER_SHARE if sender.is_limited else 1.0
        machine_share = SOURCE_SHARE if sender.machine else 1.0
        size_max = int(self.bytes_max * min(_share_of_all(sender, is_result), user_share) * machine_share)
        if size > size_max:
            raise TooLarge(
                f"these files have {size >> 20} MiB. {self._setting()}, which allows {size_max >> 20} MiB for them: "
                "raise it, or use a shared disk"
            )

    def _free_bytes(self, sender: Sender, is_result: bool) -> dict[str, float]:
        """The bytes that each limit leaves to this sender. The keys describe the limits for an error message.

        The shares apply to the whole store, and again to the part of it that one machine may use.
        """
        share = _share_of_all(sender, is_result)
        user_share = USER_SHARE if sender.is_limited else 1.0
        parts: dict[str | None, float] = {None: self.bytes_max}
        if sender.machine:
            parts[sender.machine] = self.bytes_max * SOURCE_SHARE
        free_bytes = {}
        for machine, bytes_max in parts.items():
            taken = self._taken[machine, None]
            own = self._taken[machine, sender.user]
            whole = f"a quarter of it, the most for {machine}," if machine else _WHOLE_STORE
            where = f" in the quarter for {machine}" if machine else ""
            free_bytes[whole] = bytes_max * share - taken
            free_bytes[f"the share of {sender.user}{where}"] = user_share * (bytes_max - taken + own) - own
        return free_bytes

    def _evict(self, size: int, free: int) -> None:
        """Free space in a cache.

        It shrinks if the disk is nearly full, because tasks unpack their files on that disk.
        """
        is_tight = self._taken[None, None] + size > self.bytes_max or free < 2 * size
        if is_tight and (size > RECOUNT_BYTES or time.monotonic() - self._counted_at > RECOUNT_S):
            self._recount()  # The daemon removes old archives, and those of unpacked data.
        free += self._taken[None, None] - size
        limit = min(self.bytes_max, free)
        if free < size:
            raise self._nearly_full(size, free)
        if size <= limit < self._taken[None, None] + size:
            for old, _, _ in self.all():
                if self._taken[None, None] + size > limit:
                    self.path(old).unlink(missing_ok=True)
                    self._forget(old)
        if self._taken[None, None] + size > limit:
            raise self._full(size, _WHOLE_STORE, "Wait until old files are deleted, or raise it", {})

    def _recount(self) -> None:
        self._counted_at = time.monotonic()
        for gone in self._sizes.keys() - {path.name for path in self._directory.glob("*")}:
            if NAME.fullmatch(gone):  # Skip temporary names: an upload may just have been renamed.
                self._forget(gone)

    def _setting(self) -> str:
        default = "" if self._files_max else " (a quarter of its disk)"
        return f"[node] files_max on {self.node_name} is {self.bytes_max >> 20} MiB{default}"

    def _full(self, size: int, part: str, advice: str, details: dict[str, str]) -> DiskFull:
        return DiskFull(
            f"no room for these files ({format_size(size)}): {self._setting()}, and {part} is full. {advice}",
            details=details,
        )

    def _nearly_full(self, size: int, free: int) -> DiskFull:
        disk = self._disk()
        return DiskFull(
            f"the disk of {self._directory} on {self.node_name} is nearly full: these files need "
            f"{format_size(size)}, and it has room for {format_size(max(0, free))}. Make room there",
            details={"free_bytes_needed": disk.f_bavail * disk.f_frsize + size - free},
        )

    def end(self, upload: Upload) -> None:
        """Update the counts after an upload was kept or dropped."""
        size, sender = self._forget(upload.temporary.name)
        if upload.is_kept:
            self._note(upload.path.name, size, sender)

    def _note(self, name: str, size: int, sender: Sender) -> None:
        self._forget(name)
        self._sizes[name] = size, sender
        self._count(size, sender)

    def _forget(self, name: str) -> tuple[int, Sender]:
        size, sender = self._sizes.pop(name, (0, NO_SENDER))
        self._count(-size, sender)
        return size, sender

    def _count(self, size: int, sender: Sender) -> None:
        for key in product((sender.machine, None), (sender.user, None)):
            self._taken[key] += size
            if not self._taken[key]:
                del self._taken[key]


class Upload:
    """An archive that is arriving. It gets its name when it is complete and on disk. Thread-safe."""

    def __init__(self, path: Path, used_s: float, sender: Sender, node_name: str) -> None:
        self.path = path
        self._node_name = node_name
        self.temporary = _first_temporary(path)
        if self.temporary.exists():  # The same archive can arrive twice at once.
            self.temporary = path.with_name(f"{secrets.token_hex(8)}.new")
        self.used_s = used_s
        self.is_kept = False
        self._sender = sender
        # Make the file private, regardless of the umask. Otherwise a task could reopen its descriptor for writing,
        # through /proc.
        self._file = open(os.open(self.temporary, _NEW_FILE, 0o600), "wb")  # noqa: SIM115  # `drop` closes it
        self._writer = HashingWriter(self._file)
        self._synced_bytes = 0
        self._lock = threading.Lock()  # A cancelled request may call `drop` while a thread still writes.

    def write(self, part: bytes) -> None:
        """Add bytes. Raises DiskFull, OSError."""
        with self._lock, _explained(self._node_name):
            self._writer.write(part)
            if self._writer.bytes - self._synced_bytes >= UNSYNCED_BYTES_MAX:
                self._synced_bytes = self._writer.bytes
                os.fdatasync(self._file)

    def keep(self) -> None:
        """Make the archive durable under its name. Raises Conflict if its SHA-256 differs from the name, DiskFull,
        OSError."""
        with self._lock, _explained(self._node_name):
            if self._writer.name != self.path.name:
                raise Conflict(f"these are not the bytes of {self.path.name}: send the files again")
            self._file.flush()
            os.fsync(self._file)
            os.utime(self.temporary, (self.used_s, self.used_s))
            if self._sender != NO_SENDER:
                self._write_sender()
            self.temporary.rename(self.path)
            sync_directory(self.path.parent)
            self.is_kept = True

    def _write_sender(self) -> None:
        """Write the .sender file atomically, because the same archive can arrive twice at once while it is being sent
        on.

        Without fsync: a power cut can only make this archive count for no user.
        """
        temporary = self.temporary.with_suffix(f"{SENDER_SUFFIX}.new")
        try:
            temporary.write_text(self._sender.text)
            temporary.rename(self.path.with_suffix(SENDER_SUFFIX))
        finally:
            temporary.unlink(missing_ok=True)

    def drop(self) -> None:
        """Close the file, and remove it unless it was kept."""
        with self._lock:
            if not self.is_kept:  # Otherwise the name may already belong to the next upload.
                self.temporary.unlink(missing_ok=True)
            with contextlib.suppress(OSError):  # The disk may be full.
                self._file.close()


def _first_temporary(path: Path) -> Path:
    """The file in which an archive arrives. The daemon measures the progress of a download by its size."""
    return path.with_suffix(".new")


def _share_of_all(sender: Sender, is_result: bool) -> float:
    """How full the store may be for this archive to be accepted."""
    if is_result:
        return 1.0
    return USERS_SENT_SHARE if sender.is_limited else SENT_SHARE


@contextlib.contextmanager
def _explained(node_name: str) -> Iterator[None]:
    """Raise DiskFull if the disk is full."""
    try:
        yield
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            raise DiskFull(f"the disk for files on {node_name} is full: make room there") from None
        raise
