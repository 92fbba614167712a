"""Assigns mtimes to the `--data` files of a `resume` task, so that `make` sees exactly what changed.

Unchanged data has the same mtimes in every attempt, on any worker. A file changed by a retry is newer than everything
the task has written, even if the user edited it while the task was running.
"""

import os
import stat
import time
from collections.abc import Callable, Iterator, Sequence

from blake3 import blake3

from taskd.files.snapshots.index import DataVersion
from taskd.files.snapshots.tree import walk
from taskd.files.writing import OnBytes

SIGNATURE_BYTES = 8


def build_data_version(
    previous: DataVersion | None,
    parts: Sequence[str],
    unpacked: str,
    latest_output_ns: Callable[[], int],
    on_progress: OnBytes,
) -> DataVersion:
    """Record a new version of one `--data` path, and choose which of its files get a new mtime. Raises OSError.

    A file that changed since `previous` must be newer than the task's output, or `make` would not notice the change.

    Args:
        previous: The version that the previous attempt had, if any.
        parts: The names of the new version's archives.
        unpacked: The file or directory in the worker's cache.
        latest_output_ns: Returns the latest mtime of the files that the task has written.
    """
    now_ns = time.time_ns()
    previous_signatures = set(_split_signatures(previous.signatures)) if previous is not None else set()
    signatures = []
    touched = {}
    for name, status in _regular_files(os.fsencode(unpacked)):
        on_progress(0)
        signature = blake3(b"%s\0%d %d" % (name, status.st_size, status.st_mtime_ns)).digest(SIGNATURE_BYTES)
        signatures.append(signature)
        if previous is None or not previous_signatures:
            continue
        if signature not in previous_signatures and status.st_mtime_ns <= latest_output_ns():
            touched[name] = now_ns
        elif signature in previous_signatures and name in previous.touched:
            touched[name] = previous.touched[name]
    return DataVersion(list(parts), now_ns, b"".join(signatures), touched)


def _regular_files(path: bytes) -> Iterator[tuple[bytes, os.stat_result]]:
    """Yield the regular files under a directory. If `path` is itself a file, yield it with an empty name."""
    status = os.lstat(path)
    entries = walk(path, with_caches=True) if stat.S_ISDIR(status.st_mode) else [(b"", status)]
    return ((name, status) for name, status in entries if stat.S_ISREG(status.st_mode))


def _split_signatures(signatures: bytes) -> Iterator[bytes]:
    for start in range(0, len(signatures), SIGNATURE_BYTES):
        yield signatures[start : start + SIGNATURE_BYTES]
