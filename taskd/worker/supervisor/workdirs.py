"""Manages shim directories. Each has one owner, and holds TMPDIR and the small files of one attempt at a time.

A shim empties its own directory; if it cannot, a helper process does. Both have only the owner's privileges, because a
task's tree can contain symlinks to anywhere and can change during removal.
"""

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
    """The shim directories under `path`. Those left by a previous supervisor are removed. Raises OSError."""

    def __init__(self, children: ChildProcesses, path: str) -> None:
        self.being_removed: set[str] = set()  # paths that a helper is removing or will remove
        self._children = children
        self._path = path
        self._last_number = 0
        self._paths_to_remove: defaultdict[int, list[str]] = defaultdict(list)  # by UID
        self._uids_with_helper: set[int] = set()
        self._failed_removals: dict[str, int] = {}  # the UID of each path that its helper failed to empty
        os.makedirs(path, 0o711, exist_ok=True)
        os.chmod(path, 0o711)  # noqa: S103 # task users must be able to traverse it
        for dir_entry in os.scandir(path):
            if dir_entry.name.isdecimal():
                self._last_number = max(self._last_number, int(dir_entry.name))
                self.remove(dir_entry.path, dir_entry.stat(follow_symlinks=False).st_uid)

    def create(self, uid: int, gid: int) -> str:
        """Create a directory that only this user can enter, and return its path. Raises OSError."""
        self._last_number += 1
        path = f"{self._path}/{self._last_number}"
        os.mkdir(path, 0o700)
        os.chown(path, uid, gid)
        return path

    def discard(self, path: str, uid: int) -> None:
        """Delete a directory that is not a shim directory, such as a cache entry, with the privileges of `uid`.

        The directory is renamed first, so its path can be reused immediately. Raises OSError.
        """
        self._last_number += 1
        moved = f"{self._path}/{self._last_number}"
        try:
            os.rename(path, moved)
        except OSError as error:
            if error.errno != errno.EXDEV:
                raise
            moved = f"{path}.{self._last_number}"  # Task directories are on a separate disk.
            os.rename(path, moved)
        self.remove(moved, uid)

    def remove(self, path: str, uid: int) -> None:
        """Remove a directory of this user: immediately if it is empty, otherwise in the background."""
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
        """Empty a user's queued directories in a helper process running as that user, and then remove them.

        Each user has at most one helper. When it exits, another starts for any directories queued in the meantime.
        """
        if uid in self._uids_with_helper or uid not in self._paths_to_remove:
            return
        paths = self._paths_to_remove[uid]

        def empty_directories() -> None:
            become_owner(uid)
            for path in paths:
                remove_contents(path)

        def on_done() -> None:
            for path in paths:
                try:
                    os.rmdir(path)
                except OSError:
                    self._failed_removals[path] = uid
            self.being_removed.difference_update(paths)
            self._uids_with_helper.discard(uid)
            self._start_helper(uid)

        with contextlib.suppress(OSError):  # The fork failed. The next helper picks up these paths.
            self._children.run_helper(empty_directories, REMOVE_S_MAX, on_done)
            self._uids_with_helper.add(uid)
            del self._paths_to_remove[uid]


def become_owner(uid: int) -> None:
    """Drop a helper process's privileges to those of a directory's owner. Raises OSError."""
    if os.geteuid() == 0:
        os.setgroups(())
        os.setresgid(_NO_GROUP, _NO_GROUP, _NO_GROUP)
        os.setresuid(uid, uid, uid)
    linux.prctl(linux.PR_SET_DUMPABLE, 0)  # The helper has a copy of the supervisor's memory.


def remove_contents(path: str) -> bool:
    """Remove everything in a directory, regardless of permissions. Return whether the directory is now empty.

    Subdirectories are moved to the top level before they are emptied. This avoids recursion and long paths however deep
    the tree is, and touches nothing under a mount point.
    """
    try:
        os.chmod(path, 0o700)
        root_fd = os.open(path, _OPEN_DIRECTORY)
    except OSError:
        return False
    try:
        pending = os.listdir(root_fd)
        while pending:
            name = pending.pop()
            with contextlib.suppress(OSError):
                try:
                    os.unlink(name, dir_fd=root_fd)
                except IsADirectoryError:
                    _flatten(root_fd, name, pending)
        return not os.listdir(root_fd)
    finally:
        os.close(root_fd)


def _flatten(root_fd: int, name: str, pending: list[str]) -> None:
    """Remove the directory `name` in `root_fd`, moving its subdirectories to `root_fd` and onto `pending`."""
    try:
        os.rmdir(name, dir_fd=root_fd)  # Most are empty.
        return
    except OSError as error:
        if error.errno == errno.EBUSY:  # A mount point: the files in it are not the task's.
            raise
    os.chmod(name, 0o700, dir_fd=root_fd)
    directory_fd = os.open(name, _OPEN_DIRECTORY, dir_fd=root_fd)
    try:
        for child in os.listdir(directory_fd):
            with contextlib.suppress(OSError):
                try:
                    os.unlink(child, dir_fd=directory_fd)
                except IsADirectoryError:
                    if not os.access(child, os.W_OK, dir_fd=directory_fd):  # Moving a directory writes to it.
                        os.chmod(child, 0o700, dir_fd=directory_fd)
                    moved = os.urandom(8).hex()
                    os.rename(child, moved, src_dir_fd=directory_fd, dst_dir_fd=root_fd)
                    pending.append(moved)
    finally:
        os.close(directory_fd)
    os.rmdir(name, dir_fd=root_fd)
