"""`make bench NAME=idle`: the leader's CPU cost of idle workers. 200 of them may use at most 3 % of a core.

The workers are simulated by bench/workers.py. They send what real idle workers send: heartbeats, inventories and
machine usage.
"""

import argparse
import sys
import tempfile
import time
from pathlib import Path

from bench.run import cpu_s
from bench.scale import simulated_fleet

SHARE_MAX = 0.03  # of a core
SETTLE_S = 2.0


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.idle", description=__doc__)
    parser.add_argument("--count", type=int, default=200, help="how many workers (default 200)")
    parser.add_argument("--seconds", type=float, default=60.0, help="how long to measure (default 60)")
    options = parser.parse_args()
    with (
        tempfile.TemporaryDirectory(prefix="taskd-bench-") as directory,
        simulated_fleet(Path(directory), options.count, 4, 0.0) as cluster,
    ):
        time.sleep(SETTLE_S)
        cpu_before_s = cpu_s(cluster.head)
        started_at = time.perf_counter()
        time.sleep(options.seconds)
        share = (cpu_s(cluster.head) - cpu_before_s) / (time.perf_counter() - started_at)
        reporting = sum(node["usage"] is not None for node in cluster.head.ok("GET", "/v1/nodes")["nodes"])
    print(f"{reporting} idle workers cost the leader {share:.2%} of a core; the limit is {SHARE_MAX:.0%}")
    sys.exit(0 if share <= SHARE_MAX and reporting == options.count else 1)


if __name__ == "__main__":
    main()
