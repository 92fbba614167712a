"""Rejects retired project-specific terms in code, identifiers, tests and docs.

Only unambiguous terms are listed. Words such as "copy", "entry" and "answer" also have a standard meaning, so they are
left to code review.
"""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.modules import ROOT

# A regular expression for each retired term, and the term to use instead.
RETIRED = {
    "a work(?! tree)": "task group",
    "all well": "healthy",
    "control groups?": "cgroup",
    "crowded out": "starved of disk space",
    "files? process(es)?": "file server",
    "for ever": "forever",
    "(gives?|gave|given|giving) back": "requeue or release",
    "(gives?|gave|given|giving) way": "be preempted",
    "hopeless": "unsatisfiable",
    "left files?": "leftover files",
    "mend(s|ed|ing)?": "fix",
    "notable": "retained",
    "obstacles?": "start failure",
    "(disk|enough|free|has|have|makes?|no) room|room for": "free space or capacity",
    "(sets?|setting) aside": "conflict directory",
    "thousandths?": "milli-units",
    "typing errors?": "typo",
    "unwell": "unhealthy or unsuccessful",
    "whole numbers?": "integer",
}
# Identifiers that cannot change because they are part of a stored format, or belong to systemd.
FROZEN_NAMES = {
    "is_unwell",
    "tasks_keyed_unwell",
    "tasks_notable",
    "tasks_unwell",
    "NoControlGroup",
    "ProtectControlGroups",
}

DIRECTORIES = ("bench", "clients", "config", "docs", "examples", "packaging", "taskd", "tests")
SUFFIXES = {".css", ".js", ".md", ".mjs", ".php", ".py", ".service", ".sh", ".sql", ".toml", ".yml"}
THIRD_PARTY_DIRECTORIES = {"lib", "node_modules", "vendor"}
EXEMPT_FILES = {Path(__file__)}

_RETIRED_TERM = re.compile(rf"\b(?:{'|'.join(RETIRED)})\b")
_FROZEN_NAME = re.compile(rf"\b(?:{'|'.join(FROZEN_NAMES)})\b")
_WORD_SEPARATOR = re.compile(r"[\s_#-]+|(?<=[a-z])(?=[A-Z])")


def retired_terms(text: str) -> set[str]:
    """Return the retired terms in `text`, including those that span lines or are part of an identifier."""
    words = _WORD_SEPARATOR.sub(" ", _FROZEN_NAME.sub("", text)).lower()
    return {match[0] for match in _RETIRED_TERM.finditer(words)}


def replacement_for(term: str) -> str:
    return next(replacement for pattern, replacement in RETIRED.items() if re.fullmatch(pattern, term))


def checked_files() -> Iterator[Path]:
    nested = (path for directory in DIRECTORIES for path in (ROOT / directory).rglob("*"))
    for path in (*ROOT.iterdir(), *nested):
        is_ours = THIRD_PARTY_DIRECTORIES.isdisjoint(path.relative_to(ROOT).parts)
        if path.suffix in SUFFIXES and is_ours and path not in EXEMPT_FILES and path.is_file():
            yield path


def test_retired_terms_are_not_used() -> None:
    violations = [
        f"{path.relative_to(ROOT)}: replace {term!r} with {replacement_for(term)}"
        for path in checked_files()
        for term in sorted(retired_terms(f"{path.stem} {path.read_text(encoding='utf-8')}"))
    ]
    assert not violations, "\n".join(violations)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("class DiskRoom: ...", {"disk room"}),
        ("def _may_give_way(): ...", {"give way"}),
        ("# waits for\n    # ever", {"for ever"}),
        ("NOTABLE_ROWS = 5000", {"notable"}),
        ("INDEXED BY tasks_notable", set()),
        ("headroom, recommended, a worker", set()),
    ],
)
def test_retired_terms_are_found_in_prose_and_identifiers(text: str, expected: set[str]) -> None:
    assert retired_terms(text) == expected


def test_glossary_has_at_most_25_terms() -> None:
    glossary = (ROOT / "docs/reference/glossary.md").read_text(encoding="utf-8")
    _header, _separator, *terms = re.findall(r"^\| (.+?) \|", glossary, re.MULTILINE)
    assert 0 < len(terms) <= 25
