"""For a process that stands in for a command: it starts the command, and ends as the command has ended.
Needs only the standard library, because such processes have no more."""

from __future__ import annotations

import os
import resource
import signal
import sys
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, NoReturn

IGNORED = signal.SIGPIPE, signal.SIGXFSZ  # By Python. The command would inherit that.


def spawn(argv: Sequence[str], file_actions: Sequence[tuple[Any, ...]] = (), **options: Any) -> int:
    """Start the command; returns its process id. Signals for the process group are blocked here. Raises OSError."""
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    options |= {"file_actions": file_actions, "setsigmask": (), "setsigdef": IGNORED}
    return os.posix_spawnp(argv[0], [*argv], os.environ, **options)


def end_like(status: int) -> NoReturn:
    """End with this exit code, or by the signal -`status`, without a second core dump."""
    if status < 0:
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        with suppress(OSError):  # KILL has no other action.
            signal.signal(-status, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {-status})
        os.kill(os.getpid(), -status)
    sys.exit(status)
