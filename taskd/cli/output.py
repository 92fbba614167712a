"""Output formatting: tables and colors for terminals, plain text for pipes, and JSON for scripts."""

import json
import re
import sys
import time
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any

import click

from taskd.client.arrays import short_id
from taskd.client.request import Json

if TYPE_CHECKING:
    from taskd.schema.tasks import TaskView

GAP_CHARS = 2  # Spaces between two columns of a table.
FLEXIBLE_CHARS_MIN = 16  # The minimum width of a table's flexible column. Anything narrower would be useless.
WRAPPED_CHARS_MIN = 24
NARROW_CHARS = 12  # No column is truncated below this, so IDs, states and times stay intact.
LINES_PER_BATCH = 1000
BAR_CHARS = 20


_STYLES = {
    "running": "cyan", "cancelling": "yellow", "retrying": "yellow", "succeeded": "green", "failed": "red",
    "timed_out": "red", "expired": "red", "cancelled": "yellow", "up": "green", "draining": "yellow",
    "drained": "yellow", "lost": "red", "stopped": "yellow", "degraded": "yellow", "down": "red", "warn": "yellow",
    "fail": "red", "ok": "green", "leading": "green", "in_sync": "green", "catching_up": "yellow", "away": "red",
    "superseded": "yellow", "replicated": "green", "local": "yellow",
}  # fmt: skip


_CONTROL = re.compile(r"[\x7f-\x9f]")  # JSON itself escapes the characters below the space.


def print_json(document: object) -> None:
    """Print a JSON document: indented in a terminal, else on one line."""
    click.echo(json_text(document, indent=2 if sys.stdout.isatty() else None))


def print_json_lines(documents: Iterable[object]) -> None:
    for document in documents:
        click.echo(json_text(document))


def json_text(document: object, indent: int | None = None) -> str:
    """Serialize a document as JSON, also escaping the control characters that JSON allows."""
    text = json.dumps(document, ensure_ascii=False, indent=indent, default=_to_json_object)
    return _CONTROL.sub(lambda match: f"\\u{ord(match[0]):04x}", text)


def _to_json_object(response: Any) -> Json:
    import msgspec

    fields: Json = msgspec.to_builtins(response)
    return fields


def note(text: str) -> None:
    """Print a hint, but only if stderr is a terminal."""
    if sys.stderr.isatty():
        click.secho(text, err=True, dim=True)


def warn(text: str) -> None:
    click.echo(f"taskd: {text}", err=True)


def sanitize(text: str, allowed: str = "") -> str:
    """Escape the control characters in untrusted text, except those in `allowed`, for use in one line or cell.

    The output streams already filter sequences that could harm a terminal (streams.py). This also escapes colors and
    line breaks.
    """
    if text.isprintable():
        return text
    pieces = []
    for char in text:
        if char.isprintable() or char in allowed:
            pieces.append(char)
        else:
            pieces.append(char.encode("unicode_escape").decode())
    return "".join(pieces)


def state_text(state: str) -> str:
    return click.style(state.replace("_", " "), fg=_STYLES.get(state))


short = short_id


def short_reference(task: TaskView) -> str:
    """Return a short task reference that all commands accept."""
    if task.array and task.retried_as:
        return task.id  # SWEEP.INDEX would resolve to this array task's retry.
    return short(task.id, task.sweep or task.array, task.index)


def duration_text(seconds: float | None) -> str:
    from taskd.util.formats.values import format_duration

    return "-" if seconds is None else format_duration(max(0.0, seconds))


def bar_text(fraction: float) -> str:
    """Format a progress bar for a fraction from 0 to 1: "[#####---------------]"."""
    done = round(fraction * BAR_CHARS)
    return f"[{'#' * done:-<{BAR_CHARS}}]"


def size_text(size: float) -> str:
    from taskd.util.formats.sizes import format_size

    return format_size(round(size))


def instant_text(seconds: float | None, now_utc: float | None = None) -> str:
    """Format a timestamp, followed by its distance from now."""
    if seconds is None:
        return "-"
    from taskd.util.formats.values import format_instant

    age_s = (time.time() if now_utc is None else now_utc) - seconds
    relative = f"{duration_text(age_s)} ago" if age_s >= 0 else f"in {duration_text(-age_s)}"
    return f"{format_instant(seconds, None)} ({relative})"


def amounts_text(amounts: dict[str, float]) -> str:
    """Format resource amounts: "cpus 4, memory 8GiB"."""
    return ", ".join(f"{name} {amount_text(name, amount)}" for name, amount in amounts.items())


def amount_text(name: str, amount: float) -> str:
    return size_text(amount) if name == "memory" else f"{amount:.12g}"


def pairs_text(pairs: dict[str, Any]) -> str:
    """Format labels or variables: "a=b, c=d"."""
    return ", ".join(f"{name}={value}" for name, value in pairs.items())


def plural(count: int, noun: str) -> str:
    """Format a count with its noun: "1 task", "2 tasks"."""
    return f"{count:,} {noun}" if count == 1 else f"{count:,} {noun}s"


def print_fields(fields: Iterable[tuple[str, str]], indent: str = "") -> None:
    """Print aligned name-value pairs, omitting those without a value. Values can span several lines."""
    shown = [(name, value) for name, value in fields if value and value != "-"]
    width = max((len(name) for name, _ in shown), default=0) + 2
    for name, value in shown:
        continuation_indent = indent + " " * width
        first, *rest = value.splitlines() or [""]
        click.echo(
            f"{indent}{click.style(f'{name:<{width}}', dim=True)}{wrap_for_terminal(first, continuation_indent)}"
        )
        for line in rest:
            click.echo(
                continuation_indent + (line if line.startswith(" ") else wrap_for_terminal(line, continuation_indent))
            )


def wrap_for_terminal(text: str, indent: str) -> str:
    """Wrap text for a narrow terminal. The text starts after `indent`, and further lines have the same indent."""
    if not sys.stdout.isatty():
        return text
    import shutil
    import textwrap

    columns = max(len(indent) + WRAPPED_CHARS_MIN, shutil.get_terminal_size().columns)
    lines = textwrap.wrap(text, columns - len(indent), break_on_hyphens=False)
    return f"\n{indent}".join(lines)


def metric_text(value: float) -> str:
    """Format a number parsed from a task's output. An integer such as a step count keeps all its digits."""
    return f"{value:.0f}" if value.is_integer() and abs(value) < 1e12 else f"{value:.6g}"


def print_table(
    columns: Sequence[str],
    rows: Iterable[Sequence[str]],
    *,
    flexible: list[str] | None = None,
    optional: Sequence[str] = (),
) -> list[str]:
    """Print a table, and return the `optional` columns that did not fit. Pipes and files get everything.

    If the terminal is too narrow, the `flexible` columns are truncated and the last column is wrapped. If that is not
    enough, the `optional` columns are omitted, in order.
    """
    lines, omitted = table_lines(columns, rows, flexible=flexible, optional=optional)
    print_text_lines(lines)
    return omitted


def print_text_lines(lines: Sequence[str]) -> None:
    """Print lines in batches, because click flushes after each call."""
    for start in range(0, len(lines), LINES_PER_BATCH):
        click.echo("\n".join(lines[start : start + LINES_PER_BATCH]))


def table_lines(
    columns: Sequence[str], rows: Iterable[Sequence[str]], *, flexible: list[str] | None, optional: Sequence[str]
) -> tuple[list[str], list[str]]:
    """Return the lines that `print_table` prints, and the columns that it omits."""
    table = [columns, *rows]
    widths = {index: max(display_width(_strip_colors(row[index])) for row in table) for index in range(len(columns))}
    shown = widths
    if sys.stdout.isatty():
        widths = _without_empty_columns(widths, table[1:])
        indexes = {column: index for index, column in enumerate(columns)}
        flexible_indexes = {indexes[column] for column in flexible or ()}
        optional_indexes = [indexes[column] for column in optional if column in indexes]
        shown = _fit_to_terminal(widths, flexible_indexes, optional_indexes)
    lines = [click.style(_table_line(columns, shown), dim=True), *(_table_line(row, shown) for row in table[1:])]
    return lines, [columns[index] for index in widths if index not in shown]


def _without_empty_columns(widths: dict[int, int], rows: Sequence[Sequence[str]]) -> dict[int, int]:
    """Return the widths of the columns that have text in some row. An entirely empty table keeps all columns."""
    filled = {}
    for index, width in widths.items():
        if any(row[index] for row in rows):
            filled[index] = width
    return filled or widths


def display_width(text: str) -> int:
    """Return the width of text in terminal columns. CJK characters and emoji take two columns each."""
    if text.isascii():
        return len(text)
    from rich.cells import cell_len

    return cell_len(text)


def truncate(text: str, width: int) -> str:
    """Shorten uncolored text to at most `width` terminal columns, with an ellipsis at the end."""
    if display_width(text) <= width:
        return text
    from rich.cells import set_cell_size

    return set_cell_size(text, width - 1) + "…" if width > 0 else ""


def _fit_to_terminal(widths: dict[int, int], flexible: set[int], optional: list[int]) -> dict[int, int]:
    """Fit a table to the terminal, and return the width of each visible column by column index.

    The flexible columns and the last column start at their minimum width. While the table is too wide, optional columns
    are dropped, and then the widest column shrinks. Any remaining space is shared among the truncated columns.
    """
    import shutil

    def unused_chars(widths: dict[int, int]) -> int:
        """Return the terminal width that these columns leave unused; negative if they do not fit."""
        return terminal_chars - sum(widths.values()) - GAP_CHARS * (len(widths) - 1)

    terminal_chars = shutil.get_terminal_size().columns
    fitted = {index: min(width, FLEXIBLE_CHARS_MIN) if index in flexible else width for index, width in widths.items()}
    last = max(widths)
    fitted[last] = min(widths[last], WRAPPED_CHARS_MIN)
    for index in optional:
        if unused_chars(fitted) < 0:
            fitted.pop(index, None)
    while unused_chars(fitted) < 0:
        widest = max(fitted, key=lambda index: fitted[index])
        if fitted[widest] <= NARROW_CHARS:
            break
        fitted[widest] -= 1
    while unused_chars(fitted) > 0:
        too_narrow = [index for index in reversed(fitted) if fitted[index] < widths[index]]
        if not too_narrow:
            break
        for index in too_narrow[: unused_chars(fitted)]:
            fitted[index] += 1
    return fitted


def _table_line(row: Sequence[str], widths: dict[int, int]) -> str:
    """Format one row. A cell that is too wide is truncated, or wrapped if it is in the last column."""
    line = ""
    indent = 0
    for index, width in widths.items():
        text = row[index]
        plain = _strip_colors(text)
        if display_width(plain) > width and index == len(row) - 1:
            import textwrap

            chars = max(1, width * len(plain) // display_width(plain))
            return line + ("\n" + " " * indent).join(textwrap.wrap(plain, chars, break_on_hyphens=False))
        if display_width(plain) > width:
            line += _truncate_middle(plain, width)
        else:
            padding = " " * (width - display_width(plain))
            line += text + padding
        line += " " * GAP_CHARS
        indent += width + GAP_CHARS
    return line.rstrip()


def _truncate_middle(text: str, width: int) -> str:
    """Shorten text to `width` with an ellipsis in the middle, because names often differ only at their end."""
    end = text[len(text) - width // 3 :]
    return truncate(text, width - display_width(end)) + end


def _strip_colors(text: str) -> str:
    return click.unstyle(text) if "\x1b" in text else text
