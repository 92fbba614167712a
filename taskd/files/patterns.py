"""Matches `--fetch` patterns. Wildcards work as in bash with `globstar`, and a directory matches all its contents.

`*`, `?` and `[...]` match within one path component, and `**` matches any number of directories. None of them matches a
leading dot. A name also matches a pattern that equals it literally, such as `Film [1080p].mkv`. A name that starts with
`../` only matches a pattern with the same number of leading `../`.

Braces are expanded first, as in bash: `*.{zip,html}`, `{01..10}`. A backslash is an ordinary character, so use `[{]`,
`[,]` and `[}]` to match those characters literally. As in bash, the results of brace expansion are called words.
"""

import re
from collections.abc import Iterable, Sequence
from fnmatch import fnmatchcase
from functools import lru_cache
from itertools import product
from operator import add

from taskd.errors import InvalidRequest
from taskd.util.formats import braces
from taskd.util.formats.placeholders import escape_glob

ANY_DIRECTORIES = "**"
ITEMS_MAX = 4  # Occurrences of `{}` in one pattern. Each occurrence doubles the work.
_RANGE_WITH_PLACEHOLDER = re.compile(r"\{(?=[-\w.]*\{)(?:[-\w]|\{#?\})+(?:\.\.(?:[-\w]|\{#?\})+){1,2}\}")
_CHARACTER_CLASSES = {
    "[:alnum:]": "0-9A-Za-z",
    "[:alpha:]": "A-Za-z",
    "[:blank:]": " \t",
    "[:cntrl:]": "\x01-\x1f\x7f",
    "[:digit:]": "0-9",
    "[:graph:]": "0-~!-.",  # No range may include the slash, which would split the pattern.
    "[:lower:]": "a-z",
    "[:print:]": "0-~ -.",
    "[:punct:]": ":-@!-.[-`{-~",
    "[:space:]": "\t-\r ",
    "[:upper:]": "A-Z",
    "[:xdigit:]": "0-9A-Fa-f",
}
_BRACKETS = re.compile(r"\[((?:\[:[a-z]+:\]|[^\]])+)\]")


def matches(name: str, patterns: Sequence[str]) -> bool:
    """Whether a relative path matches one of the patterns, or is below a directory that does."""
    return any(_match_path(name, pattern)[0] for pattern in patterns)


def may_contain_match(directory: str, patterns: Sequence[str]) -> bool:
    """Whether something under this directory could match, even though the directory itself does not."""
    return any(_match_path(directory, pattern)[1] for pattern in patterns)


def is_literal(pattern: str) -> bool:
    """Whether a pattern has neither wildcards nor braces."""
    return set(pattern).isdisjoint("*?[{")


def expand_braces(patterns: Iterable[str]) -> list[str]:
    """Expand the braces in these patterns as bash does. Raises InvalidRequest if there are too many results."""
    words: list[str] = []
    budget = braces.ExpansionBudget()
    for pattern in patterns:
        expansions = _expansions(pattern, budget)
        words += expansions
        is_over_budget = not expansions
        adds_too_many = len(expansions) > 1 and len(words) > braces.WORDS_MAX
        if is_over_budget or adds_too_many:
            text = f"with {pattern!r}, braces expand to more than {braces.WORDS_MAX:,} patterns, or too much text"
            raise InvalidRequest(f"{text}: use a wildcard such as *", field="fetch")
    return words


def expand_hidden_parents(patterns: Iterable[str]) -> list[str]:
    """Expand the braces of patterns in which they hide a leading `..` or an empty alternative.

    Examples are `{../a,b}` and `{a,}`; all other patterns are returned unchanged. `split_parents` and `rebase_on_root`
    need to see how far up a pattern reaches, but do not look inside braces.
    """
    result: list[str] = []
    for pattern in patterns:
        if "{" not in pattern:
            result.append(pattern)
            continue
        words = _expansions(pattern)
        has_empty_word = len(_expansions(f"./{pattern}")) > len(words)
        hides_parents = any(_count_parents(word) != _count_parents(pattern) for word in words)
        if has_empty_word or hides_parents:
            result += [word.replace("{", "[{]") for word in words]
        else:
            result.append(pattern)
    return result


def _count_parents(pattern: str) -> int:
    parents, _ = split_parents(pattern)
    return parents


def generalize_placeholders(pattern: str) -> list[str]:
    """Replace sweep placeholders with wildcards, to match whatever `pattern` matches in any array task.

    `{#}` becomes `*`. The item for `{}` can contain slashes, so it becomes `*` or `*/**/*`, in all combinations.
    """
    parts = _RANGE_WITH_PLACEHOLDER.sub("*", pattern).replace("{#}", "*").split("{}", ITEMS_MAX)
    parts[-1] = parts[-1].replace("{}", "*")
    return [
        "".join(map(add, parts, (*items, ""), strict=True)) for items in product(("*", "*/**/*"), repeat=len(parts) - 1)
    ]


def split_parents(path: str) -> tuple[int, str]:
    """Split a pattern or name into the number of leading `..` components and the remainder."""
    components = [part for part in path.split("/") if part not in ("", ".")]
    parents = next((index for index, part in enumerate(components) if part != ".."), len(components))
    return parents, "/".join(components[parents:])


def rebase_on_root(start: str, pattern: str) -> str:
    """Convert a pattern relative to `start` into one relative to the root: `../*.txt` in `a/b` becomes `a/*.txt`.

    A pattern that points above the root keeps its excess `..` components, so nothing under the root matches it.
    """
    parents, rest = split_parents(pattern)
    components = [escape_glob(component) for component in start.split("/") if component]
    if parents <= len(components):
        directories = components[: len(components) - parents]
    else:
        levels_above_root = parents - len(components)
        directories = [".."] * levels_above_root
    return "/".join([*directories, rest])


def expand_character_classes(pattern: str) -> str:
    """Replace POSIX character classes with ASCII ranges, e.g. `[[:digit:]]` with `[0-9]`."""

    def replace_classes(brackets: re.Match[str]) -> str:
        content = brackets[1]
        for name, ranges in _CHARACTER_CLASSES.items():
            content = content.replace(name, ranges)
        return f"[{content}]"

    return _BRACKETS.sub(replace_classes, pattern)


def _expansions(pattern: str, budget: braces.ExpansionBudget | None = None) -> list[str]:
    """Expand the braces in one pattern, or return an empty list if that produces too many words.

    Empty words are dropped. If none remain, the pattern is returned unexpanded.
    """
    try:
        return [word for word in braces.expand(pattern, budget) if word] or [pattern]
    except ValueError:
        return []


class _PatternNode:
    """A node in a trie of a pattern's expanded path components, which avoids matching each expansion separately."""

    def __init__(self, component: str = "") -> None:
        self.is_end = False
        self.children: dict[str, _PatternNode] = {}  # by pattern component
        self._with_wildcards: list[_PatternNode] = []  # the children whose component has a wildcard
        self._glob = expand_character_classes(component).replace("[^", "[!")

    def child(self, component: str) -> _PatternNode:
        """Return the child for a pattern component, creating it if necessary."""
        if component not in self.children:
            self.children[component] = _PatternNode(component)
            if any(wildcard in component for wildcard in "*?["):
                self._with_wildcards.append(self.children[component])
        return self.children[component]

    def advance(self, part: str) -> list[_PatternNode]:
        """Return the nodes reached by matching the next path component. A `**` node can loop back to itself."""
        nodes = [node for node in self._with_wildcards if node._matches_component(part)]
        if part in self.children:
            nodes.append(self.children[part])
        if self._glob == ANY_DIRECTORIES and self._matches_component(part):
            nodes.append(self)
        return nodes

    def _matches_component(self, part: str) -> bool:
        """Whether a component of a path matches this node's glob. As in bash, wildcards skip a leading dot."""
        return fnmatchcase(part, self._glob) and (not part.startswith(".") or self._glob.startswith("."))


@lru_cache(maxsize=2 * braces.WORDS_MAX)
def _compile_tries(pattern: str) -> dict[int, _PatternNode]:
    """Compile a pattern and its expansions into tries, one for each number of leading `..` components."""
    trees: dict[int, _PatternNode] = {}
    for word in {pattern, *_expansions(pattern)}:
        components = [component for component in word.split("/") if component not in ("", ".")]
        if components[-1:] == [ANY_DIRECTORIES]:
            components.append("*")
        node = trees.setdefault(split_parents(word)[0], _PatternNode())
        for component in components:
            node = node.child(component)
        node.is_end = True
    return trees


def _match_path(name: str, pattern: str) -> tuple[bool, bool]:
    """Return whether the pattern matches the path or one of its parents, and whether a longer path could match."""
    tree = _compile_tries(pattern).get(split_parents(name)[0] if name.startswith("..") else 0)
    nodes = _with_empty_matches([tree] if tree else [])  # The trie nodes reachable by the path so far.
    for part in name.split("/"):
        if not nodes or any(node.is_end for node in nodes):
            break
        nodes = _with_empty_matches([next_node for node in nodes for next_node in node.advance(part)])
    return any(node.is_end for node in nodes), bool(nodes)


def _with_empty_matches(nodes: list[_PatternNode]) -> set[_PatternNode]:
    """Add the `**` children of `nodes`, transitively, because `**` also matches zero directories."""
    reachable = set(nodes)
    while nodes:
        next_node = nodes.pop().children.get(ANY_DIRECTORIES)
        if next_node is not None and next_node not in reachable:
            reachable.add(next_node)
            nodes.append(next_node)
    return reachable
