"""Manages the supervisor's child processes: shims, short-lived helpers and orphans.

The supervisor and every shim are child subreapers, so a task's processes are reparented to the supervisor only if their
shim dies. Any child that the supervisor did not fork is such an orphan, and is killed.
"""

import gc
import os
import signal
import time
import traceback
from collections.abc import Callable, Sequence
from typing import NoReturn

from taskd.util.ipc.loop import Loop
from taskd.util.system import linux
from taskd.worker.supervisor import process_tree

KILL_POLL_S = 0.02
KILL_S_MAX = 10.0  # How long to wait for killed processes to exit. The kernel may hold them for longer.
EXCEPTION_STATUS = 70  # EX_SOFTWARE in sysexits.h

_HANDLED_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGCHLD)

# Called with the exit code, or the negated number of the signal that killed or stopped the process.
OnExit = Callable[[int], None]


class ChildProcesses:
    """Forks and reaps all children of this process. Raises OSError."""

    def __init__(self, loop: Loop) -> None:
        """Make this process a subreaper, so that it adopts orphaned descendants, and reap children on SIGCHLD."""
        self._loop = loop
        self._forked: dict[int, OnExit] = {}
        self._unkillable: set[int] = set()
        linux.prctl(linux.PR_SET_CHILD_SUBREAPER, 1)
        loop.on_signal(signal.SIGCHLD, self._reap)

    @property
    def unkillable(self) -> list[int]:
        """PIDs of children that have not exited at least KILL_S_MAX after being killed."""
        return sorted(self._unkillable)

    def fork(self, target: Callable[[], None], on_exit: OnExit, keep_fds: Sequence[int] = ()) -> int:
        """Run `target` in a child process and return its PID. Raises OSError.

        The child inherits only the standard streams and `keep_fds`. If it is ever stopped, it is killed.
        """
        # Until the child has reset the handlers, a signal to it would wake this process's event loop.
        signal.pthread_sigmask(signal.SIG_BLOCK, _HANDLED_SIGNALS)
        try:
            pid = os.fork()
            if pid == 0:
                _run_child(target, keep_fds)
        finally:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, _HANDLED_SIGNALS)
        self._forked[pid] = on_exit
        return pid

    def run_helper(
        self, target: Callable[[], None], time_max_s: float, on_done: Callable[[], None], keep_fds: Sequence[int] = ()
    ) -> None:
        """Run `target` in a child process that is killed after `time_max_s`. Raises OSError."""

        def on_exit(_status: int) -> None:
            timer.cancel()
            on_done()

        pid = self.fork(target, on_exit, keep_fds)
        timer = self._loop.call_later(time_max_s, lambda: os.kill(pid, signal.SIGKILL))

    def query_helper(self, target: Callable[[], bytes], time_max_s: float, on_result: Callable[[bytes], None]) -> None:
        """Run `target` in a child process and pass the bytes it returns to `on_result`. Raises OSError.

        The result must fit in a pipe buffer. It is empty if the helper fails or exceeds `time_max_s`.
        """
        read_end, write_end = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)

        def write_result() -> None:
            os.write(write_end, target())

        def on_done() -> None:
            with open(read_end, "rb") as pipe:
                result = pipe.read()
            on_result(result or b"")

        try:
            self.run_helper(write_result, time_max_s, on_done, (write_end,))
        except OSError:
            os.close(read_end)
            raise
        finally:
            os.close(write_end)

    def kill_tree(self, pid: int, on_done: Callable[[bool], None]) -> None:
        """Kill a forked child, if it is still running, and all orphans. The child's `on_exit` will not be called.

        Calls `on_done(True)` once they have all exited, or `on_done(False)` after KILL_S_MAX.
        """
        self._forked.pop(pid, None)  # From now on the child counts as an orphan.
        deadline = time.monotonic() + KILL_S_MAX

        def kill_orphans() -> None:
            # A child's PID cannot be reused until we reap it.
            orphans = set(process_tree.children()) - self._forked.keys() - self._unkillable
            # A killed shim cannot exit while its child holds a lock that it needs, so kill the descendants too.
            descendants = [descendant for orphan in orphans for descendant in process_tree.descendants(orphan)]
            process_tree.signal_groups([*orphans, *descendants], signal.SIGKILL)
            if orphans and time.monotonic() < deadline:
                self._loop.call_later(KILL_POLL_S, kill_orphans)
            else:
                self._unkillable |= orphans
                on_done(not orphans)

        kill_orphans()

    def _reap(self) -> None:
        """Reap exited children and call their `on_exit`. A stopped child is killed and treated as exited."""
        while True:
            try:
                pid, status = os.waitpid(-1, os.WNOHANG | os.WUNTRACED)
            except ChildProcessError:
                return
            if pid == 0:
                return
            if os.WIFSTOPPED(status):
                os.kill(pid, signal.SIGKILL)
                code = -os.WSTOPSIG(status)
            else:
                self._unkillable.discard(pid)
                code = os.waitstatus_to_exitcode(status)
            if (on_exit := self._forked.pop(pid, None)) is not None:
                on_exit(code)


def _run_child(target: Callable[[], None], keep_fds: Sequence[int]) -> NoReturn:
    """In a forked child: reset signal handlers, close all but the standard streams and `keep_fds`, run
    `target`, exit.
    """
    try:
        # The garbage collector must not close the supervisor's sockets here, since their descriptors may have been
        # reused. It would also touch every object and defeat copy-on-write sharing.
        gc.freeze()
        signal.set_wakeup_fd(-1)
        for signal_number in _HANDLED_SIGNALS:
            signal.signal(signal_number, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, _HANDLED_SIGNALS)
        first = 3
        for descriptor in sorted(keep_fds):
            os.closerange(first, descriptor)
            first = descriptor + 1
        # Without the close_range system call, Python closes each descriptor in the range, so keep it short.
        os.closerange(first, max(map(int, os.listdir("/proc/self/fd"))) + 1)
        target()
        os._exit(0)
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(EXCEPTION_STATUS)  # Never unwind into the supervisor's code further up the stack.
