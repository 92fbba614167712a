"""Symlinks the paths that a directory had on other workers to its current location.

Programs store absolute paths in their checkpoints and create missing directories. On a worker with a different root,
they would otherwise write their results to the old path, where they would never be collected.
"""

import contextlib
import fcntl
import os
import stat
from collections.abc import Iterable
from pathlib import PurePath

from taskd.files.archive import RESERVED_PREFIX
from taskd.files.leftover_files import WORK


class FormerPaths:
    """Manages a symlink at each former path of a scratch directory.

    If a symlink cannot be created, the program cannot write there either.

    Args:
        former_roots: Earlier paths of the sandbox root. They come from other workers, so only those from the same retry
            chain are used.
    """

    def __init__(self, sandbox_root: str, former_roots: Iterable[bytes]) -> None:
        self._work = f"{sandbox_root}/{WORK}"
        self.paths = [
            f"{other_root}/{WORK}"
            for other_root in map(os.fsdecode, former_roots)
            if _is_former_root(other_root, sandbox_root)
        ]
        self.displaced: dict[str, str] = {}  # former path -> temporary path of whatever was there
        self._created: list[str] = []  # directories, outermost first
        self._lock: int | None = None  # descriptor of our sandbox root, locked from `link` until `remove`

    def find_in_use(self) -> str:
        """Return a former path where an earlier attempt is still running and may yet be adopted, or "" if none."""
        return next(filter(_is_in_use, self.paths), "")

    def link(self) -> None:
        """Symlink each former path to the directory's current location, best effort.

        An earlier attempt's directory that occupies one of them is renamed until `remove` is called.
        """
        with contextlib.suppress(OSError):  # Not all file systems can lock a directory.
            self._lock = os.open(os.path.dirname(self._work), os.O_RDONLY | os.O_DIRECTORY)
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        for path in self.paths:
            with contextlib.suppress(OSError):
                if os.path.lexists(path) and not self.resolves_here(path):
                    temporary_path = f"{os.path.dirname(path)}/{RESERVED_PREFIX}replaced-{os.urandom(4).hex()}"
                    os.rename(path, temporary_path)
                    self.displaced[path] = temporary_path
            self._link(path)

    def resolves_here(self, path: str) -> bool:
        return os.path.realpath(path) == os.path.realpath(self._work)

    def find_unsafe_path(self) -> str:
        """Return a path through which the program could reach files that are not its own, or "" if there is none.

        This is either a former path that resolves elsewhere, or an ancestor directory that any user could have created.
        Deleted symlinks are recreated.
        """
        for path in self.paths:
            if not os.path.lexists(path):
                self._link(path)
            if os.path.lexists(path) and not self.resolves_here(path):
                return path
            if squatted := _find_squatted(path):
                return squatted
        return ""

    def remove(self) -> None:
        """Remove the symlinks and parent directories that `link` created, restore what they displaced, and unlock."""
        for path in self.paths:
            with contextlib.suppress(OSError):
                if os.readlink(path) == self._work:
                    os.unlink(path)
                    if path in self.displaced:
                        os.rename(self.displaced[path], path)
        for directory in reversed(self._created):
            with contextlib.suppress(OSError):
                os.rmdir(directory)
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None

    def _link(self, path: str) -> None:
        with contextlib.suppress(OSError):
            self._make_directory(os.path.dirname(path))
            os.symlink(self._work, path)

    def _make_directory(self, path: str) -> None:
        if not os.path.lexists(path):
            self._make_directory(os.path.dirname(path))
            os.mkdir(path, 0o755)
            self._created.append(path)


def _find_squatted(path: str) -> str:
    """Return the first prefix of `path` that another user owns in a world-writable directory, or "".

    That user could redirect whatever the task writes to `path`, for example under /var/tmp.
    """
    for component in (*reversed(PurePath(path).parents[:-1]), PurePath(path)):
        try:
            is_world_writable = os.stat(component.parent).st_mode & stat.S_IWOTH
            if is_world_writable and os.lstat(component).st_uid not in (0, os.geteuid()):
                return str(component)
        except OSError:
            break
    return ""


def _is_in_use(path: str) -> bool:
    """Whether an earlier attempt still runs in the scratch directory `path`, as shown by a lock on its parent."""
    try:
        descriptor = os.open(os.path.dirname(path), os.O_RDONLY | os.O_DIRECTORY)
    except OSError:
        return False
    try:
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    finally:
        os.close(descriptor)
    return False


def _is_former_root(other_root: str, sandbox_root: str) -> bool:
    """Whether `other_root` is the sandbox root of another attempt in the same retry chain."""
    if "\0" in other_root or not os.path.isabs(other_root):
        return False
    return other_root != sandbox_root and _chain_digest(other_root) == _chain_digest(sandbox_root)


def _chain_digest(sandbox_root: str) -> str:
    """Return the retry chain digest, which is the suffix of a sandbox root's name."""
    return sandbox_root.rpartition("-")[2]
