"""Parses value lists, as in `--each lr=0.1,0.01` and `taskd cancel grid lr=0.1 seed=1-3`.

Values are separated by commas, except inside brackets and double quotes. A fully quoted value is unquoted and never
treated as a range or pattern. Quotes inside it are doubled, as in CSV.
"""

import re
from collections.abc import Iterator
from typing import NamedTuple

from taskd.util.formats.placeholders import NAME_PATTERN

SELECTOR = re.compile(f"({NAME_PATTERN})=")  # the start of a selector that picks tasks by parameter
NEXT_SELECTOR = re.compile(f" (?={NAME_PATTERN}=)")
_NUMBERS = "[0-9]+(?:-[0-9]+)?"
INDEX_SELECTOR = re.compile(rf"(?<=.)\.{_NUMBERS}(?:,{_NUMBERS})*\Z")  # the suffix of grid.17 or grid.1-5,9

_QUOTED = re.compile(r""""(?:[^"]|"")*"|'(?:[^']|'')*'""")
_END_IN_LIST = re.compile(r",|\Z")
_END_IN_SELECTORS = re.compile(rf",|\Z|{NEXT_SELECTOR.pattern}")
_RANGE = re.compile(r"([0-9]{1,18})-([0-9]{1,18})(?::([1-9][0-9]{0,17}))?")
_CLOSING = {"(": ")", "[": "]", "{": "}", '"': '"'}


class ListItem(NamedTuple):
    """One item of a comma-separated list."""

    text: str
    is_quoted: bool
    numbers: range = range(0)  # for a range such as 1-5 or 0-100:10; empty for other values, such as 2024-01

    def format_number(self, number: int) -> str:
        """Format a member of `numbers`. As in bash, a range such as 01-10 is zero-padded to a fixed width."""
        return str(number).zfill(self.text.index("-") if self.text.startswith("0") else 0)

    def matches(self, value: str) -> bool:
        """Whether a task's parameter value equals this item or falls within its range."""
        if value == self.text:
            return True
        is_number = value.isdecimal() and len(value) <= 18  # Range bounds have at most 18 digits.
        return is_number and int(value) in self.numbers


def parse_values(text: str) -> list[ListItem]:
    """Split a comma-separated list into its items. Never fails: an unclosed quote or bracket is taken literally."""
    return [value for value, _ in _scan_values(text, 0, _END_IN_LIST)]


def quote_list_value(value: str) -> str:
    """Quote a value, if necessary, for use in a comma-separated list."""
    is_literal = value and parse_values(value) == [ListItem(value, is_quoted=False)]
    return value if is_literal else "'" + value.replace("'", "''") + "'"


def parse_selectors(text: str) -> dict[str, list[ListItem]]:
    """Parse text such as "lr=0.1,0.2 seed=1-3" into values by name. The lists of a repeated name are concatenated."""
    selectors: dict[str, list[ListItem]] = {}
    start = 0
    while name := SELECTOR.match(text, start):
        for value, end in _scan_values(text, name.end(), _END_IN_SELECTORS):
            selectors.setdefault(name[1], []).append(value)
            start = end + 1
    return selectors


def _scan_values(text: str, start: int, terminator: re.Pattern[str]) -> Iterator[tuple[ListItem, int]]:
    """Yield each item of the comma-separated list at `start`, as in `lr=0.1,0.01`, with its end position.

    An item ends where `terminator` matches outside brackets and quotes. The list ends unless a comma follows.
    """
    while True:
        quoted = _QUOTED.match(text, start)
        if quoted and terminator.match(text, quoted.end()):
            end = quoted.end()
            quote = text[start]
            yield ListItem(quoted[0][1:-1].replace(2 * quote, quote), is_quoted=True), end
        else:
            end = start
            while not terminator.match(text, end):
                end = _closing_position(text, end) + 1
            item = text[start:end]
            yield ListItem(item, is_quoted=False, numbers=_parse_range(item)), end
        if not text.startswith(",", end):
            return
        start = end + 1


def _parse_range(item: str) -> range:
    """Parse FIRST-LAST or FIRST-LAST:STEP. Return an empty range for any other text."""
    match = _RANGE.fullmatch(item)
    if match is None:
        return range(0)
    first, last, step = match.groups()
    return range(int(first), int(last) + 1, int(step or 1))


def _closing_position(text: str, start: int) -> int:
    """Return the position that closes the bracket or quote at `start`, or `start` itself if there is none."""
    opening = text[start]
    if opening not in _CLOSING or text.find(_CLOSING[opening], start + 1) < 0:
        return start
    depth = 1
    for position in range(start + 1, len(text)):
        if text[position] == _CLOSING[opening]:
            depth -= 1
        elif text[position] == opening:
            depth += 1
        if not depth:
            return position
    return start
