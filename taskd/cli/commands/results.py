"""taskd results: an array's tasks as a table, with their parameters and results."""

import json
import math
import re
import sys
import textwrap
import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from contextlib import nullcontext
from functools import cache
from shutil import get_terminal_size
from typing import Any

import click

from taskd.cli.commands.list import REASON_CHARS_MAX
from taskd.cli.csv_output import print_csv
from taskd.cli.exit_codes import print_warnings
from taskd.cli.files import report_leftover_files
from taskd.cli.output import (
    duration_text,
    json_text,
    metric_text,
    note,
    plural,
    print_text_lines,
    sanitize,
    size_text,
    state_text,
    table_lines,
    truncate,
    warn,
)
from taskd.cli.screen import has_screen, open_screen
from taskd.cli.selection import id_argument
from taskd.cli.session import Session, pass_session
from taskd.client import endpoints
from taskd.client.leftover_files import has_leftover_files
from taskd.client.request import is_retryable
from taskd.client.responses import Result, decode_result
from taskd.client.result_table import (
    BUILT_IN_COLUMNS,
    METRIC_PREFIX,
    Row,
    collect_columns,
    find_constant_columns,
    find_units,
    make_row,
    sort_rows,
    varies,
)
from taskd.errors import TaskdError
from taskd.schema.tasks import UNFINISHED

CELL_CHARS_MAX = 60
HEADINGS = {"index": "#", "seconds": "time", "memory_peak": "memory", "worker_name": "machine"}  # for display
METRIC_MARK = "*"  # suffix for a number that was parsed from the output
UNIT_SUFFIX = re.compile(r" \((?!stdout|stderr)[^\W\d][\w/]*\)\Z")  # as in "speed (Gbit/s)"
REFRESH_S = 1.0
PIPE_REFRESH_S = 10.0
NOTE_LINES = 4  # the heading and the typical notes
SLEEP_FACTOR = 4  # --watch sleeps this many times as long as the last read took, to limit the load on the leader.


@click.command(
    "results",
    epilog="""\b
Examples:
  taskd results last
  taskd results last --sort loss --watch
  taskd results grid lr=0.1,0.01
  taskd results last --sort -accuracy | head -4
  taskd results last --csv > results.csv

\b
A task returns a result as JSON in the file $TASKD_RESULT_FILE. With --each,
it can print a JSON object as its last line instead. After a retry, each row
shows the latest result.

\b
A task without a result shows the latest value of each number that it has
printed repeatedly or near its end, such as loss=0.31, marked with *. In CSV
and JSON, that column is output.loss. In a terminal, values that are equal in
all rows are printed once, above the table.

\b
In CSV, text that a spreadsheet would run as a formula, such as =A1 or --fast,
is prefixed with '. --json prints all text unchanged.""",
)
@id_argument
@click.option("--sort", metavar="COLUMN", help="Sort by this column; -COLUMN puts the largest first.")
@click.option("-w", "--watch", is_flag=True, help="Keep the table up to date until all tasks have finished.")
@click.option("--csv", "as_csv", is_flag=True, help="Print CSV, with exact numbers, seconds and bytes.")
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object per line.")
@pass_session
def results(session: Session, task_id: str, *, sort: str | None, watch: bool, as_csv: bool, as_json: bool) -> None:
    """Show a sweep as a table, with the parameters, state and result of each task."""
    if as_csv + as_json + watch > 1:
        raise click.UsageError("--watch, --csv and --json cannot be combined: pass only one")
    task_results = _watch(session, task_id, sort) if watch else _read_results(session, task_id)
    _print_task_warnings(task_results)
    metric_prefix = METRIC_PREFIX if as_csv or as_json else ""
    rows = [make_row(result, metric_prefix) for result in task_results]
    columns = collect_columns(rows)
    if sort is not None and (sort_column := _sort_column(columns, sort)) is not None:
        _warn_of_mixed_units(rows, columns, sort_column)
    elif sort is not None and not watch:
        raise click.UsageError(_unknown_column_message(columns, sort))
    if as_json:
        objects = ({name: _json_value(value) for name, value in row.items()} for row in _sort_rows(rows, columns, sort))
        print_text_lines([json_text(it) for it in objects])
    elif as_csv:
        print_csv([columns])
        print_csv([_csv_value(row.get(column)) for column in columns] for row in _sort_rows(rows, columns, sort))
    else:
        lines, notes = _render_table(task_results, rows, sort)
        print_text_lines(lines)
        for text in notes:
            note(text)
    report_leftover_files(session, [result for result in task_results if has_leftover_files(result)])


def _print_task_warnings(task_results: Sequence[Result]) -> None:
    """Print the tasks' warnings, and warn if only some of the successful tasks have a result."""
    print_warnings(
        Counter(warning for result in task_results if result.state != "cancelled" for warning in result.warnings)
    )
    succeeded = [result for result in task_results if result.is_success]
    without_result_count = sum(result.result is None for result in succeeded)
    if 0 < without_result_count < len(succeeded):
        warn(f"{plural(without_result_count, 'task')} succeeded without a result")


def _read_results(session: Session, task_id: str) -> list[Result]:
    return [decode_result(line) for line in session.transport.lines(endpoints.results(task_id))]


def _watch(session: Session, task_id: str, sort: str | None) -> list[Result]:
    """Redraw the table periodically, and return the results when all tasks have finished."""
    task_results = _read_results(session, task_id)
    # A name, or `last`, may soon refer to another sweep.
    full_id = task_results[0].array or task_results[0].id
    indexes = {result.index for result in task_results}
    staleness_note = ""
    read_s = 0.0
    with open_screen() if has_screen() else nullcontext() as draw:
        while any(result.state in UNFINISHED for result in task_results):
            # Without --sort, running tasks come first if the screen is too small for all.
            exceeds_screen = draw is not None and len(task_results) > get_terminal_size().lines - NOTE_LINES
            ordered = (
                sorted(task_results, key=lambda result: result.state != "running") if exceeds_screen else task_results
            )
            lines, notes = _render_table(task_results, [make_row(result, "") for result in ordered], sort)
            notes += [staleness_note] if staleness_note else []
            if draw is None:
                print_text_lines([*lines, *notes, ""])
            else:
                draw(_render_frame(lines, notes))

            time.sleep(max(PIPE_REFRESH_S if draw is None else REFRESH_S, SLEEP_FACTOR * read_s))
            started_at = time.monotonic()
            try:
                task_results = [result for result in _read_results(session, full_id) if result.index in indexes]
                read_s = min(time.monotonic() - started_at, PIPE_REFRESH_S)
                staleness_note = ""
            except TaskdError as error:
                if not is_retryable(error, is_repeatable=True, has_responded=True):
                    raise
                staleness_note = f"this table is not up to date: {sanitize(error.message)}"
    return task_results


def _render_frame(lines: Sequence[str], notes: Sequence[str]) -> str:
    """Return as much of the table as fits on the screen, followed by the notes."""
    shown = "\n".join(lines).split("\n")
    rows_available = max(2, get_terminal_size().lines - len(notes))
    if len(shown) > rows_available:
        shown[rows_available - 1 :] = [f"and {plural(len(shown) - rows_available + 1, 'more line')}"]
    return "\n".join([*shown, *(click.style(text, dim=True) for text in notes)])


def _sort_column(columns: Sequence[str], sort: str) -> str | None:
    """Return the column that --sort specifies, or None if no column or several columns match.

    The name may be a heading, and the metric prefix is optional. If there is no exact match, case, a unit in
    parentheses, and the difference between spaces and underscores are ignored.
    """
    name = sort.removeprefix("-")
    spellings = (name, METRIC_PREFIX + name, name.removeprefix(METRIC_PREFIX))
    by_heading = next((column for column, heading in HEADINGS.items() if heading == name), None)
    if exact := next((column for column in spellings if column in columns), by_heading):
        return exact
    similar = [column for column in columns if _normalize_column(column) == _normalize_column(name)]
    return similar[0] if len(similar) == 1 else None


def _normalize_column(column: str) -> str:
    """Normalize a column name for comparison, so that "Test speed (it/s)" equals "test_speed"."""
    return UNIT_SUFFIX.sub("", column.removeprefix(METRIC_PREFIX)).lower().replace(" ", "_")


def _warn_of_mixed_units(rows: Sequence[Row], columns: Sequence[str], sort_column: str) -> None:
    """Warn if the sort order does not rank all values, because they have units that cannot be converted."""
    name = _normalize_column(sort_column)
    namesakes = [column for column in columns if _normalize_column(column) == name]
    if unranked := [column for column in namesakes if UNIT_SUFFIX.findall(column) != UNIT_SUFFIX.findall(sort_column)]:
        warn(f"the values in {sanitize(', '.join(unranked))} have another unit, and do not affect the order")
    if len(units := find_units(rows, sort_column)) > 1:
        warn(f"the values have different units ({', '.join(units)}), so the rows are sorted by unit first")


def _unknown_column_message(columns: Sequence[str], sort: str) -> str:
    known = ", ".join(sanitize(_heading(column, columns)) for column in columns)
    is_ambiguous = _normalize_column(sort.removeprefix("-")) in map(_normalize_column, columns)
    problem = "specify one column by its full name" if is_ambiguous else "no task has such a result yet"
    return f"--sort {sort}: {problem}. The columns are: {known}"


def _sort_rows(rows: list[Row], columns: Sequence[str], sort: str | None) -> list[Row]:
    """Sort the rows as --sort specifies. They are unchanged without --sort, or if its column is unknown."""
    if sort is None or (column := _sort_column(columns, sort)) is None:
        return rows
    return sort_rows(rows, column, is_descending=sort.startswith("-"))


def _json_value(value: object) -> object:
    """Convert a value for --json. NaN and infinity become strings, as in the API, because JSON cannot encode them."""
    if isinstance(value, float) and not math.isfinite(value):
        return json.dumps(value)
    return value


def _csv_value(value: object) -> object:
    """Convert a value for CSV: objects, lists and booleans become JSON text, and other values are unchanged."""
    return json.dumps(value, ensure_ascii=False) if isinstance(value, dict | list | bool) else value


def _render_table(task_results: Sequence[Result], rows: list[Row], sort: str | None) -> tuple[list[str], list[str]]:
    """Return the lines of the human-readable table, and the notes below it.

    A metric (a number parsed from a task's output) is shown with METRIC_MARK in the result column of the same name. In
    a terminal, values that are equal in all rows are printed once above the table.
    """
    columns = collect_columns(rows)
    sort_column = None if sort is None else _sort_column(columns, sort)
    # In a pipe, a column's position must not depend on its values.
    constant_columns = []
    if sys.stdout.isatty():
        constant_columns = [column for column in find_constant_columns(rows) if column != sort_column]
    shown = [column for column in columns if column not in constant_columns]
    headings = {column: sanitize(_heading(column, columns)) for column in shown if _has_values(rows, column)}
    with_metrics = {result.index for result in task_results if result.metrics}
    formats: dict[str, Callable[[Any], str]] = {
        "state": cache(state_text) if sys.stdout.isatty() else str,
        "seconds": cache(duration_text),
        "memory_peak": cache(size_text),
        "reason": lambda reason: truncate(sanitize(reason), REASON_CHARS_MAX),
    }

    def format_row(row: Row, selected_columns: Iterable[str]) -> list[str]:
        default_format = _format_metric_cell if row["index"] in with_metrics else _format_cell
        texts = []
        for column in selected_columns:
            value = row.get(column)
            as_text = formats.get(column, default_format)
            texts.append("" if value is None else as_text(value))
        return texts

    omittable = headings.keys() - {sort_column}
    optional = [headings[column] for column in _optional_columns(rows, shown) if column in omittable]
    names = list(headings.values())
    body = (format_row(row, headings) for row in _sort_rows(rows, columns, sort))
    lines, omitted = table_lines(names, body, flexible=names, optional=optional)
    if constant_columns:
        values = ", ".join(
            f"{sanitize(column)}={text}"
            for column, text in zip(constant_columns, format_row(rows[0], constant_columns), strict=True)
        )
        above = textwrap.wrap(f"in all rows: {values}", get_terminal_size().columns, break_on_hyphens=False)
        lines = above + lines

    notes = []
    if omitted:
        notes.append(f"not enough space for {plural(len(omitted), 'column')}: to see all, add | less -S")
    if with_metrics:
        notes.append(f"{METRIC_MARK} marks the latest numbers in the output. For curves: taskd dashboard")
    if sort is not None and sort_column is None:
        notes.append(_unknown_column_message(columns, sort))
    counts = Counter(row["state"].replace("_", " ") for row in rows)
    if len(counts) > 1:
        notes.append(", ".join(f"{count:,} {state}" for state, count in counts.most_common()))
    return lines, notes


def _has_values(rows: Sequence[Row], column: str) -> bool:
    return any(row.get(column) is not None for row in rows)


def _optional_columns(rows: Sequence[Row], columns: Sequence[str]) -> list[str]:
    """Return the columns that a narrow terminal may omit, least important first.

    The index, the state, the reason and the first two varying parameters are always shown.
    """
    parameters = columns[1 : columns.index("state")]
    result_columns = [column for column in columns if column not in (*BUILT_IN_COLUMNS, *parameters)]
    varying = [column for column in parameters if varies(rows, column)]
    # A column ranks where it first appears: the first result, the varying parameters, the second result, and so on.
    by_importance = [
        *result_columns[:1],
        *varying,
        *result_columns[:2],
        "seconds",
        *result_columns[:4],
        "worker_name",
        *result_columns,
        "memory_peak",
    ]
    return [column for column in reversed(dict.fromkeys([*by_importance, *parameters])) if column not in varying[:2]]


def _format_metric_cell(value: object) -> str:
    """Like `_format_cell`, but append METRIC_MARK to numbers, which were parsed from the task's output."""
    return metric_text(value) + METRIC_MARK if isinstance(value, float) else _format_cell(value)


def _heading(column: str, columns: Sequence[str]) -> str:
    """Return a column's heading, such as "time" for `seconds`, or its name if the heading clashes with a column."""
    heading = HEADINGS.get(column, column)
    return column if heading in columns else heading


def _format_cell(value: object) -> str:
    if isinstance(value, float):
        return f"{value:.6g}"
    text = sanitize(str(_csv_value(value)))
    return text if len(text) <= CELL_CHARS_MAX else text[: CELL_CHARS_MAX - 1] + "…"
