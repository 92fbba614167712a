"""The submit options that create an array: --each, --array, --each-line, --max-concurrent, --max-failures."""

from __future__ import annotations

import codecs
import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import click

from taskd.cli.output import clean, note, warn
from taskd.cli.work import WorkOptions, json_of, objects_in
from taskd.client.arrays import packed
from taskd.client.draft import ArrayField, TaskDraft
from taskd.util.formats.placeholders import item_placeholders

FOR_NEW_FILES = (
    'For new files, run `taskd submit` from your crontab: see "Process new files in a directory" in how-to/cron-jobs.md'
)
_NOTED = "taskd.noted_sweep"  # A key in click's `Context.meta`.


def grid_array(task: TaskDraft, each: Sequence[str], directory: str = "", *, is_scheduled: bool = False) -> ArrayField:
    """Build the `array` field from the --each values. `task` must have all options set. Raises UsageError, OSError."""
    from taskd.client.grid import Grid, check_use

    if not (task.argv or task.shell):
        raise click.UsageError("--each requires a command. For a handler, pass its params with --each-line")
    try:
        grid = Grid(each, directory)
        if is_scheduled and grid.pattern:
            raise ValueError(
                f"a schedule would expand {grid.pattern} only once, and never see a new file. {FOR_NEW_FILES}. "
                f"If the value is plain text, write \"NAME='{grid.pattern}'\""
            )
        _warn_of_mistake(check_use(grid.names, task) or grid.note)
        return {"names": grid.names, "packed": packed(grid.rows(), json_of)}
    except ValueError as error:
        raise click.UsageError(f"--each: {error}") from None


def array_of(task: TaskDraft, work: WorkOptions, *, is_scheduled: bool = False) -> ArrayField | None:
    """Build the `array` field, or return None if the options do not request an array. Raises UsageError."""
    numbers = work.numbers
    each_line = work.each_line
    limits = _limits(work)
    if work.each and (numbers or each_line or work.null):
        raise click.UsageError(
            "--each cannot be combined with --array or --each-line: for numbers, add --each seed=1-5"
        )
    if work.each:
        return grid_array(task, work.each, is_scheduled=is_scheduled) | limits
    if work.null and (each_line is None or task.type):
        raise click.UsageError("--null requires --each-line and a command")
    if numbers is None and each_line is None:
        if limits:
            raise click.UsageError("--max-concurrent and --max-failures require --each, --array or --each-line")
        return None
    if work.from_json or work.from_toml:
        raise click.UsageError("--array and --each-line require a command; for a task in a file, use the `array` field")
    if numbers and each_line:
        raise click.UsageError("--array and --each-line cannot be combined: {#} is the line number")
    if numbers and "%" in numbers:
        raise click.UsageError(f"--array {numbers}: write --array {numbers.replace('%', ' --max-concurrent ')}")
    _warn_of_mistake(_likely_mistake(task, numbers))
    if each_line is None:
        return ArrayField(numbers=numbers or "") | limits
    return _array_of_lines(task, each_line, is_null_separated=work.null) | limits


def _array_of_lines(task: TaskDraft, each_line: str, *, is_null_separated: bool) -> ArrayField:
    """Build an array with one task per line of `each_line`: JSON for a handler, else text. Raises UsageError."""
    items: Iterator[Any] = objects_in(each_line, '{"seed": 1}') if task.type else _items(each_line, is_null_separated)
    try:
        return ArrayField(packed=packed(items, _block_json))
    except UnicodeDecodeError:
        raise click.UsageError(f"--each-line {each_line}: not UTF-8 text; convert it with iconv") from None
    except ValueError as error:
        raise click.UsageError(f"--each-line {each_line}: {error}") from None


def _limits(work: WorkOptions) -> ArrayField:
    """Return the `array` subfields set by --max-concurrent and --max-failures, if any."""
    limits = ArrayField()
    if work.max_concurrent is not None:
        limits["max_concurrent"] = work.max_concurrent
    if work.max_failures is not None:
        limits["max_failures"] = work.max_failures
    return limits


def _likely_mistake(task: TaskDraft, numbers: str | None) -> str:
    """Return a warning about the most likely misuse of --array or --each-line, or "" if none is found."""
    command = task.argv or ["{}"]  # A shell line or a handler gets its item without a placeholder.
    uses = [*command, *(task.send or ())]
    is_used = any(item_placeholders(word) or re.search(r"\{#\}|TASKD_(ITEM|INDEX)", word) for word in uses)
    variables = task.env or {}
    never_filled = [*variables.values(), task.cwd or ""]
    if any(item_placeholders(text) or "{#}" in text for text in never_filled):
        return "{} and {#} are not replaced in --env and --cwd. Use $TASKD_ITEM and $TASKD_INDEX"
    if not (is_used or numbers):
        return "each task gets the same arguments. To pass the line, use {}, or read $TASKD_ITEM in the program"
    if any(re.search(r'":\s*\{\}|-exec.* \{\}', word) for word in (*command, task.shell or "")):
        return "taskd replaces each {}, even in JSON and for find. For literal braces, write {{}}"
    if numbers and numbers.isdecimal() and numbers not in ("0", "1"):
        return f"this is one task, number {numbers}; for {numbers} tasks: --array 1-{numbers}"
    return ""


def _warn_of_mistake(text: str) -> None:
    """Print a warning unless `text` is empty. Prints at most once per submission, and never with --quiet."""
    context = click.get_current_context()
    if text and not context.params.get("quiet") and not context.meta.get(_NOTED):
        context.meta[_NOTED] = True
        warn(clean(text))


def _block_json(items: list[Any]) -> bytes:
    """Encode a block of consecutive --each-line items as JSON. Raises UsageError for a value such as NaN."""
    try:
        return json_of(items)
    except click.UsageError:
        for item in items:  # The index within the block is not the line number, so report only the param.
            json_of(item, "params")
        raise


def _items(source: str, null: bool) -> Iterator[str]:
    """Yield the lines or NUL-terminated items of a file. Trailing empty items are dropped."""
    with click.open_file(source, "rb") as file:
        if file.isatty():
            note("enter one line per task, then Ctrl-D")
        first_empty_line = 0  # 0: none so far
        for number, raw in enumerate(file.read().split(b"\0") if null else _lines(file), 1):
            if raw and first_empty_line:
                # The pattern \S also drops lines that have only a CR.
                text = "to skip it: grep '\\S' FILE | taskd submit --each-line - ..."
                raise ValueError(f"line {first_empty_line} is empty; {text}")
            if b"\0" in raw:
                raise ValueError(f"line {number} contains a NUL character: for the output of find -print0, add -0")
            if raw:
                yield raw.decode()
            else:
                first_empty_line = first_empty_line or number


def _lines(file: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the lines of a file, stripped of LF, CRLF and a byte order mark. Any other CR is kept."""
    for number, line in enumerate(file):
        text = line.removesuffix(b"\r\n" if line.endswith(b"\r\n") else b"\n")
        yield text if number else text.removeprefix(codecs.BOM_UTF8)
