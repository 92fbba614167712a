"""Overlays an attempt's input files on the directory left by earlier attempts.

The user's edits apply only to files that the task has not modified. A new file is skipped if the task has a file with
that name or has created files in the same subdirectory: it probably comes from a local test run and could be mistaken
for a newer checkpoint. Files written by a fetch are never added.
"""

import contextlib
import json
import os
import shutil
import stat
import time
from collections.abc import Callable, Collection, Iterator
from functools import cache

from msgspec.structs import replace

from taskd.files.archive import FETCHED_LIST, OPEN_REGULAR
from taskd.files.leftover_files import NON_RESULT_NAMES, WORK
from taskd.files.snapshots.index import DirectoryHistory, InputFileRecord, is_normalized_name
from taskd.files.snapshots.tree import PYTHON_CACHE, content_signature, walk
from taskd.files.writing import OnBytes

IsResult = Callable[[bytes], bool]  # Whether a name matches the patterns of `fetch`.


class InputFileOverlay:
    """The files that the user sent with one attempt. Methods raise OSError.

    Names are relative to `sandbox_root`.

    Args:
        unpacked: A directory laid out like the sandbox root that holds only the input files. They are moved out of it.
        history: What was sent to earlier attempts. This object keeps it up to date.
    """

    def __init__(self, sandbox_root: str, unpacked: str, history: DirectoryHistory, on_progress: OnBytes) -> None:
        self.updated: list[bytes] = []  # files that `overlay` added, replaced or removed
        self.skipped: list[bytes] = []  # new or changed files that `overlay` did not apply
        self._sandbox_root = os.fsencode(os.path.realpath(sandbox_root))
        self._unpack_directory = os.fsencode(unpacked)
        self._history = history
        self._on_progress = on_progress
        self._moved_names: set[bytes] = set()  # known to have the content recorded in the history
        self._fetched_list = _pop_fetched_list(unpacked)
        self._files = {
            name: InputFileRecord(
                status.st_mode, content_signature(self._unpacked_path(name), status, on_progress), status.st_mtime_ns
            )
            for name, status in walk(self._unpack_directory, with_caches=True)
        }

    def restore(self, name: bytes) -> None:
        """Recreate an unmodified input file, whose content snapshots omit, from this attempt's inputs.

        If the user has since changed or removed the file, it stays empty until `overlay` runs.
        """
        os.close(os.open(self._sandbox_path(name), os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600))
        if self._is_same_as_before(name) and stat.S_ISREG(self._files[name].mode):
            os.rename(self._unpacked_path(name), self._sandbox_path(name))
        self._moved_names.add(name)

    def move_all(self) -> None:
        """Move all input files into an empty sandbox root, preserving their mtimes, and record them as sent."""
        for basename in os.listdir(self._unpack_directory):
            os.rename(self._unpacked_path(basename), self._sandbox_path(basename))
        self._history.sent.update(self._files)
        self._moved_names.update(self._files)

    def overlay(self, is_result: IsResult, start: bytes, provided: Collection[bytes]) -> None:
        """Update a resumed task's directory with the files that the user sent this time.

        Outdated input files that the task has not modified are removed, and the new versions are moved in. They get the
        current time as their mtime, so that `make` and Python notice them.

        Args:
            is_result: Whether a name matches the task's `fetch` patterns.
            start: The command's working directory. It and its parents always accept new files.
            provided: Entries created by taskd itself, such as data symlinks and build output.
        """
        outputs = _OutputDirectories(self._sandbox_root, start, provided={*provided, *self._history.sent})
        removed = self._remove_outdated()
        # Directories are created on demand for the first file in them.
        parents = set(map(os.path.dirname, self._files))
        candidates = [name for name in self._files if name not in self._history.sent and name not in parents]
        # Decide for all files first, or a newly added file would count as the task's output.
        accepted = [name for name in candidates if name in removed or self._accept_new(name, outputs, is_result)]
        now_ns = time.time_ns()
        for name in accepted:
            self._install(name, now_ns)

    def _remove_outdated(self) -> set[bytes]:
        """Drop from the history the input files that the user has since changed or stopped sending.

        Deletes and returns those that the task has not modified.
        """
        previously_sent = self._history.sent
        outdated = [name for name in previously_sent if not self._is_same_as_before(name)]
        removed = {name for name in sorted(outdated, reverse=True) if self._remove_if_unmodified(name)}
        for name in outdated:
            was_directory = stat.S_ISDIR(previously_sent.pop(name).mode)
            if name in removed and name not in self._files and not was_directory:
                self.updated.append(name)
        return removed

    def _accept_new(self, name: bytes, outputs: _OutputDirectories, is_result: IsResult) -> bool:
        """Decide whether to add an input file or empty directory that replaces no earlier version.

        A file is skipped if a fetch wrote it, if it was declined before, or if it would land on or among the task's
        output.
        """
        sent = self._files[name]
        if self._fetched_list.get(name):
            return False
        if stat.S_ISDIR(sent.mode):
            return not is_result(name) and not outputs.would_receive(name)
        is_excluded = name in self._fetched_list or self._history.declined.get(name) == sent
        if is_excluded or os.path.lexists(self._sandbox_path(name)) or outputs.would_receive(name):
            self._decline(name)
            return False
        return True

    def _decline(self, name: bytes) -> None:
        """Record that an input file was not applied, so it stays excluded even if the task deletes its version.

        It is listed in `skipped` unless the directory already has identical content.
        """
        self._history.declined[name] = self._files[name]
        if not self._has_content(name, self._files[name]):
            self.skipped.append(name)

    def unchanged(self) -> dict[bytes, os.stat_result]:
        """Return the stat results of all input files that are still unmodified."""
        unchanged_files = {}
        for name, sent in self._history.sent.items():
            status = self._safe_lstat(name)
            if status is None or status.st_mode != sent.mode:
                continue
            has_same_mtime = sent.matches_mtime(status) or stat.S_ISDIR(sent.mode)
            if has_same_mtime and (name in self._moved_names or self._has_content(name, sent)):
                unchanged_files[name] = status
        return unchanged_files

    def _is_same_as_before(self, name: bytes) -> bool:
        """Whether the user sent the same mode and content as last time. A different mtime is not a change."""
        previous = self._history.sent.get(name)
        current = self._files.get(name)
        return (
            previous is not None
            and current is not None
            and (previous.mode, previous.content) == (current.mode, current.content)
        )

    def _remove_if_unmodified(self, name: bytes) -> bool:
        """Remove an earlier attempt's input file unless the task modified it. Return whether it was removed.

        A directory is removed only if it is empty apart from Python's bytecode cache.
        """
        previous = self._history.sent[name]
        path = self._sandbox_path(name)
        if name not in self._moved_names and not self._has_content(name, previous):
            return False
        with _writable(os.path.dirname(path)):
            if not stat.S_ISDIR(previous.mode):
                os.unlink(path)
            elif set(os.listdir(path)) <= {PYTHON_CACHE}:
                shutil.rmtree(path, ignore_errors=True)
        return not os.path.lexists(path)

    def _install(self, name: bytes, now_ns: int) -> None:
        """Move an input file into place with the mtime `now_ns`, and record it as sent.

        It is declined if the task replaced one of its parent directories with a file or symlink.
        """
        sent = self._files[name]
        path = self._sandbox_path(name)
        if stat.S_ISDIR(sent.mode):
            self._make_directories(name)
            return
        if not self._make_directories(os.path.dirname(name)):
            self._decline(name)
            return
        with _writable(os.path.dirname(path)):
            os.rename(self._unpacked_path(name), path)
        os.utime(path, ns=(now_ns, now_ns), follow_symlinks=False)
        self._history.sent[name] = replace(sent, installed_ns=os.lstat(path).st_mtime_ns)
        self._history.declined.pop(name, None)
        self._moved_names.add(name)
        self.updated.append(name)

    def _make_directories(self, name: bytes) -> bool:
        """Create an input directory and its parents. Returns False if the task has a symlink or file in the way."""
        if not name:
            return True
        if not self._make_directories(os.path.dirname(name)):
            return False
        path = self._sandbox_path(name)
        if not os.path.lexists(path):
            with _writable(os.path.dirname(path)):
                os.mkdir(path)
            os.chmod(path, stat.S_IMODE(self._files[name].mode))
            self._history.sent[name] = self._files[name]
        return stat.S_ISDIR(os.lstat(path).st_mode)

    def _has_content(self, name: bytes, sent: InputFileRecord) -> bool:
        """Whether the sandbox file `name` has the same type and content as the submitted input file `sent`."""
        status = self._safe_lstat(name)
        if status is None or stat.S_IFMT(status.st_mode) != stat.S_IFMT(sent.mode):
            return False
        return content_signature(self._sandbox_path(name), status, self._on_progress) == sent.content

    def _safe_lstat(self, name: bytes) -> os.stat_result | None:
        """Return `lstat` for a name in the sandbox, or None if it does not exist or traverses a symlink."""
        self._on_progress(0)
        parent = os.path.dirname(self._sandbox_path(name))
        if name not in self._moved_names:
            is_inside_root = is_normalized_name(name) and os.path.realpath(parent) == parent
            if not is_inside_root:
                return None
        try:
            return os.lstat(self._sandbox_path(name))
        except FileNotFoundError, NotADirectoryError:
            return None

    def _sandbox_path(self, name: bytes) -> bytes:
        return self._sandbox_root + b"/" + name

    def _unpacked_path(self, name: bytes) -> bytes:
        return self._unpack_directory + b"/" + name


class _OutputDirectories:
    """The subdirectories in which the task has created files. See `InputFileOverlay.overlay` for the arguments."""

    def __init__(self, sandbox_root: bytes, start: bytes, provided: Collection[bytes]) -> None:
        self._sandbox_root = sandbox_root
        self._start = start
        self._provided = provided
        self._has_output = cache(self._scan_for_output)

    def would_receive(self, name: bytes) -> bool:
        """Whether a new input file at `name` would land in a subdirectory where the task has created files.

        The task's working directory and its ancestors do not count.
        """
        directory = os.path.dirname(name)
        while directory and not os.path.isdir(self._sandbox_root + b"/" + directory):
            directory = os.path.dirname(directory)
        is_subdirectory = bool(directory) and not (self._start + b"/").startswith(directory + b"/")
        return is_subdirectory and self._has_output(directory)

    def _scan_for_output(self, directory: bytes) -> bool:
        """Whether the task created a file in this directory, or under a subdirectory that it created there.

        An unreadable directory counts as having output.
        """
        try:
            with os.scandir(self._sandbox_root + b"/" + directory) as scanner:
                entries = [entry for entry in scanner if not _is_cache(entry.path)]
        except OSError:
            return True
        for entry in entries:
            name = directory + b"/" + entry.name
            if name not in self._provided and (not entry.is_dir(follow_symlinks=False) or self._has_output(name)):
                return True
        return False


def _is_cache(path: bytes) -> bool:
    """Whether this is a cache that tools generate automatically. See https://bford.info/cachedir/ for the tag."""
    basename = os.fsdecode(os.path.basename(path))
    return basename in NON_RESULT_NAMES or basename.endswith(".egg-info") or os.path.exists(path + b"/CACHEDIR.TAG")


def _pop_fetched_list(unpacked: str) -> dict[bytes, bool]:
    """Read and delete FETCHED_LIST, which the client adds to a retry's input files.

    It lists the local files that an earlier fetch wrote, so that results are not sent back into the task's directory as
    if the user had edited them. Returns a map from each name to whether it came from this task.
    """
    path = f"{unpacked}/{WORK}/{FETCHED_LIST}"
    if not os.path.lexists(path):
        return {}
    with open(os.open(path, OPEN_REGULAR), "rb") as file:
        os.unlink(path)
        return {os.fsencode(f"{WORK}/{name}"): is_from_this_task for name, is_from_this_task in json.load(file).items()}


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
