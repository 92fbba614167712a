"""Turns a task's `send`, `data` and `project` options into archives and API fields."""

import json
import os
import posixpath
import warnings
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from itertools import accumulate
from pathlib import PurePath
from typing import TYPE_CHECKING, Any, NamedTuple

from taskd.client.draft import TaskDraft
from taskd.client.files.archives import Archives
from taskd.client.files.file_sets import FileSet, Source, collect, total_size
from taskd.client.files.parts import split_into_parts
from taskd.client.files.per_task_files import PerTaskFiles, PerTaskPaths, find_paths
from taskd.client.project.choice import NO_CHOICE, EnvironmentChoice, WorkerSystems
from taskd.client.project.notes import ProjectNotes
from taskd.errors import InvalidRequest, short_list
from taskd.files.archive import FETCHED_LIST, Member, write_contents
from taskd.files.patterns import expand_braces, expand_hidden_parents, matches, rebase_on_root, split_parents
from taskd.files.tar import BLOCK_BYTES

if TYPE_CHECKING:
    from taskd.client.project.environment import ProjectEnvironment

OPTIONS = ("send", "data", "project")
FIELDS = (*OPTIONS, "per_task_archives")  # the API fields that reference their archives
LISTED_MAX = 3


class TaskInputs(NamedTuple):
    """The files sent with one task."""

    fields: dict[str, Any]  # `send`, `data` and `project` in API format
    sent: FileSet  # files that are copied for each attempt
    data: dict[str, FileSet]  # files shared between attempts, by symlink path
    root: str  # the local project root; empty without a project
    start: str  # the task's working directory, relative to its files
    environment: ProjectEnvironment | None
    per_task: PerTaskFiles  # files that only some tasks of an array get
    notes: ProjectNotes  # for the user: what the project has locally but will not have on a worker
    warning: str = ""  # shown to the user on every submission
    fetched_list: str = ""  # for a retry with `resume`: the archive that lists the input files that a fetch wrote

    @property
    def retry_fields(self) -> dict[str, Any]:
        """`fields`, with `fetched_list` as the last archive of `send`."""
        if not self.fetched_list:
            return self.fields
        return self.fields | {"send": [*self.fields.get("send", ()), self.fetched_list]}

    def relative_path(self, name: str) -> str:
        """Convert a name in the task's directory to a path relative to the command's working directory."""
        return posixpath.relpath(f"/{name}", f"/{self.start}")

    def will_exist(self, path: str) -> bool:
        """Whether this path, relative to the task's working directory, will exist on the worker.

        Any path below `data`, a per-task path or a symlink is assumed to exist.
        """
        name = posixpath.normpath(posixpath.join(self.start, path))
        if name == "." or name in self.sent.members:
            return True
        links = (member.name for member in self.sent.members.values() if member.target)
        subtrees = {*self.data, *self.per_task.reserved_names, *links}
        return is_within(name, subtrees) or any(
            other.startswith(f"{name}/") for other in (*self.sent.members, *subtrees)
        )

    def would_return(self, path: str, fetch: Iterable[str]) -> bool:
        """Whether these patterns would return what the command writes to this relative path."""
        name = posixpath.normpath(posixpath.join(self.start, path))
        return not posixpath.isabs(name) and matches(name, [rebase_on_root(self.start, pattern) for pattern in fetch])

    def path_on_worker(self, path: str) -> str:
        """Return the path at which the command will find a local file, or "" if the file is not sent."""
        real_path = os.path.realpath(path)
        for link, files in (("", self.sent), *self.data.items()):
            for member in files.members.values():
                if member.path == real_path:
                    return self.relative_path(posixpath.join(posixpath.dirname(link), member.name))
        return ""

    @property
    def ignored(self) -> list[str]:
        """The paths that were not sent because of ignore rules, relative to the command's working directory."""
        names = list(self.sent.ignored_names)
        is_repository = bool(self.root) and os.path.isdir(os.path.join(self.root, ".git"))
        if is_repository and ".git" not in self.sent.members:
            names.append(".git")
        return [self.relative_path(name) for name in names]


class RetryInputs(NamedTuple):
    """File information for a retry, from the record of the original submission."""

    per_task_paths: PerTaskPaths  # A retry has no `array` to derive these from.
    find_fetched: Callable[[Collection[Member]], dict[str, bool]] | None  # only with `resume`; see records.py


def collect_inputs(
    task: TaskDraft,
    directory: str,
    command_args: Sequence[str],
    archives: Archives,
    workers: Callable[[], WorkerSystems],
    *,
    environment_choice: EnvironmentChoice = NO_CHOICE,
    retry: RetryInputs | None = None,
) -> TaskInputs:
    """Find a task's files and hash their archives. Nothing is uploaded.

    Args:
        task: The task, with its paths in `send` and `data`.
        directory: The base for relative paths. In a project, the task starts in the same directory.
        command_args: The task's command, which may run a script with inline dependencies.
        archives: Receives the archives.
        workers: Returns the workers' Python versions and architectures. Called only for a project.
        environment_choice: Decisions already made about the project's environment.
        retry: Set if the task is a retry.

    Raises:
        InvalidRequest: The files cannot be packed, or the project's packages cannot be resolved.
        OSError: A file cannot be read.
    """
    layout = _Layout(os.path.abspath(directory))
    sources: list[Source] = []
    data_paths = _validate_paths(task.data, "data")
    environment = None
    notes = ProjectNotes()
    if _validate_project_flag(task.project):
        # Imported lazily, so that other tasks do not pay for loading the libraries that read projects.
        from taskd.client.project.sent_project import prepare_project  # noqa: PLC0415

        project = prepare_project(
            layout.directory,
            command_args,
            workers(),
            environment_choice=environment_choice,
            paths=[*_validate_paths(task.send, "send"), *data_paths],
            fetch=task.fetch_patterns,
            variables=[*(task.env or ()), *(task.secrets or ())],
        )
        layout = _Layout(layout.directory, project.root)
        environment = project.environment
        notes = project.notes
        sources += [Source(project.root, ""), *map(layout.source, project.packages)]
        data_paths += project.data

    send_paths = _validate_paths(task.send, "send")
    per_task_paths = find_paths(send_paths, task.array) if task.array else PerTaskPaths()
    per_task = PerTaskFiles(per_task_paths if retry is None else retry.per_task_paths, layout.directory, layout.start)
    sources += [layout.source(path) for path in send_paths if path not in per_task_paths.templates]
    data_sets = _collect_data(map(layout.source, data_paths), sources)
    sent = collect(
        dict.fromkeys(sources),
        excluded_names={*data_sets, *per_task.reserved_names},
        root=layout.root or layout.directory,
    )
    per_task.exclude_shared(sent, data_sets)
    _add_result_directories(sent, layout, task.fetch_patterns, data_sets)
    all_sets = (sent, *data_sets.values())
    archives.check_total(total_size(per_task.files) + sum(_packed_bytes(files) for files in all_sets))

    fields: dict[str, Any] = {}
    if per_task_paths.templates:
        fields["send_each"] = per_task_paths.templates
    if per_task.requested.paths:
        fields["per_task_archives"] = per_task.add_archives(archives)
    sent_parts, data_parts = split_into_parts(sent.sources, [files.sources[0] for files in data_sets.values()])
    if sent_parts:
        description = " ".join(source.path for source in sources)
        fields["send"] = [archives.add_files(description, part) for part in sent_parts]
    if data_sets:
        parts_by_link = zip(data_sets, data_parts, strict=True)
        fields["data"] = {link: [archives.add_files(link, part) for part in parts] for link, parts in parts_by_link}
    if layout.root:
        fields["project"] = {"directory": layout.start}
    if environment is not None:
        name = archives.add("the list of packages", partial(write_contents, environment.contents))
        fields["project"] |= environment.fields(name, data_sets)
    inputs = TaskInputs(fields, sent, data_sets, layout.root, layout.start, environment, per_task, notes)
    find_fetched = None if retry is None else retry.find_fetched
    if find_fetched is not None and (fetched := find_fetched([*sent.files, *per_task.files])):
        inputs = inputs._replace(fetched_list=_add_fetched_list(fetched, archives))
    return inputs._replace(warning=_shared_checkpoint_warning(inputs, task)) if task.resume and task.array else inputs


def _add_fetched_list(fetched: object, archives: Archives) -> str:
    """Add an archive that lists which input files are results of an earlier fetch, and return its name.

    It is sent with a `resume` retry, so that the worker can distinguish fetched checkpoints from the user's own files.
    """
    contents = {FETCHED_LIST: json.dumps(fetched, sort_keys=True).encode()}
    return archives.add("the list of fetched files", partial(write_contents, contents))


def is_within(name: str, roots: Collection[str]) -> bool:
    """Whether a name in the task's directory is one of `roots`, or is below one."""
    return any(ancestor in roots for ancestor in accumulate(name.split("/"), posixpath.join))


def warn_about_notes(inputs: TaskInputs) -> None:
    """Emit the notices that came up while packing a task's files and project, as Python warnings.

    Ignored files inside Python packages get a warning too, because the Python API shows no list of excluded files.
    """
    notes = inputs.notes.select_and_mark_shown()
    packages = {posixpath.dirname(name) for name in inputs.sent.members if name.endswith("/__init__.py")}
    if names := [name for name in inputs.sent.ignored_names if posixpath.dirname(name.rstrip("/")) in packages]:
        listed = short_list(names, LISTED_MAX)
        notes.append(f"ignored files in your packages are not sent: {listed}. If tasks need them, add them to `send`")
    for note in filter(None, [*notes, inputs.warning]):
        warnings.warn(f"taskd: {note}", stacklevel=1)


def _packed_bytes(files: FileSet) -> int:
    """Return a lower bound for the archived size of these files: their contents plus one tar header each."""
    return total_size(files.members.values()) + BLOCK_BYTES * len(files.members)


def _add_result_directories(sent: FileSet, layout: _Layout, fetch: Sequence[str], data: Collection[str]) -> None:
    """Add to `sent` the local directories that patterns of `fetch` begin with, such as out/ for `out/*.csv`.

    They are added empty. A program that writes its results there may expect them to exist.
    """
    for pattern in expand_braces(fetch):
        parents, rest = split_parents(pattern.replace(os.sep, "/"))
        base = layout.start.split("/") if layout.start else []
        if parents > len(base) or pattern.startswith("/"):
            continue  # The daemon rejects this pattern.
        name = "/".join(base[: len(base) - parents])
        path = os.path.join(layout.directory, *[".."] * parents)
        for component in rest.split("/"):
            name = f"{name}/{component}".lstrip("/")
            path = os.path.join(path, component)
            if component in ("", "..") or name in data or not os.path.isdir(path):
                break
            if name not in sent.members:
                sent.add_empty(Source(path, name))
            elif not sent.members[name].is_directory:
                break


def _shared_checkpoint_warning(inputs: TaskInputs, task: TaskDraft) -> str:
    """Return a warning if all tasks of a `resume` sweep would start from the same checkpoint, else "".

    That is the case if an input file that they all receive matches a `fetch` pattern.
    """
    # A pattern for the whole directory also matches the code, so it does not show what the checkpoint is.
    specific = [pattern for pattern in task.fetch_patterns if pattern.strip("./*")]
    patterns = [rebase_on_root(inputs.start, pattern) for pattern in expand_hidden_parents(specific)]
    checkpoints = [inputs.relative_path(file.name) for file in inputs.sent.files if matches(file.name, patterns)]
    if not checkpoints:
        return ""
    return (
        f"all tasks of this sweep resume from one checkpoint, which is sent: {short_list(checkpoints, LISTED_MAX)}. "
        "To start them from the beginning, move it away or list it in .taskdignore"
    )


def _validate_project_flag(value: object) -> bool:
    if value is None:
        return False
    if not isinstance(value, bool):
        raise InvalidRequest(
            f"expected true or false, not {value!r}: the project is found automatically", field="project"
        )
    return value


def _validate_paths(value: object, name: str) -> list[str]:
    """Validate the option `name`, which must be None or a list of paths, and return the paths as strings."""
    if value is None:
        return []
    if isinstance(value, str | os.PathLike | Mapping) or not isinstance(value, Iterable):
        raise InvalidRequest(f"expected a list of paths, not {value!r}", field=name)
    return [str(path) for path in value]


class _Layout(NamedTuple):
    """Maps the user's files to names in the task's directory."""

    directory: str  # the user's working directory
    root: str = ""  # the project root; empty without a project

    @property
    def start(self) -> str:
        """The task's working directory, relative to its files."""
        return self._relative_to_project(self.directory) or ""

    def source(self, path: str) -> Source:
        """Resolve a user-specified path to its local path and its name in the task's directory.

        A path inside the project keeps its relative position. Any other path arrives in the task's working directory.
        """
        full_path = os.path.join(self.directory, path)
        name = self._relative_to_project(full_path)
        if name is None:
            name = f"{self.start}/{_name_on_worker(path)}".strip("/")
        return Source(os.path.normpath(full_path) if name and ".." not in path else full_path, name)

    def _relative_to_project(self, path: str) -> str | None:
        """Return the path relative to the project root, with forward slashes, or None if it is not in a project."""
        normalized = PurePath(os.path.normpath(path))
        if self.root and normalized.is_relative_to(self.root):
            return "/".join(normalized.relative_to(self.root).parts)
        return None


def _name_on_worker(path: str) -> str:
    """Return the name under which a sent path arrives in the task's working directory.

    As in `rsync -R`, a relative path keeps its name, or its part after `/./`. An absolute path, or one that begins with
    `..`, keeps only its last component. The name is empty if the contents of a directory are meant, as with `.`.
    """
    rest = PurePath(os.path.normpath(f"{path}/".replace(os.sep, "/").rpartition("/./")[2]))
    if rest.anchor or ".." in rest.parts:
        return "" if rest.name == ".." else rest.name
    return "/".join(rest.parts)


def _collect_data(sources: Iterable[Source], sent: Iterable[Source]) -> dict[str, FileSet]:
    """Collect the files of each `data` source, keyed by the path of the task's symlink to them.

    Raises InvalidRequest if a source has no name, has a duplicate name, or contains one of the `sent` sources.
    """
    shared: dict[str, FileSet] = {}
    for source in dict.fromkeys(sources):
        if not source.name or os.path.basename(source.path) in (".", ".."):
            raise InvalidRequest("--data requires a named file or directory, not a path such as `.` or `..`")
        if source.name in shared:
            raise InvalidRequest(f"two paths in --data have the name {source.name!r}: rename one")
        shared[source.name] = FileSet(is_filtered=False)
        shared[source.name].add(Source(source.path, source.name.rpartition("/")[2]))
    if duplicates := [source.name for source in sent if is_within(source.name, shared)]:
        raise InvalidRequest(f"{min(duplicates)} is in both --data and --send: specify it only once")
    return shared
