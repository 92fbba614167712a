"""Formats cluster problems. Machines with the same problem share one line."""

from collections.abc import Iterable
from typing import NamedTuple

import click

from taskd.cli.output import duration_text, sanitize, wrap_for_terminal
from taskd.schema.problems import ProblemView
from taskd.util.formats.natural_order import natural_key

NODES_LISTED_MAX = 3
# Show a problem's age only above this. A smaller age is not interesting, and would change on every refresh.
AGE_S_MIN = 60.0


class ProblemText(NamedTuple):
    """A problem on one or more machines, sanitized for a terminal."""

    kind: str
    text: str
    advice: str


def problem_texts(problems: Iterable[ProblemView], now_utc: float) -> list[ProblemText]:
    """Format the problems in order, merging those that differ only in their machine."""
    groups: dict[tuple[str, ...], list[ProblemView]] = {}
    for problem in problems:
        groups.setdefault((problem.kind, problem.text, problem.detail, problem.advice), []).append(problem)
    return [_merge_problems(group, now_utc) for group in groups.values()]


def print_problems(problems: Iterable[ProblemView], now_utc: float) -> None:
    """Print each problem, with its advice below it."""
    for problem in problem_texts(problems, now_utc):
        click.echo(f"{click.style('!', fg='yellow')} {wrap_for_terminal(problem.text, '  ')}")
        click.echo("  " + click.style(wrap_for_terminal(problem.advice, "  "), dim=True))


def _merge_problems(group: list[ProblemView], now_utc: float) -> ProblemText:
    """Format a problem that several machines may share: their names, the problem, and how long it has lasted."""
    first = group[0]
    names = sorted({problem.node for problem in group if problem.node}, key=natural_key)
    text = ": ".join(filter(None, (_names_text(names), first.text, first.detail)))
    age_s = now_utc - min(problem.since for problem in group)
    if age_s >= AGE_S_MIN:
        text += f" (for {duration_text(age_s)})"
    return ProblemText(sanitize(first.kind), sanitize(text), sanitize(first.advice))


def _names_text(names: list[str]) -> str:
    if len(names) <= NODES_LISTED_MAX + 1:
        return ", ".join(names)
    return f"{', '.join(names[:NODES_LISTED_MAX])} and {len(names) - NODES_LISTED_MAX:,} more"
