"""Prints CSV that is safe to open in a spreadsheet. The dashboard has the same rule in dashboard/ui/sweep/csv.js."""

import csv
import re
import sys
from collections.abc import Iterable

from taskd.client.result_table import parse_number

_FORMULA = re.compile(r"\s*[=+\-@]|[\t\r]")


def print_csv(rows: Iterable[Iterable[object]]) -> None:
    """Print rows as CSV. The text is untrusted, so anything that looks like a formula gets a leading '."""
    csv.writer(_LfRowWriter()).writerows(map(_escape_formula, row) for row in rows)


def _escape_formula(value: object) -> object:
    """Prefix text with ' if a spreadsheet would run it as a formula. Numbers such as -1 stay as they are."""
    is_formula = isinstance(value, str) and _FORMULA.match(value) and parse_number(value) is None
    return f"'{value}" if is_formula else value


class _LfRowWriter:
    """Converts a csv.writer's row endings to LF. With `lineterminator` set to LF, the writer would not quote a CR."""

    def write(self, row: str) -> None:
        sys.stdout.write(row.removesuffix("\r\n") + "\n")
