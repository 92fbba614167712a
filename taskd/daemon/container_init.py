"""A minimal init for containers, where PID 1 adopts all orphans and must reap them."""

from __future__ import annotations

import os
import signal
from typing import NoReturn

from taskd.util.system.programs import exit_code_of_status

PASSED_ON = frozenset({signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR2})


def fork_below_init() -> None:
    """Fork and return in the child. The parent stays PID 1, forwards signals, and exits with the child's status.

    The daemon cannot reap orphans itself, because its event loop waits for its own children.
    """
    awaited = {*PASSED_ON, signal.SIGCHLD}
    before = signal.pthread_sigmask(signal.SIG_BLOCK, awaited)
    if daemon := os.fork():
        _serve_as_init(daemon, awaited)
    signal.pthread_sigmask(signal.SIG_SETMASK, before)


def _serve_as_init(daemon_pid: int, awaited: set[signal.Signals]) -> NoReturn:
    """Forward signals to the daemon and reap children. When the daemon exits, exit with its status."""
    while True:
        event = signal.sigwaitinfo(awaited)
        is_from_terminal = event.si_code > 0  # The kernel sends Ctrl-C to the daemon too.
        if event.si_signo in PASSED_ON and not is_from_terminal:
            os.kill(daemon_pid, event.si_signo)
        _reap_children(daemon_pid)


def _reap_children(daemon_pid: int) -> None:
    """Reap all exited children. If the daemon is among them, exit with its status."""
    while True:
        pid, wait_status = os.waitpid(-1, os.WNOHANG)
        if pid == 0:  # No more exited children.
            return
        if pid == daemon_pid:
            os._exit(exit_code_of_status(os.waitstatus_to_exitcode(wait_status)))
