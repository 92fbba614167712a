"""Measures which invariants detect each mutant, for the table in docs/protocol.md.

Common mutants are detected by at least one in fifty random simulations. Rare ones have a dedicated scenario in
scripted_cases.py.
"""

import multiprocessing
import time
from collections import Counter

from msgspec import Struct

from tests.sim.mutant_seeds import FIRST_SEED
from tests.sim.mutants import MUTANTS, mutated
from tests.sim.run import run
from tests.sim.scripted_cases import SCRIPTED_CASES, run_script

CAUGHT_ENOUGH = 8  # Enough detections to see which invariants usually fail.


class MutantScore(Struct):
    """The detection statistics of one mutant."""

    name: str
    invariants: list[str]  # Most frequent first. Empty if the mutant was not detected.
    is_scripted: bool = False

    @property
    def row(self) -> str:
        """The mutant's row in the Markdown table."""
        description = " ".join((MUTANTS[self.name].__doc__ or "").split())
        scenario = "scripted" if self.is_scripted else "random"
        return f"| `{self.name}` | {description} | {scenario} | {', '.join(self.invariants)} |"


def score_mutant(work: tuple[str, int]) -> MutantScore:
    """Run seeds with a mutant until it has been detected CAUGHT_ENOUGH times or the seeds run out."""
    name, seeds_max = work
    if name in SCRIPTED_CASES:
        with mutated(name):
            result = run_script(name)
        return MutantScore(name, [result.invariant] if result.invariant else [], is_scripted=True)
    caught: Counter[str] = Counter()
    count = 0
    with mutated(name):
        while count < seeds_max and caught.total() < CAUGHT_ENOUGH:
            result = run(FIRST_SEED + count)
            count += 1
            if result.invariant:
                caught[result.invariant] += 1
    return MutantScore(name, [invariant for invariant, _ in caught.most_common()])


def print_table(seeds_max: int, jobs: int) -> int:
    """Print all mutants as a Markdown table. Return the exit status: 1 if any was missed."""
    started_at = time.monotonic()
    print("| mutant | bug | scenario | invariants |")
    print("|---|---|---|---|")
    missed = []
    with multiprocessing.get_context("fork").Pool(max(1, jobs)) as pool:
        for score in pool.imap(score_mutant, [(name, seeds_max) for name in MUTANTS], chunksize=1):
            print(score.row, flush=True)
            if not score.invariants:
                missed.append(score.name)
    print(
        f"{len(MUTANTS)} mutants, {len(missed)} not caught: {', '.join(missed)}; {time.monotonic() - started_at:.0f} s"
    )
    return 1 if missed else 0
