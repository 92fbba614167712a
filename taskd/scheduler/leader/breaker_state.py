"""The state of circuit breakers, their thresholds and their pauses. breakers.py explains and changes them.

A *work* is a group of tasks whose failures are counted together (tasks/work.py). While a breaker is open, its worker
gets only single *trial* tasks of that work, with pauses in between. An *obstacle* is a failure to start a task, or an
unavailable service. A breaker is *confirmed* once a success on another worker shows that its own worker is at fault.
"""

from __future__ import annotations

from math import inf

from taskd.core.tasks.scheduling_class import SchedulingClass
from taskd.core.tasks.task import Task
from taskd.core.tasks.work import FAILURES_MAX, BadInputs, WorkKey, kind_of
from taskd.scheduler.leader.worker_registry import KnownWorker

# A trial after an obstacle usually costs nothing. So a repaired worker gets work again well within a minute.
FIRST_PAUSE_S = 2.0
PAUSE_S_MAX = 30.0
# A trial after failures may fail its task, so these pauses are longer.
FIRST_TRIAL_S = 60.0
CALLS_PAUSE_S_MAX = 300.0
DOUBTFUL_CALLS_PAUSE_S = 15.0

DOUBTFUL_TRIALS = 2  # After so many trials, bad inputs that show up on other workers no longer excuse a worker.
HOPELESS_FAILURES = 10  # When each worker has failed so many times in a row, the fault is in the tasks.

DispatchOrder = tuple[int, int]  # the epoch and the commit in which an attempt was handed out


class Breaker:
    """How one work goes on one worker."""

    def __init__(self, worker: KnownWorker) -> None:
        self.worker = worker
        self.successes = 0
        self.succeeded_class: SchedulingClass | None = None  # of the last success
        self.failed_tasks = 0  # tasks that have failed here with no retry left
        self.is_healthy = False  # It has succeeded, and has not had FAILURES_MAX failures in a row since.
        # The failures since the last success:
        self.failures = 0
        self.first_failure_utc = 0.0  # when that attempt started, UTC by the worker's clock
        self.opened_by: DispatchOrder = (0, 0)  # the attempt whose failure first opened the breaker
        self.last_failed_task = b""
        self.last_error = ""
        self.has_opened = False  # These failures have opened the breaker, even if it was closed again.
        self.is_confirmed = False  # After that, a later task has succeeded on another worker.
        self.trial_count = 0
        # The two causes. The breaker is open if either is True.
        self.is_failing = False
        self.has_obstacle = False
        # While the breaker is open:
        self.pause_s = 0.0
        self.next_trial_at = 0.0
        self.successes_elsewhere = 0  # since the last failure
        self.is_trial_due = False  # Half-open: the worker may get one task.
        self.trials: set[bytes] = set()  # the ids of the trials since the last obstacle

    def forget_failures(self) -> None:
        self.failures = 0
        self.has_opened = False
        self.is_confirmed = False
        self.trial_count = 0


class Work:
    """The breakers of one work."""

    def __init__(self, key: WorkKey, task: Task) -> None:
        self.key = key
        self.owner = task.spec.owner
        self.type = task.spec.type
        self.kind = kind_of(key)
        self.used_at = 0.0
        self.breakers: dict[int, Breaker] = {}
        self.open: dict[int, Breaker] = {}
        self.bad_inputs = BadInputs()
        self.success_s: float | None = None  # how long the last successful attempt took; None without a success
        self.common_failures = 0  # how many failures in a row all workers have had, since the last success
        self.counted_at = 0.0  # the last tick before that was counted

    @property
    def is_hopeless(self) -> bool:
        """Whether the work has failed so often on every worker that the fault must be in its tasks."""
        return self.common_failures >= HOPELESS_FAILURES

    def forget_common_failures(self) -> None:
        """Reset the count of failures that all workers share.

        If the work was failing everywhere, those failures say nothing about any worker, so unconfirmed breakers forget
        them too.
        """
        if self.common_failures >= FAILURES_MAX:
            for breaker in self.breakers.values():
                if not breaker.is_confirmed:
                    breaker.forget_failures()
        self.common_failures = 0

    def failures_max(self, breaker: Breaker) -> int:
        """The number of failures in a row at which this breaker is open.

        That is three, as long as the work fails nowhere else. Two things raise the number:

        - Earlier bad inputs, if the work has also succeeded on this worker.
        - Failures on all other workers. For each failure of the one that has failed least, this worker may fail another
          round of tasks. So a work that fails everywhere keeps running, but a few bad inputs on a healthy worker do
          not hand the whole work to a broken one.
        """
        if breaker.is_confirmed and breaker.trial_count >= DOUBTFUL_TRIALS:
            return FAILURES_MAX
        slots = breaker.worker.offer.slots
        if breaker.successes:
            limit = self.bad_inputs.failures_max(slots)
            is_excused = self.common_failures > 0
        else:
            limit = FAILURES_MAX
            is_excused = self.common_failures >= FAILURES_MAX
        if breaker.is_confirmed or not is_excused:
            return limit
        round_size = max(slots, FAILURES_MAX)
        return max(limit, (self.common_failures + 1) * round_size)

    def first_pause_s(self, breaker: Breaker) -> float:
        """The time until the first trial, after failures have opened a breaker.

        It is about as long as a task takes. A sweep or command that has never succeeded on that worker waits the
        maximum.
        """
        if not breaker.successes and self.kind != "calls":
            return FIRST_TRIAL_S
        return min(max(FIRST_PAUSE_S, self.success_s or 0.0), FIRST_TRIAL_S)

    def longest_pause_s(self, breaker: Breaker) -> float:
        """The limit up to which the pause between trials doubles."""
        if breaker.has_obstacle:
            return PAUSE_S_MAX
        if not breaker.is_confirmed:  # The inputs may be at fault, and then the work advances only by trials.
            return max(DOUBTFUL_CALLS_PAUSE_S if self.kind == "calls" else FIRST_TRIAL_S, self.success_s or 0.0)
        return CALLS_PAUSE_S_MAX if self.kind == "calls" else inf
