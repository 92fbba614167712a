"""Measures how quickly each mutant is detected, for the table in docs/protocol.md and the regression test.

Common mutants are detected by at least one in fifty random simulations. Rare ones have a dedicated scenario in
scripted_cases.py.
"""

import multiprocessing
import re
import time
from collections import Counter
from pathlib import Path

from msgspec import Struct

from tests.sim.mutants import MUTANTS, mutated
from tests.sim.run import Result, run
from tests.sim.scripted_cases import SCRIPTED_CASES, run_script

TABLE = Path(__file__).parents[2] / "docs" / "protocol.md"
FIRST_SEED = 50_000  # Far from the seeds that are usually run.
COMMON_SEEDS = 300  # A mutant that this many seeds miss is rare and needs a scripted case.
CAUGHT_ENOUGH = 8  # Enough detections to estimate the rate.


class MutantScore(Struct):
    """The detection statistics of one mutant."""

    name: str
    seeds: int
    caught: int
    first: int  # The number of seeds until the first detection; 0 means never.
    invariants: list[str]
    is_scripted: bool = False

    @property
    def row(self) -> str:
        """The mutant's row in the Markdown table."""
        description = " ".join((MUTANTS[self.name].__doc__ or "").split())
        first = "scripted" if self.is_scripted else str(self.first or "never")
        return f"| `{self.name}` | {description} | {first} | {', '.join(self.invariants)} |"


def score_mutant(work: tuple[str, int]) -> MutantScore:
    """Run seeds with a mutant until it has been detected CAUGHT_ENOUGH times or the seeds run out."""
    name, seeds_max = work
    if name in SCRIPTED_CASES:
        with mutated(name):
            result = run_script(name)
        is_caught = bool(result.invariant)
        return MutantScore(name, 1, int(is_caught), int(is_caught), [result.invariant] * is_caught, is_scripted=True)
    caught: Counter[str] = Counter()
    first = count = 0
    with mutated(name):
        while count < seeds_max and caught.total() < CAUGHT_ENOUGH:
            result = run(FIRST_SEED + count)
            count += 1
            if result.invariant:
                caught[result.invariant] += 1
                first = first or count
    return MutantScore(name, count, caught.total(), first, [invariant for invariant, _ in caught.most_common()])


def find_detecting_run(name: str, seeds_max: int = COMMON_SEEDS) -> Result | None:
    """Return a random run that detects the mutant, or None.

    The seed listed in the table is tried first, so a stale table only costs time.
    """
    known = re.findall(rf"(?m)^\| `{name}` \| .* \| (\d+) \| [^|]* \|$", TABLE.read_text())
    with mutated(name):
        for count in (*map(int, known), *range(1, seeds_max + 1)):
            result = run(FIRST_SEED + count - 1)
            if result.invariant:
                return result
    return None


def print_table(seeds_max: int, jobs: int) -> int:
    """Print all mutants as a Markdown table. Return the exit status: 1 if any was missed."""
    started_at = time.monotonic()
    print("| mutant | bug | seeds to detect | invariants |")
    print("|---|---|---|---|")
    missed = []
    with multiprocessing.get_context("fork").Pool(max(1, jobs)) as pool:
        for score in pool.imap(score_mutant, [(name, seeds_max) for name in MUTANTS], chunksize=1):
            print(score.row, flush=True)
            if not score.caught:
                missed.append(score.name)
    print(
        f"{len(MUTANTS)} mutants, {len(missed)} not caught: {', '.join(missed)}; {time.monotonic() - started_at:.0f} s"
    )
    return 1 if missed else 0
