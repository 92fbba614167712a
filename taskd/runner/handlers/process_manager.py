"""Keeps the right number of handler processes: starts them, replaces those that are worn out, and waits between starts
that fail.
"""

from __future__ import annotations

import asyncio
import contextlib
import signal
import time
from collections.abc import Callable
from functools import partial

import msgspec

from taskd.protocol.messages import HandlerInfo
from taskd.runner.handlers.child import Child
from taskd.runner.handlers.messages import Ready, Setup
from taskd.supervisor.machine_check import MACHINE_ERROR

SKIPPED_MAX = 100  # Steps of loading that take processes down: beyond this there is nothing to be saved.
BACKOFF_S_MIN, BACKOFF_S_MAX = 0.1, 30.0  # Between starts that fail.
FAILURES_MAX = 3  # Failed starts in a row from which on nothing is expected of the next one.
PROVED_S = 10.0  # A process that lived for so long, or ended a call, was started well.
LEAVE_S_MAX = 2.0  # When all is closed: for what idle processes do at exit.
CLOSE_S_MAX = 15.0
LOAD_AGAIN_S = 2.0  # While the machine cannot start the process that loads the modules.


class ProcessManager:
    """The processes of a pool. `start_child` starts one, and may raise OSError."""

    def __init__(self, start_child: Callable[[Setup], Child], setup: Setup, count: int) -> None:
        self.children: list[Child] = []
        self.handlers: tuple[HandlerInfo, ...] = ()
        self.problems: list[str] = []  # what could not be loaded, and why
        self._too_slow: set[str] = set()  # those of the problems that more time may solve
        self.last_failure = ""  # of a start, in words
        self.is_machine_at_fault = False  # for that failure
        self._start_child = start_child
        self._setup = setup
        self._broken: tuple[str, ...] = ()  # steps of loading that end the process
        self._loader: Child | None = None  # the process from which we learn what there is to run
        self._count = count
        self._failures = 0  # of starts, in a row
        self._is_filling = False  # Not while it opens, and not when it closes.
        self._filler: asyncio.Handle | None = None
        self._changed = asyncio.Event()

    @property
    def is_hopeless(self) -> bool:
        """Whether no process takes calls, and starting one has failed again and again."""
        return self._failures >= FAILURES_MAX and not any(child.is_ready for child in self.children)

    # -- Opening and closing -------------------------------------------------------------------------------------------

    async def load(self, step_s: float) -> bool:
        """Have a process load all modules, and learn from it what there is to run; then start others like it, in the
        place of those that there are. A step of loading that ends the process is left out for good, one that takes
        longer than `step_s` for this time. Returns whether there was none of the latter. Raises OSError."""
        self._loop = asyncio.get_running_loop()
        slow: tuple[str, ...] = ()
        self.problems = [problem for problem in self.problems if problem not in self._too_slow]  # They get another try.
        while True:
            skipped = (*self._broken, *slow)
            self._loader = child = self._start_child(msgspec.structs.replace(self._setup, skipped=skipped))
            self.children.append(child)
            is_in_time = await self._settles(child, step_s)
            if self._loader is None:  # It is ready.
                break
            child.kill()
            await self._in_time(CLOSE_S_MAX, partial(self._is_settled, child))
            self._loader = None
            if _is_machine_at_fault(child):  # This says nothing about the modules.
                await asyncio.sleep(LOAD_AGAIN_S)
                continue
            step = child.step
            how = f"has taken its process down: {end_of(child)}" if is_in_time else f"took more than {step_s:g} s"
            self.problems.append(f"{step or 'the start of handler processes'} {how}")
            if not is_in_time:
                self._too_slow.add(self.problems[-1])
            if not step or step in skipped or len(skipped) >= SKIPPED_MAX:
                break
            if is_in_time:
                self._broken += (step,)
            else:
                slow += (step,)
            if self._is_filling and {*self._broken, *slow} == {*self._setup.skipped}:
                break  # Processes like the next one are there already.
        if not self.handlers:
            await self.close()  # Nothing to run, so nothing that takes memory.
        return is_in_time and not slow

    async def close(self) -> None:
        """Let idle processes end by themselves, the others by force. Returns when all are gone."""
        self._is_filling = False
        if self._filler is not None:
            self._filler.cancel()
        for child in self.children:
            if child.outstanding or not child.is_ready:
                child.kill()
            else:
                child.leave()
        if not await self._in_time(LEAVE_S_MAX, lambda: not self.children):
            for child in self.children:
                child.kill()
            await self._in_time(CLOSE_S_MAX, lambda: not self.children)

    async def _settles(self, child: Child, step_s: float) -> bool:
        """Wait until it is ready or gone; False where a step of loading takes longer than this."""
        step = ""
        began_at = time.monotonic()
        while not await self._in_time(step_s / 10, partial(self._is_settled, child)):
            if child.page.step != step:
                step = child.page.step
                began_at = time.monotonic()
            elif time.monotonic() - began_at > step_s:
                return False
        return True

    def _is_settled(self, child: Child) -> bool:
        return child.is_ready or child not in self.children

    async def _in_time(self, timeout_s: float, is_so: Callable[[], bool]) -> bool:
        """Wait until what processes do makes it so; whether it is."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while not is_so():
                    self._changed.clear()
                    await self._changed.wait()
        return is_so()

    # -- What becomes of processes -------------------------------------------------------------------------------------

    def on_ready(self, child: Child, ready: Ready) -> None:
        """It can be given calls."""
        self._changed.set()
        if child is self._loader:
            self._loader = None
            self.handlers = ready.handlers
            self.problems += [problem for problem in ready.problems if problem not in self.problems]
            if self.handlers:
                self._replace_others(child)
            return
        able = [other for other in self.children if other.takes_calls]
        tired = next((other for other in able if other.is_tired), None)
        if tired is not None and len(able) > self._count:
            tired.leave()

    def _replace_others(self, child: Child) -> None:
        """Have only processes with the modules of this one."""
        self._setup = child.setup
        for other in self.children:
            if other is not child:
                other.is_proved = True  # It does not end by itself.
                other.leave()
        self._is_filling = True
        self._fill()

    def on_tired(self, child: Child, is_urgent: bool) -> None:
        """It wants to be replaced: by one that is ready, or, where it takes too much memory, at once."""
        if is_urgent:
            child.leave()
            child.take_back()
        self._fill()

    def on_exit(self, child: Child) -> None:
        """It is gone."""
        self.children.remove(child)
        self._changed.set()
        if not self._is_filling or child is self._loader:
            return
        if child.is_proved or time.monotonic() - child.started_at > PROVED_S:
            self._failures = 0
            self._fill()
        else:
            self._fail(f"handler processes end before they can be used: {end_of(child)}", _is_machine_at_fault(child))

    def try_again(self) -> None:
        """Start what is missing without a pause, because the machine works again."""
        self._failures = 0
        if self._filler is not None:
            self._filler.cancel()
        self._fill_again()

    def _fill(self) -> None:
        """Start what is missing, one in a turn of the loop: each stops it for a millisecond."""
        if not self._is_filling or self._filler is not None:
            return
        staying = [child for child in self.children if not child.is_leaving and child is not self._loader]
        # A tired one works on until its successor is ready.
        if len(staying) >= self._count + any(child.is_tired for child in staying):
            return
        try:
            self.children.append(self._start_child(self._setup))
        except OSError as error:
            self._fail(f"handler processes cannot be started: {error}", is_machine_at_fault=True)
        else:
            self._filler = self._loop.call_soon(self._fill_again)

    def _fail(self, why: str, is_machine_at_fault: bool) -> None:
        self.is_machine_at_fault = is_machine_at_fault
        self._failures += 1
        self.last_failure = why
        if self._filler is not None:
            self._filler.cancel()
        delay_s = min(BACKOFF_S_MIN * 2 ** min(self._failures, 16), BACKOFF_S_MAX)
        self._filler = self._loop.call_later(delay_s, self._fill_again)

    def _fill_again(self) -> None:
        self._filler = None
        self._fill()


def _is_machine_at_fault(child: Child) -> bool:
    return child.report.error is not None and child.report.error.type == MACHINE_ERROR


def end_of(child: Child) -> str:
    """How a process ended, and its last words."""
    words = child.last_words
    return f"{status_words(child.status)}{': ' if words else ''}{words}"


def status_words(status: int) -> str:
    """How a process ended: its exit code, or minus its signal, in words."""
    if status >= 0:
        return f"it ended with exit code {status}"
    try:
        return f"it was ended by {signal.Signals(-status).name}"
    except ValueError:
        return f"it was ended by signal {-status}"
