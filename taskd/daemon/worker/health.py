"""Monitors whether this worker can run tasks at all, and marks it unavailable until the cause is gone.

See docs/decisions/0067-worker-health-and-start-failures.md for the rationale.

A check's margin multiplies the resources that must be free. It is higher while the worker has a problem, which provides
hysteresis against flapping.
"""

import asyncio
import math
import os
import queue
import shlex
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import partial
from pathlib import Path
from time import monotonic

from msgspec.structs import replace

from taskd.core.tasks.spec import NOT_MOUNTED, Outcome, decode_report
from taskd.daemon.logs import log
from taskd.protocol.messages import AttemptEnded
from taskd.util.formats.problem import Problem
from taskd.util.system.time_scale import scaled
from taskd.worker.runner.supervisor_client import SupervisorClient
from taskd.worker.supervisor.disk_pressure import DISK_PRESSURE
from taskd.worker.supervisor.machine_check import (
    MACHINE_ERROR,
    check_descriptors,
    check_disk,
    check_processes,
    disk_problem,
)

CHECK_S = 3.0
SUPERVISOR_CHECK_S = 8.0  # Interval between supervisor checks while healthy. Each check costs a fork.
CHECK_WAIT_S = 1.0  # A slower check keeps running, and its previous result is used meanwhile.
DISK_HANGS_S = 30.0  # A healthy disk under heavy load can take many seconds to create a file.
# To avoid flapping, a problem clears only when twice the required amount has been free for RECOVERY_S.
RECOVERY_MARGIN = 2
RECOVERY_S = 5.0
# If an attempt cannot start although the checks find nothing, it keeps its slot this long before it is requeued.
# Otherwise this worker would always look free, and would receive and reject tasks in a tight loop.
RETRY_S = 2.0

_SUMMARIES = {
    DISK_PRESSURE: "its disk is nearly full",
    "disk": "a disk is full or does not work",
    "file_descriptors": "it has too few file descriptors",
    "processes": "it cannot start processes",
    "supervisor": "its supervisor cannot start tasks",
}
_WORKER = "the worker"


class WorkerHealth:
    """Tracks the problems that prevent a worker from running tasks, and the attempts that failed to start as a result.

    Args:
        directories: Where the worker writes. The first is its state directory.
        on_ended: Receives the attempts that `defer_start_failures` deferred.
    """

    def __init__(
        self, directories: Sequence[Path], supervisor: SupervisorClient, on_ended: Callable[[list[AttemptEnded]], None]
    ) -> None:
        self._directories = [str(directory.absolute()) for directory in directories]
        self._supervisor = supervisor
        self._on_ended = on_ended
        self._problems: dict[tuple[str, str], Problem] = {}  # by kind and subject
        self._minor_problems: list[Problem] = []  # findings that do not prevent tasks from running
        self._seen_at: dict[tuple[str, str], float] = {}  # monotonic
        self._held_attempts: list[AttemptEnded] = []
        self.check_requested = asyncio.Event()
        self._is_pressure_suspected = False
        self._is_stopping = False
        self._thread = _CheckThread()
        self._worker_check = _RepeatedCheck(
            lambda margin: self._thread.run(partial(_check_worker, self._directories, margin))
        )
        self._supervisor_check = _RepeatedCheck(supervisor.check_machine)

    def problems(self) -> list[Problem]:
        """Return the findings of the latest checks, oldest first. Never blocks."""
        return [*self._problems.values(), *self._minor_problems]

    @property
    def unavailable_reason(self) -> str:
        """A fixed phrase for the oldest problem, for use in the offer. Empty if the worker is healthy.

        The problem's own text contains changing numbers, and each change would trigger a new offer.
        """
        if self.is_only_low_on_disk:
            return f"out of order: {_SUMMARIES[DISK_PRESSURE]}"
        kind = next((kind for kind, _ in self._problems if kind != DISK_PRESSURE), None)
        return "" if kind is None else f"out of order: {_SUMMARIES[kind]}"

    @property
    def is_only_low_on_disk(self) -> bool:
        """Whether disk pressure is the only problem. With no free space at all, the disk check fails too."""
        return {kind for kind, _ in self._problems} - {"disk"} == {DISK_PRESSURE}

    def suspect_disk_pressure(self) -> None:
        """Trigger a supervisor check now. Before the next regular one, this worker could accept and fail many tasks."""
        if not any(kind == DISK_PRESSURE for kind, _ in self._problems):
            self._is_pressure_suspected = True
            self.check_requested.set()

    def defer_start_failures(self, ended: list[AttemptEnded]) -> list[AttemptEnded]:
        """Return the finished attempts that can be reported now, and defer the rest until the next health check.

        An attempt is deferred if this worker could not start it and no problem is known yet. It keeps its slot
        meanwhile, so that this worker does not receive and reject tasks in a tight loop.
        """
        reportable = []
        for attempt in ended:
            error_type = _start_error_type(attempt)
            if error_type not in (MACHINE_ERROR, NOT_MOUNTED):
                reportable.append(attempt)
            # An unmounted directory affects only this task, so its slot is freed. The leader delays the next attempt.
            elif error_type == NOT_MOUNTED or self._problems or self._is_stopping:
                reportable.append(_as_requeued(attempt))
            else:
                self._held_attempts.append(attempt)
                self.check_requested.set()
        return reportable

    def stop_holding(self) -> None:
        """Requeue attempts immediately from now on, because the worker is stopping."""
        self._is_stopping = True
        self._requeue_held()

    async def run_once(self, on_change: Callable[[], None]) -> None:
        """Check whether this worker can run tasks, and requeue the attempts that `defer_start_failures` held.

        `on_change` is called if `unavailable_reason` changes. While there is a problem, the checks require more free
        resources, to prevent flapping.
        """
        margin = RECOVERY_MARGIN if self._problems else 1
        checks = [self._worker_check.run(margin)]
        needs_supervisor_check = self._held_attempts or self._problems or self._is_pressure_suspected
        self._is_pressure_suspected = False
        if needs_supervisor_check or self._supervisor_check.age_s > scaled(SUPERVISOR_CHECK_S):
            checks.append(self._supervisor_check.run(margin))
        await asyncio.wait(checks, timeout=CHECK_WAIT_S)
        previous_reason = self.unavailable_reason
        self._update(self._collect_problems(margin))
        if self.unavailable_reason != previous_reason:
            on_change()  # Update the offer first, or the leader would send the attempts here again.
        if self._held_attempts and not self._problems:
            await asyncio.sleep(scaled(RETRY_S))
        self._requeue_held()

    def close(self) -> None:
        self._thread.close()

    def _collect_problems(self, margin: int) -> list[Problem]:
        """Combine the latest results of the two background checks with those of the non-blocking checks.

        `margin` multiplies the resources that must be free.
        """
        found = list(self._worker_check.problems)
        if self._worker_check.is_running and self._worker_check.age_s > DISK_HANGS_S:
            found.append(_hung_disk_problem(self._directories[0]))
        if problem := check_descriptors(_WORKER, margin):
            found.append(problem)
        if problem := self._supervisor.problem():
            found.append(problem)
        # A supervisor started by the worker shares its disk and limits, so report each cause only once.
        reported_kinds = set() if self._supervisor.is_service else {problem.kind for problem in found}
        return found + [problem for problem in self._supervisor_check.problems if problem.kind not in reported_kinds]

    def _update(self, found: list[Problem]) -> None:
        """Record the problems that a health check found, and log those that make this worker unavailable.

        Those clear only after not being seen for RECOVERY_S, to prevent flapping.
        """
        now = monotonic()
        self._minor_problems = [problem for problem in found if problem.kind not in _SUMMARIES]
        for problem in found:
            if problem.kind not in _SUMMARIES:
                continue
            key = problem.kind, problem.subject
            if key not in self._problems:
                log("error", "this worker takes no tasks", reason=problem.text, advice=problem.advice)
            self._problems[key] = problem
            self._seen_at[key] = now
        for key, seen_at in list(self._seen_at.items()):
            if now - seen_at > scaled(RECOVERY_S):
                log("info", "a problem on this worker is resolved", problem=self._problems.pop(key).text)
                del self._seen_at[key]

    def _requeue_held(self) -> None:
        """Report the attempts that `defer_start_failures` held for a health check, so the leader requeues them."""
        ended = [_as_requeued(attempt) for attempt in self._held_attempts]
        self._held_attempts = []
        if ended:
            self._on_ended(ended)


class _RepeatedCheck:
    """A potentially slow check, of which only one runs at a time. `start` is called with the margin."""

    def __init__(self, start: Callable[[int], asyncio.Future[list[Problem]]]) -> None:
        self.problems: list[Problem] = []  # the result of the last completed check
        self._start = start
        self._running: asyncio.Future[list[Problem]] | None = None
        self._started_at = -math.inf

    @property
    def is_running(self) -> bool:
        return self._running is not None

    @property
    def age_s(self) -> float:
        return monotonic() - self._started_at

    def run(self, margin: int) -> asyncio.Future[list[Problem]]:
        """Start the check unless it is still running, and return its future.

        `margin` multiplies the resources that must be free.
        """
        if self._running is None:
            self._started_at = monotonic()
            self._running = self._start(margin)
            self._running.add_done_callback(self._on_done)
        return self._running

    def _on_done(self, check: asyncio.Future[list[Problem]]) -> None:
        self._running = None
        self.problems = check.result()


class _CheckThread:
    """A dedicated thread for blocking checks.

    An executor would need a new thread just when none can be started, and would prevent the daemon from exiting while a
    disk hangs.
    """

    def __init__(self) -> None:
        self._calls = queue.SimpleQueue[Callable[[], None] | None]()
        threading.Thread(target=self._serve, name="health", daemon=True).start()

    def run(self, check: Callable[[], list[Problem]]) -> asyncio.Future[list[Problem]]:
        result = Future[list[Problem]]()
        self._calls.put(lambda: result.set_result(check()))
        return asyncio.wrap_future(result)

    def close(self) -> None:
        self._calls.put(None)

    def _serve(self) -> None:
        while (call := self._calls.get()) is not None:
            call()


def _check_worker(directories: list[str], margin: int) -> list[Problem]:
    found = _check_disks(directories, margin), check_processes(_WORKER, os.getpid(), margin)
    return [problem for problem in found if problem]


def _check_disks(directories: list[str], margin: int) -> Problem | None:
    """Return the first disk problem, checking each file system once. `margin` scales the required free space."""
    devices = set()
    for directory in directories:
        try:
            device = os.stat(directory).st_dev
        except OSError as error:
            return disk_problem(directory, error)
        if device not in devices and (problem := check_disk(directory, directory, margin)):
            return problem
        devices.add(device)
    return None


def _hung_disk_problem(directory: str) -> Problem:
    advice = f"check the disk or its server: findmnt -T {shlex.quote(directory)}; sudo dmesg | tail"
    return Problem("disk", f"the disk of {directory} is not responding", advice, directory)


def _start_error_type(attempt: AttemptEnded) -> str:
    """Return the type of the error that prevented the attempt from starting, or "" if it started."""
    error = decode_report(attempt.report).error if attempt.outcome == Outcome.SPAWN_FAILED else None
    return "" if error is None else error.type


def _as_requeued(attempt: AttemptEnded) -> AttemptEnded:
    """Change the attempt's outcome to RETURNED, so that the leader requeues the task."""
    return replace(attempt, outcome=int(Outcome.RETURNED), started_utc=0.0)
