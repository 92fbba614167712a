"""Packs task files into archives and reports what is sent. Imported only for tasks that have files."""

import os
import shlex
import time
from collections import Counter
from collections.abc import Sequence
from typing import BinaryIO

import click

from taskd.cli.files import check_command, open_input, show_transfer_progress, warn_once
from taskd.cli.output import plural, sanitize, size_text
from taskd.cli.prepared_submission import PreparedSubmission
from taskd.cli.session import Session
from taskd.client.draft import TaskDraft
from taskd.client.files.destination import Destination
from taskd.client.files.fetch_directory import check_template, check_values
from taskd.client.files.file_sets import FileSet, total_size
from taskd.client.files.per_task_files import indexed_items
from taskd.client.files.task_files import TaskFiles
from taskd.client.files.task_inputs import TaskInputs
from taskd.errors import InvalidRequest, short_list

COPIED_BYTES_MAX = 1 << 30  # If each task gets a copy of more than this, --data is suggested.
NAMES_LISTED_MAX = 4


def pack_files(
    session: Session, tasks: Sequence[TaskDraft], to: str, directory: str, stdin: BinaryIO | None
) -> PreparedSubmission:
    """Pack the tasks' files and inputs into archives, check their commands, and print what will be sent.

    `to` is the value of --to, and the tasks' paths are relative to `directory`. `stdin` is the input for all tasks; if
    it is None, each task may specify its own.
    """
    if to:
        _check_to_option(to, tasks)
    files = TaskFiles(session.transport, show_transfer_progress)
    shared_input = files.packer.input_fields(stdin, is_array=any(task.array is not None for task in tasks))
    base_directory = directory or "."
    base_destination = Destination((), to or base_directory, base_directory, submitted_ns=time.time_ns())

    packed = []
    destinations = []
    missing = []
    notes = []
    for task in tasks:
        input_field = shared_input
        if stdin is None and task.input is not None:
            task_input = open_input(str(task.input), directory)
            input_field = files.packer.input_fields(task_input, is_array=task.array is not None)
        if not task.has_files:
            packed.append(task._replace(archives=input_field))
            missing += check_command(session, task)
            continue
        argv = task.command_args
        inputs = files.packer.collect_inputs(task, directory, argv)
        files.packer.add_pending(task, inputs, argv, directory, to)
        packed.append(task._replace(archives=inputs.fields | input_field))
        _check_project_command(inputs, argv)
        missing += check_command(session, task, inputs, directory)
        _print_summary(inputs, task)
        notes.append(inputs.notes)
        if task.fetch:
            destinations.append(base_destination._replace(patterns=task.fetch_patterns))
    destination = Destination.merge(destinations) if destinations else None
    return PreparedSubmission(packed, files, destination, missing, notes)


def _check_project_command(inputs: TaskInputs, argv: list[str]) -> None:
    """If the task has a project, check that its command suits the project's environment."""
    if inputs.root and argv[:2] in (["conda", "run"], ["mamba", "run"], ["micromamba", "run"]):
        raise click.UsageError(
            f"`{argv[0]} run` cannot be used with --project: activate that environment locally before you submit"
        )
    if inputs.environment is not None:
        _check_program(argv)


def _check_to_option(to: str, tasks: Sequence[TaskDraft]) -> None:
    """Reject placeholders in --to that would not be expanded. Only a single command has parameters for them."""
    names = None
    if len(tasks) == 1 and tasks[0].command_args:
        array = tasks[0].array or {}
        names = array.get("names", ())
    try:
        check_template(to, names)
        for task in tasks:
            if task.fetch and task.array and "names" in task.array:
                check_values(to, task.array["names"], indexed_items(task.array))
    except InvalidRequest as error:
        raise click.UsageError(error.message) from None


def _print_summary(inputs: TaskInputs, task: TaskDraft) -> None:
    """Print a summary of the files that are sent with a task, and the warnings about them."""
    if inputs.sent.has_directory or inputs.data or inputs.per_task.requested.paths:
        warn_once(summary_text(inputs))
    for note in inputs.notes.select_and_mark_shown():
        warn_once(sanitize(note))
    if inputs.warning:
        warn_once(sanitize(inputs.warning))
    if task.send and str(task.cwd).startswith("/"):
        warn_once(
            "with an absolute --cwd, the files of --send are not in the working directory, but in $TASKD_TASK_DIR"
        )
    if total_size(inputs.sent.files) > COPIED_BYTES_MAX:
        path = shlex.quote(os.path.relpath(_largest_top_level_path(inputs.sent)))
        warn_once(f"each task gets its own copy of these files. If tasks only read {path}, pass it as --data {path}")


def _largest_top_level_path(input_files: FileSet) -> str:
    """Return the path of the largest top-level file or directory that is sent to the task."""
    sizes = Counter[str]()
    for member in input_files.files:
        sizes[member.name.partition("/")[0]] += member.size
    largest = sizes.most_common(1)[0][0]
    return input_files.members[largest].path if largest in input_files.members else largest


def summary_text(inputs: TaskInputs) -> str:
    """Return a line such as "sending 14 files (120 KiB); packages: 41 from uv.lock; left out 2: .env, runs/"."""
    parts = []
    if "send" in inputs.fields and (inputs.sent.has_directory or inputs.sent.files):
        parts.append(_files_text(len(inputs.sent.files), total_size(inputs.sent.files)))
    if shared := [file for files in inputs.data.values() for file in files.files]:
        parts.append(f"{_files_text(len(shared), total_size(shared))} of data")
    if per_task := inputs.per_task.files:
        parts.append(f"{_files_text(len(per_task), total_size(per_task))}, each only to its own task")
    text = f"sending {' and '.join(parts) or '0 files'}"
    if inputs.environment is not None:
        text += f"; {plural(inputs.environment.packages, 'package')} from {inputs.environment.listed_in}"
    elif "project" in inputs.fields:
        text += "; no packages, because no requirements.txt or pyproject.toml lists any"
    if ignored := inputs.sent.ignored_names:
        text += f"; left out {len(ignored):,} ignored: {short_list(ignored, NAMES_LISTED_MAX)}"
    return sanitize(text)


def _files_text(files: int, size_bytes: int) -> str:
    return f"{plural(files, 'file')} ({size_text(size_bytes)})"


def _check_program(argv: Sequence[str]) -> None:
    """With --project, reject commands such as `uv run` or .venv/bin/python, and suggest the plain command.

    They would use an environment that only this machine has.
    """
    if list(argv[:2]) in (["uv", "run"], ["poetry", "run"], ["pipenv", "run"]):
        rest = argv[2:]
        program = rest[0] if rest else ""
        if program.endswith(".py"):
            rest = ["python", *rest]
        elif program.startswith("-"):
            raise click.UsageError(
                f"with --project, omit `{argv[0]} run` and its options: the task already gets the extras installed in "
                ".venv"
            )
    elif argv and _is_in_environment(argv[0]):
        rest = [os.path.basename(argv[0]), *argv[1:]]
    else:
        return
    raise click.UsageError(
        f"with --project, the command already runs in the project's environment: -- {shlex.join(rest)}"
    )


def _is_in_environment(program: str) -> bool:
    """Whether a program's path is inside a virtual or conda environment, such as .venv/bin/python."""
    if "/" not in program:
        return False
    environment = os.path.join(os.path.dirname(program), "..")
    return any(os.path.exists(os.path.join(environment, marker)) for marker in ("pyvenv.cfg", "conda-meta"))
