"""Packs task files into archives and reports what is sent. Imported only for tasks that have files."""

from __future__ import annotations

import os
import shlex
import time
from collections import Counter
from collections.abc import Sequence
from typing import BinaryIO

import click

from taskd.cli.files import check_command, open_input, show_bytes, warn_once
from taskd.cli.output import clean, plural, size_text
from taskd.cli.prepared_work import PreparedWork
from taskd.cli.session import Session
from taskd.client.draft import TaskDraft
from taskd.client.files.destination import Destination
from taskd.client.files.entry_files import numbered_items
from taskd.client.files.fetch_directory import check_template, check_values
from taskd.client.files.file_sets import FileSet, size_of
from taskd.client.files.task_files import TaskFiles
from taskd.client.files.task_inputs import TaskInputs
from taskd.errors import InvalidRequest, short_list

COPIED_BYTES_MAX = 1 << 30  # If each task gets a copy of more than this, --data is suggested.
NAMED_MAX = 4


def with_files(
    session: Session, tasks: Sequence[TaskDraft], to: str, directory: str, stdin: BinaryIO | None
) -> PreparedWork:
    """Pack the tasks' files and inputs into archives, check their commands, and print what will be sent.

    `to` is the value of --to, and the tasks' paths are relative to `directory`. `stdin` is the input for all tasks; if
    it is None, each task may specify its own.
    """
    if to:
        _check_to(to, tasks)
    files = TaskFiles(session.transport, show_bytes)
    common_input = files.packer.name_input(stdin, is_array=any(task.array is not None for task in tasks))
    start = directory or "."
    base_destination = Destination((), to or start, start, submitted_ns=time.time_ns())

    packed = []
    destinations = []
    missing = []
    notes = []
    for task in tasks:
        input_field = common_input
        if stdin is None and task.input is not None:
            own_input = open_input(str(task.input), directory)
            input_field = files.packer.name_input(own_input, is_array=task.array is not None)
        if not task.has_files:
            packed.append(task._replace(archives=input_field))
            missing += check_command(session, task)
            continue
        words = task.words
        inputs = files.packer.gather(task, directory, words)
        files.packer.add_pending(task, inputs, words, directory, to)
        packed.append(task._replace(archives=inputs.fields | input_field))
        _check_project_command(inputs, words)
        missing += check_command(session, task, inputs, directory)
        _report(inputs, task)
        notes.append(inputs.notes)
        if task.fetch:
            destinations.append(base_destination._replace(patterns=task.fetch_patterns))
    destination = Destination.joined(destinations) if destinations else None
    return PreparedWork(packed, files, destination, missing, notes)


def _check_project_command(inputs: TaskInputs, words: list[str]) -> None:
    """If the task has a project, check that its command suits the project's environment."""
    if inputs.root and words[:2] in (["conda", "run"], ["mamba", "run"], ["micromamba", "run"]):
        raise click.UsageError(f"with --project, activate that environment here, and omit `{words[0]} run`")
    if inputs.environment is not None:
        _check_program(words)


def _check_to(to: str, tasks: Sequence[TaskDraft]) -> None:
    """Reject placeholders in --to that would not be expanded. Only a single command has parameters for them."""
    names = None
    if len(tasks) == 1 and tasks[0].words:
        array = tasks[0].array or {}
        names = array.get("names", ())
    try:
        check_template(to, names)
        for task in tasks:
            if task.fetch and task.array and "names" in task.array:
                check_values(to, task.array["names"], numbered_items(task.array))
    except InvalidRequest as error:
        raise click.UsageError(error.message) from None


def _report(inputs: TaskInputs, task: TaskDraft) -> None:
    """Print a summary of the files that are sent with a task, and the warnings about them."""
    if inputs.sent.has_directory or inputs.data or inputs.entries.wanted.paths:
        warn_once(summary(inputs))
    for note in inputs.notes.take_due():
        warn_once(clean(note))
    if inputs.warning:
        warn_once(clean(inputs.warning))
    if task.send and str(task.cwd).startswith("/"):
        warn_once(
            "with an absolute --cwd, the files of --send are not in the working directory, but in $TASKD_TASK_DIR"
        )
    if size_of(inputs.sent.files) > COPIED_BYTES_MAX:
        path = shlex.quote(os.path.relpath(_largest_top(inputs.sent)))
        warn_once(f"each task gets its own copy of these files. If tasks only read {path}, pass it as --data {path}")


def _largest_top(sent: FileSet) -> str:
    """Return the path of the largest top-level file or directory that is sent to the task."""
    sizes = Counter[str]()
    for member in sent.files:
        sizes[member.name.partition("/")[0]] += member.size
    top = sizes.most_common(1)[0][0]
    return sent.members[top].path if top in sent.members else top


def summary(inputs: TaskInputs) -> str:
    """Return a line such as "sending 14 files (120 KiB); packages: 41 from uv.lock; left out 2: .env, runs/"."""
    parts = []
    if "send" in inputs.fields and (inputs.sent.has_directory or inputs.sent.files):
        parts.append(_files_text(len(inputs.sent.files), size_of(inputs.sent.files)))
    if shared := [file for files in inputs.data.values() for file in files.files]:
        parts.append(f"{_files_text(len(shared), size_of(shared))} of data")
    if own := inputs.entries.files:
        parts.append(f"{_files_text(len(own), size_of(own))}, each only to its own task")
    text = f"sending {' and '.join(parts) or '0 files'}"
    if inputs.environment is not None:
        text += f"; {plural(inputs.environment.packages, 'package')} from {inputs.environment.listed_in}"
    elif "project" in inputs.fields:
        text += "; no packages, because no requirements.txt or pyproject.toml lists any"
    if left_out := inputs.sent.left_out:
        text += f"; left out {len(left_out):,} ignored: {short_list(left_out, NAMED_MAX)}"
    return clean(text)


def _files_text(files: int, size_bytes: int) -> str:
    return f"{plural(files, 'file')} ({size_text(size_bytes)})"


def _check_program(words: Sequence[str]) -> None:
    """With --project, reject commands such as `uv run` or .venv/bin/python, and suggest the plain command.

    They would use an environment that only this machine has.
    """
    if list(words[:2]) in (["uv", "run"], ["poetry", "run"], ["pipenv", "run"]):
        rest = words[2:]
        program = rest[0] if rest else ""
        if program.endswith(".py"):
            rest = ["python", *rest]
        elif program.startswith("-"):
            raise click.UsageError(f"with --project, omit `{words[0]} run`: the task gets the extras that .venv has")
    elif words and _is_in_environment(words[0]):
        rest = [os.path.basename(words[0]), *words[1:]]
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
    return any(os.path.exists(os.path.join(environment, mark)) for mark in ("pyvenv.cfg", "conda-meta"))
