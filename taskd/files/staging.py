"""Stages an attempt's input files in its directory, and collects its results.

This runs in the shim as the task's user, so it can read and write exactly what the command can.
"""

import contextlib
import errno
import os
import shlex
import shutil
import stat
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import partial
from itertools import islice
from typing import BinaryIO

from msgspec import Struct
from msgspec.structs import replace

from taskd.core.tasks.spec import ProjectSpec, ResumePlan
from taskd.errors import InvalidRequest, short_list
from taskd.files import after_files
from taskd.files.archive import Member, read_members
from taskd.files.leftover_files import KnownFiles
from taskd.files.manifest import NO_ARCHIVE, NO_MANIFEST, ManifestFile, ResultManifest, read_manifest
from taskd.files.new_tree import NewTree
from taskd.files.patterns import split_parents
from taskd.files.results import InputTree, ResultSearch, State, file_state, link_target_state, result_name
from taskd.files.tar import Header, name_text
from taskd.files.verify import open_verified

# Disk space that large files must leave free. With less, the disk guard may kill the largest task.
SPARE_BYTES = 32 << 20
LISTED_NAMES_MAX = 3


class FileTransfer(Struct, array_like=True, frozen=True):
    """Describes a task's file transfers. The shim receives the files as descriptors: see `StoredFiles`."""

    socket: str  # the local file server's socket, to which results are uploaded
    key: str  # the task's key for `socket` (see keys.py)
    fetch: tuple[str, ...] = ()  # patterns of the files to return
    has_input: bool = False
    data: dict[str, tuple[str, ...]] = {}  # `FilesSpec.data_parts`
    project: ProjectSpec | None = None
    resume: ResumePlan | None = None
    after_files: bool = False
    names: tuple[str, ...] = ()  # `FilesSpec.needed`
    is_array_task: bool = False  # The task belongs to a sweep.

    @property
    def directory(self) -> str:
        """The task's working directory within the project, relative to its scratch directory."""
        return self.project.directory if self.project is not None else ""


class StoredFiles(Struct, frozen=True):
    """The descriptors of the files that a task needs."""

    send: Sequence[int]
    data: dict[str, dict[str, int]]  # link path -> part name -> descriptor
    environment: int | None
    input: int | None
    snapshot: Sequence[int]  # the index and packs that `FileTransfer.resume` references, if any
    after_files: int | None  # the results of upstream tasks: see after_files.py
    # The digest of each descriptor that the shim must verify. The worker already verified `snapshot` and `after_files`.
    names: dict[int, str]

    @classmethod
    def from_descriptors(cls, transfer: FileTransfer, descriptors: Sequence[int]) -> StoredFiles:
        """Split the flat list of descriptors that the shim receives by purpose.

        The order is: input archives, data set parts, environment, input, `after_files`, snapshot. `transfer` specifies
        which are present, so the list is parsed from the end.
        """
        plan = transfer.resume
        snapshot_start = len(descriptors)
        if plan is not None and plan.index:
            snapshot_start -= 1 + len(plan.packs)  # A snapshot consists of its index and its packs.
        remaining = list(descriptors[:snapshot_start])
        upstream_results = remaining.pop() if transfer.after_files else None
        input_file = remaining.pop() if transfer.has_input else None
        environment = remaining.pop() if transfer.project is not None and transfer.project.environment else None
        input_count = len(remaining) - sum(map(len, transfer.data.values()))
        data_descriptors = iter(remaining[input_count:])
        data = {
            link: dict(zip(parts, islice(data_descriptors, len(parts)), strict=True))
            for link, parts in transfer.data.items()
        }
        names = dict(zip(descriptors, transfer.names, strict=False))
        return cls(
            send=remaining[:input_count],
            data=data,
            environment=environment,
            input=input_file,
            snapshot=descriptors[snapshot_start:],
            after_files=upstream_results,
            names=names,
        )


class Staging:
    """Manages the files of one attempt. All methods raise OSError, TaskdError, and whatever `on_progress` raises.

    Args:
        directory: The attempt's scratch directory.
        names: See `StoredFiles`.
        on_progress: Called with the size of each unpacked chunk.
    """

    def __init__(
        self, transfer: FileTransfer, directory: str, names: dict[int, str], on_progress: Callable[[int], None]
    ) -> None:
        self.has_matched_all = False  # whether `find_results` found a match for every pattern
        self.manifest = NO_MANIFEST  # set by `find_results`
        self.missing_inputs_warning = ""  # set by `unpack_after_files`
        self.free_bytes_needed = 0  # set when `require_space` raises
        self._archive_names = names
        self._transfer = transfer
        self._directory = directory
        self._on_progress = on_progress
        self._input_states: dict[str, State] = {}  # Files unchanged since they were unpacked are not returned.
        self._input_links: dict[str, Header] = {}
        self._input_archives: dict[str, str] = {}  # file name -> name of the archive that contained it
        self._built: set[str] = set()  # see `treat_changes_as_inputs`
        self._result_paths: list[str] = []

    def unpack_inputs(self, stored: StoredFiles) -> None:
        """Unpack the input files and the results of upstream tasks into the directory."""
        self.unpack(stored.send)
        if stored.after_files is not None:
            self.unpack_after_files(stored.after_files)

    def unpack(self, archives: Sequence[int]) -> None:
        """Unpack these open input archives, and record each file's state to tell it apart from results later."""
        self.require_space(archives)
        with self.new_tree(self._directory) as tree:
            for descriptor in archives:
                with self.open_stored(descriptor) as archive:
                    tree.unpack(archive, partial(self._record_input, self._archive_names.get(descriptor, NO_ARCHIVE)))
        os.makedirs(os.path.join(self._directory, self._transfer.directory), exist_ok=True)
        self._input_links = tree.links
        for name in (*tree.links, *tree.directories):
            self._input_states[name] = link_target_state(f"{self._directory}/{name}")

    def _record_input(self, archive: str, name: str, status: os.stat_result) -> None:
        self._input_states[name] = file_state(status)
        self._input_archives[name] = archive

    def unpack_after_files(self, descriptor: int) -> None:
        """Unpack upstream tasks' result files into `inputs/`, from their combined archives. Call after `unpack`.

        Like input files, they are returned only if they change. Sets `missing_inputs_warning` if matches that an
        upstream task left unchanged are not available.
        """
        self.require_space([descriptor])
        inputs = os.path.join(self._transfer.directory, after_files.DIRECTORY)
        os.makedirs(f"{self._directory}/{inputs}", exist_ok=True)
        missing: list[str] = []
        missing_count = 0
        with self.open_stored(descriptor) as combined:
            for task in after_files.index_upstream_archives(combined):
                combined.seek(task.result_start)
                manifest = read_manifest(combined, task.result_end)
                added = self._unpack_results(combined, task, manifest, f"{inputs}/{task.directory}")
                missing_count += manifest.unchanged_count - len(added)
                names = (file.name for file in manifest.unchanged_files() if file not in added)
                missing += islice(
                    (f"{after_files.DIRECTORY}/{task.directory}/{name}" for name in names), LISTED_NAMES_MAX + 1
                )
        if missing_count > 0:
            self.missing_inputs_warning = (
                f"{after_files.DIRECTORY}/ is missing {missing_count:,} of the matching files, "
                "which an earlier task was "
                f"sent and did not change: {short_list(missing, LISTED_NAMES_MAX)}. If this task needs them, add --send"
            )

    def _unpack_results(
        self, combined: BinaryIO, task: after_files.UpstreamArchives, manifest: ResultManifest, target: str
    ) -> set[ManifestFile]:
        """Unpack one upstream task's results into the new directory `target`, and record them as input files.

        Its unchanged matches are only listed in `manifest`, so they are extracted from its input archives; returns
        those that were found. A result `../a` is unpacked as `a`, or under its name in the archive if `a` is taken.
        """
        if os.path.lexists(f"{self._directory}/{target}"):
            raise InvalidRequest(f"{target} was sent, but an earlier task's files need that name: rename one")
        os.mkdir(f"{self._directory}/{target}")
        added = set()

        def record_input(name: str, status: os.stat_result) -> None:
            self._record_input(NO_ARCHIVE, f"{target}/{name}", status)

        def is_taken(name: str) -> bool:
            return os.path.lexists(f"{self._directory}/{target}/{name}")

        with self.new_tree(f"{self._directory}/{target}") as tree:
            for header, content in read_members(combined):
                parents, name = split_parents(result_name(header.name))
                # Results contain no symlinks unless a malicious worker built the archive.
                if not name or header.is_link:
                    continue
                is_name_taken = parents and header.is_file and is_taken(name)
                tree.add(header if is_name_taken else replace(header, name=name), content, record_input)
            for archive, start in task.input_starts.items():
                files_by_name = {name_text(file.sent_name): file for file in manifest.unchanged.get(archive, ())}
                combined.seek(start)
                for header, content in read_members(combined):
                    file = files_by_name.get(header.name)
                    if file is not None and header.is_file and not is_taken(name := split_parents(file.name)[1]):
                        tree.add(replace(header, name=name), content, record_input)
                        added.add(file)
        return added

    @contextlib.contextmanager
    def redirected_to(self, directory: str) -> Iterator[None]:
        """Temporarily unpack input files into `directory`, so that they can be merged into a resumed directory.

        Call `set_inputs` once the files have been moved into place.
        """
        original = self._directory
        self._directory = directory
        try:
            yield
        finally:
            self._directory = original

    def set_inputs(self, names: Sequence[str], applied: Collection[str]) -> None:
        """Replace the record of input files for a resumed directory, in which only `names` are unmodified.

        `applied` lists every input file that the directory has received, including any that the task has since deleted.
        A symlink to a regular file counts as unchanged only if that file is also in `names`.
        """
        self._input_links = {name: self._input_links[name] for name in names if name in self._input_links}
        states = {name: link_target_state(f"{self._directory}/{name}") for name in names}
        unchanged = {state for name, state in states.items() if name not in self._input_links}
        deleted = [name for name in applied if not os.path.lexists(f"{self._directory}/{name}")]
        self._input_states = {name: self._input_states[name] for name in deleted if name in self._input_states}
        for name, state in states.items():
            mode = state[0]
            if state in unchanged or not stat.S_ISREG(mode):
                self._input_states[name] = state

    @contextlib.contextmanager
    def new_tree(self, directory: str, *, is_read_only: bool = False) -> Iterator[NewTree]:
        """Yield a NewTree that unpacks archives into an empty directory, and finish it if the block succeeds."""
        descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
        try:
            tree = NewTree(descriptor, self._on_progress, is_read_only=is_read_only)
            yield tree
            tree.finish()
        finally:
            os.close(descriptor)

    @contextlib.contextmanager
    def treat_changes_as_inputs(self) -> Iterator[None]:
        """Treat files written inside the block as input files, so that build output does not count as the command's
        result.
        """
        before = dict(self._file_states())
        yield
        built = {name: state for name, state in self._file_states() if before.get(name) != state}
        self._input_states.update(built)
        self._built.update(built)

    def _file_states(self) -> Iterator[tuple[str, State]]:
        """Yield the relative name and `link_target_state` of everything in the directory."""
        for parent, directories, files in os.walk(self._directory):
            prefix = f"{parent}/".removeprefix(f"{self._directory}/")
            for name in (*directories, *files):
                yield prefix + name, link_target_state(f"{parent}/{name}")

    def link_data(self, name: str, target: str, modified_ns: int | None, *, is_resumed: bool = False) -> None:
        """Create a symlink `name` to shared `--data` at `target`, and set its mtime if `modified_ns` is given.

        In an earlier attempt's directory (`is_resumed`), an existing symlink is replaced, but anything else that the
        command put there is left alone.
        """
        path = f"{self._directory}/{name}"
        if is_resumed and os.path.lexists(path):
            if not os.path.islink(path):
                return
            if os.readlink(path) == target:
                _set_mtime(path, modified_ns)
                return
            os.unlink(path)
        os.makedirs(os.path.dirname(path), exist_ok=True)
        if os.path.lexists(path):
            raise InvalidRequest(f"{name!r} is in --data and in --send: specify it only once")
        os.symlink(target, path)
        _set_mtime(path, modified_ns)

    def link_tree(self, source: str, destination: str, modified_ns: int | None, touched: Mapping[str, int]) -> None:
        """Copy a file or directory using hard links, like `cp -al`. Directories get `modified_ns`, if given.

        `touched` overrides the mtime of some files, by their path in `source`. Those files are really copied.
        """
        self._on_progress(0)
        mode = os.lstat(source).st_mode
        if stat.S_ISDIR(mode):
            os.mkdir(destination, 0o700)
            for name in os.listdir(source):
                self.link_tree(f"{source}/{name}", f"{destination}/{name}", modified_ns, touched)
            shutil.copystat(source, destination)
            _set_mtime(destination, modified_ns)
        elif source in touched and stat.S_ISREG(mode):
            shutil.copy(source, destination)
            _set_mtime(destination, touched[source])
        else:
            os.link(source, destination, follow_symlinks=False)

    def copy_input(self, descriptor: int, file: BinaryIO) -> None:
        """Copy a file for the command to read. The original belongs to the daemon and must not be modified."""
        self.require_space([descriptor])
        with self.open_stored(descriptor) as original:
            shutil.copyfileobj(original, file)

    def find_results(self, warn: Callable[[str], None], *, status: int | None) -> list[Member]:
        """Return the members of the result archive: files that match the patterns, except unmodified input files.

        `status` is the command's exit code, or the negated signal number.
        """
        for name in self._transfer.data:  # Data is never returned.
            if os.path.islink(link := f"{self._directory}/{name}"):
                os.unlink(link)
        sent = InputTree(self._input_states, self._input_links, self._transfer.data, self._built)
        search = ResultSearch(self._directory, self._transfer.directory, self._transfer.fetch, sent, warn)
        search.run()
        self.has_matched_all = not search.unmatched
        self.manifest = search.manifest(self._input_archives)
        # Array tasks share their input files, so no single one may report changes to them.
        if self._transfer.is_array_task:
            self.manifest = self.manifest.summary()
        followed = (link.member for link in search.links if link.matched_names)
        self._result_paths = [member.path for member in (*search.changed.values(), *followed)]
        if search.unmatched and status == 0:  # After a failure, this warning would be redundant.
            hint = "; files of --data are never returned" if self._transfer.data else ""
            warn(f"no file matches --fetch {shlex.join(search.unmatched)}{hint}")
        return search.members()

    def known_files(self, *, with_results: bool = False) -> KnownFiles:
        """Return the input and installed files, which the worker does not need to retain for the user.

        With `with_results`, also include the readable files that `find_results` found.
        """
        results = (path for path in self._result_paths if with_results and os.access(path, os.R_OK))
        links = {name: header.target for name, header in self._input_links.items()}
        return KnownFiles(self._input_states, links, [link_target_state(path) for path in results])

    def require_space(self, archives: Sequence[int]) -> None:
        """Raise OSError unless the disk has space for a copy of these open files. Each file counts once."""
        self.require_bytes(sum({(it.st_dev, it.st_ino): it.st_size for it in map(os.fstat, archives)}.values()))

    def require_bytes(self, size: int) -> None:
        """Raise OSError unless the disk has space for files of this size."""
        needed_bytes = size + min(size, SPARE_BYTES)
        disk = os.statvfs(self._directory)
        if (free_bytes := disk.f_bavail * disk.f_frsize) < needed_bytes:
            self.free_bytes_needed = needed_bytes
            text = (
                f"the disk of this worker has {free_bytes >> 20} MiB free, but the task's files need "
                f"{needed_bytes >> 20} MiB"
            )
            raise OSError(errno.ENOSPC, text)

    def open_stored(self, descriptor: int) -> contextlib.AbstractContextManager[BinaryIO]:
        """Open a stored file for reading. If its digest is known, closing verifies it and may raise FilesCorrupt."""
        if descriptor in self._archive_names:
            return open_verified(descriptor, self._archive_names[descriptor])
        return open(descriptor, "rb", closefd=False)


def _set_mtime(path: str, modified_ns: int | None) -> None:
    if modified_ns is not None:
        os.utime(path, ns=(modified_ns, modified_ns), follow_symlinks=False)
