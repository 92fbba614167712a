"""Table formatting and sorting for squeue and sinfo: --format, --Format and --sort."""

import re
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from taskd.errors import InvalidRequest

DEFAULT_WIDTH = 20  # default column width for --Format


class Column[Row](NamedTuple):
    """A column, with its `letter` for --format and its `names` for --Format. Either may be empty."""

    letter: str
    names: Sequence[str]
    title: str
    text: Callable[[Row], str]


class _Cell[Row](NamedTuple):
    column: Column[Row]
    width: int  # 0: as wide as the text
    is_right_aligned: bool
    suffix: str

    def render(self, text: str) -> str:
        """Truncate or pad the text to the cell's width, and append the literal text that follows it in the format."""
        if self.width:
            text = (
                text[: self.width].rjust(self.width) if self.is_right_aligned else text[: self.width].ljust(self.width)
            )
        return text + self.suffix


class Layout[Row]:
    """The format of a table row."""

    def __init__(self, prefix: str, cells: Sequence[_Cell[Row]]) -> None:
        self._prefix = prefix
        self._cells = cells
        self.columns = [cell.column for cell in cells]

    @classmethod
    def by_letters(cls, template: str, columns: Sequence[Column[Row]]) -> Layout[Row]:
        """Parse a --format value such as `%.9i %j`. Raises InvalidRequest."""
        if template == "%all":
            template = "|".join(f"%{column.letter}" for column in columns if column.letter)
        prefix, *parts = re.split(r"%(\.?)-?([0-9]{0,4})([A-Za-z])", template)
        # Each field gives four parts: a dot for right alignment, a width, a letter, and the text up to the next field.
        fields = zip(parts[::4], parts[1::4], parts[2::4], parts[3::4], strict=True)
        return cls(
            prefix,
            [
                _Cell(_column_by_letter(letter, columns), int(width or 0), bool(dot), suffix)
                for dot, width, letter, suffix in fields
            ],
        )

    @classmethod
    def by_names(cls, template: str, columns: Sequence[Column[Row]]) -> Layout[Row]:
        """Parse a --Format value such as `JobID:.9,Name`. Raises InvalidRequest."""
        by_name = {name.lower(): column for column in columns for name in column.names}
        cells = []
        for field in filter(None, template.split(",")):
            name, colon, spec = field.partition(":")
            if name.lower() not in by_name:
                known = ", ".join(name for column in columns for name in column.names)
                raise InvalidRequest(f"unknown field {name}. Valid fields are {known}")
            found = re.fullmatch(r"(\.?)([0-9]{0,4})(.*)", spec, re.DOTALL)
            assert found is not None  # Each part of the pattern is optional.
            dot, digits, suffix = found.groups()
            width = int(digits or 0) if colon else DEFAULT_WIDTH
            cells.append(_Cell(by_name[name.lower()], width, bool(dot), suffix))
        return cls("", cells)

    def header(self) -> str:
        return self._prefix + "".join(cell.render(cell.column.title) for cell in self._cells)

    def line(self, row: Row) -> str:
        return self._prefix + "".join(cell.render(printable(cell.column.text(row))) for cell in self._cells)


def sorted_rows[Row](rows: Iterable[Row], order: str, columns: Sequence[Column[Row]]) -> list[Row]:
    """Sort rows by a Slurm --sort value such as `P,-t`: column letters, with "-" for descending order.

    Raises InvalidRequest.
    """
    result = list(rows)
    # Sorting is stable, so the most significant column is sorted last.
    for minus, letter in reversed(re.findall(r"(-?)([A-Za-z])", order)):
        keyed = [(_sort_key(_column_by_letter(letter, columns).text(row)), row) for row in result]
        result = [row for _, row in sorted(keyed, key=lambda pair: pair[0], reverse=bool(minus))]
    return result


def _sort_key(text: str) -> list[tuple[int, str]]:
    """Return a natural sort key for a cell, which compares numbers by value.

    Durations are first compared by their number of parts, so that 1:00:00 comes after 59:00.
    """
    parts = [(int(part), "") if part.isdecimal() else (-1, part) for part in re.split(r"([0-9]+)", text)]
    is_duration = re.fullmatch(r"[0-9:-]*:[0-9]+", text) is not None
    return [(len(parts), ""), *parts] if is_duration else parts


def _column_by_letter[Row](letter: str, columns: Sequence[Column[Row]]) -> Column[Row]:
    for column in columns:
        if column.letter == letter:
            return column
    known = " ".join(f"%{column.letter}" for column in columns if column.letter)
    raise InvalidRequest(f"unknown field %{letter}. Valid fields are {known}")


def printable(text: str) -> str:
    """Replace control characters in untrusted text, because they could break a table or control the terminal."""
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() else "?" for char in text)
