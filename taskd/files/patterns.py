"""The patterns of `--fetch`. Their wildcards are those of bash with `globstar`, and a directory stands for all in it.

`*`, `?` and `[...]` match within one name, and `**` matches any number of directories. None of them matches a dot at
the beginning of a name. A name also matches a pattern that is exactly this name, such as `Film [1080p].mkv`.
A name that begins with `../` only matches a pattern that begins with as many.
"""

from __future__ import annotations

import glob
from collections.abc import Sequence
from fnmatch import fnmatchcase
from itertools import product
from operator import add

ANY_DIRECTORIES = "**"
ITEMS_MAX = 4  # Occurrences of `{}` in one pattern. Each occurrence doubles the work.


def matches(name: str, patterns: Sequence[str]) -> bool:
    """Whether a relative path matches one of the patterns, or is below a directory that does."""
    return any(_follow(name, pattern)[0] for pattern in patterns)


def may_contain_match(directory: str, patterns: Sequence[str]) -> bool:
    """Whether something below this directory can match, although the directory itself does not."""
    return any(_follow(directory, pattern)[1] for pattern in patterns)


def for_any_entry(pattern: str) -> list[str]:
    """Patterns that match at least what `pattern` matches in any entry of an array. An item can contain slashes."""
    parts = pattern.replace("{#}", "*").split("{}", ITEMS_MAX)
    parts[-1] = parts[-1].replace("{}", "*")
    return ["".join(map(add, parts, (*items, ""))) for items in product(("*", "*/**/*"), repeat=len(parts) - 1)]


def split_parents(path: str) -> tuple[int, str]:
    """How many `..` a pattern or a name begins with, and its rest."""
    steps = [step for step in path.split("/") if step not in ("", ".")]
    parents = next((place for place, step in enumerate(steps) if step != ".."), len(steps))
    return parents, "/".join(steps[parents:])


def from_root(start: str, pattern: str) -> str:
    """A pattern for the directory `start`, as one for the root that `start` is relative to.

    A pattern that leads above the root keeps its other `..`, so no name below the root matches it.
    """
    parents, rest = split_parents(pattern)
    steps = [glob.escape(step) for step in start.split("/") if step]
    if parents <= len(steps):
        directories = steps[: len(steps) - parents]
    else:
        levels_above_root = parents - len(steps)
        directories = [".."] * levels_above_root
    return "/".join([*directories, rest])


def _follow(name: str, pattern: str) -> tuple[bool, bool]:
    """Whether the pattern matches the path or one of its parents, and whether a longer path could match."""
    if name.startswith("../") and split_parents(name)[0] != split_parents(pattern)[0]:
        return False, False
    steps = [step for step in pattern.split("/") if step not in ("", ".")]
    if steps[-1:] == [ANY_DIRECTORIES]:
        steps.append("*")
    places = _with_empty_matches({0}, steps)  # The positions in `steps` that the path so far can have reached.
    for part in name.split("/"):
        if len(steps) in places:
            break
        staying = {place for place in places if steps[place] == ANY_DIRECTORIES and not part.startswith(".")}
        advancing = {place + 1 for place in places if _is_like(part, steps[place])}
        places = _with_empty_matches(staying | advancing, steps)
    return len(steps) in places, bool(places)


def _with_empty_matches(places: set[int], steps: list[str]) -> set[int]:
    """Add the position after each `**` in `places`, because `**` also matches no directory at all."""
    for place, step in enumerate(steps):
        if step == ANY_DIRECTORIES and place in places:
            places.add(place + 1)
    return places


def _is_like(part: str, step: str) -> bool:
    return part == step or (
        fnmatchcase(part, step.replace("[^", "[!")) and (not part.startswith(".") or step.startswith("."))
    )
