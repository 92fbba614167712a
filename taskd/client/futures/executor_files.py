"""Uploads the files that all of an Executor's processes get: its `send`, `data` and `project` options."""

import os
import sys
from collections.abc import Mapping
from pathlib import PurePath
from typing import Any, NamedTuple

from taskd.client.files.task_files import TaskFiles
from taskd.client.files.task_inputs import TaskInputs, warn_about_notes
from taskd.client.project.choice import EnvironmentChoice
from taskd.errors import InvalidRequest


class ExecutorFiles(NamedTuple):
    """The uploaded files of one Executor."""

    options: dict[str, Any]  # the options of all tasks, with archives instead of paths, and without `send`
    send: list[str]  # the archives that are unpacked for each process
    archives: list[str]  # all archives, including those of `data` and `project`
    root: str  # the local project root; empty without a project
    path: list[str]  # the directories of `sys.path` that are in the project, relative to the working directory


def upload_files(files: TaskFiles, options: Mapping[str, Any], python: str) -> ExecutorFiles:
    """Upload an Executor's `send`, `data` and `project` files, and return how its tasks reference them.

    `python` is the minor version that has to run the calls. Raises TaskdError, OSError.
    """
    files.choice = EnvironmentChoice(python)
    collected_inputs: list[TaskInputs] = []
    task_options = files.named(options, command=sys.argv[:1], on_inputs=collected_inputs.append)
    for inputs in collected_inputs:
        warn_about_notes(inputs)
    send = task_options.pop("send", [])
    archives = [*send, *(name for parts in task_options.get("data", {}).values() for name in parts)]
    project = task_options.get("project", {})
    if project.get("environment"):
        if python not in project["pythons"]:
            raise InvalidRequest(
                f"this program runs with Python {python}, and the project's packages are for Python "
                f"{' or '.join(project['pythons'])}: start it in the project's environment"
            )
        project["pythons"] = [python]
        archives.append(project["environment"])
    for name in archives:
        files.upload(name)
    root = collected_inputs[0].root if collected_inputs else ""
    import_paths = [os.path.abspath(import_path) for import_path in sys.path]
    project_paths = [import_path for import_path in import_paths if is_in_project(import_path, root)]
    return ExecutorFiles(
        task_options,
        send,
        archives,
        root,
        [PurePath(os.path.relpath(import_path)).as_posix() for import_path in project_paths],
    )


def is_in_project(path: str, root: str) -> bool:
    """Whether an absolute path is in the project with this root, and not in a virtual environment there."""
    return bool(root) and PurePath(path).is_relative_to(root) and "site-packages" not in PurePath(path).parts
