"""The duties of process 1 in a container: it adopts all orphans, and must collect them when they end."""

from __future__ import annotations

import os
import signal
from typing import NoReturn

from taskd.util.system.programs import exit_code_of_status

PASSED_ON = frozenset({signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR2})


def fork_below_init() -> None:
    """Return in a child process. Process 1 stays behind, passes signals on, and exits as the child does.

    The daemon cannot collect orphans itself, because its event loop waits for children of its own.
    """
    awaited = {*PASSED_ON, signal.SIGCHLD}
    before = signal.pthread_sigmask(signal.SIG_BLOCK, awaited)
    if daemon := os.fork():
        _serve_as_init(daemon, awaited)
    signal.pthread_sigmask(signal.SIG_SETMASK, before)


def _serve_as_init(daemon_pid: int, awaited: set[signal.Signals]) -> NoReturn:
    """Forward signals to the daemon and reap children. When the daemon has ended, exit with its status."""
    while True:
        event = signal.sigwaitinfo(awaited)
        is_from_terminal = event.si_code > 0  # The kernel sends Ctrl-C to the daemon too.
        if event.si_signo in PASSED_ON and not is_from_terminal:
            os.kill(daemon_pid, event.si_signo)
        _reap_children(daemon_pid)


def _reap_children(daemon_pid: int) -> None:
    """Reap all children that have ended. If the daemon is among them, exit with its status."""
    while True:
        pid, wait_status = os.waitpid(-1, os.WNOHANG)
        if pid == 0:  # No further child has ended.
            return
        if pid == daemon_pid:
            os._exit(exit_code_of_status(os.waitstatus_to_exitcode(wait_status)))
