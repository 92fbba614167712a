"""The placeholders of an array with named parameters: `{lr}`, `{video.stem}`, `{video.dir}`, and `{#}` for the number.

Only declared names are placeholders, so the braces of awk and JSON stay. `${lr}` belongs to a shell and stays too.
`{{lr}}` stands for the text `{lr}`. This module is pure: the leader fills entries with it, and clients check commands.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping

NAME_PATTERN = "[A-Za-z_][A-Za-z0-9_.]{0,63}"  # Dots are for nested settings, such as Hydra's optim.lr.
NAMES_MAX = 64
NUMBER = "#"
PARTS = ("stem", "name", "dir")
_PART = rf"\.(?:{'|'.join(PARTS)})"
# The placeholders of an array without names.
ITEM_BRACES = re.compile(rf"\{{\{{(?:#|{_PART})?\}}\}}|\{{\}}|(?<!\$)\{{(?:#|{_PART})\}}")
_SPECIAL_IN_PATTERN = re.compile(r"[*?[{,}]")


class Placeholders:
    """Finds and fills the placeholders for these names, each of which matches NAME_PATTERN."""

    def __init__(self, names: Iterable[str]) -> None:
        self._names = tuple(names)
        key = "|".join([NUMBER, *(f"{re.escape(name)}(?:{_PART})?" for name in self._names)])
        self._pattern = re.compile(rf"\{{(?P<literal>\{{(?:{key})\}})\}}|(?<!\$)\{{(?P<key>{key})\}}")

    def names_in(self, text: str) -> list[str]:
        """The name in each placeholder of a text, without NUMBER."""
        names = []
        for found in self._pattern.finditer(text):
            key = found["key"]
            if key and key != NUMBER:
                name, _ = self._name_and_part(key)
                names.append(name)
        return names

    def count_in(self, text: str) -> int:
        """How many places of a text `fill` replaces."""
        return len(self._pattern.findall(text))

    def fill(self, text: str, values: Mapping[str, str], number: int, convert: Callable[[str], str] = str) -> str:
        """The text for one entry. Each value passes through `convert`, and is not searched for placeholders."""

        def replacement(found: re.Match[str]) -> str:
            if found["literal"]:
                return found["literal"]
            if found["key"] == NUMBER:
                return str(number)
            name, part = self._name_and_part(found["key"])
            return convert(_part_at(found.start(), values[name], part))

        return self._pattern.sub(replacement, text) if "{" in text else text

    def _name_and_part(self, key: str) -> tuple[str, str]:
        """Split a key such as "video.stem" into the parameter's name and the part of the path, which may be empty.

        A parameter that is itself called "model.name" is not split.
        """
        if key in self._names:
            return key, ""
        name, _, part = key.rpartition(".")
        return name, part


def variable_of(name: str) -> str:
    """The variable in which a shell gets the value of a name."""
    return name.replace(".", "_")


def part_of(path: str, part: str) -> str:
    """The whole path, its directory, its last name, or that name without its last extension."""
    if not part:
        return path
    directory, _, name = path.rstrip("/").rpartition("/")
    if part == "dir":
        return directory.rstrip("/") or ("/" if path.startswith("/") else ".")  # as dirname(1) does
    if part == "name":
        return name
    stem, _, _ = name.rpartition(".")
    return stem or name  # "Makefile" and ".bashrc" have no extension.


def _part_at(position: int, path: str, part: str) -> str:
    """A part of a path, to be inserted at `position` in an argument.

    At the start of the argument, "./" is added if the part would look like an option, as the stem of "./-rf.png" does.
    """
    value = part_of(path, part)
    is_option = position == 0 and value.startswith("-") and not path.startswith("-")
    return f"./{value}" if is_option else value


def fill_item(text: str, number: int, item: str | None) -> str:
    """The text for one entry of an array without names: `{}` is its item, `{.stem}` a part of it, `{#}` its number.

    If `item` is None, `{}` is the number too. A number has no parts, so `{.stem}` and `{{.stem}}` stay as they are.
    """

    def replacement(found: re.Match[str]) -> str:
        """The text for one placeholder. Doubled braces, as in `{{#}}`, stand for literal single braces."""
        key = found[0][1:-1]
        if not key:
            return str(number) if item is None else item
        if key == NUMBER:
            return str(number)
        if key in ("{}", "{#}"):
            return key
        if item is None:
            return found[0]
        is_literal = key.startswith("{")
        return key if is_literal else _part_at(found.start(), item, key.removeprefix("."))

    return ITEM_BRACES.sub(replacement, text) if "{" in text else text


def item_placeholders(text: str) -> list[str]:
    """Each placeholder in a text that `fill_item` replaces with the item, or with a part of it."""
    unescaped = [braces for braces in ITEM_BRACES.findall(text) if not braces.startswith("{{")]
    return [placeholder for placeholder in unescaped if placeholder != "{#}"]


def as_pattern(value: str) -> str:
    """A pattern of `fetch` that matches only this value, also inside braces."""
    return _SPECIAL_IN_PATTERN.sub(r"[\g<0>]", value)


def parameters_text(values: Mapping[str, str]) -> str:
    """How lists name an entry: "lr=0.1 seed=2"."""
    return " ".join(f"{name}={value}" for name, value in values.items())
