"""Parses and evaluates constraints on worker labels.

The forms are `key=value`, `key!=value`, `key in a,b`, `key not in a,b`, `key` (has the label), `!key` (does not have
it), `key|other` (has either label), and `key>=2.28` (for versions, integers and sizes).
"""

import re
from collections.abc import Mapping
from typing import Literal

from msgspec import Struct

from taskd.util.formats.sizes import parse_size_bytes

Operator = Literal["=", "!=", ">=", "in", "not in", "has", "lacks"]

VALUES_MAX = 64  # The maximum number of values in one `key in a,b` constraint.
FILES_LABEL = "files"  # Set on workers that can reach the leader's file store.
EXEC_LABEL = "exec"  # A worker with the value EXEC_OFF allows no streams into its tasks.
EXEC_OFF = "off"
SOFTWARE_LABEL = "software."  # Label prefix for each piece of software that a worker has.
PYTHON_LABEL = "python."  # Label prefix for each Python version that a worker has.
GPU_MODEL_LABEL = "gpu.model"
GPU_MEMORY_LABEL = "gpu.memory"
RANGE_SEPARATOR = ".."  # A worker whose GPUs differ in size has a label such as 24GiB..48GiB.
MIXED = "(mixed)"  # The value of a label that differs among a worker's GPUs. It does not satisfy `!=`.

_KEY = r"[A-Za-z0-9_](?:[A-Za-z0-9._/-]*[A-Za-z0-9_])?"
_CONSTRAINT = re.compile(
    rf"(?P<lacks>!\s*)?(?P<key>{_KEY})\s*(?:(?P<sign>!=|==?)(?P<value>.*)|\s(?P<word>(?:not )?in)(?:\s(?P<list>.*))?)?"
)
_LABEL_KEY = re.compile(_KEY)
_ANY_KEY = re.compile(rf"{_KEY}(?:\|{_KEY})+")
_VERSION = re.compile(r"[0-9]{1,18}(?:\.[0-9]{1,18})*")
_AT_LEAST = re.compile(rf"({_KEY})\s*>=\s*(.+)")
_SYNTAX_HINT = "use key=value, key!=value, key>=1.2, key>=40GiB, key in a,b, key not in a,b, key, or !key"


class Constraint(Struct, frozen=True):
    """A requirement on a worker label. `values` has one value for a comparison, and none for `has` and `lacks`."""

    key: str
    op: Operator
    values: tuple[str, ...] = ()

    @property
    def keys(self) -> list[str]:
        """The labels that the constraint tests. Only `has` can test several."""
        return self.key.split("|")

    @property
    def text(self) -> str:
        """The canonical text, so that equal constraints have equal texts."""
        match self.op:
            case "has":
                return self.key
            case "lacks":
                return f"!{self.key}"
            case "in" | "not in":
                return f"{self.key} {self.op} {','.join(self.values)}"
            case sign:
                return f"{self.key}{sign}{self.values[0]}"


def parse(text: str) -> Constraint:
    """Parse a constraint. Raises ValueError if it is invalid."""
    stripped = text.strip()
    if not stripped.isprintable():
        raise ValueError(f"the constraint {text!r} contains unprintable characters")
    if _ANY_KEY.fullmatch(stripped):
        return Constraint(stripped, "has")
    if at_least := _AT_LEAST.fullmatch(stripped):
        key, minimum = at_least.groups()
        if not _version_numbers(minimum) and _parse_size(minimum) is None:
            raise ValueError(f"{text!r} is not a constraint: {_SYNTAX_HINT}")
        return Constraint(key, ">=", (minimum,))
    match = _CONSTRAINT.fullmatch(stripped)
    if match is None or _negates_comparison(match):
        raise ValueError(f"{text!r} is not a constraint: {_SYNTAX_HINT}")
    key = match["key"]
    if match["sign"]:
        value = match["value"].strip()
        if not value:
            raise ValueError(f"the constraint {text!r} has no value: {_SYNTAX_HINT}")
        return Constraint(key, "!=" if match["sign"] == "!=" else "=", (value,))
    if match["word"]:
        return Constraint(key, "in" if match["word"] == "in" else "not in", _parse_values(text, match["list"] or ""))
    return Constraint(key, "lacks" if match["lacks"] else "has")


def _negates_comparison(match: re.Match[str]) -> bool:
    """Whether a constraint is like "!os=linux". Only a bare key may follow "!"."""
    has_operator = match["sign"] or match["word"]
    return bool(match["lacks"] and has_operator)


def parse_submitted(text: str) -> Constraint:
    """Like `parse`, but also raise ValueError if GPU memory is compared with anything but a size."""
    constraint = parse(text)
    if constraint.key == GPU_MEMORY_LABEL and any(_parse_size_range(value) is None for value in constraint.values):
        raise ValueError(f"{text!r} needs a size with a unit, as in '{GPU_MEMORY_LABEL}>=40GiB'")
    return constraint


def _parse_values(text: str, listed: str) -> tuple[str, ...]:
    """Parse the list in a `key in a,b` constraint into sorted, distinct values. Raises ValueError.

    `text` is the whole constraint, for error messages.
    """
    values = tuple(sorted({value.strip() for value in listed.split(",")}))
    if "" in values:
        raise ValueError(f"the constraint {text!r} has an empty value: {_SYNTAX_HINT}")
    if len(values) > VALUES_MAX:
        raise ValueError(f"the constraint {text!r} lists {len(values)} values; {VALUES_MAX} are allowed")
    return values


def matches(constraint: Constraint, labels: Mapping[str, str]) -> bool:
    """Whether these labels satisfy the constraint. A missing label satisfies only `!=`, `not in` and `!key`."""
    value = labels.get(constraint.key)
    match constraint.op:
        case "has":
            return any(key in labels for key in constraint.keys)
        case "lacks":
            return value is None
        case ">=":
            return value is not None and _is_at_least(value, constraint.values[0])
        case _ if constraint.key == GPU_MEMORY_LABEL and (sizes := _parse_size_range(value or "")):
            return _matches_sizes(constraint, sizes)  # Other labels may only look like sizes, such as model=7b.
        case "!=" | "not in":
            return value not in (*constraint.values, MIXED)
        case _:
            return value in constraint.values


def mixes_size_and_number(constraint: Constraint, labels: Mapping[str, str]) -> bool:
    """Whether a `>=` constraint compares a size with a bare number, such as 16 against a label of 24GiB.

    It can never match a worker with these `labels`, and the user probably forgot a unit.
    """
    if constraint.op != ">=":
        return False
    sides = (labels.get(constraint.key, ""), constraint.values[0])
    return any(map(_parse_size_range, sides)) and any(map(_version_numbers, sides))


def _is_at_least(value: str, minimum: str) -> bool:
    """Whether a label value is at least `minimum`, compared as sizes if `minimum` has a unit, else as versions."""
    minimum_bytes = _parse_size(minimum)
    if minimum_bytes is None:
        return _version_numbers(value) >= _version_numbers(minimum)
    sizes = _parse_size_range(value)
    return sizes is not None and sizes.start >= minimum_bytes


def _matches_sizes(constraint: Constraint, sizes: range) -> bool:
    """Whether a worker's GPU memory label meets a constraint with `=`, `in`, `!=` or `not in`.

    `sizes` spans the worker's smallest to its largest GPU, in bytes. Equality needs exactly this range. Inequality
    needs each requested size to start outside the range.
    """
    requested = [size_range for size_range in map(_parse_size_range, constraint.values) if size_range is not None]
    if constraint.op in ("=", "in"):
        return sizes in requested
    return not any(other.start in sizes for other in requested)


def _parse_size_range(value: str) -> range | None:
    """Parse a size or a range of sizes into a range of bytes. Returns None for any other text."""
    first, _, last = value.partition(RANGE_SEPARATOR)
    low = _parse_size(first)
    high = _parse_size(last or first)
    if low is None or high is None:
        return None
    return range(low, high + 1)


def _parse_size(text: str) -> int | None:
    """Return the bytes in a size with a unit, such as 16G, or None for other text, including a bare number."""
    if not text[:1].isdecimal() or not text[-1].isalpha():
        return None
    try:
        return parse_size_bytes(text)
    except ValueError:
        return None


def _version_numbers(version: str) -> list[int]:
    """Split a version into numbers, such as [2, 28] for "2.28". Returns an empty list for any other text."""
    return list(map(int, version.split("."))) if _VERSION.fullmatch(version) else []


def is_label_key(text: str) -> bool:
    """Whether the text is a valid label key: letters, digits, and `. _ / -` between them."""
    return _LABEL_KEY.fullmatch(text) is not None
