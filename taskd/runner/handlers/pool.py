"""Runs handlers: Python functions of the user's, in a pool of persistent processes, so that none of them ever runs in
the daemon.

Each process makes one call at a time. Where more calls come than there are processes, they wait in the processes, so
that short ones follow each other without waking the daemon; they are taken back from a process whose call turns out to
be long while another idles. A process that dies costs the one call that it was making an attempt: what had ended is
known (shared_memory.py), what had not begun is begun elsewhere, and another process takes its place.

What a handler can do wrong, and what becomes of its call: it raises, or returns what is no JSON: `exception`. It ends
its process: `exit_nonzero`. It crashes it: `signal`, with the traceback in stderr. It exceeds its `--memory`: `oom`. It
does not end: TERM interrupts it where it is, or cancels an async one, and then the process ends. KILL ends the process
at once. It leaves something running: see leftovers.py.
"""

from __future__ import annotations

import asyncio
import logging
import signal
import time
from collections.abc import Callable, Sequence
from heapq import heapify, heapreplace

from taskd.core.effects import Begin
from taskd.core.tasks.spec import Outcome, Report, error_info
from taskd.protocol.messages import AttemptEnded, AttemptKey, AttemptStarted, HandlerInfo
from taskd.runner.base import (
    STARTED_AFTER_S,
    EndBuffer,
    OnProgress,
    WorkerContext,
    ended,
    not_started,
    say,
)
from taskd.runner.handlers.child import Child, memory_limit
from taskd.runner.handlers.messages import Advanced, Done, Ready, Setup
from taskd.runner.handlers.process_manager import ProcessManager, end_of, status_words
from taskd.runner.supervisor_client import SupervisorClient
from taskd.supervisor.machine_check import MACHINE_ERROR
from taskd.supervisor.shim import out_of_memory

CHECK_S = STARTED_AFTER_S  # Between two looks at what processes do, while they do anything.
STUCK_S = 0.05  # A call that runs for so long is no reason to keep others waiting behind it.
STUCK_LOAD = 1000  # What it weighs, in calls, where a process is chosen.
START_SHARE_MAX = 0.01
# For one step of loading, such as the import of a module. What takes longer than the first is left out until the others
# are offered, and then has the second.
LOAD_S_FIRST = 10.0
LOAD_S_MAX = 60.0


class HandlerPool:
    """The handlers of one worker; see `Kind` in base.py. There are none before `load`.

    `modules` are imported by each process, after the directories of `path` were put before its search path. A process
    is replaced after `calls_max` calls, but not while starting it took more than `start_share_max` of its life, so that
    replacing costs little however short the calls are; and when it takes more than `memory_max` bytes (0: no limit).
    """

    def __init__(
        self,
        place: WorkerContext,
        on_progress: OnProgress,
        supervisor: SupervisorClient,
        *,
        processes: int,
        modules: Sequence[str] = (),
        path: Sequence[str] = (),
        calls_max: int = 10_000,
        memory_max: int = 1 << 30,
        start_share_max: float = START_SHARE_MAX,
    ) -> None:
        self._place = place
        self._on_progress = on_progress
        self._ends = EndBuffer(on_progress)
        self._supervisor = supervisor
        setup = Setup(tuple(modules), tuple(path), (), calls_max, memory_max, start_share_max)
        self._process_manager = ProcessManager(self._start_child, setup, processes)
        self._children_started = 0
        self._waiting: list[Begin] = []  # for a process that takes calls
        self._unwanted: dict[AttemptKey, bool] = {}  # calls of processes that are to end, and whether by force
        self._checker: asyncio.TimerHandle | None = None
        self._is_loading = True
        self._is_stopping = False  # No more calls begin.
        self._is_closing = False

    @property
    def handlers(self) -> tuple[HandlerInfo, ...]:
        """What the processes can run."""
        return self._process_manager.handlers

    @property
    def problems(self) -> tuple[str, ...]:
        """What could not be loaded, and why; logged, too."""
        return tuple(self._process_manager.problems)

    async def open(self) -> None:
        """Get ready to load. Raises OSError."""
        self._loop = asyncio.get_running_loop()
        self._environment = {"TASKD_SOCKET": self._place.socket}

    async def load(self, on_loaded: Callable[[], object]) -> None:
        """Load the modules, in processes. Those that cannot be loaded are left out, and logged. `on_loaded` is called
        when there are handlers, and again when there are those of modules that take long."""
        is_complete = False
        for step_s in (LOAD_S_FIRST, LOAD_S_MAX):
            known = self.problems
            offered = self.handlers
            try:
                is_complete = await self._process_manager.load(step_s)
            except OSError as error:
                self._process_manager.problems.append(f"handler processes cannot be started: {error}")
            for problem in self.problems:
                if problem not in known:
                    say(logging.ERROR, "handlers are missing", reason=problem)
            if self.handlers != offered:
                on_loaded()
            if is_complete:
                break
        self._is_loading = False
        self._end_hopeless()

    def stop_starting(self) -> None:
        """Give back all calls that have not begun, now and later. Those that run continue."""
        self._is_stopping = True
        self._start_waiting()
        for child in self._process_manager.children:
            if child.outstanding:
                child.take_back()

    def give_back(self) -> None:
        """Give back the calls that wait for a process to start."""
        waiting = self._waiting
        self._waiting = []
        for begin in waiting:
            self._end_unbegun(begin)

    def try_again(self) -> None:
        """Start the processes that are missing now, because the machine works again."""
        self._process_manager.try_again()

    async def close(self) -> None:
        """End by force what still runs, tell of it, and let go of everything."""
        self._is_closing = True
        self.stop_starting()
        await self._process_manager.close()
        for child in self._process_manager.children:  # Killed, and held by the kernel.
            for begin in child.outstanding.values():
                problem = error_info("Unkillable", f"process {child.pid} was killed and does not end")
                self._ends.add(ended(begin.key, Outcome.SIGNAL, Report(signal=signal.SIGKILL, error=problem)))
        if self._checker is not None:
            self._checker.cancel()
        self._ends.close()

    # -- Calls ---------------------------------------------------------------------------------------------------------

    def start(self, begins: list[Begin]) -> None:
        """Make these calls, or have them wait their turn: only when it begins is an attempt told as started."""
        if self._is_stopping:
            for begin in begins:
                self._end_unbegun(begin)
            return
        children = [child for child in self._process_manager.children if child.takes_calls]
        if not children:
            self._waiting += begins
            self._end_hopeless()
            return
        if self._checker is None:
            self._checker = self._loop.call_later(CHECK_S, self._check)
        lots: dict[Child, list[Begin]] = {child: [] for child in children}
        loads = [
            (len(child.outstanding) + child.is_stuck * STUCK_LOAD, place, lots[child])
            for place, child in enumerate(children)
        ]
        heapify(loads)
        for begin in begins:
            load, place, lot = loads[0]
            lot.append(begin)
            heapreplace(loads, (load + 1, place, lot))
        for child, lot in lots.items():
            if lot:
                child.send(lot)

    def terminate(self, key: AttemptKey) -> None:
        """Break a call off. One that has not begun never will."""
        self._break_off(key, by_force=False)

    def kill(self, key: AttemptKey) -> None:
        """End a call's process by force, with all that it has started. One that has not begun never will."""
        self._break_off(key, by_force=True)

    def _break_off(self, key: AttemptKey, *, by_force: bool) -> None:
        for child in self._process_manager.children:
            for number, begin in child.outstanding.items():
                if begin.key == key:
                    self._unwanted[key] = by_force or self._unwanted.get(key, False)
                    if by_force and child.page.begun == number:
                        child.kill(number)
                    else:  # It may begin before the process hears of it, so `_check` looks again.
                        child.terminate(number)
                    return
        for begin in self._waiting:
            if begin.key == key:
                self._waiting.remove(begin)
                self._end_unbegun(begin)
                return

    def _start_again(self, begins: list[Begin]) -> None:
        """Calls that a process has given back or left behind, unbegun."""
        wanted: list[Begin] = []
        for begin in begins:
            if begin.key in self._unwanted:
                self._end_unbegun(begin)
            else:
                wanted.append(begin)
        if wanted:
            self.start(wanted)

    def _start_waiting(self) -> None:
        if self._waiting:
            begins = self._waiting
            self._waiting = []
            self.start(begins)

    # -- What processes say --------------------------------------------------------------------------------------------

    def on_done(self, child: Child, done: list[Done]) -> None:
        """Calls have ended."""
        child.is_proved = True
        outstanding = child.outstanding
        tell = self._ends.add
        unwanted = self._unwanted
        for it in done:
            begin = outstanding.pop(it.number, None)
            if begin is not None:
                if unwanted:
                    unwanted.pop(begin.key, None)
                tell(AttemptEnded(begin.key, it.outcome, it.started_s, it.ended_s, it.report))
        if child.is_leaving and not outstanding:
            child.leave()

    def on_ready(self, child: Child, ready: Ready) -> None:
        """A process can be given calls."""
        self._process_manager.on_ready(child, ready)
        if not child.is_leaving and {it.type for it in ready.handlers} != {it.type for it in self.handlers}:
            why = "; ".join(ready.problems) or "modules have changed: restart the worker"
            say(logging.WARNING, "a new handler process has different handlers", reason=why)
        self._start_waiting()

    def on_taken(self, child: Child, begins: list[Begin]) -> None:
        """A process has given calls back."""
        self._start_again(begins)
        if child.is_leaving and not child.outstanding:
            child.leave()

    def on_tired(self, child: Child, is_urgent: bool) -> None:
        """A process wants to be replaced."""
        self._process_manager.on_tired(child, is_urgent)

    def on_advanced(self, child: Child, message: Advanced) -> None:
        """A call reports progress. It may have ended since."""
        begin = child.outstanding.get(child.page.begun)
        if begin is not None and begin.key.fence == message.fence:
            self._on_progress([AttemptStarted(begin.key, child.page.started_s, message.progress)], [])

    def on_exit(self, child: Child) -> None:
        """A process is gone: the call that it was making has ended with it, those behind it go to others."""
        begun = child.page.begun
        culprit = child.outstanding.pop(begun, None)
        if culprit is not None:
            child.is_proved = True  # It is the call that took it down.
            self._unwanted.pop(culprit.key, None)
            self._ends.add(self._ended_with(child, begun, culprit))
        elif child.is_leaving and child.status in (-signal.SIGALRM, -signal.SIGKILL):
            reason = "a thread that is not a daemon, an atexit hook or a call did not end"
            say(logging.INFO, "a handler process was killed at its exit", process=child.pid, reason=reason)
        elif child.status != 0 and child.is_ready and not self._is_closing:
            say(logging.WARNING, "an idle handler process has ended", process=child.pid, reason=end_of(child))
        self._process_manager.on_exit(child)
        begins = list(child.outstanding.values())
        child.outstanding.clear()
        if begins:
            self._start_again(begins)
        self._end_hopeless()

    # -- Ends ----------------------------------------------------------------------------------------------------------

    def _ended_with(self, child: Child, number: int, begin: Begin) -> AttemptEnded:
        """The end of the call that a process was making when it died."""
        written = child.written()._asdict()
        started_s = child.page.started_s
        outcome = child.outcome
        error = child.report.error
        is_for_other_call = child.killed_for not in (None, number) and not self._is_closing
        is_for_other_limit = outcome is Outcome.OOM and error != out_of_memory(memory_limit(begin.spec))
        if is_for_other_call or is_for_other_limit:
            lost = error_info("ProcessKilled", "its process was ended for the sake of a call that had just ended")
            return ended(begin.key, Outcome.LOST, Report(error=lost, **written), started_s)
        if outcome is Outcome.OK:
            outcome = Outcome.EXIT_NONZERO  # Whatever it says, it returned nothing.
        if outcome not in (Outcome.LOST, Outcome.OOM):
            error = error_info("ProcessEnded", f"the process that ran the handler died: {status_words(child.status)}")
        report = Report(exit_code=child.report.exit_code, signal=child.report.signal, error=error, **written)
        return ended(begin.key, outcome, report, started_s)

    def _end_unbegun(self, begin: Begin) -> None:
        self._unwanted.pop(begin.key, None)
        self._ends.add(ended(begin.key, Outcome.PREEMPTED, Report()))

    def _end_hopeless(self) -> None:
        """Where no process can be started, whoever waits for one is told."""
        if not self.handlers:
            if self._is_loading:
                return
            why = "this worker has no handlers"
        elif self._process_manager.is_hopeless:
            why = self._process_manager.last_failure
        else:
            return
        kind = MACHINE_ERROR if self._process_manager.is_machine_at_fault else "NoHandler"
        waiting = self._waiting
        self._waiting = []
        for begin in waiting:
            self._ends.add(not_started(begin.key, error_info(kind, why)))

    # -- Looking after -------------------------------------------------------------------------------------------------

    def _check(self) -> None:
        """While calls run: report those that have begun, keep their memory limits, take back what waits behind long
        ones, and end what would not end."""
        now_s = time.time()
        has_idle = any(child.takes_calls and not child.outstanding for child in self._process_manager.children)
        started: list[AttemptStarted] = []
        is_busy = False
        for child in self._process_manager.children:
            number = child.page.begun
            begin = child.outstanding.get(number)
            is_busy |= bool(child.outstanding)
            child.is_stuck = False
            if begin is None:
                continue  # Nothing was begun that is not known to have ended.
            began_s = child.page.started_s
            if number != child.told_as_started and now_s - began_s >= STARTED_AFTER_S:
                child.told_as_started = number
                started.append(AttemptStarted(begin.key, began_s))
            if limit_bytes := memory_limit(begin.spec):
                child.check_memory(limit_bytes, now_s - began_s)
            if now_s - began_s >= STUCK_S:
                child.is_stuck = True
                if has_idle and len(child.outstanding) > 1:
                    child.take_back()
        for key, by_force in tuple(self._unwanted.items()):
            if by_force:
                self.kill(key)
        self._checker = self._loop.call_later(CHECK_S, self._check) if is_busy else None
        if started:
            self._on_progress(started, [])

    def _start_child(self, setup: Setup) -> Child:
        self._children_started += 1
        mark = f"{self._place.worker}.{self._children_started}"
        return Child(self, self._supervisor, self._environment, mark, setup)
