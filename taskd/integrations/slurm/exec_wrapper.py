"""Helps a wrapper process to start a command, and to exit in the same way as the command.
Needs only the standard library, because wrapper processes have no other packages."""

from __future__ import annotations

import os
import resource
import signal
import sys
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, NoReturn

IGNORED = signal.SIGPIPE, signal.SIGXFSZ  # Python ignores these signals, and the command would inherit that.


def spawn(argv: Sequence[str], file_actions: Sequence[tuple[Any, ...]] = (), **options: Any) -> int:
    """Start the command and return its process id. Blocks all signals in the wrapper. Raises OSError."""
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    options |= {"file_actions": file_actions, "setsigmask": (), "setsigdef": IGNORED}
    return os.posix_spawnp(argv[0], [*argv], os.environ, **options)


def end_like(status: int) -> NoReturn:
    """End with this exit code, or by the signal -`status`, without a second core dump."""
    if status < 0:
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        with suppress(OSError):  # The action of KILL cannot be changed.
            signal.signal(-status, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {-status})
        os.kill(os.getpid(), -status)
    sys.exit(status)
