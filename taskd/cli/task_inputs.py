"""Says which files go with a task, and refuses commands that cannot work with these files."""

from __future__ import annotations

import os
import posixpath
import re
import shlex
from collections import Counter
from collections.abc import Sequence

import click

from taskd.cli.files import INTERPRETER
from taskd.cli.output import clean, plural, size_text, warn
from taskd.client.files.file_sets import FileSet, size_of
from taskd.client.files.task_inputs import TaskInputs, left_out_results, sent_results
from taskd.client.request import Json
from taskd.errors import short_list

COPIED_BYTES_MAX = 1 << 30  # If each task gets a copy of more than this, --data is suggested.
NAMED_MAX = 4
# Keys in click's `Context.meta`.
_LEFT_OUT = "taskd.left_out"
_REPORTED = "taskd.reported_inputs"


def report_inputs(
    inputs: TaskInputs, task: Json, words: Sequence[str], directory: str, *, fetches_in_place: bool
) -> None:
    """Print what goes with a task, whose command has these words. Raises UsageError if the command must fail."""
    if inputs.environment is not None:
        _check_program(words)
    _check_left_out(inputs, words, directory)
    if inputs.sent.has_directory or inputs.data or inputs.entries.wanted.paths:
        _warn_once(summary(inputs))
    for note in inputs.notes:
        _warn_once(clean(note))
    _check_earlier_results(inputs, task, directory)
    if not fetches_in_place:
        _check_sent_results(inputs, task)
    if inputs.root:
        _check_absolute_paths(words, inputs.root)
    left_out = (_from_start(name, inputs) for name in inputs.sent.left_out)
    advice = {path: _how_to_send(path, "--data", inputs) for path in left_out}
    if inputs.root and ".git" not in inputs.sent.members and os.path.isdir(os.path.join(inputs.root, ".git")):
        advice[".git"] = f"add --send {shlex.quote(_from_start('.git', inputs))}"  # git's own error names it.
    click.get_current_context().meta[_LEFT_OUT] = advice
    if size_of(inputs.sent.files) > COPIED_BYTES_MAX:
        path = shlex.quote(os.path.relpath(_largest_top(inputs.sent)))
        _warn_once(f"each task gets its own copy of these files. If tasks only read {path}, give it as --data {path}")
    if inputs.environment is not None and inputs.environment.may_download_python:
        _warn_once(f"no worker has Python {inputs.environment.pythons[0]} yet: each one tries to download it")


def _largest_top(sent: FileSet) -> str:
    """The path of the largest file or directory at the top of the task's directory."""
    sizes = Counter[str]()
    for member in sent.files:
        sizes[member.name.partition("/")[0]] += member.size
    top = sizes.most_common(1)[0][0]
    return sent.members[top].path if top in sent.members else top


def explain_missing_file(reason: str) -> None:
    """Print a hint if the last line of a failed command names a file that was left out."""
    for path, advice in click.get_current_context().meta.get(_LEFT_OUT, {}).items():
        if re.search(rf"(?<![\w.-]){re.escape(path)}(?![\w.-])", reason):
            warn(clean(f"{path} was not sent, because it is ignored. To send it, {advice}"))
            return


def _how_to_send(path: str, option: str, inputs: TaskInputs) -> str:
    """Advice for an ignored path. Outside a project, the task gets the path of an option under its base name."""
    top, is_nested, _ = posixpath.normpath(path).partition("/")
    if inputs.root or not is_nested:
        return f"add {option} {shlex.quote(path)}"
    if f"{top}/" in inputs.sent.left_out:
        return f"add {option} {shlex.quote(top)}"
    return "remove its pattern from .taskdignore or .gitignore"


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
    if list(words[:2]) in (["uv", "run"], ["poetry", "run"], ["pipenv", "run"]):
        rest = ["python", *words[2:]] if "".join(words[2:3]).endswith(".py") else words[2:]
        if "".join(rest[:1]).startswith("-"):
            raise click.UsageError(
                f"with --project, leave out `{words[0]} run`. For extras, see docs/how-to/python-projects.md"
            )
    elif words and os.path.isfile(os.path.join(os.path.dirname(words[0]), "..", "pyvenv.cfg")) and "/" in words[0]:
        rest = [os.path.basename(words[0]), *words[1:]]
    else:
        return
    raise click.UsageError(
        f"with --project, the command already runs in the project's environment: -- {shlex.join(rest)}"
    )


def _check_absolute_paths(words: Sequence[str], root: str) -> None:
    """Warn about arguments that name a file of the project by its absolute path."""
    for word in words:
        if word.rpartition("=")[2].startswith(os.path.join(root, "")):
            _warn_once(f"{word} is a path on this machine, not the copy that is sent: make it relative")


def _check_left_out(inputs: TaskInputs, words: Sequence[str], directory: str) -> None:
    """Warn about arguments that name a file which exists here, but is ignored. An ignored script is an error."""
    left_out = inputs.sent.left_out
    if not left_out:
        return
    for place, word in enumerate(words):
        path = word.rpartition("=")[2]
        name = posixpath.normpath(posixpath.join(inputs.start, path))
        is_ignored = any(f"{name}/".startswith(f"{other.rstrip('/')}/") for other in left_out)
        is_sent = name in inputs.sent.members or any(f"{name}/".startswith(f"{link}/") for link in inputs.data)
        if path and is_ignored and not is_sent and os.path.exists(os.path.join(directory, path)):
            text = f"{path} is not sent, because it is ignored"
            if place == 0 or (place == 1 and INTERPRETER.match(words[0])):
                raise click.UsageError(f"{text}: {_how_to_send(path, '--send', inputs)}")
            _warn_once(f"{text}. If the command reads it, {_how_to_send(path, '--data', inputs)}")


def _check_earlier_results(inputs: TaskInputs, task: Json, directory: str) -> None:
    """Warn about ignored files that the task does not see, and that its results would replace."""
    for name in left_out_results(inputs.sent, inputs.start, task.get("fetch", ())):
        path = _from_start(name, inputs)
        here = os.path.join(directory, path)
        if os.path.isdir(here) and not os.listdir(here):
            continue
        text = f"{path} is ignored, so the task starts without it, and --fetch may replace what is there"
        advice = _how_to_send(path, "--send", inputs)
        if task.get("resume"):
            raise click.UsageError(f"{text}. To continue from it, {advice}; or move it away")
        _warn_once(clean(f"{text}. If the command needs it, {advice}"))


def _check_sent_results(inputs: TaskInputs, task: Json) -> None:
    """Warn about sent files that another directory, or a later task, may expect among the results."""
    if names := [_from_start(name, inputs) for name in sent_results(inputs.sent, inputs.start, task.get("fetch", ()))]:
        _warn_once(clean(f"--fetch returns sent files only if the task changes them: {short_list(names, NAMED_MAX)}"))


def _from_start(name: str, inputs: TaskInputs) -> str:
    """A name in the task's files as the user would type it."""
    return posixpath.relpath(f"/{name}", f"/{inputs.start}")


def _warn_once(text: str) -> None:
    """The tasks of a TOML file often have the same files."""
    reported: set[str] = click.get_current_context().meta.setdefault(_REPORTED, set())
    if text not in reported:
        reported.add(text)
        warn(text)
