"""Prints each executable's size and `--version` time: `python measure.py FILE FOLDER`."""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

RUNS = 7


def files(path: Path) -> Iterator[Path]:
    """Yield `path` if it is a file, or else all regular files below it."""
    if path.is_file():
        yield path
    else:
        yield from (found for found in path.rglob("*") if found.is_file() and not found.is_symlink())


def version_s(program: Path) -> float:
    """Return the median duration of `--version`, ignoring the first run."""
    took = []
    for _ in range(RUNS + 1):
        begun = time.perf_counter()
        subprocess.run([program, "--version"], check=True, stdout=subprocess.DEVNULL)
        took.append(time.perf_counter() - begun)
    return statistics.median(took[1:])


def main() -> None:
    for path in map(Path, sys.argv[1:]):
        program = path.absolute() if path.is_file() else path.absolute() / "taskd"
        size_mib = sum(os.stat(found).st_size for found in files(path)) / (1 << 20)
        print(f"{path}: {size_mib:.1f} MiB, --version in {version_s(program) * 1000:.0f} ms")


if __name__ == "__main__":
    main()
