"""The model of tests/e2e/test_file_safety.py: which file versions must survive, and where they may be.

Every version has unique content, so the content identifies it wherever it is. The model does not predict what taskd
does with a file. It compares the files before and after each operation, and reads taskd's messages as a user would.
"""

import itertools
import posixpath
import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from fnmatch import fnmatch
from typing import NamedTuple

Files = dict[str, str]  # content by relative path
Changes = dict[str, str | None]  # None deletes the file.

SOURCE = "train.py"  # Only the user writes it.
SCORES = "results/scores.csv"
MODEL_BYTES = 100_000  # Smaller results are inlined in the attempt's report, and bypass the file store.
PATTERNS = ("table/", "results/", "*.pt", "checkpoints/")

_BACKUP_DIRECTORY = re.compile(r"backup in (\.taskd-backup/[\w-]+)")
_CONFLICT_DIRECTORY = re.compile(r"\btask-[0-9a-f]+(?:-\d+)?")


class Epoch(NamedTuple):
    """One step of the user's program. It always saves a checkpoint, and appends to SCORES."""

    shards: int  # If not 0, it replaces `table/` with this many files.
    writes_model: bool


@dataclass
class TaskModel:
    """A single task or a task of a sweep, through all its attempts and retries."""

    name: str
    model_file: str
    state: str = "queued"
    files: Files = field(default_factory=dict)  # its directory on the worker
    written: set[str] = field(default_factory=set)  # the versions that it wrote in that directory
    deleted: Files = field(default_factory=dict)  # the input files that it deleted
    ever_sent: set[str] = field(default_factory=set)  # the paths in it that the task did not create
    may_fall_back: bool = False  # whether its next attempt may start from an older snapshot

    @property
    def own_files(self) -> Files:
        return {path: content for path, content in self.files.items() if content in self.written}


@dataclass
class JobModel:
    """One submission."""

    name: str
    patterns: list[str]
    resumes: bool
    tasks: list[TaskModel]
    sent: Files = field(default_factory=dict)  # the project at the latest submission or retry, with ignored files


class FileSafetyModel:
    def __init__(self) -> None:
        self._numbers = itertools.count(1)
        self._user_versions: set[str] = set()
        self._superseded: set[str] = set()  # A task has overwritten or deleted these, as it would in a local run.

    def user_version(self) -> str:
        content = self._new_version("user")
        self._user_versions.add(content)
        return content

    def run_locally(self, epoch: Epoch, project: Files) -> Changes:
        changes = self._changes_of(epoch, project, "trial", "model.pt")
        self._user_versions.update(filter(None, changes.values()))
        return changes

    def run_in_task(self, epoch: Epoch, task: TaskModel) -> Changes:
        changes = self._changes_of(epoch, task.files, task.name, task.model_file)
        for path, content in changes.items():
            if previous := task.files.pop(path, None):
                self._superseded.add(previous)
                if content is None and previous not in task.written:
                    task.deleted[path] = previous
            if content is not None:
                task.files[path] = content
                task.written.add(content)
        return changes

    def check_local_files(self, before: Files, after: Files, output: str) -> None:
        """Check that each local file survives a command, in place or in a backup that its output mentions."""
        directories = ["", *_BACKUP_DIRECTORY.findall(output)]
        for path, content in before.items():
            if content not in self._superseded:
                require(_is_in(after, directories, path, content), "a local file was destroyed", path, content)

    def check_edits(self, job: JobModel, before: Files, after: Files) -> None:
        """Check that a fetch leaves edits made after the latest submission or retry in place, as conflicts."""
        for path, content in before.items():
            if content in self._user_versions and content != job.sent.get(path) and not path.startswith("."):
                require(after.get(path) == content, "a fetch replaced a newer edit", path, content)

    def check_outputs(self, outputs: Files, project: Files, output: str) -> None:
        """Check that each task output reaches its destination, or a conflict directory that the command mentions."""
        conflicts = _CONFLICT_DIRECTORY.findall(output)
        directories = ["", *conflicts, *(f"{directory}/{index}" for directory in conflicts for index in (1, 2))]
        for path, content in outputs.items():
            require(_is_in(project, directories, path, content), "a declared output was lost", path, content)

    def check_deletions(self, job: JobModel, project: Files) -> None:
        """Check that an input file deleted by a successful single task is absent from its results."""
        if [task.state for task in job.tasks] == ["succeeded"]:
            (task,) = job.tasks
            for path, content in matching(task.deleted, job.patterns).items():
                if path not in task.files and job.sent.get(path) == content:
                    require(project.get(path) != content, "a file that the task deleted survived", path, content)

    def check_resumed_directory(self, job: JobModel, task: TaskModel, found: Files, displaced: Files) -> None:
        """Check that a resumed attempt finds the task's own files and the user's fix, and no other run's state.

        `displaced` has the files that the command in the attempt's origin returns.
        """
        own_files = task.own_files
        for path, content in own_files.items():
            if found.get(path) != content:
                require(displaced.get(path) == content, "a checkpoint was destroyed", path, content)
                require(task.may_fall_back, "an attempt fell back to an older snapshot", path, content)
        require(found.get(SOURCE) == job.sent[SOURCE], "a fix was not applied", SOURCE, job.sent[SOURCE])
        if displaced:
            return
        task_directories = {posixpath.dirname(path) for path in own_files if path not in task.ever_sent} - {""}
        for path, content in found.items():
            if content != task.files.get(path) and content not in task.written:
                # A pipeline fixes an input by fetching it from an earlier step.
                is_input = path in task.files and path not in own_files
                require(is_input or content in self._user_versions, "a fetched file entered a retry", path, content)
                is_mixed = path not in task.files and posixpath.dirname(path) in task_directories
                require(not is_mixed, "a retry added a file to the task's own directory", path, content)

    def _changes_of(self, epoch: Epoch, files: Files, author: str, model_file: str) -> Changes:
        steps = [path for path in files if path.startswith("checkpoints/step-")]
        step = 1 + max((int(path.rpartition("-")[2]) for path in steps), default=0)
        changes: Changes = dict.fromkeys(steps)
        changes[f"checkpoints/step-{step}"] = self._new_version(author)
        changes["checkpoints/last"] = self._new_version(author)
        changes[SCORES] = files.get(SCORES, "") + self._new_version(author)
        if epoch.shards:
            changes |= dict.fromkeys(matching(files, ["table/"]))
            changes |= {f"table/part-{shard}": self._new_version(author) for shard in range(epoch.shards)}
        if epoch.writes_model:
            changes[model_file] = self._new_version(author).ljust(MODEL_BYTES)
        return changes

    def _new_version(self, author: str) -> str:
        return f"version {next(self._numbers)} by {author}\n"


def matching(files: Files, patterns: Iterable[str]) -> Files:
    """Return the files that match any of `patterns`, a subset of PATTERNS."""
    return {
        path: content
        for pattern in patterns
        for path, content in files.items()
        if (path.startswith(pattern) if "/" in path else fnmatch(path, pattern))
    }


def describe(changes: Changes) -> str:
    return ", ".join(f"{path}: {content.strip()!r}" if content else f"rm {path}" for path, content in changes.items())


def require(condition: bool, violation: str, path: str, content: str) -> None:
    if not condition:
        raise AssertionError(f"{violation}: {path} with {content.strip()!r}")


def _is_in(files: Files, directories: Iterable[str], path: str, content: str) -> bool:
    return any(files.get(posixpath.join(directory, path)) == content for directory in directories)
