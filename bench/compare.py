"""`make bench NAME=compare ARGS=...`: time the same jobs on this working tree and on another commit.

Both versions are installed and run side by side. They alternate about every half second, and only the ratios of
adjacent rounds count, because the speed of a shared machine can change by a factor of two within a minute.
"""

import argparse
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from bench import workloads

ROOT = Path(__file__).parents[1]
ENVIRONMENTS = ROOT / "build" / "compare"  # Persistent, so that dependencies are installed only once.
ROUND_S = 0.5


class Version:
    """A running cluster of one version."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process

    def time_round(self, job: str) -> float:
        """Repeat the job for at least ROUND_S, and return its mean duration in seconds."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        times: list[float] = []
        while sum(times) < ROUND_S:
            print(job, file=self._process.stdin, flush=True)
            line = self._process.stdout.readline()
            if not line:
                sys.exit(f"the job {job!r} failed")
            times.append(float(line))
        return statistics.mean(times)


@contextmanager
def run_version(name: str, export: str) -> Iterator[Version]:
    """Install the tarball that the shell command `export` prints, and start a cluster of that version."""
    environment = ENVIRONMENTS / name
    python = environment / "bin" / "python"
    if not python.exists():
        subprocess.run([sys.executable, "-m", "venv", environment], check=True)
    with tempfile.TemporaryDirectory() as source:
        subprocess.run(["bash", "-o", "pipefail", "-c", f"{export} | tar -x -C {source}"], cwd=ROOT, check=True)
        subprocess.run([python, "-m", "pip", "install", "-qq", "--disable-pip-version-check", source], check=True)
    command = [str(python), "-P", workloads.__file__]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, cwd="/") as process:
        yield Version(process)


def compare(job: str, other: Version, ours: Version, rounds: int) -> str:
    """Run a job alternately on both versions, and return a table row."""
    other.time_round(job)  # Warm-up.
    ours.time_round(job)
    other_s: list[float] = []
    our_s: list[float] = []
    order = [(other, other_s), (ours, our_s)]
    for _ in range(rounds):
        for version, times in order:
            times.append(version.time_round(job))
        order.reverse()  # Neither version always goes first.
    low, median, high = statistics.quantiles([new / old for old, new in zip(other_s, our_s, strict=True)])
    medians = f"{statistics.median(other_s):9.3f} s {statistics.median(our_s):9.3f} s"
    return f"{job:17} {medians} {median:7.2f}   {low:.2f} to {high:.2f}"


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.compare", description=__doc__)
    parser.add_argument("revision", help="the commit to compare with")
    parser.add_argument("--rounds", type=int, default=12, help="rounds per version and job (default 12)")
    parser.add_argument("--job", action="append", choices=workloads.JOBS, help="only this job")
    options = parser.parse_args()
    rev_parse = subprocess.run(
        ["git", "rev-parse", "--short", f"{options.revision}^{{commit}}"], capture_output=True, text=True, check=False
    )
    if rev_parse.returncode:
        parser.error(f"unknown commit {options.revision!r}")
    commit = rev_parse.stdout.strip()
    working_tree = "git ls-files -z --cached --others --exclude-standard | tar -c --null --ignore-failed-read -T -"
    with run_version("other", f"git archive {commit}") as other, run_version("ours", working_tree) as ours:
        print(f"{'job':17} {commit:>11} {'this tree':>11} {'ratio':>7}   quartiles")
        for job in options.job or workloads.JOBS:
            print(compare(job, other, ours, options.rounds), flush=True)


if __name__ == "__main__":
    main()
