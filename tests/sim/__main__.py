"""The simulator's command line: one seed, many seeds, a mutant, or the table of all mutants."""

import argparse
import sys
import time
from contextlib import nullcontext

from tests.sim.campaign import print_report, run_seeds


def main() -> int:
    """Return the exit status: 1 if an invariant was violated."""
    parser = argparse.ArgumentParser(prog="python -m tests.sim", description=__doc__)
    parser.add_argument("--seed", type=int, default=0, help="the first seed")
    parser.add_argument("--seeds", type=int, default=1, help="the number of consecutive seeds")
    parser.add_argument("--jobs", type=int, default=1, help="the number of processes")
    parser.add_argument(
        "--trace", action="store_true", help="print the event trace (with many seeds, only for failing ones)"
    )
    parser.add_argument("--lines", type=int, default=60, help="the number of trace lines to print for a failing seed")
    parser.add_argument("--mutant", default="", help="run with this deliberate bug; see mutants.py")
    parser.add_argument("--script", default="", help="run this scripted case; see scripted_cases.py")
    parser.add_argument("--mutation-score", action="store_true", help="print the table of all mutants")
    parser.add_argument("--record-seeds", action="store_true", help="update the seed that detects each mutant")
    parser.add_argument("--digest", action="store_true", help="print a hash of the whole trace")
    arguments = parser.parse_args()
    if arguments.mutation_score:
        from tests.sim.mutation_score import print_table

        return print_table(arguments.seeds if arguments.seeds > 1 else 5000, arguments.jobs)
    if arguments.record_seeds:
        from tests.sim.mutant_seeds import record_seeds

        return record_seeds()
    if arguments.script:
        return _run_script(arguments)
    print(f"{arguments.seeds} seeds, starting at {arguments.seed}", flush=True)
    seeds = range(arguments.seed, arguments.seed + arguments.seeds)
    started_at = time.monotonic()
    results = run_seeds(seeds, arguments.jobs, mutant=arguments.mutant, is_traced=arguments.trace or arguments.digest)
    if arguments.digest:
        for result in results:
            print(result.seed, result.digest)
        return 0
    return print_report(results, time.monotonic() - started_at, arguments.lines if arguments.trace else 0)


def _run_script(arguments: argparse.Namespace) -> int:
    from tests.sim.mutants import mutated
    from tests.sim.scripted_cases import run_script

    with mutated(arguments.mutant) if arguments.mutant else nullcontext():
        result = run_script(arguments.script, arguments.seed, is_traced=arguments.trace)
    print(f"{result.trace}\n{result.text or 'no invariant violated'}".lstrip())
    return 1 if result.invariant else 0


if __name__ == "__main__":
    sys.exit(main())
