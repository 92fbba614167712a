"""A minimal init for containers, where PID 1 adopts all orphans and must reap them."""

import os
import signal
from typing import NoReturn

from taskd.util.system.programs import shell_exit_code

FORWARDED_SIGNALS = frozenset({signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR2})


def fork_from_init() -> None:
    """Fork and return in the child. The parent stays PID 1, forwards signals, and exits with the child's status.

    The daemon cannot reap orphans itself, because its event loop waits for its own children.
    """
    awaited = {*FORWARDED_SIGNALS, signal.SIGCHLD}
    previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, awaited)
    if daemon_pid := os.fork():
        _serve_as_init(daemon_pid, awaited)
    signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)


def _serve_as_init(daemon_pid: int, awaited: set[signal.Signals]) -> NoReturn:
    """Forward signals to the daemon and reap children. When the daemon exits, exit with its status."""
    while True:
        event = signal.sigwaitinfo(awaited)
        is_from_terminal = event.si_code > 0  # The kernel sends Ctrl-C to the daemon too.
        if event.si_signo in FORWARDED_SIGNALS and not is_from_terminal:
            os.kill(daemon_pid, event.si_signo)
        _reap_children(daemon_pid)


def _reap_children(daemon_pid: int) -> None:
    """Reap all exited children. If the daemon is among them, exit with its status."""
    while True:
        pid, wait_status = os.waitpid(-1, os.WNOHANG)
        if pid == 0:  # No more exited children.
            return
        if pid == daemon_pid:
            os._exit(shell_exit_code(os.waitstatus_to_exitcode(wait_status)))
