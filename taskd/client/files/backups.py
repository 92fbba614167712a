"""Keeps the local files that a fetch replaces or removes, like `rsync --backup-dir`.

Each fetch that displaces a file creates `.taskd-backup/TIME-RANDOM/` in its destination, and renames the file into it.
"""

from __future__ import annotations

import calendar
import os
import re
import shutil
import stat
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path, PurePath

from taskd.client.windows import IS_WINDOWS
from taskd.files.archive import BACKUP_NAME

AGE_S_MAX = 30 * 86_400
BYTES_MAX = 1 << 30
FILE_BYTES_MIN = 4096  # Each file counts at least this much, which bounds their number too.

_TIME_FORMAT = "%Y%m%d-%H%M%S"  # UTC
_FETCH_NAME = re.compile(r"([0-9]{8}-[0-9]{6})-[0-9a-f]{6}")
_PARENT = "_parent"  # stands for `..`


class FetchBackups:
    """The backups of one fetch into the directory `root`."""

    def __init__(self, root: str) -> None:
        self.size_bytes = 0
        self._root = root
        self._name = f"{time.strftime(_TIME_FORMAT, time.gmtime())}-{os.urandom(3).hex()}"
        self._directories: dict[str, str] = {}  # by the directory that contains BACKUP_NAME

    @property
    def directories(self) -> list[str]:
        """The directories that hold these backups. There are several only if the files are on several file systems."""
        return list(self._directories.values())

    def move(self, path: str) -> None:
        """Move a file or link into the backup. Raises OSError, and leaves the file in place then."""
        size_bytes = os.lstat(path).st_size
        base = self._base_for(path)
        if base not in self._directories:
            self._directories[base] = _create(os.path.join(base, BACKUP_NAME), self._name)
        parts = [_PARENT if part == ".." else part for part in PurePath(os.path.relpath(path, base)).parts]
        target = os.path.join(self._directories[base], *parts)
        while os.path.lexists(target):
            target += "~"
        os.makedirs(os.path.dirname(target), exist_ok=True)
        shutil.move(path, target)
        self.size_bytes += size_bytes

    def _base_for(self, path: str) -> str:
        """The outermost directory from the root to `path` that is on its file system, so that a rename suffices."""
        device = os.stat(os.path.dirname(path)).st_dev
        base = self._root
        for part in PurePath(os.path.relpath(path, self._root)).parts[:-1]:
            if os.stat(base).st_dev == device:
                break
            base = os.path.join(base, part)
        return base

    def trim_earlier(self) -> None:
        """Delete the backups of earlier fetches after AGE_S_MAX, and their largest files beyond BYTES_MAX."""
        for base in {self._root, *self._directories}:
            with suppress(OSError):  # There are none, or a concurrent fetch is trimming them.
                _trim(Path(base, BACKUP_NAME), keep=self._name)


def _create(top: str, name: str) -> str:
    """Create the directory for the backups of one fetch, and return its path. Raises OSError."""
    if os.path.islink(top):
        raise NotADirectoryError(None, "backups are not written through a link: remove it", top)
    with suppress(FileExistsError):
        os.mkdir(top)
        with suppress(OSError):  # Whoever may fetch into the destination needs backups there.
            os.chmod(top, stat.S_IMODE(os.stat(os.path.dirname(top)).st_mode))
    with suppress(FileExistsError), open(os.path.join(top, ".gitignore"), "x") as file:
        file.write("*\n")
    directory = os.path.join(top, name)
    os.mkdir(directory, 0o700)  # The files may come from private subdirectories.
    return directory


def _trim(top: Path, keep: str) -> None:
    sizes: dict[Path, int] = {}
    for directory, created_utc in _own_backups(top):
        if directory.name == keep:
            continue
        if time.time() - created_utc > AGE_S_MAX:
            shutil.rmtree(directory, ignore_errors=True)
        else:
            sizes |= {path: max(path.lstat().st_size, FILE_BYTES_MIN) for path in _files_in(directory)}
    excess_bytes = sum(sizes.values()) - BYTES_MAX
    for path in sorted(sizes, key=lambda path: (-sizes[path], path)):
        if excess_bytes <= 0:
            break
        path.unlink()
        excess_bytes -= sizes[path]
        with suppress(OSError):
            os.removedirs(path.parent)  # This stops at `top`, which has a .gitignore.


def _own_backups(top: Path) -> Iterator[tuple[Path, float]]:
    """Yield the directories that this user's fetches have created, each with its time of creation."""
    if top.is_symlink():
        return
    for directory in top.iterdir():
        found = _FETCH_NAME.fullmatch(directory.name)
        status = directory.lstat()
        # Some file systems give all files to another user.
        is_own = IS_WINDOWS or status.st_uid == os.geteuid() or bool(status.st_mode & stat.S_IRWXO)
        if found and is_own and stat.S_ISDIR(status.st_mode):
            with suppress(ValueError):
                yield directory, calendar.timegm(time.strptime(found[1], _TIME_FORMAT))


def _files_in(directory: Path) -> Iterator[Path]:
    for parent, _, names in os.walk(directory):
        for name in names:
            yield Path(parent, name)
