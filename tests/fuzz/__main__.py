"""The fuzzer's command line: `python -m tests.fuzz --count 1000000 --seed 1`. It prints the seed first, and each seed
is deterministic.
"""

import argparse
import faulthandler
import multiprocessing
import sys
import time
from collections.abc import Iterable
from random import Random

from tests.fuzz.mutate import Mutator
from tests.fuzz.targets import FuzzCounters, fuzz_cluster, fuzz_session

SESSION_FRAMES, CLUSTER_FRAMES = 60, 300
HANG_S = 60.0  # A run takes milliseconds, so one that takes this long has hung.


def run_seed(seed: int) -> FuzzCounters:
    """Run one seed, which also determines whether sessions or a whole cluster are fuzzed."""
    counters = FuzzCounters()
    random = Random(seed)
    faulthandler.dump_traceback_later(HANG_S, exit=True)
    try:
        if seed % 25:
            for _ in range(10):
                fuzz_session(Mutator(random), counters, SESSION_FRAMES)
        else:
            fuzz_cluster(random, counters, CLUSTER_FRAMES, with_scheduler=seed % 50 == 0)
    except BaseException:
        print(f"seed {seed} fails: python -m tests.fuzz --seed {seed} --count 1", file=sys.stderr, flush=True)
        raise
    finally:
        faulthandler.cancel_dump_traceback_later()
    return counters


def run(seed: int, count: int, jobs: int = 1) -> FuzzCounters:
    """Run consecutive seeds starting at `seed` until `count` frames have been fed."""
    if jobs == 1:
        return _sum_counters(map(run_seed, range(seed, seed + count)), count)
    with multiprocessing.get_context("fork").Pool(jobs) as pool:  # A fork server cannot import a package's __main__.
        return _sum_counters(pool.imap_unordered(run_seed, range(seed, seed + count), chunksize=4), count)


def _sum_counters(all_counters: Iterable[FuzzCounters], count: int) -> FuzzCounters:
    total = FuzzCounters()
    for counters in all_counters:
        total.frames += counters.frames
        total.rejected += counters.rejected
        for name, accepted in counters.accepted.items():
            total.accepted[name] = total.accepted.get(name, 0) + accepted
        if total.frames >= count:
            break
    return total


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--count", type=int, default=50_000, help="frames")
    parser.add_argument("--jobs", type=int, default=1)
    arguments = parser.parse_args()
    print(f"seed {arguments.seed}", flush=True)
    started_at = time.perf_counter()
    counters = run(arguments.seed, arguments.count, arguments.jobs)
    seconds = time.perf_counter() - started_at
    print(
        f"{counters.frames} frames in {seconds:.0f} s, {counters.frames / seconds:.0f} per second; 0 crashes, 0 hangs"
    )
    accepted = ", ".join(f"{name} {n}" for name, n in sorted(counters.accepted.items()))
    print(f"{counters.rejected} rejected; accepted: {accepted}")


if __name__ == "__main__":
    main()
