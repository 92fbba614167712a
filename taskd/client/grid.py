"""Parses a sweep's `--each` parameters: lists, ranges, file patterns, and CSV rows."""

import csv
import glob
import math
import os
import re
import shlex
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, product
from typing import NamedTuple

from taskd.client.draft import TaskDraft
from taskd.util.formats.limits import ARRAY_TASKS_MAX
from taskd.util.formats.placeholders import NAME_PATTERN, NAMES_MAX, PARTS, Placeholders, shell_variable_name
from taskd.util.formats.value_lists import ListItem, parse_values, quote_list_value

_NUMBER = r"-?[0-9]+(?:[.][0-9]+)?(?:e-?[0-9]+)?"
_MALFORMED_RANGE = re.compile(rf"{_NUMBER}(?:-|[.][.]){_NUMBER}(?:[:%]{_NUMBER})?")
_MONTH = re.compile(r"[0-9]{4}-[0-9]{2}")
_SHELL = re.compile(r"(.*/)?[a-z]{0,3}sh")
_OPTION_C = re.compile(r"-[A-Zabd-z]*c[A-Za-z]*|--command")
_WITH_PART = re.compile(rf"(?<![${{])\{{({NAME_PATTERN})([.:][\w.]+)\}}")


class Axis(NamedTuple):
    """One `--each`: parameter names, and the rows of values that they take together."""

    names: tuple[str, ...]
    rows: Sequence[Sequence[str]]
    note: str = ""  # warns about a value that may not mean what the user intended
    pattern: str = ""  # the first value that is a file pattern


class Grid:
    """The Cartesian product of several axes. The last axis varies fastest. Raises ValueError and OSError.

    Args:
        specs: Each is `NAME=VALUES`, or the path of a CSV file.
        directory: The base for relative paths and patterns. Defaults to the current directory.
    """

    def __init__(self, specs: Iterable[str], directory: str = "") -> None:
        """Parse the axes. Raises ValueError for duplicate names, too many names, or too many combinations."""
        self._axes = [_read_axis(text, directory) for text in specs]
        self.names = tuple(name for axis in self._axes for name in axis.names)
        self.count = math.prod(len(axis.rows) for axis in self._axes)
        self.note = next((axis.note for axis in self._axes if axis.note), "")
        self.pattern = next((axis.pattern for axis in self._axes if axis.pattern), "")
        if duplicate := next((name for name in self.names if self.names.count(name) > 1), ""):
            raise ValueError(f"the name {duplicate} appears twice: list all its values together, as in {duplicate}=1,2")
        if len(self.names) > NAMES_MAX:
            raise ValueError(f"there are {len(self.names)} names, but at most {NAMES_MAX} are allowed")
        if self.count > ARRAY_TASKS_MAX:
            sizes = " x ".join(f"{len(axis.rows):,}" for axis in self._axes)
            raise ValueError(
                f"{sizes} = {self.count:,} tasks, but a sweep can have at most {ARRAY_TASKS_MAX:,}: "
                "split it into several"
            )

    def rows(self) -> Iterator[list[str]]:
        """Yield each task's values, in the order of `names`."""
        return (list(chain.from_iterable(parts)) for parts in product(*(axis.rows for axis in self._axes)))


def check_parameter_use(names: Sequence[str], task: TaskDraft) -> str:
    """Check how a task uses the parameters `names`. Return a note if one seems misspelled or unused, or else "".

    Raises ValueError for a placeholder in an option that is the same for all tasks.
    """
    _check_fixed_options(names, task)
    argv = [str(word) for word in task.argv or ()]
    variables = task.env or {}
    templates = [task.name or "", *variables.values(), *(task.send or ()), *task.fetch_patterns]
    text = "\n".join(map(str, (*argv, *templates)))
    for word, part in _WITH_PART.findall(text):
        if word in names and word + part not in names and part.removeprefix(".") not in PARTS:
            known = ", ".join(f"{{{word}.{other}}}" for other in PARTS)
            return f"the command receives {{{word}{part}}} unchanged. taskd replaces {{{word}}}, {known}"
    shell_code = task.shell or _shell_code_in(argv)
    used = {*Placeholders(names).names_in(text), *re.findall(r"(?<![\w-])\w+", shell_code)}
    unused = next((name for name in names if used.isdisjoint((name, shell_variable_name(name)))), "")
    if not unused:
        return ""
    if shell_code:
        return (
            f"the line has no ${shell_variable_name(unused)}, so only a program that reads this variable gets the value"
        )
    return f"the command does not get the value of {unused}. To pass it, use {{{unused}}}"


def _shell_code_in(argv: Sequence[str]) -> str:
    """Return a command such as `bash -c CODE` as one line, or "" for any other command."""
    has_shell = any(_SHELL.fullmatch(arg) for arg in argv)
    has_option_c = any(_OPTION_C.fullmatch(arg) for arg in argv)
    return " ".join(argv) if has_shell and has_option_c else ""


def _check_fixed_options(names: Sequence[str], task: TaskDraft) -> None:
    """Raise ValueError for a placeholder in an option that does not expand placeholders."""
    fixed_options = {
        "--cwd": task.cwd,
        "--data": task.data,
        "--input": task.input,
        "--label": task.labels,
        "--constraint": task.constraints,
        "--secret": task.secrets,
        "--queue": task.queue,
        "--limit": task.limits,
        "--software": task.software,
    }
    for option, value in fixed_options.items():
        for name in Placeholders(names).names_in(str(value or "")):
            raise ValueError(f"{{{name}}} is not replaced in {option}, which is the same for all tasks")


def _read_axis(text: str, directory: str) -> Axis:
    """Parse one `--each`: either NAME=VALUES, or the path of a CSV file."""
    name, equals, value_list = text.partition("=")
    path = os.path.join(directory, text)
    if text.lower().endswith(".csv") and (not equals or os.path.isfile(path)):
        return _read_csv(path)
    if not equals:
        raise ValueError(f"{text!r} has no name: use NAME=VALUES, such as lr=0.1,0.01 or seed=1-5, or a CSV file")
    _check_name(name)
    parts = parse_values(value_list)
    expanded = [(part, _expand_value(part, directory)) for part in parts]
    values = [value for _, part_values in expanded for value in part_values]
    pattern = next((part.text for part, part_values in expanded if _is_pattern(part, part_values)), "")
    return Axis((name,), [(value,) for value in values], _axis_note(name, parts, values, directory), pattern)


def _is_pattern(part: ListItem, values: Sequence[str]) -> bool:
    """Whether an item of an `--each` value list is a file glob rather than literal text.

    It is if it matched files (`values` is its expansion), or looks like a pattern for files that do not exist yet.
    """
    if part.is_quoted or not re.search(r"[*?[]", part.text):
        return False
    has_matched = list(values) != [_with_slashes(part.text)]
    looks_like_file = "://" not in part.text and re.search(r"[*/]|\.[A-Za-z]\w*\Z", part.text) is not None
    return has_matched or looks_like_file


def _check_name(name: str) -> None:
    if not re.fullmatch(NAME_PATTERN, name):
        raise ValueError(
            f"{name!r} is not a valid parameter name: use letters, digits, _ and dots, and begin with a letter"
        )


def _expand_value(part: ListItem, directory: str) -> list[str]:
    """Expand one list item: a range, the files that match a pattern, or else the literal text."""
    text = part.text
    if len(part.numbers) > ARRAY_TASKS_MAX:
        raise ValueError(
            f"{text} has more than the {ARRAY_TASKS_MAX:,} tasks that a sweep can have: split it into several"
        )
    if part.numbers or part.is_quoted:
        return list(map(part.format_number, part.numbers)) or [text]
    exists = os.path.lexists(os.path.join(directory, text))
    if not re.search(r"[*?[]", text):
        return [_with_slashes(text) if exists else text]
    if re.fullmatch(r"\[.*,.*\]", text):
        return [text]  # As a glob, a list such as [64,128] would match a file with the name 4.
    paths = sorted(glob.glob(os.path.expanduser(text), root_dir=directory or None, recursive=True))
    if exists and not re.search(r"[*?]", text):
        paths = [text]  # An exact name such as "Film [1080p].avi".
    if not paths:
        return [text]
    return [_value_for_file(path) for path in paths]


def _value_for_file(path: str) -> str:
    """Return a file's path as a task receives it. Raises ValueError."""
    if any("\ud800" <= char <= "\udfff" for char in path):
        raise ValueError(f"the name of the file {path!r} is not UTF-8: rename it")
    if path.startswith("-"):  # A program would mistake a file such as "-rf" for an option.
        path = f"./{path}"
    return _with_slashes(path)


def _axis_note(name: str, parts: Sequence[ListItem], values: Sequence[str], directory: str) -> str:
    """Return a warning if the value list of the sweep parameter `name` is probably a mistake, else "".

    This flags empty values, stray spaces, patterns without a match, and malformed or overlapping ranges.
    """
    return _value_note(name, parts, set(values), directory) or _overlap_note(name, parts, values)


def _value_note(name: str, parts: Sequence[ListItem], values: set[str], directory: str) -> str:
    """Return a warning about the first unquoted item that was taken literally but looks like a mistake, or ""."""
    for part in parts:
        text = part.text
        if part.is_quoted or text not in values:
            continue
        if not text or text != text.strip():
            return f"{name} gets the value {text!r}"
        if "*" in text and not os.path.lexists(os.path.join(directory, text)):
            return f"no file matches {text} in {os.path.abspath(directory)}, so {name} gets that text"
        if _MALFORMED_RANGE.fullmatch(text) and not _MONTH.fullmatch(text):
            return f"{text} is one value of {name}. A range needs ascending integers, as in 1-5 or 0-100:10"
    return ""


def _overlap_note(name: str, parts: Sequence[ListItem], values: Sequence[str]) -> str:
    """Return a warning if the ranges in an `--each` list yield a value twice, or else "".

    That suggests that text such as "1-5" was not meant as a range, so the warning shows how to quote it.
    """
    ranges = [part.text for part in parts if part.numbers]
    if ranges and len(set(values)) < len(values):
        as_text = f"{name}={','.join(quote_list_value(part.text) for part in parts)}"
        quoted = shlex.quote(as_text) if re.search(r'["$`\\!]', as_text) else f'"{as_text}"'
        return f"the ranges of {name} overlap, and give {len(values):,} values. If they are text, use {quoted}"
    return ""


def _with_slashes(path: str) -> str:
    return path.replace(os.sep, "/")


def _read_csv(path: str) -> Axis:
    """Read a CSV file as one sweep axis: a header of names, then rows of values. Raises ValueError, OSError."""
    try:
        with open(path, encoding="utf-8-sig", newline="") as file:
            reader = csv.reader(file, strict=True, skipinitialspace=True)
            numbered = [(reader.line_num, row) for row in reader if row]
    except (UnicodeDecodeError, csv.Error) as error:
        raise ValueError(f"{path} is not a CSV file in UTF-8: {error}") from None
    if len(numbered) < 2:
        raise ValueError(f"{path} must have a header row and one row per task")
    names = tuple(name.strip() for name in numbered[0][1])
    if len(names) == 1 and re.search("[;\t]", names[0]):
        raise ValueError(
            f"{path}: semicolons and tabs are not supported as delimiters; separate the values with commas"
        )
    for name in names:
        _check_name(name)
    for line, row in numbered[1:]:
        if len(row) != len(names):
            raise ValueError(f"{path}: line {line} has {len(row)} values, but the first line has {len(names)} names")
    return Axis(names, [row for _, row in numbered[1:]])
