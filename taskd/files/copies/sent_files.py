"""Lays the sent files of an attempt over the directory that earlier attempts have left.

A file that the user has changed, added or removed since it was last sent is changed, added or removed here too. A file
that the user has only fetched from the task is not a change, and a removal never takes what the task has written.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import stat
import time
from collections.abc import Callable, Iterator

from msgspec.structs import replace

from taskd.files.archive import FETCHED_LIST, OPEN_REGULAR
from taskd.files.copies.index import DirectoryHistory, SentFile, is_plain_name
from taskd.files.copies.tree import PYTHON_CACHE, content_of, walk
from taskd.files.left_files import WORK
from taskd.files.writing import OnBytes

IsResult = Callable[[bytes], bool]  # Whether a name matches the patterns of `fetch`.


class SentFiles:
    """The files that the user sent with one attempt. Methods raise OSError.

    Names are relative to `top`, the directory of the attempt.

    Args:
        unpacked: A directory like the top, with only the sent files. They are moved out of it.
        history: What was sent to earlier attempts. This object keeps it up to date.
    """

    def __init__(self, top: str, unpacked: str, history: DirectoryHistory, on_bytes: OnBytes) -> None:
        self.updated: list[bytes] = []  # the files that `overlay` has added, replaced or removed
        self.declined: list[bytes] = []  # the sent files in whose place the task's own version stays
        self._top = os.fsencode(os.path.realpath(top))
        self._unpack_directory = os.fsencode(unpacked)
        self._history = history
        self._on_bytes = on_bytes
        self._moved_names: set[bytes] = set()  # These are known to have the content that the history says.
        self._fetched_list = _take_fetched_list(unpacked)
        self._files = {
            name: SentFile(status.st_mode, content_of(self._source_of(name), status, on_bytes), status.st_mtime_ns)
            for name, status in walk(self._unpack_directory, with_caches=True)
        }

    def restore(self, name: bytes) -> None:
        """Create a file that a copy lacks because it was sent. If the user has changed or removed the file since, it
        stays empty until `overlay`."""
        os.close(os.open(self._path_of(name), os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600))
        if self._is_same_as_before(name) and stat.S_ISREG(self._files[name].mode):
            os.rename(self._source_of(name), self._path_of(name))
        self._moved_names.add(name)

    def move_all(self) -> None:
        """Move all sent files into a top directory that is still empty. The files keep their times."""
        for basename in os.listdir(self._unpack_directory):
            os.rename(self._source_of(basename), self._path_of(basename))
        self._history.sent.update(self._files)
        self._moved_names.update(self._files)

    def overlay(self, is_result: IsResult) -> None:
        """Bring the directory of an earlier attempt up to date with what the user has sent this time.

        First remove the outdated sent files that the task has not changed, then move the new versions in. Those get the
        current time, so that `make` and Python notice them.
        """
        removed = self._remove_outdated()
        self._install_new_versions(removed, is_result)

    def _remove_outdated(self) -> set[bytes]:
        """Drop outdated sent files from the history. Remove those that the task has not changed, and return them."""
        sent_before = self._history.sent
        outdated = [name for name in sent_before if not self._is_same_as_before(name)]
        removed = {name for name in sorted(outdated, reverse=True) if self._remove_if_as_sent(name)}
        for name in outdated:
            was_directory = stat.S_ISDIR(sent_before.pop(name).mode)
            if name in removed and name not in self._files and not was_directory:
                self.updated.append(name)
        return removed

    def _install_new_versions(self, removed: set[bytes], is_result: IsResult) -> None:
        """Move in the sent files that the history lacks. `removed` names those whose old version is already gone."""
        up_to_date = self._history.sent
        now_ns = time.time_ns()
        parents = set(map(os.path.dirname, self._files))
        for name, sent in self._files.items():
            if name in up_to_date or name in parents:  # A directory is made for the first file that needs it.
                continue
            if stat.S_ISDIR(sent.mode):
                if name in removed or not is_result(name):
                    self._make_directories(name)
            elif name in removed or self._is_change_of_user(name):
                self._install_or_decline(name, now_ns, is_result=is_result(name))

    def unchanged(self) -> dict[bytes, os.stat_result]:
        """The status of all that is still as it was sent."""
        found = {}
        for name, sent in self._history.sent.items():
            status = self._status_of(name)
            if status is None or status.st_mode != sent.mode:
                continue
            has_its_time = sent.has_time_of(status) or stat.S_ISDIR(sent.mode)
            if has_its_time and (name in self._moved_names or self._has_content(name, sent)):
                found[name] = status
        return found

    def _is_same_as_before(self, name: bytes) -> bool:
        """Whether the user sends the same as last time. Another time alone is not a change, unless the user has put
        the file back after a fetch."""
        before = self._history.sent.get(name)
        now = self._files.get(name)
        if before is None or now is None:
            return False
        is_put_back = self._fetched_list.get(name) is False and now.modified_ns != before.modified_ns
        return not is_put_back and (before.mode, before.content) == (now.mode, now.content)

    def _remove_if_as_sent(self, name: bytes) -> bool:
        """Remove what was sent before, unless the task has changed it. Returns whether it was removed."""
        before = self._history.sent[name]
        path = self._path_of(name)
        if name not in self._moved_names and not self._has_content(name, before):
            return False
        with _writable(os.path.dirname(path)):
            if not stat.S_ISDIR(before.mode):
                os.unlink(path)
            elif set(os.listdir(path)) <= {PYTHON_CACHE}:
                shutil.rmtree(path, ignore_errors=True)
        return not os.path.lexists(path)

    def _is_change_of_user(self, name: bytes) -> bool:
        """Whether a sent file is a new edit: not merely fetched from the task, and not already declined before."""
        return not self._fetched_list.get(name) and self._history.declined.get(name) != self._files[name]

    def _install_or_decline(self, name: bytes, now_ns: int, *, is_result: bool) -> None:
        """Move a sent file into place, or record it as declined if what is already there has to stay.

        It is declined if the content is the same, if the existing file is a result that is at least as new, or if the
        task has put something of another type at its path or at a parent's.
        """
        sent = self._files[name]
        path = self._path_of(name)
        # A result can come back on ways that no client has recorded, for example by rsync from another computer.
        is_old_result = is_result and os.path.exists(path) and os.stat(path).st_mtime_ns >= sent.modified_ns
        has_same_content = self._has_content(name, sent)
        if (
            has_same_content
            or is_old_result
            or os.path.isdir(path)
            or not self._make_directories(os.path.dirname(name))
        ):
            self._history.declined[name] = sent
            if not has_same_content:
                self.declined.append(name)
            return
        with _writable(os.path.dirname(path)):
            os.rename(self._source_of(name), path)
        os.utime(path, ns=(now_ns, now_ns), follow_symlinks=False)
        self._history.sent[name] = replace(sent, laid_ns=os.lstat(path).st_mtime_ns)
        self._history.declined.pop(name, None)
        self._moved_names.add(name)
        self.updated.append(name)

    def _make_directories(self, name: bytes) -> bool:
        """Make a sent directory and its parents. Returns False if the task has a link or a file in their place."""
        if not name:
            return True
        if not self._make_directories(os.path.dirname(name)):
            return False
        path = self._path_of(name)
        if not os.path.lexists(path):
            with _writable(os.path.dirname(path)):
                os.mkdir(path)
            os.chmod(path, stat.S_IMODE(self._files[name].mode))
            self._history.sent[name] = self._files[name]
        return stat.S_ISDIR(os.lstat(path).st_mode)

    def _has_content(self, name: bytes, sent: SentFile) -> bool:
        """Whether the file of this name in the top directory has the type and content of `sent`."""
        status = self._status_of(name)
        if status is None or stat.S_IFMT(status.st_mode) != stat.S_IFMT(sent.mode):
            return False
        return content_of(self._path_of(name), status, self._on_bytes) == sent.content

    def _status_of(self, name: bytes) -> os.stat_result | None:
        """Return `lstat` of a name in the top directory; None if it does not exist, or leads through a link."""
        self._on_bytes(0)
        parent = os.path.dirname(self._path_of(name))
        if name not in self._moved_names:
            is_inside_top = is_plain_name(name) and os.path.realpath(parent) == parent
            if not is_inside_top:
                return None
        try:
            return os.lstat(self._path_of(name))
        except (FileNotFoundError, NotADirectoryError):
            return None

    def _path_of(self, name: bytes) -> bytes:
        return self._top + b"/" + name

    def _source_of(self, name: bytes) -> bytes:
        return self._unpack_directory + b"/" + name


def _take_fetched_list(unpacked: str) -> dict[bytes, bool]:
    """Read FETCHED_LIST, and delete it from the sent files.

    Returns the names that the user has fetched from the task, each with whether the user has left the file unchanged.
    """
    path = f"{unpacked}/{WORK}/{FETCHED_LIST}"
    if not os.path.lexists(path):
        return {}
    with open(os.open(path, OPEN_REGULAR), "rb") as file:
        os.unlink(path)
        return {os.fsencode(f"{WORK}/{name}"): is_unchanged for name, is_unchanged in json.load(file).items()}


@contextlib.contextmanager
def _writable(directory: bytes) -> Iterator[None]:
    """Make a directory writable for the duration of the block, because the task may have made it read-only."""
    permissions = stat.S_IMODE(os.lstat(directory).st_mode)
    if permissions & stat.S_IWUSR:
        yield
        return
    os.chmod(directory, permissions | stat.S_IWUSR)
    try:
        yield
    finally:
        os.chmod(directory, permissions)
