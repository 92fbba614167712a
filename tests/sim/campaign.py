"""Runs many seeds in parallel and summarizes the results."""

import multiprocessing
from collections import Counter
from collections.abc import Iterable

from tests.sim.run import Result, fault_table, run

FAULT_SHARE_MIN = 0.01  # Each fault kind must occur in at least this fraction of the runs.
FAULT_CHECK_RUNS_MIN = 1000
FAILURES_SHOWN_MAX = 20


def run_seeds(seeds: Iterable[int], jobs: int = 1, *, mutant: str = "", is_traced: bool = False) -> list[Result]:
    """Run the seeds and return their results in order."""
    work = [(seed, mutant, is_traced) for seed in seeds]
    if jobs <= 1 or len(work) < 2:
        return [_run_one(item) for item in work]
    with multiprocessing.get_context("fork").Pool(jobs) as pool:
        return pool.map(_run_one, work, chunksize=max(1, min(20, len(work) // (4 * jobs))))


def _run_one(item: tuple[int, str, bool]) -> Result:
    seed, mutant, is_traced = item
    if not mutant:
        return run(seed, is_traced=is_traced)
    from tests.sim.mutants import mutated

    with mutated(mutant):
        return run(seed, is_traced=is_traced)


def print_report(results: list[Result], wall_s: float, lines: int) -> int:
    """Print a summary of the campaign and return the exit status."""
    failures = [result for result in results if result.invariant]
    for result in failures[:FAILURES_SHOWN_MAX]:
        print(f"seed {result.seed}: {result.text}")
        if lines:
            print("\n".join(result.trace.splitlines()[-lines:]))
    simulated_s = sum(result.simulated_s for result in results)
    cpu_s = sum(result.cpu_s for result in results) or 1e-9
    five_node_results = [result for result in results if result.nodes == 5]
    rare_kinds = print_faults(results) if len(results) > 1 else []
    ratio = sum(result.simulated_s for result in five_node_results) / (
        sum(result.cpu_s for result in five_node_results) or 1e-9
    )
    print(
        f"{len(results)} seeds, {len(failures)} failed {dict(Counter(result.invariant for result in failures)) or ''}; "
        f"{wall_s:.1f} s, {len(results) / cpu_s:.1f} seeds per CPU second, simulated time / CPU time "
        f"{simulated_s / cpu_s:.0f} (with 5 nodes {ratio:.0f}), {sum(result.tasks for result in results)} tasks"
    )
    return 1 if failures or rare_kinds else 0


def print_faults(results: list[Result]) -> list[str]:
    """Print how often each fault kind occurred, and return the kinds that were too rare."""
    rare_kinds = []
    for kind, runs, injections in fault_table(results):
        is_rare = runs < FAULT_SHARE_MIN * len(results) and len(results) >= FAULT_CHECK_RUNS_MIN
        if is_rare:
            rare_kinds.append(kind)
        mark = "  too rare" if is_rare else ""
        print(f"  {kind:20} in {100 * runs / len(results):5.1f} % of the runs, {injections} times{mark}")
    return rare_kinds
