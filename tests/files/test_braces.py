"""Braces and character classes in `fetch` patterns select the same files as in bash."""

import random
import string
import subprocess
from itertools import product
from pathlib import Path

import pytest

from taskd.errors import InvalidRequest
from taskd.files.patterns import (
    expand_braces,
    expand_hidden_parents,
    generalize_placeholders,
    matches,
    may_contain_match,
    rebase_on_root,
)
from taskd.util.formats.placeholders import escape_glob, fill_item
from tests.support.package_index import write_files

PIECES = ["a", "b", "*", "?", "d/", "{1..3}", "{03..1..2}", "{a..c}", "{a}", "[[:digit:]]", "[![:lower:]]", ".a"]
CLASSES = ["alnum", "alpha", "blank", "digit", "graph", "lower", "print", "punct", "space", "upper", "xdigit"]


def random_pattern(rng: random.Random, depth: int) -> str:
    def piece() -> str:
        if depth and rng.random() < 0.5:
            words = [random_pattern(rng, depth - 1), rng.choice(["", *PIECES])]
            return "{" + ",".join(rng.sample(words, 2)) + "}"
        return rng.choice(PIECES)

    return "".join(piece() for _ in range(rng.randint(1, 2)))


def assert_like_bash(directory: Path, names: list[str], patterns: list[str]) -> None:
    write_files(directory, dict.fromkeys(names, ""))
    script = "".join(f"printf '%s\\0' {pattern}; echo\n" for pattern in patterns)
    bash = ["env", "LC_ALL=C", "bash", "-O", "globstar"]
    lines = subprocess.check_output(bash, input=script, cwd=directory, text=True).splitlines()
    for pattern, line in zip(patterns, lines, strict=True):
        words = tuple(f"{word.rstrip('/')}/" for word in line.split("\0"))
        expected = [name for name in names if f"{name}/".startswith(words)]
        assert [name for name in names if matches(name, [pattern])] == expected, pattern
        rooted = [rebase_on_root("x{1,2}", plain) for plain in expand_hidden_parents([pattern])]
        assert [name for name in names if matches(f"x{{1,2}}/{name}", rooted)] == expected, pattern
        assert may_contain_match("d", [pattern]) or not any(name.startswith("d/") for name in expected)


def test_random_patterns_match_like_bash(tmp_path: Path) -> None:
    rng = random.Random(1)
    names = map("".join, product(["", "d/"], ["a", "c", "2", "01", "02", "{a}", ".a"], ["", "b", "3"]))
    patterns = [random_pattern(rng, 2) for _ in range(300)]
    # In bash, `d/**` also matches `d` itself, and therefore its hidden files.
    comparable = [pattern for pattern in patterns if "d/**" not in expand_braces([pattern])]
    assert_like_bash(tmp_path, list(names), [*comparable, "**/{a,c}b", "{**/2,a}"])


@pytest.mark.parametrize(
    "text", ["{a,b", "{{a,b}}", "{a,{b,c}", "a,{b,c}}", "{-01..2}", "{0..10..-5}", "{1..3..0}", "{e..a..2}", "{1..a}"]
)
def test_unusual_braces_expand_like_bash(text: str) -> None:
    assert expand_braces([text]) == subprocess.check_output(["bash", "-c", f"echo {text}"], text=True).split()


def test_character_classes_match_like_bash(tmp_path: Path) -> None:
    names = [f"x{character}" for character in f"09afgzAFGZ \t{string.punctuation}" if character != "/"]
    assert_like_bash(tmp_path, names, [f"x[{negation}[:{name}:]]" for name in CLASSES for negation in ("", "!", "^")])


@pytest.mark.parametrize("name", ["{a,b}", "{1..3}", "a,b", "a}", "{", "a\\", "$", "[,]", "[[:lower:]]", "{1..99999}"])
def test_glob_characters_in_file_names_and_sweep_values_match_literally(name: str) -> None:
    assert matches(name, [name])
    pattern = fill_item("{{},log}{.x,.y}", 1, escape_glob(name))
    candidates = [f"{name}.y", "log.x", "a.x", "b.x", "1.x", ",.x"]
    assert [candidate for candidate in candidates if matches(candidate, [pattern])] == candidates[:2]


@pytest.mark.parametrize("pattern", ["{}.{x,y}", "{{#},log}.x", "{1..{}}.x", "{1..3}.x"])
def test_fetch_pattern_with_placeholders_matches_result_file_of_array_task(pattern: str) -> None:
    assert matches("2.x", [fill_item(pattern, 2, "2")])
    assert matches("2.x", generalize_placeholders(pattern))
    assert not matches("2.z", generalize_placeholders(pattern))


@pytest.mark.parametrize("patterns", [["{1..99999999999}"], ["{a,b}" * 50], ["a{1..600}", "b{1..600}"]])
def test_brace_expansion_to_over_1000_patterns_is_rejected(patterns: list[str]) -> None:
    with pytest.raises(InvalidRequest, match="more than 1,000 patterns"):
        expand_braces(patterns)


@pytest.mark.parametrize("patterns", [["{," * 75 + "{,}" * 9 + "}" * 75] * 100, ["{1..1000}" + "/a" * 1000]])
def test_brace_expansion_exceeding_total_length_limit_is_rejected(patterns: list[str]) -> None:
    with pytest.raises(InvalidRequest, match="too much text"):
        expand_braces(patterns)
