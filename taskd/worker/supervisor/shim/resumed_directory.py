"""Prepares a `resume` attempt's directory: the state from earlier attempts, overlaid with the input files.

The sandbox root is the parent of the scratch directory. Its history records the input files, and which paths the root
had in earlier attempts.
"""

import contextlib
import os
import stat
from collections.abc import Mapping, Sequence
from functools import cache
from itertools import islice

import msgspec

from taskd.core.tasks.arrays import short_id
from taskd.core.tasks.checkpoints import parse_fence_task_id
from taskd.core.tasks.spec import ResumePlan, escape_surrogates
from taskd.errors import ProtocolError, short_list
from taskd.files.archive import OPEN_REGULAR
from taskd.files.leftover_files import CLEAN, HISTORY, WORK, KnownFiles
from taskd.files.patterns import expand_hidden_parents, matches, rebase_on_root
from taskd.files.results import State, file_state
from taskd.files.snapshots.data_versions import build_data_version
from taskd.files.snapshots.former_paths import FormerPaths
from taskd.files.snapshots.index import INDEX_BYTES_MAX, DataVersion, DirectoryHistory, SnapshotIndex, decode_index
from taskd.files.snapshots.restore import restore, restored_bytes
from taskd.files.snapshots.sent_files import InputFileOverlay
from taskd.files.snapshots.tree import walk
from taskd.files.staging import FileTransfer, Staging, StoredFiles
from taskd.files.tar import Header
from taskd.files.writing import INDIVIDUAL_FSYNCS_MAX, OnBytes, make_durable, replace_file
from taskd.protocol.messages import AttemptOrigin
from taskd.worker.supervisor.shim.task_files import AttemptDirectory
from taskd.worker.supervisor.workdirs import remove_contents

LISTED_NAMES_MAX = 3
FORMER_ROOTS_MAX = 32
_SYNCED_TYPES = (stat.S_IFREG, stat.S_IFDIR)  # Opening a pipe would block.


class ResumedDirectory:
    """The directory of one `resume` attempt. Methods raise OSError, TaskdError, and anything `on_progress` raises."""

    def __init__(
        self, directory: AttemptDirectory, transfer: FileTransfer, stored: StoredFiles, fence: str, on_progress: OnBytes
    ) -> None:
        """Load the snapshot index and directory history that earlier attempts left, without restoring files.

        `fence` is the new attempt's fencing token.
        """
        assert transfer.resume is not None
        self._plan: ResumePlan = transfer.resume
        self._directory = directory
        self._transfer = transfer
        self._stored = stored
        self._on_progress = on_progress
        self._remarks: list[str] = []
        self._patterns = [
            rebase_on_root(transfer.directory, pattern) for pattern in expand_hidden_parents(transfer.fetch)
        ]
        self.index = SnapshotIndex(fence, DirectoryHistory(), {}, {})
        if stored.snapshot:
            self.index = decode_index(_read_whole(stored.snapshot[0]))
            self.index.fence = fence
        if self._plan.directory:
            self._load_history()
        self._previous_root = (
            os.fsdecode(self.index.history.sandbox_roots[-1])
            if self.index.history.sandbox_roots
            else directory.sandbox_root
        )
        self.former_paths = FormerPaths(directory.sandbox_root, self.index.history.sandbox_roots[-FORMER_ROOTS_MAX:])

    def fill(self, staging: Staging) -> None:
        """Restore the state from earlier attempts if necessary, merge the input files into it, and save the history.

        The plan's kind says where that state is: in a snapshot to restore ("copy"), already in the directory, or
        nowhere ("beginning").

        The input files are first unpacked elsewhere, because the task may have modified its versions of them.
        Afterward, `staging` knows which input files are unmodified.
        """
        sandbox_root = self._directory.sandbox_root
        history = self.index.history
        unpacked = f"{self._directory.path}/sent"
        os.makedirs(f"{unpacked}/{WORK}", 0o700)
        with staging.redirected_to(f"{unpacked}/{WORK}"):
            staging.unpack_inputs(self._stored)
        input_files = InputFileOverlay(sandbox_root, unpacked, history, self._on_progress)
        if self._plan.kind == "copy":
            self._restore_snapshot(staging, input_files)
        if self.is_replaced:  # The scratch directory is a symlink, which may point to another attempt's files.
            raise ProtocolError("the task's scratch directory is a symlink")
        if self._plan.kind == "beginning":
            input_files.move_all()
        else:
            input_files.overlay(
                is_result=lambda name: matches(_relative_to_scratch(name), self._patterns),
                start=os.fsencode(f"{WORK}/{self._transfer.directory}"),
                provided={
                    os.fsencode(f"{WORK}/{name}")
                    for name in (*KnownFiles.load(sandbox_root).sent, *self._transfer.data)
                },
            )
        remove_contents(unpacked)
        os.makedirs(f"{self._directory.work}/{self._transfer.directory}", exist_ok=True)
        # These names are relative to the sandbox root, so one without a slash is outside the scratch directory.
        unchanged = [_relative_to_scratch(name) for name in input_files.unchanged() if b"/" in name]
        staging.set_inputs(unchanged, applied=[_relative_to_scratch(name) for name in history.sent])
        other_roots = [other for other in history.sandbox_roots if other != os.fsencode(sandbox_root)]
        history.sandbox_roots = [*other_roots, os.fsencode(sandbox_root)][-FORMER_ROOTS_MAX:]
        # Sync before the history lists them.
        make_durable([f"{sandbox_root}/{os.fsdecode(name)}" for name in input_files.updated])
        self._save_history()
        if input_files.skipped:
            task = short_id(parse_fence_task_id(self.index.fence))
            self._remarks.append(
                f"Not applied, to protect the task's own files: {self._format_names(input_files.skipped)}. "
                "To apply one, "
                f"run `tar -cP FILE | taskd exec {task} -- tar -xmP` before the next retry"
            )
        if input_files.updated:
            self._remarks.append(f"Your changes apply to {self._format_names(input_files.updated)}")

    def data_version(self, link: str, parts: list[str], unpacked: str) -> DataVersion:
        """Return the mtimes for the files of the `--data` path `link`, which stay stable across attempts.

        If the data's archives (`parts`) differ from the previous attempt's, the changed files in the cache (`unpacked`)
        get newer mtimes, so that `make` notices them, and these are saved for later attempts. Call this after `fill`.
        """
        versions = self.index.history.data
        if link not in versions or versions[link].parts != parts:
            latest_output_ns = cache(self._latest_output_ns)
            versions[link] = build_data_version(
                versions.get(link), parts, unpacked, latest_output_ns, self._on_progress
            )
            self._save_history()
        return versions[link]

    def _latest_output_ns(self) -> int:
        """Return the latest mtime of the files that the task has written."""
        sent = self.index.history.sent
        files = (
            (name, status)
            for name, status in walk(os.fsencode(self._directory.sandbox_root))
            if stat.S_ISREG(status.st_mode)
        )
        written = (status for name, status in files if name not in sent or not sent[name].matches_mtime(status))
        return max((status.st_mtime_ns for status in written), default=0)

    def mark_dirty(self) -> None:
        """Durably remove the `mark_clean` marker before the command starts."""
        with contextlib.suppress(FileNotFoundError):
            os.unlink(marker := f"{self._directory.sandbox_root}/{CLEAN}")
            make_durable([marker])

    def mark_clean(self) -> None:
        """Sync the directory and then create a marker, so that the directory is trusted after a reboot.

        Best effort: without the marker, a recent snapshot may be preferred.
        """
        sandbox_root = self._directory.sandbox_root
        with contextlib.suppress(OSError):
            # `make_durable` syncs the whole file system for this many paths.
            names = (
                name for name, status in walk(os.fsencode(sandbox_root)) if stat.S_IFMT(status.st_mode) in _SYNCED_TYPES
            )
            make_durable([f"{sandbox_root}/{os.fsdecode(name)}" for name in islice(names, INDIVIDUAL_FSYNCS_MAX + 1)])
            os.close(os.open(f"{sandbox_root}/{CLEAN}", os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600))
            make_durable([f"{sandbox_root}/{CLEAN}"])

    def installed_states(self, known: Mapping[str, State]) -> dict[bytes, State]:
        """Return the state of each data symlink and installer-created file, by name relative to the sandbox root.

        `known` is `KnownFiles.sent`, which includes installed files as well as input files.
        """
        states = {}
        for name in (*known, *self._transfer.data):
            full_name = os.fsencode(f"{WORK}/{name}")
            if full_name in self.index.history.sent:
                continue
            with contextlib.suppress(FileNotFoundError):
                status = os.lstat(f"{self._directory.work}/{name}")
                is_data = name in self._transfer.data and stat.S_ISLNK(status.st_mode)
                if is_data or (stat.S_ISREG(status.st_mode) and file_state(status) == known.get(name)):
                    states[full_name] = file_state(status)
        return states

    def describe_origin(self) -> AttemptOrigin:
        """Describe for the user what the attempt resumes from. Call this after the former paths are linked."""
        remarks = list(self._remarks)
        if self._previous_root != self._directory.sandbox_root:
            old_path_status = (
                "points to it" if self.former_paths.resolves_here(f"{self._previous_root}/{WORK}") else "cannot be used"
            )
            remarks.append(f"Its real path has changed to {self._directory.work}, and the old path {old_path_status}")
        remarks += (
            f"An earlier attempt's directory has moved to {path}" for path in self.former_paths.displaced.values()
        )
        plan = self._plan
        index = plan.index if plan.kind == "copy" else ""
        return AttemptOrigin(plan.kind, index, ". ".join([plan.text, *remarks]), plan.unsaved_s).bounded()

    def moved_warning(self) -> str:
        """Return a warning if the directory's real path changed since the previous attempt, otherwise ""."""
        if self._previous_root == self._directory.sandbox_root:
            return ""
        return (
            f"the real path of the task's directory has changed from {os.path.dirname(self._previous_root)} to "
            f"{os.path.dirname(self._directory.sandbox_root)}. A program that compares paths may have reset some "
            "state, as "
            "Lightning does with its best score. Use --constraint to keep such a task on workers with the same path"
        )

    @property
    def is_replaced(self) -> bool:
        """Whether a later attempt on another worker of this machine replaced the scratch directory with a symlink.

        The path then leads to that attempt's files, and must not be used. See FormerPaths.
        """
        return os.path.islink(self._directory.work)

    def _restore_snapshot(self, staging: Staging, input_files: InputFileOverlay) -> None:
        """Replace the empty scratch directory with an earlier attempt's snapshot."""
        staging.require_bytes(restored_bytes(self.index))
        os.rmdir(self._directory.work)
        pack_descriptors = self._stored.snapshot[1:]  # The first descriptor is the index.
        packs_by_name = dict(zip(self._plan.packs, pack_descriptors, strict=True))
        restore(self._directory.sandbox_root, self.index, packs_by_name, input_files, self._on_progress)

    def _format_names(self, names: Sequence[bytes]) -> str:
        """Format a short list of these names, relative to the command's working directory."""
        start = f"/{self._transfer.directory}"
        return short_list(
            sorted(escape_surrogates(os.path.relpath(f"/{_relative_to_scratch(name)}", start)) for name in names),
            LISTED_NAMES_MAX,
        )

    def _save_history(self) -> None:
        """Write the history to the sandbox root, for a later attempt that resumes there."""
        path = f"{self._directory.sandbox_root}/{HISTORY}"
        replace_file(path, Header(HISTORY, 0o600), [msgspec.msgpack.encode(self.index.history)])
        make_durable([path])

    def _load_history(self) -> None:
        """Load the history that an earlier attempt saved in the sandbox root. On failure, keep the snapshot's."""
        path = f"{self._directory.sandbox_root}/{HISTORY}"
        with contextlib.suppress(OSError, ValueError, ProtocolError), open(os.open(path, OPEN_REGULAR), "rb") as file:
            self.index.history = msgspec.msgpack.decode(_read_whole(file.fileno()), type=DirectoryHistory)


def _read_whole(descriptor: int) -> bytes:
    size_bytes = os.fstat(descriptor).st_size
    if size_bytes > INDEX_BYTES_MAX:
        raise ProtocolError("the file list of the snapshot is too large")
    return os.pread(descriptor, size_bytes, 0)


def _relative_to_scratch(name: bytes) -> str:
    """Convert a name relative to the sandbox root to one relative to the scratch directory."""
    return os.fsdecode(name).removeprefix(f"{WORK}/")
