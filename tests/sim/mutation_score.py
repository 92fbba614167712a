"""How soon each mutant is caught: the table in docs/protocol.md, and the test that each still is.

Common ones are caught in drawn worlds, in one of fifty or more. The rare ones have worlds of their own, which lead to
what they need: scripted_cases.py.
"""

from __future__ import annotations

import multiprocessing
import re
import time
from collections import Counter
from pathlib import Path

from msgspec import Struct

from tests.sim.mutants import MUTANTS, mutated
from tests.sim.run import Result, run
from tests.sim.scripted_cases import SCRIPTED_CASES, play_script

TABLE = Path(__file__).parents[2] / "docs" / "protocol.md"
FIRST_SEED = 50_000  # Far from the seeds that everybody plays.
COMMON_SEEDS = 300  # In so many a common one is caught; one that is not is rare, and needs a script.
CAUGHT_ENOUGH = 8  # So often that the rate is known well enough.


class Bite(Struct):
    """What became of one mutant."""

    name: str
    seeds: int
    caught: int
    first: int  # after how many seeds, 0: never
    invariants: list[str]
    is_scripted: bool = False

    @property
    def row(self) -> str:
        """A line of the table."""
        words = " ".join((MUTANTS[self.name].__doc__ or "").split())
        first = "scripted" if self.is_scripted else str(self.first or "never")
        return f"| `{self.name}` | {words} | {first} | {', '.join(self.invariants)} |"


def bite(work: tuple[str, int]) -> Bite:
    """Play seeds with a bug in the core until it was caught so often."""
    name, seeds_max = work
    if name in SCRIPTED_CASES:
        with mutated(name):
            result = play_script(name)
        is_caught = bool(result.invariant)
        return Bite(name, 1, int(is_caught), int(is_caught), [result.invariant] * is_caught, is_scripted=True)
    caught: Counter[str] = Counter()
    first = count = 0
    with mutated(name):
        while count < seeds_max and caught.total() < CAUGHT_ENOUGH:
            result = run(FIRST_SEED + count)
            count += 1
            if result.invariant:
                caught[result.invariant] += 1
                first = first or count
    return Bite(name, count, caught.total(), first, [invariant for invariant, _ in caught.most_common()])


def catch(name: str, seeds_max: int = COMMON_SEEDS) -> Result | None:
    """A drawn world that notices a mutant. None: none does. The one that the table names is tried first, so a
    table that is out of date only costs time."""
    known = re.findall(rf"(?m)^\| `{name}` \| .* \| (\d+) \| [^|]* \|$", TABLE.read_text())
    with mutated(name):
        for count in (*map(int, known), *range(1, seeds_max + 1)):
            result = run(FIRST_SEED + count - 1)
            if result.invariant:
                return result
    return None


def print_table(seeds_max: int, jobs: int) -> int:
    """All mutants, as a table in Markdown. Returns the exit status: 1 where one was not caught."""
    begun = time.monotonic()
    print("| mutant | bug | seeds to detect | invariants |")
    print("|---|---|---|---|")
    missed = []
    with multiprocessing.get_context("fork").Pool(max(1, jobs)) as pool:
        for found in pool.imap(bite, [(name, seeds_max) for name in MUTANTS], chunksize=1):
            print(found.row, flush=True)
            if not found.caught:
                missed.append(found.name)
    print(f"{len(MUTANTS)} mutants, {len(missed)} not caught: {', '.join(missed)}; {time.monotonic() - begun:.0f} s")
    return 1 if missed else 0
