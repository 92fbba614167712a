"""Finds a random simulation that detects a mutant, and records its seed so that later runs need no search.

A change to the core or the simulator can make a recorded seed stale. That costs a search, but never changes a verdict.
"""

import json
from pathlib import Path

from tests.sim.mutants import MUTANTS, mutated
from tests.sim.run import Result, run
from tests.sim.scripted_cases import SCRIPTED_CASES

RECORD = Path(__file__).with_suffix(".json")
FIRST_SEED = 50_000  # Far from the seeds that are usually run.
COMMON_SEEDS = 300  # A mutant that this many seeds miss is rare and needs a scripted case.
COMMON_MUTANTS = [name for name in MUTANTS if name not in SCRIPTED_CASES]


def recorded_seeds() -> dict[str, int]:
    return json.loads(RECORD.read_text())


def find_detecting_run(name: str, recorded_seed: int | None) -> Result | None:
    """Return the recorded run if it detects the mutant, or else the first run that fails with it, or None."""
    with mutated(name):
        if recorded_seed is not None and _is_detection(result := run(recorded_seed)):
            return result
        for seed in range(FIRST_SEED, FIRST_SEED + COMMON_SEEDS):
            result = run(seed)
            if result.invariant:
                return result
    return None


def record_seeds() -> int:
    """Replace the stale seeds, and add the missing ones. Return the exit status: 1 if a mutant was not detected."""
    previous = recorded_seeds()
    seeds = {}
    for name in COMMON_MUTANTS:
        result = find_detecting_run(name, previous.get(name))
        if result is None or not _is_detection(result):
            print(f"{name}: {result.text if result else 'not detected'}", flush=True)
            continue
        seeds[name] = result.seed
        if result.seed != previous.get(name):
            print(f"{name}: {result.seed}", flush=True)
    RECORD.write_text(json.dumps(seeds, indent=2, sort_keys=True) + "\n")
    print(f"recorded a seed for {len(seeds)} of {len(COMMON_MUTANTS)} mutants")
    return 0 if len(seeds) == len(COMMON_MUTANTS) else 1


def _is_detection(result: Result) -> bool:
    """Whether an invariant failed. An exception in the core only shows that the mutant no longer matches it."""
    return result.invariant not in ("", "core")
