"""Turns the paths of tasks into archives, and says which files go with them. Only tasks with files import this."""

from __future__ import annotations

import os
import shlex
import time
from collections import Counter
from collections.abc import Sequence
from typing import BinaryIO

import click

from taskd.cli.files import MissingFile, check_command, open_input, show_bytes, words_of_task
from taskd.cli.output import clean, plural, size_text, warn
from taskd.cli.session import Session
from taskd.client.files.destination import Destination
from taskd.client.files.fetch_directory import check_template
from taskd.client.files.file_sets import FileSet, size_of
from taskd.client.files.task_files import TaskFiles
from taskd.client.files.task_inputs import TaskInputs
from taskd.client.project.notes import ProjectNotes
from taskd.client.request import Json
from taskd.errors import InvalidRequest, short_list

COPIED_BYTES_MAX = 1 << 30  # If each task gets a copy of more than this, --data is suggested.
NAMED_MAX = 4
_REPORTED = "taskd.reported_inputs"  # A key in click's `Context.meta`.


def with_files(
    session: Session, tasks: Sequence[Json], to: str, directory: str, stdin: BinaryIO | None
) -> tuple[list[Json], TaskFiles, Destination | None, list[MissingFile], list[ProjectNotes]]:
    """The first fields of PreparedWork. `prepare` describes the arguments."""
    if to:
        _check_to(to, tasks)
    files = TaskFiles(session.transport, show_bytes)
    common = files.named({"input": stdin}, is_array=any("array" in task for task in tasks))
    start = directory or "."
    now_ns = time.time_ns()
    place = Destination((), to or start, start, waits_since_ns=now_ns, submitted_ns=now_ns)
    named = []
    destinations = []
    missing = []
    notes = []
    for task in tasks:
        own = open_input(str(task["input"]), directory) if "input" in task and stdin is None else None
        words = words_of_task(task)
        found: list[TaskInputs] = []
        options = {**task, "input": own}
        fields = files.named(options, directory, command=words, is_array="array" in task, on_inputs=found.append, to=to)
        named.append(fields | common)
        if not found:
            missing += check_command(session, task)
            continue
        (inputs,) = found
        if inputs.root and list(words[:2]) in (["conda", "run"], ["mamba", "run"], ["micromamba", "run"]):
            raise click.UsageError(f"with --project, activate that environment here, and leave out `{words[0]} run`")
        if inputs.environment is not None:
            _check_program(words)
        missing += check_command(session, task, inputs, directory)
        _report(inputs, task)
        notes.append(inputs.notes)
        if task.get("fetch"):
            destinations.append(place._replace(patterns=list(map(str, fields["fetch"])), checkpoint=inputs.checkpoint))
    return named, files, Destination.joined(destinations) if destinations else None, missing, notes


def repeat_notes(notes: Sequence[ProjectNotes], reason: str) -> None:
    """Print the notes of earlier submissions again, if they may explain a failure with this reason."""
    for of_project in notes:
        for note in of_project.explaining(reason):
            _warn_once(clean(note))


def _check_to(to: str, tasks: Sequence[Json]) -> None:
    is_one_command = len(tasks) == 1 and words_of_task(tasks[0])
    try:
        check_template(to, tasks[0].get("array", {}).get("names", ()) if is_one_command else None)
    except InvalidRequest as error:
        raise click.UsageError(error.message) from None


def _report(inputs: TaskInputs, task: Json) -> None:
    """Print what goes with a task."""
    if inputs.sent.has_directory or inputs.data or inputs.entries.wanted.paths:
        _warn_once(summary(inputs))
    for note in inputs.notes.take_due():
        _warn_once(clean(note))
    if inputs.warning:
        _warn_once(clean(inputs.warning))
    if task.get("send") and str(task.get("cwd")).startswith("/"):
        _warn_once(
            "with an absolute --cwd, the files of --send are not in the working directory, but in $TASKD_TASK_DIR"
        )
    if size_of(inputs.sent.files) > COPIED_BYTES_MAX:
        path = shlex.quote(os.path.relpath(_largest_top(inputs.sent)))
        _warn_once(f"each task gets its own copy of these files. If tasks only read {path}, give it as --data {path}")


def _largest_top(sent: FileSet) -> str:
    """The path of the largest file or directory at the top of the task's directory."""
    sizes = Counter[str]()
    for member in sent.files:
        sizes[member.name.partition("/")[0]] += member.size
    top = sizes.most_common(1)[0][0]
    return sent.members[top].path if top in sent.members else top


def summary(inputs: TaskInputs) -> str:
    """One line, such as "sending 14 files (120 KiB); packages: 41 from uv.lock; left out 2: .env, runs/"."""
    parts = []
    if "send" in inputs.fields and (inputs.sent.has_directory or inputs.sent.files):
        parts.append(_count(len(inputs.sent.files), size_of(inputs.sent.files)))
    if shared := [file for files in inputs.data.values() for file in files.files]:
        parts.append(f"{_count(len(shared), size_of(shared))} of data")
    if own := inputs.entries.files:
        parts.append(f"{_count(len(own), size_of(own))}, each only to its own task")
    text = f"sending {' and '.join(parts) or '0 files'}"
    if inputs.environment is not None:
        text += f"; {plural(inputs.environment.packages, 'package')} from {inputs.environment.listed_in}"
    elif "project" in inputs.fields:
        text += "; no packages, because no requirements.txt or pyproject.toml lists any"
    if left_out := inputs.sent.left_out:
        text += f"; left out {len(left_out):,} ignored: {short_list(left_out, NAMED_MAX)}"
    return clean(text)


def _count(files: int, size_bytes: int) -> str:
    return f"{plural(files, 'file')} ({size_text(size_bytes)})"


def _check_program(words: Sequence[str]) -> None:
    """Refuse commands that would use an environment that only this machine has."""
    environment = os.path.join(os.path.dirname(words[0]), "..") if words and "/" in words[0] else None
    if list(words[:2]) in (["uv", "run"], ["poetry", "run"], ["pipenv", "run"]):
        rest = ["python", *words[2:]] if "".join(words[2:3]).endswith(".py") else words[2:]
        if "".join(rest[:1]).startswith("-"):
            raise click.UsageError(
                f"with --project, leave out `{words[0]} run`: the task gets the extras that .venv has"
            )
    elif environment and any(os.path.exists(os.path.join(environment, mark)) for mark in ("pyvenv.cfg", "conda-meta")):
        rest = [os.path.basename(words[0]), *words[1:]]
    else:
        return
    raise click.UsageError(
        f"with --project, the command already runs in the project's environment: -- {shlex.join(rest)}"
    )


def _warn_once(text: str) -> None:
    """The tasks of a TOML file often have the same files."""
    reported: set[str] = click.get_current_context().meta.setdefault(_REPORTED, set())
    if text not in reported:
        reported.add(text)
        warn(text)
