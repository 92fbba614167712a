"""The parameters of a sweep, as `--each` gives them: lists, ranges, patterns of files, and rows of CSV files."""

from __future__ import annotations

import csv
import glob
import math
import os
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from difflib import get_close_matches
from itertools import chain, product
from typing import Any, NamedTuple

from taskd.formats.limits import ENTRIES_MAX
from taskd.formats.placeholders import NAME_PATTERN, NAMES_MAX, PARTS, Placeholders

SIMILARITY_MIN = 0.75  # A word in braces that is this similar to a name is taken for a typing error.
_OTHER_VALUES = "For such a value, use the rows of a CSV file: --each runs.csv"
_RANGE = re.compile(r"([0-9]+)-([0-9]+)(?::([0-9]+))?")
_NUMBER = r"-?[0-9]+(?:[.][0-9]+)?(?:e-?[0-9]+)?"
_OTHER_RANGE = re.compile(rf"{_NUMBER}(?:-|[.][.]){_NUMBER}(?:[:%]{_NUMBER})?")
_SHELL = re.compile(r"(.*/)?[a-z]{0,3}sh")
_OPTION_C = re.compile(r"-[A-Zabd-z]*c[A-Za-z]*|--command")
_WITHOUT_PLACEHOLDERS = ("cwd", "data", "input", "labels", "constraints", "secrets", "queue", "limits", "software")
_IN_BRACES = re.compile(rf"(?<![${{])\{{({NAME_PATTERN})([.:][\w.]+)?\}}")


class Axis(NamedTuple):
    """One `--each`: names, and the values that they take together."""

    names: tuple[str, ...]
    rows: Sequence[Sequence[str]]


class Grid:
    """All combinations of several axes. The last axis changes fastest. Raises ValueError with the fix, and OSError.

    Args:
        texts: Each is `NAME=VALUES`, or the path of a CSV file.
        directory: Where relative paths and patterns start. The default is the current directory.
    """

    def __init__(self, texts: Iterable[str], directory: str = "") -> None:
        self._axes = [_read_axis(text, directory) for text in texts]
        self.names = tuple(name for axis in self._axes for name in axis.names)
        self.count = math.prod(len(axis.rows) for axis in self._axes)
        if twice := next((name for name in self.names if self.names.count(name) > 1), ""):
            raise ValueError(f"the name {twice} is there twice: give all its values at once, as in {twice}=1,2")
        if len(self.names) > NAMES_MAX:
            raise ValueError(f"there are {len(self.names)} names, and {NAMES_MAX} are allowed")
        if self.count > ENTRIES_MAX:
            sizes = " x ".join(f"{len(axis.rows):,}" for axis in self._axes)
            raise ValueError(f"{sizes} = {self.count:,} tasks, and an array has at most {ENTRIES_MAX:,}: make several")

    def rows(self) -> Iterator[list[str]]:
        """The values of each entry, in the order of `names`."""
        return (list(chain.from_iterable(parts)) for parts in product(*(axis.rows for axis in self._axes)))


def check_use(names: Sequence[str], task: Mapping[str, Any]) -> None:
    """Raise ValueError if a task with these options misspells a name, does not use it, or has it in a wrong place."""
    argv = [str(word) for word in task.get("argv", ())]
    templates = [task.get("name", ""), *task.get("env", {}).values(), *task.get("send", ()), *task.get("fetch", ())]
    text = "\n".join(map(str, (*argv, *templates)))
    has_shell = any(_SHELL.fullmatch(word) for word in argv) and any(_OPTION_C.fullmatch(word) for word in argv)
    shell_code = task.get("shell") or (" ".join(argv) if has_shell else "")
    for option in _WITHOUT_PLACEHOLDERS:
        for name in Placeholders(names).names_in(str(task.get(option, ""))):
            raise ValueError(
                f"{{{name}}} is not replaced in --{option.removesuffix('s')}, which is the same for all tasks"
            )
    for word, part in _IN_BRACES.findall(text):
        if word in names and part and part.removeprefix(".") not in PARTS:
            known = ", ".join(f"{{{word}.{other}}}" for other in PARTS)
            raise ValueError(f"{{{word}{part}}} is not known: write {{{word}}}, or one of {known}")
        by_lower_case = {name.lower(): name for name in names}
        if word not in names and (close := get_close_matches(word.lower(), by_lower_case, 1, SIMILARITY_MIN)):
            name = by_lower_case[close[0]]
            raise ValueError(f"{{{word}{part}}} would not be replaced: write {{{name}{part}}}, or rename {name}")
    used = {*Placeholders(names).names_in(f"{text}\n{shell_code}"), *_variables_in(shell_code)}
    if unused := next((name for name in names if name not in used), ""):
        how = f'"${unused}" in the line, in single quotes' if shell_code else f"{{{unused}}} in the command"
        raise ValueError(f"{unused} is not used: write {how}. If it only tells tasks apart: --name '{{{unused}}}'")


def _variables_in(shell_code: str) -> list[str]:
    """The names in `$name` and `${name}`, and the words in arithmetic such as `$((name + 1))`."""
    arithmetic = " ".join(re.findall(r"\(\((.*?)\)\)", shell_code))
    return re.findall(r"\$\{?#?(\w+)", shell_code) + re.findall(r"\w+", arithmetic)


def _read_axis(text: str, directory: str) -> Axis:
    name, equals, listed = text.partition("=")
    path = os.path.join(directory, text)
    if text.lower().endswith(".csv") and (not equals or os.path.isfile(path)):
        return _read_csv(path)
    if not equals:
        raise ValueError(f"{text!r} has no name: write NAME=VALUES, such as lr=0.1,0.01 or seed=1-5, or a CSV file")
    _check_name(name)
    values = [value for part in listed.split(",") for value in _values_of(name, part, directory)]
    return Axis((name,), [(value,) for value in values])


def _check_name(name: str) -> None:
    if not re.fullmatch(NAME_PATTERN, name):
        raise ValueError(f"{name!r} cannot be a name: use letters, digits and _, and begin with a letter")


def _values_of(name: str, part: str, directory: str) -> list[str]:
    """The values for one item of a list: a range, a pattern of files, or the text itself."""
    if not part:
        raise ValueError(f"{name} has an empty value. {_OTHER_VALUES}")
    if found := _RANGE.fullmatch(part):
        return _numbers(part, found[1], int(found[2]), int(found[3] or 1))
    if not re.search(r"[*?[]", part):
        _check_literal(part, directory)
        return [_with_slashes(part) if os.path.lexists(os.path.join(directory, part)) else part]
    paths = sorted(glob.glob(os.path.expanduser(part), root_dir=directory or None, recursive=True))
    if not re.search(r"[*?]", part) and os.path.lexists(os.path.join(directory, part)):
        paths = [part]  # An exact name such as "Film [1080p].avi".
    if not paths:
        raise ValueError(
            f"no file matches {part!r} in {os.path.abspath(directory)}. Is it not a pattern? {_OTHER_VALUES}"
        )
    for path in paths:
        if any("\ud800" <= char <= "\udfff" for char in path):
            raise ValueError(f"the name of the file {path!r} is not UTF-8: rename it")
    # A program would take a file such as "-rf" for an option.
    return [_with_slashes(f"./{path}" if path.startswith("-") else path) for path in paths]


def _check_literal(part: str, directory: str) -> None:
    """Raise ValueError for a value that is probably meant in another way."""
    if os.path.lexists(os.path.join(directory, part)):
        return
    if _OTHER_RANGE.fullmatch(part):
        raise ValueError(f"{part} is not a range of whole numbers, such as 1-5: list the values. {_OTHER_VALUES}")
    if part != part.strip():
        raise ValueError(f"{part!r} begins or ends with a space. {_OTHER_VALUES}")
    has_open_bracket = any(part.count(opening) != part.count(closing) for opening, closing in ("()", "{}"))
    if has_open_bracket or part.count('"') % 2 or part.endswith("\\"):
        raise ValueError(f"each comma ends a value, so {part!r} would be one. {_OTHER_VALUES}")


def _with_slashes(path: str) -> str:
    return path.replace(os.sep, "/")


def _numbers(text: str, first: str, last: int, step: int) -> list[str]:
    """As in bash, `01-10` gives numbers of the same width."""
    if int(first) > last or not step:
        raise ValueError(f"{text} is not a range such as 1-5 or 0-100:10. {_OTHER_VALUES}")
    if (last - int(first)) // step >= ENTRIES_MAX:
        raise ValueError(f"{text} has more than the {ENTRIES_MAX:,} tasks that an array can have: make several")
    width = len(first) if first.startswith("0") else 0
    return [f"{number:0{width}}" for number in range(int(first), last + 1, step)]


def _read_csv(path: str) -> Axis:
    try:
        with open(path, encoding="utf-8-sig", newline="") as file:
            reader = csv.reader(file, strict=True, skipinitialspace=True)
            numbered = [(reader.line_num, row) for row in reader if row]
    except (UnicodeDecodeError, csv.Error) as error:
        raise ValueError(f"{path} is not a CSV file in UTF-8: {error}") from None
    if len(numbered) < 2:
        raise ValueError(f"{path} needs a first line with names, and a line for each task")
    names = tuple(name.strip() for name in numbered[0][1])
    if len(names) == 1 and re.search("[;\t]", names[0]):
        raise ValueError(f"{path}: separate the values by commas")
    for name in names:
        _check_name(name)
    for line, row in numbered[1:]:
        if len(row) != len(names):
            raise ValueError(f"{path}: line {line} has {len(row)} values, and the first line has {len(names)} names")
    return Axis(names, [row for _, row in numbered[1:]])
