"""Detects child processes and asyncio tasks that a call left running.

If any of them must be stopped, the handler process is replaced. Otherwise a module could keep using a dead helper.
"""

import os
import resource
import signal
import sys
import threading
import time
from collections.abc import Set
from pathlib import PurePath
from typing import TYPE_CHECKING, Any

from taskd.worker.supervisor import process_tree
from taskd.worker.supervisor.shim.termination import StagedTermination

if TYPE_CHECKING:
    import asyncio
    from multiprocessing.process import BaseProcess

SETTLE_S = 0.1  # Time for leftovers to finish on their own, such as an asyncio task that was cancelled but not awaited.
SETTLE_POLL_S = 0.005
CANCEL_TIMEOUT_S = 2.0  # Time for the `finally` blocks of cancelled asyncio tasks.
CLEANUP_RESERVE_S = 1.0
NAMES_MAX = 5  # per warning
_LIBRARY_DIRECTORIES = frozenset({"site-packages", "dist-packages"})
# These modules identify the helper processes that multiprocessing and joblib start once per program.
_HELPER_MODULES = (b"multiprocessing.resource_tracker", b"multiprocessing.forkserver", b"loky.backend.resource_tracker")


class LeftoverProcesses:
    """Tracks processes started by calls.

    Those that already exist at construction belong to the modules. The shim terminates them after this process exits.
    """

    def __init__(self) -> None:
        self._pid = os.getpid()
        self._shim_pid = os.getppid()
        self._exempt_pids = {self._pid, *self._children_and_orphans()}
        self._module_pids = _multiprocessing_children().keys() - _pool_workers()  # A call's `finally` may need these.
        self._reaped_usage = resource.getrusage(resource.RUSAGE_CHILDREN)

    def names(self) -> list[str]:
        """Return the names of the processes that a handler call left running, after giving them SETTLE_S to exit."""
        if not self._may_exist():
            return []
        deadline = time.monotonic() + SETTLE_S
        while (pids := self._find()) and time.monotonic() < deadline:
            time.sleep(SETTLE_POLL_S)
        return [process_tree.read_name(pid) for pid in pids]

    def terminate(self) -> None:
        """Send SIGTERM to the leftover processes and their descendants."""
        process_tree.signal_groups(_with_descendants(self._find()), signal.SIGTERM)

    def terminate_and_wait(self, grace_s: float) -> None:
        """Stop the processes of a call that is about to be interrupted, and block until they have exited.

        This must precede the interruption, because `subprocess.run` and asyncio respond to it with SIGKILL. It must
        block the handler, which would otherwise take the exit of its child for success. The end of the grace period is
        reserved for the handler's `finally` blocks. As for a command, a program gets SIGTERM before its helpers.

        Pool workers are stopped too, if they or a descendant handle SIGTERM. Otherwise they are left to their pool:
        killing an idle worker would deadlock it on the lock of its queue.
        """
        deadline = time.monotonic() + grace_s - min(CLEANUP_RESERVE_S, grace_s / 2)
        catching_pids = set(filter(_tree_catches_term, _multiprocessing_children().keys() - self._module_pids))

        def find_running() -> list[int]:
            unreaped_pids = catching_pids.intersection(_multiprocessing_children())  # A reaped PID may be reused.
            return self._find(extra_pids=unreaped_pids)

        termination = StagedTermination(should_hang_up=False, find_pids=lambda: _with_descendants(find_running()))
        termination.start(time.monotonic())
        while find_running() and (now := time.monotonic()) < deadline:
            if now >= termination.due_at:
                termination.advance(now)
            time.sleep(SETTLE_POLL_S)

    def _may_exist(self) -> bool:
        """Whether this process has a child, or has reaped one (which may have left an orphan) since the last check.

        If not, there are no leftover processes. This test is twenty times faster than reading /proc.
        """
        try:
            os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        except ChildProcessError:
            usage_before = self._reaped_usage
            self._reaped_usage = resource.getrusage(resource.RUSAGE_CHILDREN)
            return self._reaped_usage != usage_before
        return True

    def _find(self, extra_pids: Set[int] = frozenset()) -> list[int]:
        """Return the PIDs of the leftover processes and of `extra_pids` that are still running."""
        running: set[int] = set()
        exited: set[int] = set()
        pids = self._list_candidates().union(extra_pids)
        while pids:
            running |= set(filter(process_tree.is_running, pids))
            if pids <= running:
                break
            # The shim may have adopted the children of an exited process since they were listed.
            exited |= pids - running
            pids = self._list_candidates() - running - exited
        return list(running)

    def _list_candidates(self) -> set[int]:
        """Return the leftover processes, including zombies. Process pool workers and helpers become exempt."""
        if pids := self._children_and_orphans() - self._exempt_pids:
            children = _multiprocessing_children()
            self._exempt_pids |= pids & _context_children(children)
            # A child of the fork server has the same command line as the server.
            self._exempt_pids |= set(filter(_is_helper, pids - children.keys()))
        return pids - self._exempt_pids

    def _children_and_orphans(self) -> set[int]:
        """Return the children of this process, its fork server and its shim, which adopts orphaned descendants."""
        return {*process_tree.children(self._pid), *_multiprocessing_children(), *process_tree.children(self._shim_pid)}


class LeftoverTasks:
    """Tracks the asyncio tasks that async calls started on a loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop, handler_packages: set[str]) -> None:
        """Prepare to detect asyncio tasks that a handler call leaves running on `loop` after it returns.

        Code in `handler_packages` counts as user code, even if it is installed like a library.
        """
        import asyncio  # noqa: PLC0415  # only for async handlers

        self._asyncio = asyncio
        self._loop = loop
        self._handler_packages = handler_packages
        self._exempt_tasks: set[asyncio.Task[Any]] = set()

    def find(self, *, has_failed: bool) -> set[asyncio.Task[Any]]:
        """Return the asyncio tasks that a call left running after SETTLE_S, except those passed to `keep`."""
        # Run the loop once: asyncio starts new tasks to close async generators that only the traceback held.
        if has_failed:
            self._loop.run_until_complete(self._asyncio.sleep(0))
        if tasks := self._asyncio.all_tasks(self._loop) - self._exempt_tasks:
            self._wait(tasks, SETTLE_S)
            return self._asyncio.all_tasks(self._loop) - self._exempt_tasks
        return tasks

    def is_library_task(self, task: asyncio.Task[Any]) -> bool:
        """Whether the task's coroutine belongs to an installed library, such as a connection pool."""
        frame = getattr(task.get_coro(), "cr_frame", None)
        if frame is None:  # The coroutine is compiled, for example with Cython.
            return True
        package = frame.f_globals.get("__name__", "").partition(".")[0]
        is_installed = not _LIBRARY_DIRECTORIES.isdisjoint(PurePath(frame.f_code.co_filename).parts)
        return is_installed and package not in self._handler_packages

    def keep(self, tasks: set[asyncio.Task[Any]]) -> None:
        """Let these tasks continue during later calls."""
        self._exempt_tasks = {task for task in self._exempt_tasks | tasks if not task.done()}

    def cancel(self, tasks: set[asyncio.Task[Any]]) -> None:
        """Cancel these tasks and wait up to CANCEL_TIMEOUT_S for them to finish."""
        for task in tasks:
            task.cancel()
        self._wait(tasks, CANCEL_TIMEOUT_S)

    def _wait(self, tasks: set[asyncio.Task[Any]], timeout_s: float) -> None:
        self._loop.run_until_complete(self._asyncio.wait(tasks, timeout=timeout_s))


def processes_warning(names: list[str]) -> str:
    """Return the warning for a call that left these processes running."""
    return (
        f"the handler left processes behind, which were terminated together with its process: {_format_names(names)}. "
        "Wait for them in the handler, or start them when the module is imported"
    )


def tasks_warning(tasks: set[asyncio.Task[Any]], *, should_keep: bool) -> str:
    """Return the warning for a call that left these asyncio tasks running.

    `should_keep` means that they belong to a library and are not cancelled.
    """
    names = _format_names([getattr(task.get_coro(), "__qualname__", task.get_name()) for task in tasks])
    if should_keep:
        return (
            f"the handler left asyncio tasks of a library behind, which run only during later async calls: {names}. "
            "That is normal for a connection pool. If they have work to do, await them"
        )
    return (
        f"the handler left asyncio tasks behind, which were cancelled, and its process was replaced: {names}. "
        "Await them, for example with asyncio.TaskGroup"
    )


def _format_names(names: list[str]) -> str:
    return ", ".join(sorted(set(names))[:NAMES_MAX])


def _with_descendants(pids: list[int]) -> list[int]:
    return pids + [descendant for pid in pids for descendant in process_tree.descendants(pid)]


def _multiprocessing_children() -> dict[int, BaseProcess]:
    """Return the live processes that multiprocessing has started, directly or through a fork server, by PID."""
    multiprocessing = sys.modules.get("multiprocessing")
    if multiprocessing is None or not hasattr(multiprocessing, "active_children"):  # It may be partly imported.
        return {}
    return {child.pid: child for child in multiprocessing.active_children()}


def _pool_workers() -> set[int]:
    """Return the PIDs of multiprocessing.Pool, ProcessPoolExecutor and joblib workers. No public API lists them."""
    pids = {pid for pid, child in _multiprocessing_children().items() if "PoolWorker-" in child.name}
    for thread in threading.enumerate():
        if type(thread).__name__ == "_ExecutorManagerThread":
            pids.update(getattr(thread, "processes", ()))
    return pids


def _context_children(children: dict[int, BaseProcess]) -> set[int]:
    """Return the PIDs of the children that have a context's process class instead of `multiprocessing.Process`.

    Libraries start their workers this way, so these may outlive a call without counting as leftover processes.
    """
    return {pid for pid, child in children.items() if not isinstance(child, sys.modules["multiprocessing"].Process)}


def _tree_catches_term(pid: int) -> bool:
    """Whether a process or any of its descendants has a SIGTERM handler."""
    tree = [pid, *process_tree.descendants(pid)]
    return any(process_tree.has_signal_handler(member, signal.SIGTERM) for member in tree)


def _is_helper(pid: int) -> bool:
    """Whether this is a helper that multiprocessing or joblib starts once per program, such as a fork server."""
    command_line = process_tree.read_command_line(pid)
    return any(module in command_line for module in _HELPER_MODULES)
