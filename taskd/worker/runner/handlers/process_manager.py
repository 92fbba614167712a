"""Maintains the target number of handler processes: starts and recycles them, and backs off after failed starts.

The loader is the first process to import the modules, and discovers which handlers exist. A step is one part of
loading, such as importing one module.
"""

import asyncio
import contextlib
import logging
import signal
import time
from collections.abc import Callable
from functools import partial
from math import inf

import msgspec

from taskd.client.handler.declaration import LoadFailure
from taskd.core.tasks.spec import ErrorInfo, error_info
from taskd.protocol.messages import HandlerInfo
from taskd.util.system.time_scale import scaled
from taskd.worker.runner.base import log_runner_event
from taskd.worker.runner.handlers.child import Child
from taskd.worker.runner.handlers.messages import Ready, Setup
from taskd.worker.supervisor.machine_check import MACHINE_ERROR

SKIPPED_STEPS_MAX = 100  # Give up loading after this many skipped steps.
BACKOFF_S_MIN = 0.1  # The shortest delay after a failed start.
BACKOFF_S_MAX = 30.0
FAILURES_MAX = 3  # This many rounds of failed starts since a healthy process last exited are a crash loop.
HEALTHY_UPTIME_S = 10.0  # A start counts as successful if the process became ready and lived this long, or ran a call.
GRACEFUL_EXIT_S = 2.0  # Time for the exit hooks of idle processes when the pool closes.
CLOSE_TIMEOUT_S = 15.0
# A process that is not ready in time is replaced. The timeout doubles with each try, because many processes starting
# together on a busy machine may need longer.
START_TIMEOUT_S_MIN = 60.0
START_TIMEOUT_S_MAX = 480.0
LOAD_RETRY_S = 2.0  # Retry interval while the machine cannot start the loader.


class ProcessManager:
    """Manages a pool's processes.

    Args:
        start_child: Starts a process. May raise OSError.
        on_crash_loop: Called with the error after each failed start of a crash loop, unless a process accepts calls
            or `broken_code` explains the failure.
    """

    def __init__(
        self,
        start_child: Callable[[Setup], Child],
        setup: Setup,
        count: int,
        on_crash_loop: Callable[[ErrorInfo], None],
    ) -> None:
        self.children: list[Child] = []
        self.handlers: tuple[HandlerInfo, ...] = ()
        self.problems: list[LoadFailure] = []  # load errors
        self._timeout_problems: set[LoadFailure] = set()  # problems that a longer timeout may fix
        # Why the modules on disk cannot replace the loaded ones. Empty if they can.
        self.broken_code: list[LoadFailure] = []
        self.setup = setup
        self._start_child = start_child
        self._on_crash_loop = on_crash_loop
        self._crashing_steps: tuple[str, ...] = ()  # loading steps that crash the process
        self._loader: Child | None = None  # the process that discovers which handlers exist
        self._reloaded_at: float | None = None  # monotonic start time of the last reload
        self._target_count = count
        self._start_timeout_s = START_TIMEOUT_S_MIN
        self._start_timers: dict[Child, asyncio.TimerHandle] = {}  # for processes that are not ready yet
        self._failed_start_count = 0  # rounds of failed starts since a healthy process last exited
        self._round_failed_at = -inf  # monotonic time at which the last round was counted
        self._is_respawn_enabled = (
            False  # Whether missing processes are started. False before loading and after `close`.
        )
        self._respawn_timer: asyncio.Handle | None = None
        self._children_changed = asyncio.Event()

    @property
    def has_no_usable_code(self) -> bool:
        """Whether no process accepts calls and new ones cannot import the handlers."""
        return bool(self.broken_code) and not any(child.can_accept_calls for child in self.children)

    # -- Opening and closing -------------------------------------------------------------------------------------------

    async def load(self, step_timeout_s: float) -> bool:
        """Load all modules in one process to discover the handlers, then replace the other processes.

        A loading step that crashes the process is skipped from now on. A step that exceeds `step_timeout_s` is skipped
        in this call only. Returns True if no step timed out. Raises OSError.
        """
        self._loop = asyncio.get_running_loop()
        slow_steps: tuple[str, ...] = ()
        # Slow steps get another try.
        self.problems = [problem for problem in self.problems if problem not in self._timeout_problems]
        while True:
            skipped = (*self._crashing_steps, *slow_steps)
            self._loader = child = self._start_child(msgspec.structs.replace(self.setup, skipped=skipped))
            self.children.append(child)
            has_met_deadline = await self._wait_for_loading(child, step_timeout_s)
            if self._loader is None:  # `on_ready` has adopted the loader's handlers.
                break

            child.kill()
            await self._wait_until(CLOSE_TIMEOUT_S, partial(self._is_ready_or_gone, child))
            self._loader = None
            if _is_machine_at_fault(child):  # The modules are not the cause.
                await asyncio.sleep(LOAD_RETRY_S)
                continue

            failed_step = child.step
            self.problems.append(_load_failure(child, None if has_met_deadline else step_timeout_s))
            if not has_met_deadline:
                self._timeout_problems.add(self.problems[-1])
            can_skip_step = failed_step and failed_step not in skipped and len(skipped) < SKIPPED_STEPS_MAX
            if not can_skip_step:
                break
            if has_met_deadline:
                self._crashing_steps += (failed_step,)
            else:
                slow_steps += (failed_step,)
            if self._is_respawn_enabled and {*self._crashing_steps, *slow_steps} == {*self.setup.skipped}:
                break  # The running processes already skip exactly these steps.
        if not self.handlers:
            await self.close()  # Without handlers, processes would only waste memory.
        return has_met_deadline and not slow_steps

    async def reload(self, setup: Setup, step_timeout_s: float) -> bool:
        """Reload the modules in a new process, which replaces the others once their calls have finished.

        Returns False and sets `broken_code` if the new process has problems that the old ones do not.
        """
        self._loop = asyncio.get_running_loop()
        self._reloaded_at = time.monotonic()
        try:
            self._loader = child = self._start_child(setup)
        except OSError as error:
            self.broken_code = [LoadFailure("handler processes cannot be started", str(error))]
            return False
        self.children.append(child)
        has_met_deadline = await self._wait_for_loading(child, step_timeout_s)
        if self._loader is not None:  # It died or timed out; otherwise `on_ready` would have cleared this.
            child.kill()
            await self._wait_until(CLOSE_TIMEOUT_S, lambda: child not in self.children)
            self._loader = None
            self.broken_code = [_load_failure(child, None if has_met_deadline else step_timeout_s)]
        if not self.handlers:
            await self.close()
        return not self.broken_code

    def replace_all(self, setup: Setup, loaded: ProcessManager, *, count: int) -> None:
        """Replace all processes with `count` new ones, for the handlers that the manager `loaded` discovered.

        The manager for concurrent calls uses this to follow the pool's main manager.
        """
        self._loop = asyncio.get_running_loop()
        self.handlers = loaded.handlers
        self.problems = list(loaded.problems)
        self.broken_code = []
        self._target_count = count
        self._replace_others(setup, None)

    def keep_at_least(self, count: int) -> None:
        """Raise the target number of processes to `count`, and start the missing ones."""
        self._target_count = max(self._target_count, count)
        self._start_missing()

    def retire(self, child: Child) -> None:
        """Stop a process and reduce the target count by one."""
        self._target_count = max(1, self._target_count - 1)
        child.has_started_successfully = True
        child.request_exit()

    async def close(self) -> None:
        """Let idle processes exit and kill the others. Returns when all have exited, or after a timeout."""
        self._is_respawn_enabled = False
        if self._respawn_timer is not None:
            self._respawn_timer.cancel()
        for child in self.children:
            if child.outstanding or not child.is_ready:
                child.kill()
            else:
                child.request_exit()
        if not await self._wait_until(GRACEFUL_EXIT_S, lambda: not self.children):
            for child in self.children:
                child.kill()
            await self._wait_until(CLOSE_TIMEOUT_S, lambda: not self.children)

    async def _wait_for_loading(self, child: Child, step_timeout_s: float) -> bool:
        """Wait until the process is ready or has exited. Returns False if a loading step exceeds `step_timeout_s`."""
        step = ""
        step_started_at = time.monotonic()
        while not await self._wait_until(step_timeout_s / 10, partial(self._is_ready_or_gone, child)):
            if child.page.step != step:
                step = child.page.step
                step_started_at = time.monotonic()
            elif time.monotonic() - step_started_at > step_timeout_s:
                return False
        return True

    def _is_ready_or_gone(self, child: Child) -> bool:
        return child.is_ready or child not in self.children

    async def _wait_until(self, timeout_s: float, condition: Callable[[], bool]) -> bool:
        """Wait until `condition` is true or the timeout expires, and return its value."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while not condition():
                    self._children_changed.clear()
                    await self._children_changed.wait()
        return condition()

    # -- Process events ------------------------------------------------------------------------------------------------

    def on_ready(self, child: Child, ready: Ready) -> None:
        """Handle a process that has imported the user's modules and reported which handlers it found.

        The first process of a load (the loader) defines the pool's handlers. A later process that is missing any of
        them is stopped. Otherwise it replaces a process that is waiting to be recycled, if there is one.
        """
        self._children_changed.set()
        self._cancel_start_timer(child)
        self._start_timeout_s = max(
            START_TIMEOUT_S_MIN, min(2 * (time.monotonic() - child.started_at), START_TIMEOUT_S_MAX)
        )
        if child is self._loader:
            self._loader = None
            self._on_loaded(child, ready)
            return
        if child.is_retiring:
            return

        # A process started before the last reload may have read older files, and must not override the reload's result.
        has_latest_code = self._reloaded_at is None or child.started_at > self._reloaded_at
        missing_types = {info.type for info in self.handlers} - {info.type for info in ready.handlers}
        if missing_types:
            # The modules changed on disk. The exit counts as a failed start, so the start is retried later.
            if has_latest_code:
                self.broken_code = _unusable_code_problems(ready)
            child.request_exit()
            return

        usable = [other for other in self.children if other.can_accept_calls]
        replaced = next((other for other in usable if other.has_requested_recycling), None)
        if replaced is not None and len(usable) > self._target_count:
            replaced.request_exit()
        if len(usable) == 1 and has_latest_code:
            self.broken_code = []  # No process with older code is left.

    def _on_loaded(self, child: Child, ready: Ready) -> None:
        """Switch to the handlers found by the first process to import the modules, and replace the others.

        If a reload broke the code, the old processes keep serving instead, and `child` exits.
        """
        has_lost_all_handlers = self.handlers and child.setup.modules and not ready.handlers
        if self._reloaded_at is None:
            self.problems += [problem for problem in ready.problems if problem not in self.problems]
        elif self._has_new_load_problem(ready) or has_lost_all_handlers:
            self.broken_code = _unusable_code_problems(ready)
            child.has_started_successfully = True
            child.request_exit()
            return
        else:
            self.problems = list(ready.problems)
            self.broken_code = []
        self.handlers = ready.handlers
        if self.handlers:
            self._replace_others(child.setup, child)

    def _has_new_load_problem(self, ready: Ready) -> bool:
        """Whether a reload broke a loading step (such as a module import) that succeeded in the current processes."""
        newly_failed_steps = {problem.step for problem in ready.problems} - {problem.step for problem in self.problems}
        return bool(self.handlers) and ready.has_failed_steps and bool(newly_failed_steps)

    def _replace_others(self, setup: Setup, child: Child | None) -> None:
        """Replace all processes except `child` with ones that use this setup."""
        self.setup = setup
        for other in self.children:
            if other is not child:
                # We are stopping this process, so its exit is not a failed start.
                other.has_started_successfully = True
                other.request_exit()
        self._is_respawn_enabled = True
        self.retry_now()

    def on_recycle_requested(self, child: Child, is_urgent: bool) -> None:
        """Start a replacement for a process that asked to be restarted.

        Unless `is_urgent`, the old process keeps working until the new one is ready.
        """
        if is_urgent:
            child.request_exit()
            child.recall_queued()
        self._start_missing()

    def on_exit(self, child: Child) -> None:
        """Replace a process that exited, with backoff if it exited early."""
        self.children.remove(child)
        self._cancel_start_timer(child)
        self._children_changed.set()
        if not self._is_respawn_enabled or child is self._loader:
            return
        was_healthy = child.is_ready and time.monotonic() - child.started_at > HEALTHY_UPTIME_S
        if child.has_started_successfully or (was_healthy and not self.broken_code):
            self._failed_start_count = 0
            self._start_missing()
        else:
            reason = f"handler processes exit before they can be used: {describe_exit(child)}"
            self._back_off(child.started_at, reason, _is_machine_at_fault(child))

    def retry_now(self) -> None:
        """Reset the backoff after failed starts, and start the missing processes immediately."""
        self._failed_start_count = 0
        if self._respawn_timer is not None:
            self._respawn_timer.cancel()
        self._resume_starting()

    def _start_missing(self) -> None:
        """Start missing processes, one per iteration of the event loop, because each start blocks for a millisecond."""
        if not self._is_respawn_enabled or self._respawn_timer is not None:
            return
        active = [child for child in self.children if not child.is_retiring and child is not self._loader]
        # A process that wants recycling keeps working until its successor is ready.
        successors = 1 if any(child.has_requested_recycling for child in active) else 0
        if len(active) >= self._target_count + successors:
            return
        try:
            child = self._start_child(self.setup)
        except OSError as error:
            self._back_off(time.monotonic(), f"handler processes cannot be started: {error}", is_machine_at_fault=True)
        else:
            self.children.append(child)
            self._start_timers[child] = self._loop.call_later(
                self._start_timeout_s, self._on_slow_start, child, self._start_timeout_s
            )
            self._respawn_timer = self._loop.call_soon(self._resume_starting)

    def _on_slow_start(self, child: Child, waited_s: float) -> None:
        """Kill a process that did not become ready in time, and double the timeout for the next one."""
        reason = f"{child.page.step or 'its start'} did not finish within {waited_s:.0f} s"
        log_runner_event(logging.WARNING, "a handler process did not become ready and is being replaced", reason=reason)
        self._start_timeout_s = min(2 * waited_s, START_TIMEOUT_S_MAX)
        child.has_started_successfully = True  # Waiting calls must not fail because of a possibly transient hang.
        child.kill()

    def _cancel_start_timer(self, child: Child) -> None:
        if (timer := self._start_timers.pop(child, None)) is not None:
            timer.cancel()

    def _back_off(self, started_at: float, reason: str, is_machine_at_fault: bool) -> None:
        """Record a failed start, and schedule the next try with exponential backoff.

        Concurrent starts count as one round, because one event, such as running out of memory, can fail them all.
        """
        if started_at >= self._round_failed_at:
            self._failed_start_count += 1
            self._round_failed_at = time.monotonic()
        if self._failed_start_count >= FAILURES_MAX:
            error = error_info(MACHINE_ERROR if is_machine_at_fault else "NoHandler", reason)
            # Deferred, so that the calls that were queued in the failed process are waiting again by then.
            self._loop.call_soon(self._report_crash_loop, error)
        if self._respawn_timer is not None:
            self._respawn_timer.cancel()
        delay_s = min(BACKOFF_S_MIN * 2 ** min(self._failed_start_count, 16), BACKOFF_S_MAX)
        self._respawn_timer = self._loop.call_later(scaled(delay_s), self._resume_starting)

    def _report_crash_loop(self, error: ErrorInfo) -> None:
        if not self.broken_code and not any(child.can_accept_calls for child in self.children):
            self._on_crash_loop(error)

    def _resume_starting(self) -> None:
        self._respawn_timer = None
        self._start_missing()


def _load_failure(child: Child, exceeded_s: float | None) -> LoadFailure:
    """Describe a process that died while loading the modules, or that exceeded the timeout `exceeded_s`."""
    step = child.step or "the start of handler processes"
    if exceeded_s is None:
        return LoadFailure(f"{step} crashed its process", describe_exit(child))
    return LoadFailure(f"{step} took more than {exceeded_s:g} s")


def _unusable_code_problems(ready: Ready) -> list[LoadFailure]:
    """Explain why a newly loaded process cannot replace one with older code."""
    if ready.problems:
        return list(ready.problems)
    if ready.handlers:
        return [LoadFailure("a handler has disappeared from the modules", "reload the worker")]
    return [LoadFailure("the modules no longer have any handlers")]


def _is_machine_at_fault(child: Child) -> bool:
    return child.report.error is not None and child.report.error.type == MACHINE_ERROR


def describe_exit(child: Child) -> str:
    """Describe how a process exited, including the tail of its stderr."""
    stderr_tail = child.stderr_tail
    return f"{describe_status(child.status)}{': ' if stderr_tail else ''}{stderr_tail}"


def describe_status(status: int) -> str:
    """Describe an exit code or a negated signal number."""
    if status >= 0:
        return f"it exited with code {status}"
    try:
        return f"it was killed by {signal.Signals(-status).name}"
    except ValueError:
        return f"it was killed by signal {-status}"
