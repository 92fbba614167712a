"""The directories of shims. Each has one owner, and contains TMPDIR and the small files of one attempt at a time.

A shim empties its directory itself. If it cannot, a helper process does it. Both have only the rights of the owner,
because a task's tree can contain links to anywhere, and can change while it is removed.
"""

from __future__ import annotations

import contextlib
import errno
import os
from collections import defaultdict

from taskd.util.system import linux
from taskd.worker.supervisor.children import ChildProcesses

REMOVE_S_MAX = 600.0  # Time limit for removing directories. A million files take 20 s.
_NO_GROUP = 65534
_OPEN_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC


class Workdirs:
    """The directories below `path`. Those of an earlier supervisor are removed. Raises OSError."""

    def __init__(self, children: ChildProcesses, path: str) -> None:
        self.being_removed: set[str] = set()  # the paths that a helper removes, or is about to
        self._children = children
        self._path = path
        self._last_number = 0
        self._paths_to_remove: defaultdict[int, list[str]] = defaultdict(list)  # by user id
        self._uids_with_helper: set[int] = set()  # user ids for which a helper runs
        self._failed_removals: dict[str, int] = {}  # the user id of each path that its helper has not emptied
        os.makedirs(path, 0o711, exist_ok=True)
        os.chmod(path, 0o711)  # noqa: S103  # the user of a task passes through to the task's own directory
        for dir_entry in os.scandir(path):
            if dir_entry.name.isdecimal():
                self._last_number = max(self._last_number, int(dir_entry.name))
                self.remove(dir_entry.path, dir_entry.stat(follow_symlinks=False).st_uid)

    def make(self, uid: int, gid: int) -> str:
        """The path of a new directory that only this user can enter. Raises OSError."""
        self._last_number += 1
        path = f"{self._path}/{self._last_number}"
        os.mkdir(path, 0o700)
        os.chown(path, uid, gid)
        return path

    def discard(self, path: str, uid: int) -> None:
        """Remove a directory of this user that `make` has not created. Raises OSError.

        The directory is renamed first, so its path can be used again at once.
        """
        self._last_number += 1
        moved = f"{self._path}/{self._last_number}"
        try:
            os.rename(path, moved)
        except OSError as error:
            if error.errno != errno.EXDEV:
                raise
            moved = f"{path}.{self._last_number}"  # The directories of tasks have their own disk.
            os.rename(path, moved)
        self.remove(moved, uid)

    def remove(self, path: str, uid: int) -> None:
        """Remove a directory of this user: at once if it is empty, otherwise in the background."""
        try:
            os.rmdir(path)
        except OSError as error:
            if error.errno == errno.ENOTEMPTY:
                self._paths_to_remove[uid].append(path)
                self.being_removed.add(path)
                self._start_helper(uid)

    def retry_removals(self) -> None:
        """Try again to remove the directories that a helper failed to empty, for example because a task killed it."""
        while self._failed_removals:
            self.remove(*self._failed_removals.popitem())

    def _start_helper(self, uid: int) -> None:
        """Empty a user's unwanted directories in a helper process with that user's rights, and then remove them.

        Each user has at most one helper. When it ends, the next one starts for the directories added meanwhile.
        """
        if uid in self._uids_with_helper or uid not in self._paths_to_remove:
            return
        paths = self._paths_to_remove[uid]

        def work() -> None:
            become_owner(uid)
            for path in paths:
                remove_contents(path)

        def on_end() -> None:
            for path in paths:
                try:
                    os.rmdir(path)
                except OSError:
                    self._failed_removals[path] = uid
            self.being_removed.difference_update(paths)
            self._uids_with_helper.discard(uid)
            self._start_helper(uid)

        with contextlib.suppress(OSError):  # No process can be started now. The next helper takes these paths too.
            self._children.run_helper(work, REMOVE_S_MAX, on_end)
            self._uids_with_helper.add(uid)
            del self._paths_to_remove[uid]


def become_owner(uid: int) -> None:
    """Give a helper process only the rights of the owner of a directory. Raises OSError."""
    if os.geteuid() == 0:
        os.setgroups(())
        os.setresgid(_NO_GROUP, _NO_GROUP, _NO_GROUP)
        os.setresuid(uid, uid, uid)
    linux.prctl(linux.PR_SET_DUMPABLE, 0)  # The helper's memory is a copy of the supervisor's.


def remove_contents(path: str) -> bool:
    """Remove everything in a directory, whatever its permissions are. Returns whether the directory is empty now.

    Subdirectories are moved to the top before they are emptied. So there is no recursion and no long path, however deep
    the tree is, and nothing below a mount point is touched.
    """
    try:
        os.chmod(path, 0o700)
        top = os.open(path, _OPEN_DIRECTORY)
    except OSError:
        return False
    try:
        pending = os.listdir(top)
        while pending:
            name = pending.pop()
            with contextlib.suppress(OSError):
                try:
                    os.unlink(name, dir_fd=top)
                except IsADirectoryError:
                    _flatten(top, name, pending)
        return not os.listdir(top)
    finally:
        os.close(top)


def _flatten(top: int, name: str, pending: list[str]) -> None:
    """Remove the directory `name` in `top`. Its subdirectories move to `top`, and are added to `pending`."""
    try:
        os.rmdir(name, dir_fd=top)  # Most are empty.
        return
    except OSError as error:
        if error.errno == errno.EBUSY:  # A mount point: the files in it are not the task's.
            raise
    os.chmod(name, 0o700, dir_fd=top)
    directory = os.open(name, _OPEN_DIRECTORY, dir_fd=top)
    try:
        for child in os.listdir(directory):
            with contextlib.suppress(OSError):
                try:
                    os.unlink(child, dir_fd=directory)
                except IsADirectoryError:
                    if not os.access(child, os.W_OK, dir_fd=directory):  # Moving a directory writes to it.
                        os.chmod(child, 0o700, dir_fd=directory)
                    moved = os.urandom(8).hex()
                    os.rename(child, moved, src_dir_fd=directory, dst_dir_fd=top)
                    pending.append(moved)
    finally:
        os.close(directory)
    os.rmdir(name, dir_fd=top)
