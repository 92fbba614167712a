"""Produces the cluster summary for `GET /v1/live` twice a second, shared by all readers.

summary.py computes its content. Without readers, only the recent time series of running, waiting, finished and failed
tasks are maintained.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from typing import NamedTuple

from msgspec.structs import replace

from taskd.api.bodies import encode
from taskd.api.service import Caller
from taskd.core.tasks.spec import FAILED_STATES
from taskd.daemon.shell import Shell
from taskd.daemon.status.summary import TaskRates, summarize, summarize_waits, without_requirements
from taskd.scheduler.scheduler import Scheduler
from taskd.schema.cluster import ClusterView
from taskd.schema.live import Live, LiveCurves, LiveWait
from taskd.schema.problems import ProblemView, visible_problems

PERIOD_S = 0.5  # Interval between summaries. A submitted task appears on the page within a second.
RATE_WINDOW_S = 2.0  # Task rates are averaged over at least this window.
RESEND_S = 5.0  # An unchanged summary is resent this often, so that readers know it is still current.
STEP_S = 15
STEPS = 60  # The curves cover the last 15 minutes.
WAITS_BACKOFF_FACTOR = 100  # Computing wait reasons may use at most 1% of a core.


class _FinishedCounts(NamedTuple):
    """The number of finished and failed tasks at a point in time."""

    counted_at: float
    finished: int
    failed: int


class LiveFeed:
    """Builds the cluster summary and broadcasts it to readers."""

    def __init__(self, shell: Shell, cluster: Callable[[], ClusterView], *, reads_only_own_tasks: bool) -> None:
        self._shell = shell
        self._cluster = cluster
        self._reads_only_own_tasks = reads_only_own_tasks
        self.summary_requested = asyncio.Event()  # set by a new reader to get a summary immediately
        self._summary_ready = asyncio.Event()  # replaced with each summary
        self._readers = 0
        self._latest: Live | None = None
        # the latest summary as JSON, by the visible problems and whether tasks' requirements are hidden
        self._encoded: dict[tuple[tuple[ProblemView, ...], bool], bytes] = {}
        self._refreshed_at = 0.0
        self._sent_at = 0.0
        self._next_step_at = 0.0
        self._waits_due_at = 0.0
        self._sent_content: tuple[Live, int] | None = None
        self._last_counts = _FinishedCounts(counted_at=0.0, finished=0, failed=0)
        self._rates = TaskRates(0.0, 0.0)
        self._waits: list[LiveWait] = []
        self._curves = LiveCurves(STEP_S, [], [], [], [])

    @property
    def _leading_scheduler(self) -> Scheduler | None:
        """The local scheduler, if it is the leader."""
        scheduler = self._shell.node.scheduler
        return scheduler if scheduler is not None and scheduler.is_leader else None

    async def run_once(self) -> float | None:
        """Extend the time series, and build a summary if there are readers. Repeats sooner while there are."""
        scheduler = self._leading_scheduler
        if scheduler is not None:
            self._refresh(scheduler, time.monotonic())
        else:
            self._curves = LiveCurves(STEP_S, [], [], [], [])
            self._wake_readers()  # Readers move on to the next leader.
        return PERIOD_S if self._readers else None

    async def read(self, caller: Caller, /) -> AsyncIterator[bytes]:
        """Yield JSON summaries for as long as this node is the leader. A slow reader misses some."""
        self._readers += 1
        try:
            if time.monotonic() > self._refreshed_at + PERIOD_S:
                self._latest = None  # The last summary is stale because there were no readers.
                self.summary_requested.set()
            while self._leading_scheduler is not None:
                ready_event = self._summary_ready
                if self._latest is not None:
                    yield self._encoded_for(caller, self._latest)
                await ready_event.wait()
        finally:
            self._readers -= 1

    def _encoded_for(self, caller: Caller, live: Live) -> bytes:
        """Return the summary as JSON, with only the details that `caller` may see. Cached per distinct view."""
        problems = visible_problems(live.problems, caller.user, is_admin=caller.is_admin)
        hides_requirements = self._reads_only_own_tasks and not caller.is_admin
        key = (problems, hides_requirements)
        if key not in self._encoded:
            waits = without_requirements(live.waits) if hides_requirements else live.waits
            self._encoded[key] = encode(replace(live, problems=problems, waits=waits))
        return self._encoded[key]

    def _refresh(self, scheduler: Scheduler, now: float) -> None:
        """Rebuild the cluster summary, and wake its readers if it changed or the last one is RESEND_S old.

        The summary of why tasks are waiting is costly, so the longer it takes, the less often it is recomputed.
        """
        self._refreshed_at = now
        cluster = self._cluster()
        if now >= self._waits_due_at:
            self._waits = summarize_waits(scheduler, cluster.tasks)
            self._waits_due_at = now + WAITS_BACKOFF_FACTOR * (time.monotonic() - now)
        self._update_rates(scheduler, now)
        live = summarize(scheduler, cluster, self._shell.utc(), self._rates, self._waits, self._curves)
        if now >= self._next_step_at:
            self._next_step_at = now + STEP_S - PERIOD_S / 2
            running, _ = live.slots
            self._extend_curves(running, sum(wait.count for wait in live.waits))
        # Count finished tasks too: a short task may change no figure, but pages reload their lists only on a summary.
        content = (replace(live, at=0.0), sum(scheduler.stats.finished.values()))
        if self._latest is None or content != self._sent_content or now > self._sent_at + RESEND_S:
            self._sent_content = content
            self._sent_at = now
            self._latest = live
            self._encoded = {}
            self._wake_readers()

    def _extend_curves(self, running: int, waiting: int) -> None:
        """Append the current task counts and rates to the live summary's time series, keeping the last STEPS."""
        curves = self._curves
        curves.running.append(running)
        curves.waiting.append(waiting)
        curves.ended.append(self._rates.finished_per_s)
        curves.failed.append(self._rates.failed_per_s)
        for curve in (curves.running, curves.waiting, curves.ended, curves.failed):
            del curve[:-STEPS]

    def _update_rates(self, scheduler: Scheduler, now: float) -> None:
        """Recompute how many tasks finish and fail per second, at most once per RATE_WINDOW_S."""
        previous = self._last_counts
        if now < previous.counted_at + RATE_WINDOW_S:
            return
        finished = 0
        failed = 0
        for (_, _, state, _), count in scheduler.stats.finished.items():
            finished += count
            if state in FAILED_STATES:
                failed += count
        self._last_counts = _FinishedCounts(now, finished, failed)
        elapsed_s = now - previous.counted_at
        self._rates = TaskRates(
            round((finished - previous.finished) / elapsed_s, 1), round((failed - previous.failed) / elapsed_s, 1)
        )

    def _wake_readers(self) -> None:
        ready_event = self._summary_ready
        self._summary_ready = asyncio.Event()
        ready_event.set()
