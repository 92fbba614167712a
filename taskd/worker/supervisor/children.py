"""The child processes of the supervisor: shims, short-lived helpers, and orphans.

The supervisor is a child sub-reaper, and so is each shim. So processes of a task become children of the supervisor only
when their shim has died. Every child that the supervisor has not forked itself is such an orphan, and is killed.
"""

from __future__ import annotations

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
KILL_S_MAX = 10.0  # How long to wait for killed processes to end. The kernel may hold them for longer.
EXCEPTION_STATUS = 70  # EX_SOFTWARE in sysexits.h

_HANDLED_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGCHLD)

# Called with the exit code, or minus the signal that ended or stopped the process.
OnExit = Callable[[int], None]


class ChildProcesses:
    """Forks and reaps all children of this process. Raises OSError."""

    def __init__(self, loop: Loop) -> None:
        self._loop = loop
        self._forked: dict[int, OnExit] = {}
        self._unkillable: set[int] = set()
        linux.prctl(linux.PR_SET_CHILD_SUBREAPER, 1)
        loop.on_signal(signal.SIGCHLD, self._reap)

    @property
    def unkillable(self) -> list[int]:
        """The children that were killed at least KILL_S_MAX ago, and have not ended."""
        return sorted(self._unkillable)

    def fork(self, work: Callable[[], None], on_exit: OnExit, keep: Sequence[int] = ()) -> int:
        """Call `work` in a new process, and return its id. Raises OSError.

        The process keeps the standard streams and the descriptors in `keep`. If it is stopped, it is killed.
        """
        # Until the child has reset the handlers, a signal to it would wake this process's event loop.
        signal.pthread_sigmask(signal.SIG_BLOCK, _HANDLED_SIGNALS)
        try:
            pid = os.fork()
            if pid == 0:
                _run_child(work, keep)
        finally:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, _HANDLED_SIGNALS)
        self._forked[pid] = on_exit
        return pid

    def run_helper(
        self, work: Callable[[], None], time_max_s: float, on_end: Callable[[], None], keep: Sequence[int] = ()
    ) -> None:
        """Call `work` in a new process, which is killed after `time_max_s` seconds. Raises OSError."""

        def on_exit(_status: int) -> None:
            timer.cancel()
            on_end()

        pid = self.fork(work, on_exit, keep)
        timer = self._loop.call_later(time_max_s, lambda: os.kill(pid, signal.SIGKILL))

    def ask_helper(self, work: Callable[[], bytes], time_max_s: float, on_answer: Callable[[bytes], None]) -> None:
        """Call `work` in a new process, and pass the bytes that it returns to `on_answer`. Raises OSError.

        The answer must fit into the buffer of a pipe. It is empty if the helper fails or exceeds `time_max_s`.
        """
        read_end, write_end = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)

        def answer() -> None:
            os.write(write_end, work())

        def on_end() -> None:
            with open(read_end, "rb") as pipe:
                found = pipe.read()
            on_answer(found or b"")

        try:
            self.run_helper(answer, time_max_s, on_end, (write_end,))
        except OSError:
            os.close(read_end)
            raise
        finally:
            os.close(write_end)

    def kill_tree(self, pid: int, on_done: Callable[[bool], None]) -> None:
        """Kill a forked child, unless it has ended, and all orphans. The child's `on_exit` is no longer called.

        `on_done` is called with True when all of them are gone, or with False after KILL_S_MAX.
        """
        self._forked.pop(pid, None)  # From now on the child counts as an orphan.
        deadline = time.monotonic() + KILL_S_MAX

        def kill_orphans() -> None:
            # Until we reap a child, no other process can get its number.
            orphans = set(process_tree.children()) - self._forked.keys() - self._unkillable
            # A killed shim cannot exit while its child holds a lock that it needs, so kill the descendants too.
            below = [descendant for orphan in orphans for descendant in process_tree.descendants(orphan)]
            process_tree.signal_groups([*orphans, *below], signal.SIGKILL)
            if orphans and time.monotonic() < deadline:
                self._loop.call_later(KILL_POLL_S, kill_orphans)
            else:
                self._unkillable |= orphans
                on_done(not orphans)

        kill_orphans()

    def _reap(self) -> None:
        """Collect the children that have ended, and call their `on_exit`.

        A stopped child is killed and counts as ended.
        """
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


def _run_child(work: Callable[[], None], keep: Sequence[int]) -> NoReturn:
    """After a fork: reset the signal handlers, close the descriptors from 3 on except `keep`, call `work`, and exit."""
    try:
        # The garbage collector must not close the supervisor's sockets here, when their numbers belong to other files.
        # It would also write to all objects, so that their memory is no longer shared.
        gc.freeze()
        signal.set_wakeup_fd(-1)
        for number in _HANDLED_SIGNALS:
            signal.signal(number, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, _HANDLED_SIGNALS)
        first = 3
        for descriptor in sorted(keep):
            os.closerange(first, descriptor)
            first = descriptor + 1
        # Without the system call close_range, Python closes each number of the range, so it must be short.
        os.closerange(first, max(map(int, os.listdir("/proc/self/fd"))) + 1)
        work()
        os._exit(0)
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(EXCEPTION_STATUS)  # The supervisor's code is above us on the stack, and must not continue here.
