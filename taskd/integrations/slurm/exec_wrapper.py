"""Helpers for wrapper processes: spawn a command and propagate its exit status.

Uses only the standard library, because wrapper processes have no other packages.
"""

import os
import resource
import signal
import sys
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, NoReturn

PYTHON_IGNORED_SIGNALS = signal.SIGPIPE, signal.SIGXFSZ  # The command would otherwise inherit SIG_IGN for these.


def spawn(argv: Sequence[str], file_actions: Sequence[tuple[Any, ...]] = (), **options: Any) -> int:
    """Start the command and return its PID. Blocks all signals in the wrapper. Raises OSError."""
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    options |= {"file_actions": file_actions, "setsigmask": (), "setsigdef": PYTHON_IGNORED_SIGNALS}
    return os.posix_spawnp(argv[0], [*argv], os.environ, **options)


def exit_with_status(status: int) -> NoReturn:
    """Exit with code `status` or, if it is negative, die from signal -`status` without a second core dump."""
    if status < 0:
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        with suppress(OSError):  # SIGKILL's action cannot be changed.
            signal.signal(-status, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {-status})
        os.kill(os.getpid(), -status)
    sys.exit(status)
