"""The private directories of attempts. A directory that its task has not used serves the next one.

One lstat shows that, in a quarter of the time of listing it: by the time of the last change (ctime), which a task
cannot set, unlike that of the content (mtime).

What tasks leave is removed by a process that has only the rights of its owner, because such a tree may hold links to
anywhere, and may change while it is removed. Nobody waits for that process.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import stat
import time
from collections import defaultdict
from collections.abc import Sequence

from taskd.ipc.loop import Loop
from taskd.supervisor.forks import run_apart

TICK_NS_MAX = 50_000_000  # File systems take the time from a clock that moves every 1 to 10 ms.


_NO_GROUP = 65534
REMOVE_S_MAX = 600.0  # A million files take 20 s. A process that was stopped would take for ever.


class PrivateDirectory:
    """A directory for one attempt at a time, made now."""

    __slots__ = ("_changed_ns", "_is_old", "path", "uid")

    def __init__(self, path: str, uid: int = -1, gid: int = -1) -> None:
        """For this user; -1: for our own. Raises OSError."""
        os.mkdir(path, 0o700)
        if uid != -1:
            os.chown(path, uid, gid)
        status = os.lstat(path)
        self.path = path
        self.uid = status.st_uid
        self._changed_ns = status.st_ctime_ns
        self._is_old = False  # What changes it from now on changes its time too.

    def is_untouched(self) -> bool:
        """Whether nothing was done in it. After all processes of the attempt have ended."""
        try:
            status = os.lstat(self.path)
            if (status.st_mode, status.st_uid, status.st_ctime_ns) != (
                stat.S_IFDIR | 0o700, self.uid, self._changed_ns,
            ):  # fmt: skip
                return False
            if not self._is_old:
                self._is_old = time.time_ns() - self._changed_ns > TICK_NS_MAX
                return not os.listdir(self.path)
        except OSError:
            return False
        return True


class Directories:
    """All private directories of one supervisor, below `path`."""

    def __init__(self, loop: Loop, path: str) -> None:
        self._loop = loop
        self._path = path
        self._free: defaultdict[int, list[PrivateDirectory]] = defaultdict(list)  # by user id
        self._made = 0
        self._unwanted: defaultdict[int, list[str]] = defaultdict(list)  # by user id
        self._removing: set[int] = set()  # user ids

    def open(self) -> None:
        """Begin without the directories of an earlier supervisor. Raises OSError."""
        os.makedirs(self._path, 0o711, exist_ok=True)
        os.chmod(self._path, 0o711)  # noqa: S103  # the user of a task passes through to the task's own directory
        for entry in os.scandir(self._path):
            self._made = max(self._made, int(entry.name) if entry.name.isdecimal() else 0)
            self._remove(entry.path, entry.stat(follow_symlinks=False).st_uid)

    def lend(self, uid: int, gid: int) -> PrivateDirectory:
        """An empty directory for a task of this user. Raises OSError."""
        if free := self._free[uid]:
            return free.pop()
        self._made += 1
        return PrivateDirectory(f"{self._path}/{self._made}", uid, gid)

    def take_back(self, directory: PrivateDirectory) -> None:
        """The attempt has ended, and nothing of it is left."""
        if directory.is_untouched():
            self._free[directory.uid].append(directory)
        else:
            self._remove(directory.path, directory.uid)

    def close(self) -> None:
        """Remove what is empty. The rest is left to the next supervisor."""
        for free in self._free.values():
            for directory in free:
                with contextlib.suppress(OSError):
                    os.rmdir(directory.path)

    def _remove(self, path: str, uid: int) -> None:
        self._unwanted[uid].append(path)
        if uid not in self._removing:
            self._removing.add(uid)
            self._loop.call_soon(lambda: self._begin(uid))

    def _begin(self, uid: int) -> None:
        paths = self._unwanted.pop(uid)

        def work() -> None:
            if os.geteuid() == 0:
                os.setgroups(())
                os.setresgid(_NO_GROUP, _NO_GROUP, _NO_GROUP)
                os.setresuid(uid, uid, uid)
            remove_contents(paths)

        def on_end() -> None:
            for path in paths:
                with contextlib.suppress(OSError):
                    os.rmdir(path)
            if uid in self._unwanted:
                self._begin(uid)
            else:
                self._removing.discard(uid)

        try:
            run_apart(self._loop, work, REMOVE_S_MAX, on_end)
        except OSError:  # Too many processes or files at the moment. The next supervisor removes them.
            self._removing.discard(uid)


def remove_contents(directories: Sequence[str]) -> None:
    """Remove everything in these directories, as far as possible."""
    for directory in directories:
        with contextlib.suppress(OSError):
            os.chmod(directory, 0o700)
            for name in os.listdir(directory):
                remove_tree(f"{directory}/{name}")


def remove_tree(path: str) -> None:
    """Remove a directory tree or a file, as far as possible, even if directories in it forbid that."""
    with contextlib.suppress(OSError):
        os.unlink(path)
    shutil.rmtree(path, ignore_errors=True)
    if os.path.lexists(path):
        with contextlib.suppress(OSError):
            os.chmod(path, 0o700)
        for directory, _, _ in os.walk(path):
            with contextlib.suppress(OSError):
                for entry in os.scandir(directory):
                    if entry.is_dir(follow_symlinks=False):
                        os.chmod(entry.path, 0o700)
        shutil.rmtree(path, ignore_errors=True)
