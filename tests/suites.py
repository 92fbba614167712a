"""The release gate, `make test-all`: runs make targets sequentially, and reports every failure.

Each result is recorded in build/suites/SUITE/HASH as soon as it is known, under the hash of the suite's input files. A
later run skips the suites that have passed with the same inputs and options, so an interrupted run resumes.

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

from suite_inputs import inputs_digest

RESULTS = Path("build/suites")
SUITE_TIMEOUT = "2h"  # A hanging suite must not block the others.
INTERRUPTED = 130
NARROWING_VARIABLES = ("ARGS", "FUZZ_SEEDS", "N", "PYTEST_ADDOPTS", "SEEDS", "TASKD_TESTS_EXAMPLES")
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
    python: str


class SuiteReport(NamedTuple):
    """The result that counts for a suite, and all its results with the same input files, oldest first."""

    result: SuiteResult
    is_reused: bool
    history: list[SuiteResult]
    digest: str | None


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--strict", action="store_true", help="require a clean work tree, and fail instead of skipping")
    parser.add_argument("--weekly", action="store_true", help="run exhaustive matrices instead of their samples")
    parser.add_argument("--fresh", action="store_true", help="also run the suites whose results could be reused")
    parser.add_argument("suites", nargs="+")
    arguments = parser.parse_args()
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)

    commit = clean_commit()
    if commit is None and arguments.strict:
        sys.exit("the strict gate needs a git checkout without uncommitted changes; see `git status`")
    if arguments.strict and (narrowing := [name for name in NARROWING_VARIABLES if os.environ.get(name)]):
        sys.exit(f"the strict gate runs whole suites; unset {', '.join(narrowing)}")
    RESULTS.mkdir(parents=True, exist_ok=True)
    options = options_of(arguments)

    completed: dict[str, SuiteReport] = {}
    try:
        for suite in arguments.suites:
            completed[suite] = run_and_record(suite, options, is_fresh=arguments.fresh)
            if arguments.strict and clean_commit() != commit:
                sys.exit(f"the checkout changed during {suite}, which the strict gate forbids; see `git status`")
    except KeyboardInterrupt:
        return INTERRUPTED
    finally:
        print_report(arguments.suites, completed)
    if outdated := [suite for suite, report in completed.items() if inputs_digest(suite) != report.digest]:
        sys.exit(f"the inputs of {', '.join(outdated)} changed while a later suite ran; run the gate again")
    return 0 if all(report.result.has_passed for report in completed.values()) else 1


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
        "EUID": str(os.geteuid()),  # Some tests are skipped without root.
        "STRICT": "1" if arguments.strict else "",
        "WEEKLY": "1" if arguments.weekly else "",
        **{name: os.environ[name] for name in inherited if name in os.environ},
    }


def python_version() -> str:
    """The version of the virtual environment, or else of this interpreter, from which make will create it."""
    python = Path(os.environ.get("VENV", ".venv"), "bin/python")
    return subprocess.check_output([python if python.exists() else sys.executable, "-VV"], text=True).strip()


def run_and_record(suite: str, options: dict[str, str], *, is_fresh: bool) -> SuiteReport:
    """Run a suite unless a result can be reused."""
    with suite_lock(suite) as lock_fd:
        digest = inputs_digest(suite)
        record = RESULTS / suite / (digest or f"no-checkout-{time.time_ns()}") / "results.json"
        record.parent.mkdir(parents=True, exist_ok=True)
        history = load(record)
        if not is_fresh and (result := reusable_result(history, options)):
            print(f"{suite} has already passed with the same inputs", flush=True)
            return SuiteReport(result, True, history, digest)
        log = record.with_name(f"{len(history) + 1}.log")
        # Write ahead, so that the log of an interrupted run is reported instead of overwritten.
        save(record, [*history, SuiteResult(None, 0.0, "", [], str(log), options, python_version())])
        history.append(run_suite(suite, log, options, lock_fd))
        if inputs_digest(suite) != digest:
            sys.exit(f"the inputs of {suite} changed while it ran, so its result is discarded; see `git status`")
        save(record, history)
    return SuiteReport(history[-1], False, history, digest)


def reusable_result(history: list[SuiteResult], options: dict[str, str]) -> SuiteResult | None:
    """The last pass with these options and this Python, unless a run has failed or was interrupted since."""
    for result in reversed(history):
        if not result.has_passed:
            break
        if (result.options, result.python) == (options, python_version()):
            return result
    return None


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
    duration_s = time.monotonic() - started_at
    return SuiteResult(has_passed, duration_s, summary, failed_tests, str(log), options, python_version())


def print_report(suites: list[str], completed: dict[str, SuiteReport]) -> None:
    print(f"\n{'SUITE':<20}{'RESULT':<8}{'TIME':>8}  {'RUN':<8}SUMMARY")
    for suite in suites:
        if suite not in completed:
            print(f"{suite:<20}not run")
            continue
        result = completed[suite].result
        status_text = "ok" if result.has_passed else "FAILED"
        run_text = "reused" if completed[suite].is_reused else "new"
        print(f"{suite:<20}{status_text:<8}{result.duration_s:>6.0f} s  {run_text:<8}{result.summary}")
    run_s = sum(report.result.duration_s for report in completed.values() if not report.is_reused)
    reused_s = sum(report.result.duration_s for report in completed.values() if report.is_reused)
    print(f"{run_s / 60:.0f} minutes run, {reused_s / 60:.0f} reused. The results and logs are in {RESULTS}.")

    # Earlier failures stay in the report, so that running the gate again cannot hide a flaky test.
    for suite, report in completed.items():
        for number, result in enumerate(report.history, 1):
            if not result.has_passed:
                status_text = "was interrupted" if result.has_passed is None else "failed"
                print(f"\n{suite} {status_text} in run {number} of {len(report.history)}: {result.log}")
                for line in result.failed_tests:
                    print(f"  {line}")


if __name__ == "__main__":
    sys.exit(main())
