"""Exits the children that a handler forks, so that none continues as a second handler process."""

import contextlib
import os
import signal
import sys

from taskd.worker.runner.handlers.pool_connection import PoolConnection


class ForkGuard:
    """Makes a forked child exit when it leaves `with guard:`, as if the block were its whole program.

    A process needs only one guard. Blocks may nest and overlap.
    """

    def __init__(self, pool: PoolConnection) -> None:
        self._pool = pool
        self._is_child = False
        os.register_at_fork(after_in_child=self._on_fork)

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        """Exit if this is a child forked inside the block, so that it does not run on as a handler process."""
        if not self._is_child:
            return
        code = 1
        with contextlib.suppress(BaseException):  # The child may have closed its streams, but must exit anyway.
            code = _report_exit(error)
            sys.stdout.flush()
            sys.stderr.flush()
        os._exit(code)

    def _on_fork(self) -> None:
        """In each forked child, disconnect from the pool and restore the default SIGTERM handler."""
        self._is_child = True
        self._pool.close()
        signal.signal(signal.SIGTERM, signal.SIG_DFL)


def _report_exit(error: BaseException | None) -> int:
    """Print what Python prints when a program exits with this exception, and return its exit code."""
    if error is None:
        return 0
    if not isinstance(error, SystemExit):
        sys.excepthook(type(error), error, error.__traceback__)
        return 1
    if error.code is None or isinstance(error.code, int):
        return (error.code or 0) % 256
    sys.stderr.write(f"{error.code}\n")
    return 1
