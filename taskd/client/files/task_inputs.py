"""Turns the options `send`, `data` and `project` of a task into archives, and into the fields of the API."""

from __future__ import annotations

import os
import posixpath
import warnings
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from pathlib import PurePath
from typing import TYPE_CHECKING, Any, NamedTuple

from taskd.client.files.archives import Archives
from taskd.client.files.entry_files import EntryFiles, EntryPaths, find_paths
from taskd.client.files.file_sets import FileSet, Source, collect, size_of
from taskd.client.files.parts import divide
from taskd.errors import InvalidRequest, short_list
from taskd.files.archive import write_contents
from taskd.files.patterns import from_root, matches, split_parents
from taskd.files.tar import BLOCK_BYTES

if TYPE_CHECKING:
    from taskd.client.project.environment import ProjectEnvironment

OPTIONS = ("send", "data", "project")
FIELDS = (*OPTIONS, "entry_archives")  # The fields of the API that name their archives.
WHEELHOUSE = "wheelhouse"
NAMED_MAX = 3


class TaskInputs(NamedTuple):
    """The files that go with one task."""

    fields: dict[str, Any]  # `send`, `data` and `project` as the API takes them
    sent: FileSet  # the files of which each attempt gets a copy
    data: dict[str, FileSet]  # the files that attempts share, by the path of their link
    root: str  # the root of the project on this machine; empty without a project
    start: str  # the task's working directory, relative to its files
    environment: ProjectEnvironment | None
    entries: EntryFiles  # the files that only some entries of an array get
    notes: list[str]  # for the user: what the project has here, and will not have on a worker


def gather(
    options: Mapping[str, Any],
    directory: str,
    words: Sequence[str],
    archives: Archives,
    worker_pythons: Callable[[], set[str]],
) -> TaskInputs:
    """Find the files of a task, and name their archives. Nothing is uploaded.

    Args:
        options: The options of the task. Those in OPTIONS are read, `fetch`, `array`, `env` and `secrets`. A retry has
            `entry_paths` instead of `array`.
        directory: Where relative paths start. For a project, the task starts at the same place.
        words: The words of the task's command, among which a script with its own dependencies may be.
        archives: Gets the archives.
        worker_pythons: Returns the versions of Python that the workers have. Called only for an environment.

    Raises:
        InvalidRequest: The files cannot be packed, or the project's packages cannot be resolved.
        OSError: A file cannot be read.
    """
    layout = _Layout(os.path.abspath(directory))
    sources: list[Source] = []
    data = _paths(options, "data")
    environment = None
    notes: list[str] = []
    if _wants_project(options):
        # Imported here, because other tasks do not have to wait for the libraries that read projects.
        from taskd.client.project.discovery import find_project  # noqa: PLC0415
        from taskd.client.project.environment import environment_of  # noqa: PLC0415

        project = find_project(layout.directory, words)
        layout = _Layout(layout.directory, project.root)
        wheelhouse = os.path.join(project.root, WHEELHOUSE)
        has_wheelhouse = os.path.isdir(wheelhouse)
        variables = [*(options.get("env") or ()), *(options.get("secrets") or ())]
        sends_git = any(os.path.basename(os.path.normpath(path)) == ".git" for path in _paths(options, "send"))
        environment, notes = environment_of(
            project, wheelhouse if has_wheelhouse else "", worker_pythons, variables, sends_git=sends_git
        )
        sources.append(Source(project.root, ""))
        data += [wheelhouse] if has_wheelhouse else []
        if environment is not None:  # The packages that the project installs are sent even if git ignores them.
            paths = filter(None, (package["path"] for package in environment.local_packages))
            sources += [layout.source(os.path.join(project.root, path)) for path in paths]

    send = _paths(options, "send")
    entry_paths = find_paths(send, options["array"]) if options.get("array") else EntryPaths()
    entries = EntryFiles(options.get("entry_paths", entry_paths), layout.directory, layout.start)
    sources += [layout.source(path) for path in send if path not in entry_paths.templates]
    shared = _shared_data(map(layout.source, data))
    if doubled := shared.keys() & {source.name for source in sources}:
        raise InvalidRequest(f"{min(doubled)} is in --data and in --send: give it only once")
    sent = collect(dict.fromkeys(sources), without={*shared, *entries.reserved_names}, root=layout.root)
    entries.leave_out(sent, shared)
    _add_result_directories(sent, layout, options.get("fetch", ()), shared)
    every_set = (sent, *shared.values())
    archives.check_total(size_of(entries.files) + sum(_packed_bytes(files) for files in every_set))

    fields: dict[str, Any] = {}
    if entry_paths.templates:
        fields["send_each"] = entry_paths.templates
    if entries.wanted.paths:
        fields["entry_archives"] = entries.name_archives(archives)
    sent_parts, data_parts = divide(sent.sources, [files.sources[0] for files in shared.values()])
    if sent_parts:
        what = " ".join(source.path for source in sources)
        fields["send"] = [archives.name_files(what, part) for part in sent_parts]
    if shared:
        of_links = zip(shared, data_parts, strict=True)
        fields["data"] = {link: [archives.name_files(link, part) for part in parts] for link, parts in of_links}
    if layout.root:
        fields["project"] = {"directory": layout.start}
    if environment is not None:
        name = archives.name("the list of packages", partial(write_contents, environment.contents))
        fields["project"] |= environment.fields(name, WHEELHOUSE if WHEELHOUSE in shared else "")
    return TaskInputs(fields, sent, shared, layout.root, layout.start, environment, entries, notes)


def warn_of_notes(inputs: TaskInputs) -> None:
    """Show the notes to the user of a Python program, who sees no list of the files that were left out."""
    notes = list(inputs.notes)
    packages = {posixpath.dirname(name) for name in inputs.sent.members if name.endswith("/__init__.py")}
    if names := [name for name in inputs.sent.left_out if posixpath.dirname(name.rstrip("/")) in packages]:
        listed = short_list(names, NAMED_MAX)
        notes.append(f"ignored files in your packages are not sent: {listed}. If tasks need them, add them to `send`")
    for note in notes:
        warnings.warn(f"taskd: {note}", stacklevel=1)


def _packed_bytes(files: FileSet) -> int:
    """The least that the archives of these files take."""
    return size_of(files.members.values()) + BLOCK_BYTES * len(files.members)


def _add_result_directories(sent: FileSet, layout: _Layout, fetch: Sequence[object], data: Collection[str]) -> None:
    """Add the directories that the patterns of `fetch` begin with, if they exist here. A program may expect them."""
    for pattern in fetch:
        parents, rest = split_parents(str(pattern).replace(os.sep, "/"))
        base = layout.start.split("/") if layout.start else []
        if parents > len(base) or str(pattern).startswith("/"):
            continue  # The daemon refuses this pattern.
        name = "/".join(base[: len(base) - parents])
        path = os.path.join(layout.directory, *[".."] * parents)
        for step in rest.split("/"):
            name = f"{name}/{step}".lstrip("/")
            path = os.path.join(path, step)
            if step in ("", "..") or name in data or not os.path.isdir(path):
                break
            if name not in sent.members:
                sent.add_empty(Source(path, name))
            elif not sent.members[name].is_directory:
                break


def left_out_results(sent: FileSet, start: str, fetch: Sequence[object]) -> list[str]:
    """The names in `sent.left_out` that a pattern of `fetch` matches, or begins with. Patterns start at `start`."""
    patterns = [from_root(start, str(pattern)) for pattern in fetch]
    beginnings = tuple(posixpath.normpath(f"{start}/{pattern}".lstrip("/")) + "/" for pattern in fetch)

    def is_fetched(name: str) -> bool:
        if name.endswith("/"):
            return any(beginning.startswith(name) for beginning in beginnings)
        return matches(name, patterns)

    return list(filter(is_fetched, sent.left_out))


def sent_results(sent: FileSet, start: str, fetch: Sequence[object]) -> list[str]:
    """The names of the sent files that a pattern of `fetch` matches. Patterns start at `start`."""
    patterns = [from_root(start, str(pattern)) for pattern in fetch]
    return [file.name for file in sent.files if matches(file.name, patterns)] if patterns else []


def _wants_project(options: Mapping[str, Any]) -> bool:
    wanted = options.get("project", False)
    if not isinstance(wanted, bool):
        raise InvalidRequest(f"give true or false, not {wanted!r}: the project is found by itself", field="project")
    return wanted


def _paths(options: Mapping[str, Any], name: str) -> list[str]:
    given = options.get(name, ())
    if isinstance(given, str | os.PathLike | Mapping) or not isinstance(given, Iterable):
        raise InvalidRequest(f"give a list of paths, not {given!r}", field=name)
    return [str(path) for path in given]


class _Layout(NamedTuple):
    """Where the user's files are in the task's directory."""

    directory: str  # the user's working directory
    root: str = ""  # the root of the project; empty without a project

    @property
    def start(self) -> str:
        """The task's working directory, relative to its files."""
        return self._in_project(self.directory) or ""

    def source(self, path: str) -> Source:
        """A path in the project keeps its place. Another one arrives in the working directory under its base name, and
        `.` stands for the contents of a directory."""
        whole = os.path.join(self.directory, path)
        name = self._in_project(whole)
        if name is None:
            is_contents = os.path.basename(path.rstrip("/" + os.sep)) in ("", ".", "..")
            name = f"{self.start}/{'' if is_contents else PurePath(path).name}".strip("/")
        return Source(os.path.normpath(whole) if name and ".." not in path else whole, name)

    def _in_project(self, path: str) -> str | None:
        normal = PurePath(os.path.normpath(path))
        if self.root and normal.is_relative_to(self.root):
            return "/".join(normal.relative_to(self.root).parts)
        return None


def _shared_data(sources: Iterable[Source]) -> dict[str, FileSet]:
    """The files of `data`, by the path of their link."""
    shared: dict[str, FileSet] = {}
    for source in dict.fromkeys(sources):
        if not source.name or os.path.basename(source.path) in (".", ".."):
            raise InvalidRequest("--data takes a file or directory with a name, not the task's own directory")
        if source.name in shared:
            raise InvalidRequest(f"two paths in --data have the name {source.name!r}: rename one")
        shared[source.name] = FileSet(is_filtered=False)
        shared[source.name].add(Source(source.path, source.name.rpartition("/")[2]))
    return shared
