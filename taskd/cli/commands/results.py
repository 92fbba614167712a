"""taskd results: the entries of an array as a table, with their parameters and results."""

from __future__ import annotations

import json
import math
import sys
from collections import Counter
from collections.abc import Callable, Sequence
from functools import cache
from typing import Any

import click

from taskd.cli.commands.list import REASON_CHARS_MAX
from taskd.cli.csv_output import print_csv
from taskd.cli.exit_codes import print_warnings
from taskd.cli.files import report_left
from taskd.cli.output import (
    LINES_AT_ONCE,
    clean,
    cut,
    duration_text,
    json_text,
    note,
    plural,
    print_table,
    size_text,
    state_text,
    warn,
)
from taskd.cli.selection import id_argument
from taskd.cli.session import Session, pass_session
from taskd.client import endpoints
from taskd.client.answers import decode_result
from taskd.client.left_files import has_left_files
from taskd.client.result_table import OWN_COLUMNS, Row, columns_of, row_of, sorted_by

CELL_CHARS_MAX = 60
HEADINGS = {"index": "#", "seconds": "time", "memory_peak": "memory"}  # for people


@click.command(
    "results",
    epilog="""\b
Examples:
  taskd results last
  taskd results last --sort loss
  taskd results grid lr=0.1,0.01
  taskd results last --sort -accuracy | head -4
  taskd results last --csv > results.csv

\b
A task returns a result as JSON in the file $TASKD_RESULT_FILE. With --each,
it can print a JSON object as its last line instead. After a retry, each row
has the newest result. This command does not wait: use `taskd wait` first.

\b
In CSV, text that a spreadsheet would run as a formula, such as =A1 or --fast,
gets a leading '. --json prints all text as it is.""",
)
@id_argument
@click.option("--sort", metavar="COLUMN", help="Sort by this column; -COLUMN puts the largest first.")
@click.option("--csv", "as_csv", is_flag=True, help="Print CSV, with exact numbers, seconds and bytes.")
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object per line.")
@pass_session
def results(session: Session, task_id: str, *, sort: str | None, as_csv: bool, as_json: bool) -> None:
    """Show the parameters, state and result of each task of a sweep."""
    if as_csv and as_json:
        raise click.UsageError("--csv and --json do not go together: give one of them")
    rows = []
    has_result = Counter[bool]()  # among the tasks that have succeeded
    warnings = Counter[str]()
    with_left_files = []
    for result in map(decode_result, session.transport.lines(endpoints.results(task_id))):
        rows.append(row_of(result))
        has_result[result.result is not None] += result.is_success
        warnings.update(result.warnings)
        if has_left_files(result):
            with_left_files.append(result)
    print_warnings(warnings)
    if has_result[True] and has_result[False]:
        warn(f"{plural(has_result[False], 'task')} succeeded without a result")
    columns = columns_of(rows)
    if sort is not None:
        rows = _sorted(rows, columns, sort)
    if as_json:
        _print_lines([json_text({name: _for_json(value) for name, value in row.items()}) for row in rows])
    elif as_csv:
        print_csv([columns])
        print_csv([_exact(row.get(column)) for column in columns] for row in rows)
    else:
        _print_table(rows, columns, (sort or "").removeprefix("-"))
        counts = Counter(row["state"].replace("_", " ") for row in rows)
        if len(counts) > 1:
            note(", ".join(f"{count:,} {state}" for state, count in counts.most_common()))
    report_left(session, with_left_files)


def _sorted(rows: list[Row], columns: Sequence[str], sort: str) -> list[Row]:
    """Raises UsageError for an unknown column."""
    name = sort.removeprefix("-")
    column = name if name in columns else next((key for key, shown in HEADINGS.items() if shown == name), None)
    if column is None:
        known = ", ".join(clean(_heading(column, columns)) for column in columns)
        raise click.UsageError(f"--sort {sort}: no task has such a result yet. The columns are: {known}")
    return sorted_by(rows, column, is_descending=sort.startswith("-"))


def _for_json(value: object) -> object:
    """JSON has no NaN and no infinity, so they are text, as in the API."""
    return json.dumps(value) if isinstance(value, float) and not math.isfinite(value) else value


def _exact(value: object) -> object:
    return json.dumps(value, ensure_ascii=False) if isinstance(value, dict | list | bool) else value


def _print_table(rows: Sequence[Row], columns: Sequence[str], sort: str) -> None:
    """A narrow terminal keeps the number, the state, the reason, two parameters, and the column of --sort."""
    formats: dict[str, Callable[[Any], str]] = {
        "state": cache(state_text) if sys.stdout.isatty() else str,
        "seconds": cache(duration_text),
        "memory_peak": cache(size_text),
        "reason": lambda reason: cut(clean(reason), REASON_CHARS_MAX),
    }
    headings = {it: clean(_heading(it, columns)) for it in columns if any(row.get(it) is not None for row in rows)}
    table = [["" if row.get(it) is None else formats.get(it, _cell)(row[it]) for it in headings] for row in rows]
    parameters = columns[1 : columns.index("state")]
    values = [column for column in columns if column not in (*OWN_COLUMNS, *parameters)]
    varying = [column for column in parameters if any(row.get(column) != rows[0].get(column) for row in rows)]
    by_need = dict.fromkeys([*values[:1], *varying, *values[:2], "seconds", *values, "memory_peak", *parameters])
    kept = {*varying[:2], *(it for it in headings if sort in (it, headings[it]))}
    optional = [headings[it] for it in reversed(by_need) if it in headings and it not in kept]
    if left_out := print_table(list(headings.values()), table, flexible=list(headings.values()), optional=optional):
        note(f"no room for {plural(len(left_out), 'column')}: to see all, add | less -S")


def _heading(column: str, columns: Sequence[str]) -> str:
    """The name of a column for people, unless a result has that name."""
    heading = HEADINGS.get(column, column)
    return column if heading in columns else heading


def _cell(value: object) -> str:
    if isinstance(value, float):
        return f"{value:.6g}"
    text = clean(str(_exact(value)))
    return text if len(text) <= CELL_CHARS_MAX else text[: CELL_CHARS_MAX - 1] + "…"


def _print_lines(lines: Sequence[str]) -> None:
    for start in range(0, len(lines), LINES_AT_ONCE):
        click.echo("\n".join(lines[start : start + LINES_AT_ONCE]))
