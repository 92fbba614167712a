"""Prints tables and colours at a terminal, plain text into pipes, and JSON for programs."""

from __future__ import annotations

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
FLEXIBLE_CHARS_MIN = 16  # The least width of a table's flexible column. A narrower column would be useless.
WRAPPED_CHARS_MIN = 16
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
    """Print a JSON document: indented at a terminal, else on one line."""
    click.echo(json_text(document, indent=2 if sys.stdout.isatty() else None))


def print_lines(documents: Iterable[object]) -> None:
    """Print each JSON document on its own line."""
    for document in documents:
        click.echo(json_text(document))


def json_text(document: object, indent: int | None = None) -> str:
    """A document as JSON. Control characters that JSON allows are escaped as well."""
    text = json.dumps(document, ensure_ascii=False, indent=indent, default=_fields_of)
    return _CONTROL.sub(lambda found: f"\\u{ord(found[0]):04x}", text)


def _fields_of(answer: Any) -> Json:
    """The JSON object of a class of `taskd.schema`."""
    import msgspec

    fields: Json = msgspec.to_builtins(answer)
    return fields


def note(text: str) -> None:
    """Print a hint, but only at a terminal."""
    if sys.stderr.isatty():
        click.secho(text, err=True, dim=True)


def warn(text: str) -> None:
    """Print a warning to standard error."""
    click.echo(f"taskd: {text}", err=True)


def clean(text: str, allowed: str = "") -> str:
    """Escape the control characters in text from other users, except those in `allowed`, for one line or cell.

    The output streams already filter what could harm a terminal (streams.py). This also removes colours and line
    breaks.
    """
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() or char in allowed else ascii(char)[1:-1] for char in text)


def state_text(state: str) -> str:
    """A state as text in its colour."""
    return click.style(state.replace("_", " "), fg=_STYLES.get(state))


short = short_id


def name_of(task: TaskView) -> str:
    """A short id that all commands accept."""
    return short(task.id, task.array, task.index)


def duration_text(seconds: float | None) -> str:
    """A duration for people; a hyphen for None."""
    from taskd.formats.values import format_duration

    return "-" if seconds is None else format_duration(max(0.0, seconds))


def bar_text(fraction: float) -> str:
    """A bar for a fraction from 0 to 1: "[#####---------------]"."""
    done = round(fraction * BAR_CHARS)
    return f"[{'#' * done:-<{BAR_CHARS}}]"


def size_text(size: float) -> str:
    """A size for people."""
    from taskd.formats.values import format_size

    return format_size(round(size))


def instant_text(seconds: float | None, now_s: float | None = None) -> str:
    """A time for people, and how long ago it was or how soon it is."""
    if seconds is None:
        return "-"
    from taskd.formats.values import format_instant

    away_s = (time.time() if now_s is None else now_s) - seconds
    relative = f"{duration_text(away_s)} ago" if away_s >= 0 else f"in {duration_text(-away_s)}"
    return f"{format_instant(seconds, None)} ({relative})"


def amounts_text(amounts: dict[str, float]) -> str:
    """Resources for people: "cpus 4, memory 8GiB"."""
    return ", ".join(f"{name} {amount_text(name, amount)}" for name, amount in amounts.items())


def amount_text(name: str, amount: float) -> str:
    """The amount of one resource, for people."""
    return size_text(amount) if name == "memory" else f"{amount:g}"


def pairs_text(pairs: dict[str, Any]) -> str:
    """Labels, variables: "a=b, c=d"."""
    return ", ".join(f"{name}={value}" for name, value in pairs.items())


def plural(count: int, what: str) -> str:
    """For example "1 task", "2 tasks"."""
    return f"{count:,} {what}" if count == 1 else f"{count:,} {what}s"


def print_fields(fields: Iterable[tuple[str, str]], indent: str = "") -> None:
    """Print a line for each name and its value. Names without a value are left out; values can have several lines."""
    shown = [(name, value) for name, value in fields if value and value != "-"]
    width = max((len(name) for name, _ in shown), default=0) + 2
    for name, value in shown:
        below = indent + " " * width
        first, *rest = value.splitlines() or [""]
        click.echo(f"{indent}{click.style(f'{name:<{width}}', dim=True)}{wrapped(first, below)}")
        for line in rest:
            click.echo(below + (line if line.startswith(" ") else wrapped(line, below)))


def wrapped(text: str, indent: str) -> str:
    """Wrap text for a narrow terminal. The text starts after `indent`, and further lines have the same indent."""
    if not sys.stdout.isatty():
        return text
    import shutil
    import textwrap

    columns = max(len(indent) + WRAPPED_CHARS_MIN, shutil.get_terminal_size().columns)
    lines = textwrap.wrap(text, columns - len(indent), break_on_hyphens=False)
    return f"\n{indent}".join(lines)


def print_table(
    columns: Sequence[str], rows: Iterable[Sequence[str]], *, flexible: str = "", optional: Sequence[str] = ()
) -> None:
    """Print a table. If the terminal is too narrow, the `optional` columns are left out, then the `flexible` column is
    cut, then the last column is wrapped. Pipes and files get everything."""
    if sys.stdout.isatty():
        _print_rich(columns, rows, flexible, optional)
        return
    plain = [list(columns), *([click.unstyle(cell) for cell in row] for row in rows)]
    widths = [max(cells(row[place]) for row in plain) for place in range(len(columns))]
    for row in plain:
        padded = [cell + " " * (width - cells(cell)) for cell, width in zip(row, widths, strict=True)]
        click.echo((" " * GAP_CHARS).join(padded).rstrip())


def cells(text: str) -> int:
    """The width of text in a terminal. Japanese characters and emoji take two columns each."""
    if text.isascii():
        return len(text)
    from rich.cells import cell_len

    return cell_len(text)


def _print_rich(columns: Sequence[str], rows: Iterable[Sequence[str]], flexible: str, optional: Sequence[str]) -> None:
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    console = Console(highlight=False)
    found = [[Text.from_ansi(cell) for cell in row] for row in rows]
    widths = {
        column: max([cells(column), *(cells(row[place].plain) for row in found)])
        for place, column in enumerate(columns)
    }
    places = {column: place for place, column in enumerate(columns)}
    for column, place in places.items():
        if not any(row[place].plain for row in found):
            del widths[column]

    def over() -> int:
        return sum(widths.values()) + GAP_CHARS * (len(widths) - 1) - console.width

    for column in optional:
        if over() > 0:
            widths.pop(column, None)
    last = list(widths)[-1]
    for column, least in ((flexible, FLEXIBLE_CHARS_MIN), (last, WRAPPED_CHARS_MIN)):
        if column in widths:
            widths[column] = max(min(least, widths[column]), widths[column] - max(0, over()))
    table = Table(box=None, header_style="dim", pad_edge=False, padding=(0, GAP_CHARS, 0, 0))
    for column, width in widths.items():
        table.add_column(column, no_wrap=column != last, overflow="fold" if column == last else "ellipsis", width=width)
    for row in found:
        table.add_row(*(row[places[column]] for column in widths))
    console.print(table)
