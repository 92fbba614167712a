"""`make test-all`: runs make targets in turn, goes on after a failure, and ends with a table.

    python3 tests/suites.py check test test-slow

The output of each target goes to build/suites, and is printed if the target fails. Then the exit code is 1.
"""

from __future__ import annotations

import re
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import NamedTuple

LOGS = Path("build/suites")
SUITE_TIMEOUT = "2h"  # A suite that hangs must not keep the others from running.
_PYTEST_COUNTS = re.compile(r"^(\d+ [a-z]+(?:, \d+ [a-z]+)*) in [\d.]+s", re.MULTILINE)


class SuiteResult(NamedTuple):
    """`summary` has pytest's counts, or else the last line of the output. It shows whether tests were skipped."""

    target: str
    has_failed: bool
    duration_s: float
    summary: str


def main() -> int:
    LOGS.mkdir(parents=True, exist_ok=True)
    results = [run_suite(target) for target in sys.argv[1:]]
    print(f"\n{'SUITE':<20}{'EXIT':<8}{'TIME':>8}  SUMMARY")
    for result in results:
        verdict = "FAILED" if result.has_failed else "ok"
        print(f"{result.target:<20}{verdict:<8}{result.duration_s:>6.0f} s  {result.summary}")
    print(f"The logs are in {LOGS}.")
    return 1 if any(result.has_failed for result in results) else 0


def run_suite(target: str) -> SuiteResult:
    log = LOGS / f"{target}.log"
    print(f"make {target} > {log}", flush=True)
    command = ["timeout", "--verbose", "--kill-after=1m", SUITE_TIMEOUT, "make", "--no-print-directory", target]
    began = time.monotonic()
    # A file, because a pipe would stay open as long as any process lives that a failed test has left behind.
    with log.open("wb") as file, subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=file, stderr=file) as suite:
        try:
            has_failed = suite.wait() != 0
        except KeyboardInterrupt:
            suite.send_signal(signal.SIGINT)  # `timeout` has a process group of its own, which Ctrl-C does not reach.
            raise
    output = log.read_text(errors="replace").strip()
    if has_failed:
        print(output, flush=True)
    summary = "; ".join(_PYTEST_COUNTS.findall(output)) or output.rpartition("\n")[2]
    return SuiteResult(target, has_failed, time.monotonic() - began, summary)


if __name__ == "__main__":
    sys.exit(main())
