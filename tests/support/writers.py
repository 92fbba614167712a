"""`python writers.py SEED`: processes that write an increasing counter to files, using many write methods.

The processes take turns, and each writes every number to all of its files in order. So at any point in time the numbers
drop by at most one from the first file to the last. A snapshot that mixes two points in time violates this invariant.
"""

import itertools
import mmap
import os
import sqlite3
import sys
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from random import Random

WRITE_METHODS = (
    "renamed",
    "in_place",
    "kept_open",
    "appended",
    "mapped",
    "remapped",
    "sqlite",
    "directory",
    "link",
    "child",
)
PROCESSES = 3


def names_for(seed: int) -> list[str]:
    """Return the file names in write order. Each suffix is the file's write method."""
    random = Random(seed)
    methods = [*WRITE_METHODS, *random.choices(WRITE_METHODS, k=2)]
    random.shuffle(methods)
    return [f"{index}.{method}" for index, method in enumerate(methods)]


def assert_consistent_snapshot(directory: Path, seed: int) -> int:
    """Assert that the files could have coexisted at one point in time, and return the highest number."""
    numbers = [_read_number(directory / name) for name in names_for(seed)]
    assert numbers == sorted(numbers, reverse=True), numbers
    assert numbers[0] - numbers[-1] <= 1, numbers
    return numbers[0]


def _read_number(path: Path) -> int:
    match path.suffix:
        case ".sqlite":
            with closing(sqlite3.connect(path)) as database:
                assert database.execute("pragma integrity_check").fetchall() == [("ok",)]
                return int(database.execute("select max(n) from numbers").fetchone()[0])
        case ".directory":
            (inner,) = path.iterdir()
            return int(inner.name)
        case ".link":
            return int(os.readlink(path))
    return int.from_bytes(path.read_bytes()[-8:], sys.byteorder)


def _writer(path: Path) -> Callable[[int], object]:
    temporary = path.with_suffix(".new")
    if path.suffix == ".sqlite":
        database = sqlite3.connect(path, isolation_level=None)
        database.executescript(
            "pragma journal_mode=wal; pragma synchronous=off; pragma wal_autocheckpoint=20; create table numbers (n)"
        )
        return lambda number: database.execute("insert into numbers values (?)", (number,))
    if path.suffix == ".directory":
        (path / "0").mkdir(parents=True)
        (path / "0/file").write_text("moves with its directory")
        return lambda number: (path / str(number - 1)).rename(path / str(number))
    if path.suffix == ".link":
        return lambda number: (os.symlink(str(number), temporary), temporary.rename(path))  # type: ignore[func-returns-value]
    path.write_bytes(_encoded(0))
    match path.suffix:
        case ".renamed":
            return lambda number: (temporary.write_bytes(_encoded(number)), temporary.rename(path))
        case ".kept_open" | ".appended":
            descriptor = os.open(path, os.O_WRONLY | (os.O_APPEND if path.suffix == ".appended" else 0))
            return lambda number: os.pwrite(descriptor, _encoded(number), 0)
        case ".mapped":
            cells = _mapped(path)
            return lambda number: cells.__setitem__(0, number)
        case ".remapped":
            return lambda number: _count_in_new_mapping(path)
        case ".child":
            return lambda number: _write_in_child(path, number)
    return lambda number: _write_in_place(path, number)


def _encoded(number: int) -> bytes:
    return number.to_bytes(8, sys.byteorder)


def _mapped(path: Path) -> memoryview:
    with path.open("r+b") as file:
        return memoryview(mmap.mmap(file.fileno(), 8)).cast("Q")


def _count_in_new_mapping(path: Path) -> None:
    _mapped(path)[0] += 1  # On tmpfs, a write after a read does not update the timestamps.


def _write_in_place(path: Path, number: int) -> None:
    with path.open("r+b") as file:
        file.write(_encoded(number))
    os.utime(path, (1, 1))


def _write_in_child(path: Path, number: int) -> None:
    if (pid := os.fork()) == 0:
        _write_in_place(path, number)
        os._exit(0)
    os.waitpid(pid, 0)


def main(seed: int) -> None:
    names = names_for(seed)
    pipes = [os.pipe() for _ in range(PROCESSES)]
    os.write(pipes[0][1], b".")
    rank = 0
    while rank + 1 < PROCESSES and os.fork() == 0:
        rank += 1
    files_per_process = len(names) // PROCESSES
    writers = [_writer(Path(name)) for name in names[rank * files_per_process : (rank + 1) * files_per_process]]
    random = Random(seed + rank)
    for number in itertools.count(1):
        os.read(pipes[rank][0], 1)
        for write in writers:
            write(number)
            if random.random() < 0.02:  # After a pause this long, file timestamps are trusted.
                time.sleep(0.03)
        if number == 1 and rank == PROCESSES - 1:
            print("all files exist", flush=True)
        os.write(pipes[(rank + 1) % PROCESSES][1], b".")


if __name__ == "__main__":
    main(int(sys.argv[1]))
