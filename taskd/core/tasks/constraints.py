"""Constraints on labels: `key=value`, `key!=value`, `key in a,b`, `key not in a,b`, `key` (has that label), `!key`
(has not), `key|other` (has one of these labels), and `key>=2.28` (for versions and whole numbers)."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Literal

from msgspec import Struct

Operator = Literal["=", "!=", ">=", "in", "not in", "has", "lacks"]

VALUES_MAX = 64  # The most values in one `key in a,b` constraint.
FILES_LABEL = "files"  # The label of workers that can reach the files at the leader.
EXEC_LABEL = "exec"  # A worker with the value EXEC_OFF allows no streams into its tasks.
EXEC_OFF = "off"
SOFTWARE_LABEL = "software."  # The prefix of the label for each software that a worker has.
PYTHON_LABEL = "python."  # The prefix of the label for each Python version that a worker has.
MIXED = "(mixed)"  # The value of a label that differs between the GPUs of a worker. It does not fulfil `!=`.

_KEY = r"[A-Za-z0-9_](?:[A-Za-z0-9._/-]*[A-Za-z0-9_])?"
_CONSTRAINT = re.compile(
    rf"(?P<lacks>!\s*)?(?P<key>{_KEY})\s*(?:(?P<sign>!=|==?)(?P<value>.*)|\s(?P<word>(?:not )?in)(?:\s(?P<list>.*))?)?"
)
_LABEL_KEY = re.compile(_KEY)
_ANY_KEY = re.compile(rf"{_KEY}(?:\|{_KEY})+")
_VERSION = re.compile(r"[0-9]{1,18}(?:\.[0-9]{1,18})*")
_AT_LEAST = re.compile(rf"({_KEY})\s*>=\s*({_VERSION.pattern})")
_FORMS = "write key=value, key!=value, key>=1.2, key in a,b, key not in a,b, key, or !key"


class Constraint(Struct, frozen=True):
    """What one label of a worker must be. `values` holds one value for a sign, none for `has` and `lacks`."""

    key: str
    op: Operator
    values: tuple[str, ...] = ()

    @property
    def keys(self) -> list[str]:
        """The labels that the constraint is about. Only `has` can name several."""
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
    """Read a constraint. Raises ValueError with a text that says what is wrong and what is allowed."""
    stripped = text.strip()
    if not stripped.isprintable():
        raise ValueError(f"the constraint {text!r} holds characters that cannot be printed")
    if _ANY_KEY.fullmatch(stripped):
        return Constraint(stripped, "has")
    if at_least := _AT_LEAST.fullmatch(stripped):
        return Constraint(at_least[1], ">=", (at_least[2],))
    found = _CONSTRAINT.fullmatch(stripped)
    if found is None or (found["lacks"] and (found["sign"] or found["word"])):
        raise ValueError(f"{text!r} is not a constraint: {_FORMS}")
    key = found["key"]
    if found["sign"]:
        value = found["value"].strip()
        if not value:
            raise ValueError(f"the constraint {text!r} has no value: {_FORMS}")
        return Constraint(key, "!=" if found["sign"] == "!=" else "=", (value,))
    if found["word"]:
        return Constraint(key, "in" if found["word"] == "in" else "not in", _values(text, found["list"] or ""))
    return Constraint(key, "lacks" if found["lacks"] else "has")


def _values(text: str, listed: str) -> tuple[str, ...]:
    values = tuple(sorted({value.strip() for value in listed.split(",")}))
    if "" in values:
        raise ValueError(f"the constraint {text!r} has an empty value: {_FORMS}")
    if len(values) > VALUES_MAX:
        raise ValueError(f"the constraint {text!r} lists {len(values)} values; {VALUES_MAX} are allowed")
    return values


def matches(constraint: Constraint, labels: Mapping[str, str]) -> bool:
    """Whether a worker with these labels meets the constraint. A worker without the label fulfils only `!=`,
    `not in` and `!key`."""
    value = labels.get(constraint.key)
    match constraint.op:
        case "has":
            return any(key in labels for key in constraint.keys)
        case "lacks":
            return value is None
        case ">=":
            return _numbers(value or "") >= _numbers(constraint.values[0])
        case "!=" | "not in":
            return value not in (*constraint.values, MIXED)
        case _:
            return value in constraint.values


def _numbers(version: str) -> list[int]:
    return list(map(int, version.split("."))) if _VERSION.fullmatch(version) else []


def is_label_key(text: str) -> bool:
    """Whether the text is a valid label key: letters, digits, and `. _ / -` between them."""
    return _LABEL_KEY.fullmatch(text) is not None
