"""Backs up the local files that a fetch replaces or removes, like `rsync --backup-dir`.

Each fetch that displaces a file creates `.taskd-backup/TIME-RANDOM/` in its destination, and renames the file into it.
If `.taskd-backup` belongs to another user, it uses `.taskd-backup-UID`.
"""

import calendar
import os
import re
import shutil
import tempfile
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path, PurePath

from taskd.client.windows import IS_WINDOWS
from taskd.files.archive import BACKUP_NAME

AGE_S_MAX = 30 * 86_400
BYTES_MAX = 1 << 30
FILE_BYTES_MIN = 4096  # Each file counts as at least this size, which also limits the number of files.

_TIME_FORMAT = "%Y%m%d-%H%M%S"  # UTC
_FETCH_NAME = re.compile(r"([0-9]{8}-[0-9]{6})-[0-9a-f]{6}")
_PARENT = "_parent"  # stands for `..`


class FetchBackups:
    """The backups made by one fetch into the directory `root`."""

    def __init__(self, root: str) -> None:
        self._root = root
        self._name = f"{time.strftime(_TIME_FORMAT, time.gmtime())}-{os.urandom(3).hex()}"
        self._directories: dict[str, str] = {}  # keyed by the directory that contains BACKUP_NAME

    @property
    def directories(self) -> list[str]:
        """The directories that hold these backups. There are several only if the files are on several file systems."""
        return list(self._directories.values())

    def move(self, path: str) -> None:
        """Move a local file or symlink that a fetch is about to replace or remove into the backup directory.

        On failure, raise OSError and leave the file in place.
        """
        base = self._base_for(path)
        if base not in self._directories:
            self._directories[base] = _create_fetch_directory(_backup_root_in(base), self._name)
        parts = [_PARENT if part == ".." else part for part in PurePath(os.path.relpath(path, base)).parts]
        target = os.path.join(self._directories[base], *parts)
        while os.path.lexists(target):
            target += "~"
        os.makedirs(os.path.dirname(target), exist_ok=True)
        shutil.move(path, target)

    def _base_for(self, path: str) -> str:
        """Return the directory that should hold the backup of `path`.

        This is the outermost directory between the root and `path` that is on the same file system, so that the file
        can be renamed rather than copied.
        """
        device = os.stat(os.path.dirname(path)).st_dev
        base = self._root
        for part in PurePath(os.path.relpath(path, self._root)).parts[:-1]:
            if os.stat(base).st_dev == device:
                break
            base = os.path.join(base, part)
        return base

    def trim_old(self) -> None:
        """Delete earlier fetches' backups older than AGE_S_MAX, then their largest files until within BYTES_MAX."""
        for base in {self._root, *self._directories}:
            with suppress(OSError):  # There are no backups, or a concurrent fetch is trimming them.
                backup_root = _backup_root_in(base)
                if _is_owned_by_user(backup_root):
                    self._trim(Path(backup_root))

    def _trim(self, backup_root: Path) -> None:
        """Delete expired backups under `backup_root`, then earlier fetches' largest files until within BYTES_MAX."""
        old_sizes: dict[Path, int] = {}
        for directory, created_utc in _fetch_directories(backup_root):
            if time.time() - created_utc > AGE_S_MAX:
                shutil.rmtree(directory, ignore_errors=True)
            elif directory.name != self._name:
                old_sizes |= _file_sizes(directory)
        for path in _files_over_limit(old_sizes):
            path.unlink()
            del old_sizes[path]
            with suppress(OSError):
                os.removedirs(path.parent)  # Stops at `backup_root`, which contains a .gitignore.

    def will_be_trimmed(self) -> bool:
        """Whether the next fetch will delete some of this fetch's backups to stay within the size limit."""
        for fetch_directory in map(Path, self.directories):
            with suppress(OSError):  # A concurrent fetch is trimming them.
                sizes: dict[Path, int] = {}
                for directory, created_utc in _fetch_directories(fetch_directory.parent):
                    if time.time() - created_utc <= AGE_S_MAX:
                        sizes |= _file_sizes(directory)
                if any(path.is_relative_to(fetch_directory) for path in _files_over_limit(sizes)):
                    return True
        return False


def _backup_root_in(base: str) -> str:
    """Return the directory in `base` that holds this user's backups. Raises OSError.

    Another user's directory is never used, because its owner could redirect a move or deletion through a symlink.
    """
    backup_root = os.path.join(base, BACKUP_NAME)
    if not IS_WINDOWS and os.path.lexists(backup_root) and not _is_owned_by_user(backup_root):
        return f"{backup_root}-{os.geteuid()}"
    return backup_root


def _is_owned_by_user(path: str) -> bool:
    """Whether this user owns a backup directory, so that no other user can redirect moves and deletions in it.

    Raises OSError, including when the path is a symlink owned by this user.
    """
    status = os.lstat(path)
    if not IS_WINDOWS and status.st_uid != os.geteuid() and status.st_uid != _mapped_uid(os.path.dirname(path)):
        return False
    if os.path.islink(path):
        raise NotADirectoryError(None, "cannot write backups through a symlink: remove it", path)
    return True


def _mapped_uid(directory: str) -> int:
    """Return the UID that owns this user's new files, which is a different one on file systems such as CIFS and FAT."""
    with tempfile.TemporaryFile(dir=directory) as probe:
        return os.fstat(probe.fileno()).st_uid


def _create_fetch_directory(backup_root: str, name: str) -> str:
    """Create the directory for the backups of one fetch, and return its path. Raises OSError."""
    with suppress(FileExistsError):
        os.mkdir(backup_root, 0o755)
    if not _is_owned_by_user(backup_root):
        raise PermissionError(None, "the backup directory belongs to another user", backup_root)
    with suppress(FileExistsError), open(os.path.join(backup_root, ".gitignore"), "x") as file:
        file.write("*\n")
    directory = os.path.join(backup_root, name)
    os.mkdir(directory, 0o700)  # The files may come from private subdirectories.
    return directory


def _fetch_directories(backup_root: Path) -> Iterator[tuple[Path, float]]:
    """Yield each fetch's backup directory with its creation time."""
    for directory in backup_root.iterdir():
        match = _FETCH_NAME.fullmatch(directory.name)
        if match and not directory.is_symlink():
            with suppress(ValueError):
                yield directory, calendar.timegm(time.strptime(match[1], _TIME_FORMAT))


def _file_sizes(directory: Path) -> dict[Path, int]:
    paths = (Path(parent, name) for parent, _, names in os.walk(directory) for name in names)
    return {path: max(path.lstat().st_size, FILE_BYTES_MIN) for path in paths}


def _files_over_limit(sizes: dict[Path, int]) -> list[Path]:
    """Return the files to delete so that the rest fit in BYTES_MAX: largest first, then oldest first."""
    excess_bytes = sum(sizes.values()) - BYTES_MAX
    to_delete = []
    for path in sorted(sizes, key=lambda path: (-sizes[path], path)):
        if excess_bytes <= 0:
            break
        to_delete.append(path)
        excess_bytes -= sizes[path]
    return to_delete
