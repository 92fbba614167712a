"""Lets the paths that a directory had on other workers lead to its present place.

Programs store absolute paths in their checkpoints, and create missing directories. So on a worker with another root
they would write their results to the old path, where nobody looks for them.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import stat
from collections.abc import Iterable
from pathlib import PurePath

from taskd.files.archive import OURS
from taskd.files.left_files import WORK


class FormerPaths:
    """A link at each former path of one private directory. Where we cannot make one, the program cannot write either.

    Args:
        tops: The paths that the top has had. They come from other workers, so only those with its own name count.
    """

    def __init__(self, top: str, tops: Iterable[bytes]) -> None:
        self._work = f"{top}/{WORK}"
        self.paths = [f"{other}/{WORK}" for other in map(os.fsdecode, tops) if _is_former(other, top)]
        self.moved_aside: dict[str, str] = {}  # the temporary path of what was at a former path
        self._created: list[str] = []  # directories, the outer ones first
        self._lock: int | None = None  # a descriptor of our own directory, locked from `link` until `remove`

    def find_in_use(self) -> str:
        """A former path in which an earlier attempt still runs, and may yet be adopted; empty if there is none."""
        return next(filter(_is_in_use, self.paths), "")

    def link(self) -> None:
        """Make the links. If this machine has the directory of an earlier attempt, it is moved aside until `remove`."""
        with contextlib.suppress(OSError):  # Not all file systems can lock a directory.
            self._lock = os.open(os.path.dirname(self._work), os.O_RDONLY | os.O_DIRECTORY)
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        for path in self.paths:
            with contextlib.suppress(OSError):
                if os.path.lexists(path) and not self.leads_here(path):
                    aside = f"{os.path.dirname(path)}/{OURS}replaced-{os.urandom(4).hex()}"
                    os.rename(path, aside)
                    self.moved_aside[path] = aside
            self._link(path)

    def leads_here(self, path: str) -> bool:
        return os.path.realpath(path) == os.path.realpath(self._work)

    def find_stray(self) -> str:
        """A path through which the program could reach other files than its own; empty if there is none.

        That is a former path that leads elsewhere, or a directory on the way to it that any user could have created.
        Links that were removed are made again.
        """
        for path in self.paths:
            if not os.path.lexists(path):
                self._link(path)
            if os.path.lexists(path) and not self.leads_here(path):
                return path
            if squatted := _find_squatted(path):
                return squatted
        return ""

    def remove(self) -> None:
        """Undo `link`."""
        for path in self.paths:
            with contextlib.suppress(OSError):
                if os.readlink(path) == self._work:
                    os.unlink(path)
                    if path in self.moved_aside:
                        os.rename(self.moved_aside[path], path)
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
    """The first component of a path that another user owns inside a world-writable directory, such as /var/tmp."""
    for component in (*reversed(PurePath(path).parents[:-1]), PurePath(path)):
        try:
            is_open_to_all = os.stat(component.parent).st_mode & stat.S_IWOTH
            if is_open_to_all and os.lstat(component).st_uid not in (0, os.geteuid()):
                return str(component)
        except OSError:
            break
    return ""


def _is_in_use(path: str) -> bool:
    """Whether a running attempt has locked the directory of this former path."""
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


def _is_former(other: str, top: str) -> bool:
    """Whether `other` is the top directory of another attempt in the same chain of retries."""
    if "\0" in other or not os.path.isabs(other):
        return False
    return other != top and _chain_digest(other) == _chain_digest(top)


def _chain_digest(top: str) -> str:
    """The name of a top directory ends with the digest of its chain of retries."""
    return top.rpartition("-")[2]
