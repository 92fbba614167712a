"""The submit options that create an array: --each, --array, --each-line, --max-concurrent, --max-failures."""

import codecs
import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import click

from taskd.cli.output import note, sanitize, warn
from taskd.cli.submission import SubmissionOptions, encode_json, read_json_objects
from taskd.client.arrays import pack_items
from taskd.client.draft import ArrayField, TaskDraft
from taskd.util.formats.placeholders import item_placeholders

NEW_FILES_ADVICE = (
    'For new files, run `taskd submit` from your crontab: see "Process new files in a directory" in how-to/cron-jobs.md'
)
_WARNED_KEY = "taskd.noted_sweep"  # A key in click's `Context.meta`.


def build_grid_array(
    task: TaskDraft, each_options: Sequence[str], directory: str = "", *, is_scheduled: bool = False
) -> ArrayField:
    """Build the `array` field of a grid sweep, with one task per combination of the `--each NAME=VALUES` options.

    `task` must have all other options set, so that parameter use can be checked. Glob patterns are rejected if
    `is_scheduled`, because they are expanded only once. Raises UsageError, OSError.
    """
    from taskd.client.grid import Grid, check_parameter_use

    if not (task.argv or task.shell):
        raise click.UsageError("--each requires a command. For a handler, pass its params with --each-line")
    try:
        grid = Grid(each_options, directory)
        if is_scheduled and grid.pattern:
            raise ValueError(
                f"a schedule would expand {grid.pattern} only once, and never see a new file. {NEW_FILES_ADVICE}. "
                f"If the value is plain text, use \"NAME='{grid.pattern}'\""
            )
        _warn_once(check_parameter_use(grid.names, task) or grid.note)
        return {"names": grid.names, "packed": pack_items(grid.rows(), encode_json)}
    except ValueError as error:
        raise click.UsageError(f"--each: {error}") from None


def array_from_options(
    task: TaskDraft, submission: SubmissionOptions, *, is_scheduled: bool = False
) -> ArrayField | None:
    """Build the `array` field, or return None if the options do not request an array. Raises UsageError."""
    index_range = submission.numbers
    each_line = submission.each_line
    limits = _array_limits(submission)
    if submission.each and (index_range or each_line or submission.null):
        raise click.UsageError(
            "--each cannot be combined with --array or --each-line: for numbers, add --each seed=1-5"
        )
    if submission.each:
        return build_grid_array(task, submission.each, is_scheduled=is_scheduled) | limits
    if submission.null and (each_line is None or task.type):
        raise click.UsageError("--null requires --each-line and a command")
    if index_range is None and each_line is None:
        if limits:
            raise click.UsageError("--max-concurrent and --max-failures require --each, --array or --each-line")
        return None
    if submission.from_json or submission.from_toml:
        raise click.UsageError("--array and --each-line require a command; for a task in a file, use the `array` field")
    if index_range and each_line:
        raise click.UsageError("--array and --each-line cannot be combined: {#} is the line number")
    if index_range and "%" in index_range:
        raise click.UsageError(f"--array {index_range}: use --array {index_range.replace('%', ' --max-concurrent ')}")
    _warn_once(_likely_mistake_warning(task, index_range))
    if each_line is None:
        return ArrayField(numbers=index_range or "") | limits
    return _array_from_lines(task, each_line, is_null_separated=submission.null) | limits


def _array_from_lines(task: TaskDraft, each_line: str, *, is_null_separated: bool) -> ArrayField:
    """Build an array with one task per line of `each_line`: JSON for a handler, else text. Raises UsageError."""
    items: Iterator[Any] = (
        read_json_objects(each_line, '{"seed": 1}') if task.type else _read_items(each_line, is_null_separated)
    )
    try:
        return ArrayField(packed=pack_items(items, _encode_block))
    except UnicodeDecodeError:
        raise click.UsageError(f"--each-line {each_line}: not UTF-8 text; convert it with iconv") from None
    except ValueError as error:
        raise click.UsageError(f"--each-line {each_line}: {error}") from None


def _array_limits(submission: SubmissionOptions) -> ArrayField:
    limits = ArrayField()
    if submission.max_concurrent is not None:
        limits["max_concurrent"] = submission.max_concurrent
    if submission.max_failures is not None:
        limits["max_failures"] = submission.max_failures
    return limits


def _likely_mistake_warning(task: TaskDraft, index_range: str | None) -> str:
    """Return a warning about the most likely misuse of --array or --each-line, or "" if none is found."""
    command = task.argv or ["{}"]  # A shell line or a handler gets its item without a placeholder.
    uses = [*command, *(task.send or ())]
    is_used = any(item_placeholders(argument) or re.search(r"\{#\}|TASKD_(ITEM|INDEX)", argument) for argument in uses)
    variables = task.env or {}
    unexpanded = [*variables.values(), task.cwd or ""]
    if any(item_placeholders(text) or "{#}" in text for text in unexpanded):
        return "{} and {#} are not replaced in --env and --cwd. Use $TASKD_ITEM and $TASKD_INDEX"
    if not (is_used or index_range):
        return "each task gets the same arguments. To pass the line, use {}, or read $TASKD_ITEM in the program"
    if any(re.search(r'":\s*\{\}|-exec.* \{\}', argument) for argument in (*command, task.shell or "")):
        return "taskd replaces each {}, even in JSON and for find. For literal braces, use {{}}"
    if index_range and index_range.isdecimal() and index_range not in ("0", "1"):
        return f"this is one task, number {index_range}; for {index_range} tasks: --array 1-{index_range}"
    return ""


def _warn_once(text: str) -> None:
    """Print a warning unless `text` is empty. Prints at most once per submission, and never with --quiet."""
    context = click.get_current_context()
    if text and not context.params.get("quiet") and not context.meta.get(_WARNED_KEY):
        context.meta[_WARNED_KEY] = True
        warn(sanitize(text))


def _encode_block(items: list[Any]) -> bytes:
    """Encode a block of consecutive --each-line items as JSON. Raises UsageError for a value such as NaN."""
    try:
        return encode_json(items)
    except click.UsageError:
        for item in items:  # The index within the block is not the line number, so report only the param.
            encode_json(item, "params")
        raise


def _read_items(source: str, is_null_separated: bool) -> Iterator[str]:
    """Yield the lines or NUL-terminated items of a file. Trailing empty items are dropped."""
    with click.open_file(source, "rb") as file:
        if file.isatty():
            note("enter one line per task, then Ctrl-D")
        first_empty_line = 0  # 0: none so far
        for line_number, raw in enumerate(file.read().split(b"\0") if is_null_separated else _split_lines(file), 1):
            if raw and first_empty_line:
                # The pattern \S also drops lines that have only a CR.
                text = "to skip it: grep '\\S' FILE | taskd submit --each-line - ..."
                raise ValueError(f"line {first_empty_line} is empty; {text}")
            if b"\0" in raw:
                raise ValueError(f"line {line_number} contains a NUL character: for the output of find -print0, add -0")
            if raw:
                yield raw.decode()
            else:
                first_empty_line = first_empty_line or line_number


def _split_lines(file: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the lines of a file, stripped of LF, CRLF and a byte order mark. Any other CR is kept."""
    for line_index, line in enumerate(file):
        text = line.removesuffix(b"\r\n" if line.endswith(b"\r\n") else b"\n")
        yield text if line_index else text.removeprefix(codecs.BOM_UTF8)
