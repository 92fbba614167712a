"""Handlers that never return."""

import contextlib
import time

from taskd import task


@task("nap")
def nap() -> None:
    time.sleep(1000)


@task("linger")
def linger() -> None:
    """Ignore interruptions."""
    while True:
        with contextlib.suppress(BaseException):
            nap()
