"""Prints each executable's size and `--version` time: `python measure.py FILE FOLDER`."""

import os
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

RUNS = 7


def regular_files(path: Path) -> Iterator[Path]:
    """Yield `path` if it is a file, or else all regular files below it."""
    if path.is_file():
        yield path
    else:
        yield from (file for file in path.rglob("*") if file.is_file() and not file.is_symlink())


def version_s(program: Path) -> float:
    """Return the median duration of `--version`, ignoring the first run."""
    durations = []
    for _ in range(RUNS + 1):
        started_at = time.perf_counter()
        subprocess.run([program, "--version"], check=True, stdout=subprocess.DEVNULL)
        durations.append(time.perf_counter() - started_at)
    return statistics.median(durations[1:])


def main() -> None:
    for path in map(Path, sys.argv[1:]):
        program = path.absolute() if path.is_file() else path.absolute() / "taskd"
        size_mib = sum(os.stat(file).st_size for file in regular_files(path)) / (1 << 20)
        print(f"{path}: {size_mib:.1f} MiB, --version in {version_s(program) * 1000:.0f} ms")


if __name__ == "__main__":
    main()
