"""The release gate, `make test-all`: runs make targets sequentially, and reports every failure.

Each result is recorded in build/suites/COMMIT as soon as it is known. A later run on the same commit skips the suites
that have passed, so an interrupted run resumes. Results for a work tree with uncommitted changes are never reused.

This file needs only the standard library, because it runs before the virtual environment exists.
"""

import argparse
import fcntl
import json
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

RESULTS = Path("build/suites")
SUITE_TIMEOUT = "2h"  # A hanging suite must not block the others.
INTERRUPTED = 130
NARROWING_VARIABLES = ("ARGS", "N", "PYTEST_ADDOPTS", "SEEDS")
_PYTEST_COUNTS = re.compile(r"^(\d+ [a-z]+(?:, \d+ [a-z]+)*) in [\d.]+s", re.MULTILINE)
_PYTEST_FAILURES = re.compile(r"^(?:FAILED|ERROR) \S+\.py\b.*", re.MULTILINE)


class SuiteResult(NamedTuple):
    """One run of a suite. `summary` has pytest's counts, or else the last line of the output."""

    has_passed: bool | None  # None if the run was interrupted
    duration_s: float
    summary: str
    failed_tests: list[str]
    log: str
    options: dict[str, str]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--strict", action="store_true", help="require a clean work tree, and fail instead of skipping")
    parser.add_argument("--weekly", action="store_true", help="run exhaustive matrices instead of their samples")
    parser.add_argument("--fresh", action="store_true", help="also run the suites that have passed on this commit")
    parser.add_argument("suites", nargs="+")
    arguments = parser.parse_args()
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)

    commit = clean_commit()
    if commit is None and arguments.strict:
        sys.exit("the strict gate needs a git checkout without uncommitted changes; see `git status`")
    if arguments.strict and (narrowing := [name for name in NARROWING_VARIABLES if os.environ.get(name)]):
        sys.exit(f"the strict gate runs whole suites; unset {', '.join(narrowing)}")
    directory = RESULTS / (commit or time.strftime("uncommitted-%Y%m%d-%H%M%S"))
    directory.mkdir(parents=True, exist_ok=True)
    options = options_of(arguments)
    may_resume = commit is not None and not arguments.fresh

    completed: dict[str, list[SuiteResult]] = {}
    try:
        for suite in arguments.suites:
            completed[suite] = run_and_record(suite, directory, commit, options, may_resume=may_resume)
    except KeyboardInterrupt:
        return INTERRUPTED
    finally:
        print_report(arguments.suites, completed, directory)
    return 0 if all(history[-1].has_passed for history in completed.values()) else 1


def clean_commit() -> str | None:
    """The hash of HEAD, or None if the work tree differs from it or is not a git checkout."""
    try:
        if subprocess.check_output(["git", "status", "--porcelain"], stderr=subprocess.DEVNULL):
            return None
        return subprocess.check_output(["git", "rev-parse", "--short=12", "HEAD"], text=True).strip()
    except OSError, subprocess.CalledProcessError:
        return None


def options_of(arguments: argparse.Namespace) -> dict[str, str]:
    """The environment variables that decide what a suite tests. A result is reused only for the same values."""
    inherited = (*NARROWING_VARIABLES, "PYTHON", "SEED", "VENV")
    return {
        "STRICT": "1" if arguments.strict else "",
        "WEEKLY": "1" if arguments.weekly else "",
        **{name: os.environ[name] for name in inherited if name in os.environ},
    }


def run_and_record(
    suite: str, directory: Path, commit: str | None, options: dict[str, str], *, may_resume: bool
) -> list[SuiteResult]:
    """Run a suite unless its last result can be reused. Returns all its results on this commit, oldest first."""
    record = directory / f"{suite}.json"
    with suite_lock(suite) as lock_fd:
        history = load(record)
        if may_resume and history and history[-1].has_passed and history[-1].options == options:
            print(f"{suite} has already passed on this commit", flush=True)
            return history
        log = directory / f"{suite}.{len(history) + 1}.log"
        # Write ahead, so that the log of an interrupted run is reported instead of overwritten.
        save(record, [*history, SuiteResult(None, 0.0, "", [], str(log), options)])
        history.append(run_suite(suite, log, options, lock_fd))
        if commit is not None and clean_commit() != commit:
            sys.exit(f"the checkout changed during {suite}, so its result is discarded; see `git status`")
        save(record, history)
    return history


@contextmanager
def suite_lock(suite: str) -> Iterator[int]:
    """Lock a suite, or exit. The suite inherits the descriptor, so it keeps the lock if it outlives the gate."""
    path = RESULTS / f"{suite}.lock"
    with path.open("w") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            sys.exit(f"{suite} is already running in this checkout; `fuser --verbose {path}` lists its processes")
        yield file.fileno()
        fcntl.flock(file, fcntl.LOCK_UN)  # Closing is not enough if the suite has leaked a process.


def load(record: Path) -> list[SuiteResult]:
    if not record.exists():
        return []
    return [SuiteResult(**fields) for fields in json.loads(record.read_text())]


def save(record: Path, history: list[SuiteResult]) -> None:
    partial = record.with_suffix(".partial")
    with partial.open("w") as file:
        json.dump([result._asdict() for result in history], file, indent=2)
        file.flush()
        os.fsync(file.fileno())
    partial.replace(record)


def run_suite(suite: str, log: Path, options: dict[str, str], lock_fd: int) -> SuiteResult:
    print(f"make {suite} > {log}", flush=True)
    command = ["timeout", "--verbose", "--kill-after=1m", SUITE_TIMEOUT, "make", "--no-print-directory", suite]
    environment = {**os.environ, **options, "MAKEFLAGS": ""}  # An inherited `make -i` would hide failures.
    started_at = time.monotonic()
    # A file, because a process leaked by a failed test would keep a pipe open.
    with log.open("wb") as file:
        process = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=file, stderr=file, env=environment, pass_fds=[lock_fd]
        )
    try:
        has_passed = process.wait() == 0
    except KeyboardInterrupt:
        process.send_signal(signal.SIGINT)  # `timeout` has its own process group, which Ctrl-C does not reach.
        process.wait()
        raise
    output = log.read_text(errors="replace").strip()
    summary = "; ".join(_PYTEST_COUNTS.findall(output)) or output.rpartition("\n")[2]
    print(f"  ok: {summary}" if has_passed else output, flush=True)
    failed_tests = _PYTEST_FAILURES.findall(output)
    return SuiteResult(has_passed, time.monotonic() - started_at, summary, failed_tests, str(log), options)


def print_report(suites: list[str], completed: dict[str, list[SuiteResult]], directory: Path) -> None:
    print(f"\n{'SUITE':<20}{'RESULT':<8}{'TIME':>8}  SUMMARY")
    for suite in suites:
        if suite not in completed:
            print(f"{suite:<20}not run")
            continue
        result = completed[suite][-1]
        status_text = "ok" if result.has_passed else "FAILED"
        print(f"{suite:<20}{status_text:<8}{result.duration_s:>6.0f} s  {result.summary}")
    total_s = sum(history[-1].duration_s for history in completed.values())
    print(f"{total_s / 60:.0f} minutes in total. The results and logs are in {directory}.")

    # Earlier failures stay in the report, so that running the gate again cannot hide a flaky test.
    for suite, history in completed.items():
        for number, result in enumerate(history, 1):
            if not result.has_passed:
                status_text = "was interrupted" if result.has_passed is None else "failed"
                print(f"\n{suite} {status_text} in run {number} of {len(history)}: {result.log}")
                for line in result.failed_tests:
                    print(f"  {line}")


if __name__ == "__main__":
    sys.exit(main())
