"""Placeholders in array commands: `{lr}`, `{video.stem}`, `{video.dir}`, and `{#}` for the task index.

Only declared names are placeholders, so braces in awk and JSON are left alone, as is the shell's `${lr}`. `{{lr}}` is
an escape for the literal `{lr}`. This module is pure: the leader uses it to expand array tasks, and clients use it to
validate commands.
"""

import re
from collections.abc import Callable, Iterable, Mapping

NAME_PATTERN = "[A-Za-z_][A-Za-z0-9_.]{0,63}"  # Dots are for nested settings, such as Hydra's optim.lr.
NAMES_MAX = 64
INDEX_KEY = "#"
PARTS = ("stem", "name", "dir")
_PART = rf"\.(?:{'|'.join(PARTS)})"
# Matches the placeholders of an array without named parameters.
ITEM_BRACES = re.compile(rf"\{{\{{(?:#|{_PART})?\}}\}}|\{{\}}|(?<!\$)\{{(?:#|{_PART})\}}")
_GLOB_SPECIAL_CHARS = re.compile(r"[*?[{,}]")


class Placeholders:
    """Finds and substitutes the placeholders for a set of parameter names, each matching NAME_PATTERN."""

    def __init__(self, names: Iterable[str]) -> None:
        self._names = tuple(names)
        key = "|".join([INDEX_KEY, *(f"{re.escape(name)}(?:{_PART})?" for name in self._names)])
        self._pattern = re.compile(rf"\{{(?P<literal>\{{(?:{key})\}})\}}|(?<!\$)\{{(?P<key>{key})\}}")

    def names_in(self, text: str) -> list[str]:
        """Return the parameter name of each placeholder in `text`, excluding `{#}`."""
        names = []
        for match in self._pattern.finditer(text):
            key = match["key"]
            if key and key != INDEX_KEY:
                name, _ = self._split_key(key)
                names.append(name)
        return names

    def count_in(self, text: str) -> int:
        """Return the number of substitutions that `fill` would make in `text`."""
        return len(self._pattern.findall(text))

    def fill(self, text: str, values: Mapping[str, str], index: int, convert: Callable[[str], str] = str) -> str:
        """Expand `text` for one array task. Values are passed through `convert` and are not expanded recursively."""

        def replacement(match: re.Match[str]) -> str:
            if match["literal"]:
                return match["literal"]
            if match["key"] == INDEX_KEY:
                return str(index)
            name, part = self._split_key(match["key"])
            return convert(_component_for_argument(match.start(), values[name], part))

        return self._pattern.sub(replacement, text) if "{" in text else text

    def _split_key(self, key: str) -> tuple[str, str]:
        """Split a key such as "video.stem" into a parameter name and a path component, which may be empty.

        A parameter that is itself named "model.name" is not split.
        """
        if key in self._names:
            return key, ""
        name, _, part = key.rpartition(".")
        return name, part


def shell_variable_name(name: str) -> str:
    """Return the name of the shell variable that holds a parameter's value."""
    return name.replace(".", "_")


def path_component(path: str, part: str) -> str:
    """Return the "dir", "name" or "stem" of a path, or the whole path if `part` is empty."""
    if not part:
        return path
    directory, _, name = path.rstrip("/").rpartition("/")
    if part == "dir":
        return directory.rstrip("/") or ("/" if path.startswith("/") else ".")  # like dirname(1)
    if part == "name":
        return name
    stem, _, _ = name.rpartition(".")
    return stem or name  # "Makefile" and ".bashrc" have no extension.


def _component_for_argument(position: int, path: str, part: str) -> str:
    """Return a path component to insert at `position` in a command-line argument.

    At the start of the argument, prepend "./" if the component would look like an option, e.g. the stem of "./-rf.png".
    """
    value = path_component(path, part)
    is_option = position == 0 and value.startswith("-") and not path.startswith("-")
    return f"./{value}" if is_option else value


def fill_item(text: str, index: int, item: str | None) -> str:
    """Expand `text` for an array task without named parameters: `{}` is its item and `{#}` is its index.

    `{.stem}` and the like select a path component of the item. If `item` is None, `{}` expands to the index, and
    `{.stem}` and `{{.stem}}` are left unchanged.
    """

    def replacement(match: re.Match[str]) -> str:
        """Expand one placeholder. Doubled braces, as in `{{#}}`, are an escape for literal braces."""
        key = match[0][1:-1]
        if not key:
            return str(index) if item is None else item
        if key == INDEX_KEY:
            return str(index)
        if key in ("{}", "{#}"):
            return key
        if item is None:
            return match[0]
        is_literal = key.startswith("{")
        return key if is_literal else _component_for_argument(match.start(), item, key.removeprefix("."))

    return ITEM_BRACES.sub(replacement, text) if "{" in text else text


def item_placeholders(text: str) -> list[str]:
    """Return the placeholders in `text` that `fill_item` replaces with the item or one of its path components."""
    unescaped = [braces for braces in ITEM_BRACES.findall(text) if not braces.startswith("{{")]
    return [placeholder for placeholder in unescaped if placeholder != "{#}"]


def escape_glob(value: str) -> str:
    """Escape a value so that it matches literally in a `fetch` pattern, even inside braces."""
    return _GLOB_SPECIAL_CHARS.sub(r"[\g<0>]", value)


def format_parameters(values: Mapping[str, str]) -> str:
    """Format an array task's parameters for listings, e.g. "lr=0.1 seed=2"."""
    return " ".join(f"{name}={value}" for name, value in values.items())
