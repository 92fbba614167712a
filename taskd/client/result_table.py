"""Builds an array's result table and final summary: which parameters failed, and whether memory was wasted."""

import math
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from taskd.client.responses import Result
from taskd.schema.tasks import UNFINISHED
from taskd.util.formats.causes import derive_causes, placeholder_values
from taskd.util.formats.placeholders import format_parameters
from taskd.util.formats.sizes import format_size

Row = dict[str, Any]

BUILT_IN_COLUMNS = ("index", "state", "seconds", "memory_peak", "worker_name", "reason")
METRIC_PREFIX = "output."  # prefix of metric columns
_INTEGER = re.compile(r"[-+]?[0-9]{1,300}")
_QUANTITY = re.compile(r"(?P<number>[-+]?[0-9]+(?:\.[0-9]+)?) ?(?P<unit>[A-Za-z%\N{MICRO SIGN}][A-Za-z/]*)")
NESTING_MAX = 8  # keys in one column name; deeper objects stay in one cell
NOT_FINITE = {"NaN": math.nan, "Infinity": math.inf, "-Infinity": -math.inf}  # see util/formats/python_json.py
LISTED_MAX = 3  # array tasks listed in one failure line
WASTE_FACTOR = 4  # An array is over-reserved if its largest task used less than the reservation divided by this.
WASTED_BYTES_MIN = 512 << 20


def make_row(result: Result, metric_prefix: str = METRIC_PREFIX) -> Row:
    """Return one array task's table row.

    The columns are `index`, its parameters, `state`, `seconds`, `memory_peak`, the keys of its result, and `reason` if
    it is blocked or did not succeed. A task without a result has its metrics, and `worker_name` if it is running.

    The keys of nested objects are joined with dots, as in `val.loss`. A result that is not an object goes in the
    `result` column. If a name is taken, it gets the prefix `parameter.` or `result.`. A key that only repeats a
    parameter is omitted.
    """
    row: Row = {"index": result.index}
    for name, text in result.parameters.items():
        row[f"parameter.{name}" if name in BUILT_IN_COLUMNS else name] = text
    row["state"] = result.state
    row["seconds"] = result.seconds
    row["memory_peak"] = result.memory_peak
    if result.result is not None:
        values = result.result if isinstance(result.result, dict) else {"result": result.result}
        for key, value in _flatten(values):
            if key not in row and key not in BUILT_IN_COLUMNS:
                row[key] = NOT_FINITE.get(value, value) if isinstance(value, str) else value
            elif key not in result.parameters or not _repeats_parameter(result.parameters[key], value):
                row[f"result.{key}"] = value
    for name, value in result.metrics.items():
        if name not in result.parameters or not _repeats_parameter(result.parameters[name], value):
            prefix = METRIC_PREFIX if name in row or name in BUILT_IN_COLUMNS else metric_prefix
            row[prefix + name] = float(value)
    if result.worker_name is not None and result.state in UNFINISHED:
        row["worker_name"] = result.worker_name
    if result.state != "succeeded":
        reason = failure_reason(result) or result.note
        if reason:
            row["reason"] = reason
    return row


def _flatten(values: dict[str, Any], prefix: str = "", depth: int = 1) -> Iterator[tuple[str, Any]]:
    for key, value in values.items():
        if isinstance(value, dict) and value and depth < NESTING_MAX:
            yield from _flatten(value, f"{prefix}{key}.", depth + 1)
        else:
            yield prefix + key, value


def _repeats_parameter(text: str, value: object) -> bool:
    """Whether a result or metric only repeats the sweep parameter `text`, as 0.001 repeats "1e-3"."""
    if text == str(value):
        return True
    number = parse_number(text)
    return number is not None and number == value


def parse_number(value: object) -> float | None:
    """Convert a number, or text such as "1e-3", to a number. Return None for NaN and non-numeric values."""
    if not isinstance(value, int | float | str):
        return None
    if not isinstance(value, float) and _INTEGER.fullmatch(str(value)):
        return int(value)
    try:
        number = float(value)
    except ValueError, OverflowError:
        return None
    return None if math.isnan(number) else number


def collect_columns(rows: Iterable[Row]) -> list[str]:
    """Return all columns of these rows in order of first occurrence, with `worker_name` and `reason` last."""
    columns: Row = {}
    for row in rows:
        columns.update(row)
    return sorted(columns, key=lambda column: (column == "reason", column == "worker_name"))


def find_constant_columns(rows: Sequence[Row]) -> list[str]:
    """Return the parameter and result columns that have the same value in every row; empty for fewer than two rows."""
    if len(rows) < 2:
        return []
    filled = [column for column, value in rows[0].items() if value is not None]
    candidates = [column for column in filled if column not in BUILT_IN_COLUMNS]
    return [column for column in candidates if not varies(rows, column)]


def varies(rows: Sequence[Row], column: str) -> bool:
    """Whether the rows have different values in a column."""
    return any(row.get(column) != rows[0].get(column) for row in rows)


def sort_rows(rows: Sequence[Row], column: str, *, is_descending: bool = False) -> list[Row]:
    """Sort rows by a column: numbers, then other values as text, then rows without a value or with NaN.

    Quantities such as "90 s" are grouped by unit, and sorted by their numbers within each group.
    """
    numbers: list[tuple[float, Row]] = []
    texts: list[tuple[tuple[str, float], Row]] = []
    rest: list[Row] = []
    for row in rows:
        value = row.get(column)
        if (number := parse_number(value)) is not None:
            numbers.append((number, row))
        elif value is None or isinstance(value, float):
            rest.append(row)
        else:
            texts.append((_text_sort_key(str(value)), row))
    numbers.sort(key=lambda pair: pair[0], reverse=is_descending)
    texts.sort(key=lambda pair: pair[0], reverse=is_descending)
    return [row for _, row in (*numbers, *texts)] + rest


def _text_sort_key(text: str) -> tuple[str, float]:
    quantity = _QUANTITY.fullmatch(text)
    return (text, 0) if quantity is None else (quantity["unit"], float(quantity["number"]))


def find_units(rows: Iterable[Row], column: str) -> list[str]:
    """Return the distinct units of a column's quantities, such as "s" for "90 s", in alphabetical order."""
    quantities = (_QUANTITY.fullmatch(value) for row in rows if isinstance(value := row.get(column), str))
    return sorted({quantity["unit"] for quantity in quantities if quantity is not None})


# -- Summary of a finished array ---------------------------------------------------------------------------------------


def failure_reason(result: Result) -> str:
    """Return why a task did not succeed, in one line. Empty if it has not finished."""
    if result.state in UNFINISHED:
        return ""
    if result.state == "timed_out":
        return "ran longer than its --timeout"
    reason = result.reason
    if not reason and result.error is not None:
        reason = f"{result.error.type}: {result.error.message}".rstrip(": ")
    if not reason and result.state == "failed":
        reason = f"killed by signal {result.signal}" if result.signal else f"exit code {result.exit_code}"
    return "".join(reason.splitlines()[:1]).rstrip(":")


def failure_lines(results: Sequence[Result], reasons_max: int) -> list[str]:
    """Return one line for each of the most frequent failure causes, given all of an array's results.

    For example "all 4 with lr=0.1 failed: FloatingPointError", or "lr=0.1 seed=2 failed: exit code 1".
    """
    groups = defaultdict[str, list[Result]](list)
    failures = [result for result in results if result.state not in (*UNFINISHED, "succeeded", "cancelled")]
    causes = [failure_reason(result) or result.state for result in failures]
    if len(set(causes)) > 1:
        causes = derive_causes(
            [(text, _values_in_message(result, text)) for text, result in zip(causes, failures, strict=True)]
        )
    for result, cause in zip(failures, causes, strict=True):
        has_specific_code = result.reason and result.exit_code not in (None, 0, 1)
        groups[f"{cause} (exit code {result.exit_code})" if has_specific_code else cause].append(result)
    ordered = sorted(groups.items(), key=lambda pair: -len(pair[1]))
    lines = [f"{_describe_failed(failed, results)} failed: {reason}" for reason, failed in ordered[:reasons_max]]
    if rest := sum(len(failed) for _, failed in ordered[reasons_max:]):
        lines.append(f"{rest:,} more failed with other messages")
    return lines


def _values_in_message(result: Result, message: str) -> dict[str, str]:
    """Return the array task's parameter values that occur in its error message, by placeholder.

    Masking them lets errors such as "a.mp4: no such file" and "b.mp4: no such file" be grouped. Empty for a message
    generated by `failure_reason`, such as "exit code 3", which contains a value only by coincidence.
    """
    values = placeholder_values(result.parameters, result.index) if result.reason or result.error else {}
    return {placeholder: value for placeholder, value in values.items() if value in message}


def _describe_failed(failed: Sequence[Result], results: Sequence[Result]) -> str:
    """Describe the failed tasks among all `results`: by what they share ("all 4 with lr=0.1"), or as a list."""
    if len(failed) == len(results) > 1:
        return f"all {len(failed):,}"
    if len(failed) > 1:
        shared = _distinctive_parameters(failed, results)
        if shared:
            matching_count = sum(shared.items() <= result.parameters.items() for result in results)
            shared_text = format_parameters(shared)
            if matching_count == len(failed):
                return f"all {matching_count:,} with {shared_text}"
            if len(failed) > LISTED_MAX:
                return f"{len(failed):,} of the {matching_count:,} with {shared_text}"
    names = [format_parameters(result.parameters) or f".{result.index}" for result in failed[:LISTED_MAX]]
    more = f" and {len(failed) - LISTED_MAX:,} more" if len(failed) > LISTED_MAX else ""
    return ", ".join(names) + more


def _distinctive_parameters(failed: Sequence[Result], results: Sequence[Result]) -> dict[str, str]:
    """Return the parameter values that all failed tasks share but not all `results`, as a hint to the cause."""

    def is_in_every(tasks: Sequence[Result], name: str, text: str) -> bool:
        return all(task.parameters.get(name) == text for task in tasks)

    return {
        name: text
        for name, text in failed[0].parameters.items()
        if is_in_every(failed, name, text) and not is_in_every(results, name, text)
    }


def retry_state_options(results: Iterable[Result]) -> str:
    """Return the `--state` options that `taskd retry` needs to select all these unsuccessful tasks, or "" if none.

    By default, it skips cancelled tasks, except those cancelled because a dependency failed.
    """
    failures = [result for result in results if result.state != "succeeded"]
    causes = [result for result in failures if result.reason_code != "dependency"] or failures
    states = sorted({result.state for result in causes})
    return "".join(f" --state {state}" for state in states) if "cancelled" in states else ""


def memory_advice(results: Sequence[Result], reserved_bytes: float) -> str:
    """Return advice if every array task reserved far more memory than any used, else ""."""
    if not all(result.is_success for result in results):
        return ""  # The memory needs of the unsuccessful tasks are unknown.
    peak_bytes = max((result.memory_peak or 0 for result in results), default=0)
    if not peak_bytes or peak_bytes * WASTE_FACTOR > reserved_bytes or reserved_bytes - peak_bytes < WASTED_BYTES_MIN:
        return ""
    return (
        f"each task reserved {format_size(round(reserved_bytes))} of memory, and the largest used "
        f"{format_size(peak_bytes)}: with less --memory, more can run concurrently"
    )
