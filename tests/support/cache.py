"""The cache of root file systems and Python installations that test runs share."""

import contextlib
import fcntl
import os
from collections.abc import Iterator
from pathlib import Path


def cache_directory() -> Path:
    """Return the directory that persists between runs."""
    return Path(os.environ.get("TASKD_TESTS_CACHE", "/var/cache/taskd-tests"))


@contextlib.contextmanager
def cache_lock(name: str) -> Iterator[None]:
    """Prevent other test processes from building the same cache entry concurrently."""
    cache_directory().mkdir(parents=True, exist_ok=True)
    with (cache_directory() / f"{name}.lock").open("w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield
