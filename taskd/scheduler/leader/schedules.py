"""Starts the runs of schedules.

The I/O shell builds a run's tasks, because that requires the API's validation. They come back as a Submitted event and
are written in the same commit as the schedule's watermark. A leader that dies before that commit leaves nothing behind,
and the next leader starts the same run.

Each schedule has two watermarks (stored times that only increase): "ran" is the last run that started, and "dealt" is
the last run that was either started or skipped.
"""

from typing import Literal

from msgspec import Struct

from taskd.core.deadlines import Deadlines
from taskd.core.effects import AnnounceNode, StartRun
from taskd.core.tasks.schedule import MISSED, OVERLAPS, Schedule, ScheduledRun, decode_schedule, watermark_name
from taskd.protocol.messages import MetadataRow
from taskd.scheduler.context import LeaderContext

# A run more than this late counts as missed. Shorter delays are normal: a failover takes seconds.
MISSED_S = 60.0
SUBMIT_RETRY_S = 10.0  # between attempts to submit a run, e.g. while the cluster is full
REASON_CHARS_MAX = 500
SCHEDULES_PER_ITERATION = 5  # finding the next match of a rare cron pattern takes milliseconds
STUCK_S = 15.0  # A run that could not be submitted for this long is reported as a problem.

Key = tuple[str, str]  # owner and name


class StuckSchedule(Struct, frozen=True):
    """A schedule that is not running even though no user paused it."""

    owner: str
    name: str
    reason: str


class Schedules:
    """The timers of all schedules during one term."""

    def __init__(self, context: LeaderContext) -> None:
        self._context = context
        self._metadata = context.scheduler.metadata
        self._next_cron_time = context.scheduler.next_after
        self._by_key: dict[Key, tuple[MetadataRow, Schedule]] = {}
        self._version = -1  # metadata version that the schedules were loaded from
        self._due: Deadlines[Key] = Deadlines()  # when each schedule is due next, UTC
        self._requested_utc: dict[Key, float] = {}  # when a still-unsubmitted run was first requested

    def next_due_utc(self) -> float | None:
        return self._due.next()

    def stuck_schedules(self, now_utc: float) -> list[StuckSchedule]:
        """Return the schedules that need a user's attention, sorted by owner and name."""
        reasons = {key: self._stuck_reason(key, now_utc) for key in sorted(self._by_key)}
        return [StuckSchedule(*key, reason) for key, reason in reasons.items() if reason]

    def _stuck_reason(self, key: Key, now_utc: float) -> str:
        """Return a message explaining why a schedule is not running when it should, or "" if it is healthy."""
        row, schedule = self._by_key[key]
        if schedule.paused_reason:
            return f"it was paused because {schedule.paused_reason}"
        if schedule.paused:
            return ""
        watermark = self._metadata.row(("mark", row.owner, watermark_name("dealt", row)))
        if schedule.is_in_future(watermark.number if watermark is not None else 0.0, now_utc):
            schedule_arguments = f"{row.name} --owner {row.owner}"
            fix_command = f"taskd schedule pause {schedule_arguments}; taskd schedule resume {schedule_arguments}"
            return f"its last run is in the future. If the clocks are now correct, run: {fix_command}"
        if now_utc > self._requested_utc.get(key, now_utc) + STUCK_S:
            return "a run is due, but its tasks are not being accepted"
        reason = watermark.value.decode() if watermark is not None else ""
        return "" if reason in ("", MISSED, OVERLAPS) else f"its last run failed to start: {reason}"

    def _reload(self, now_utc: float) -> None:
        """Reload the schedules after a client or a merge changed them."""
        self._version = self._metadata.version
        rows = {(row.owner, row.name): row for row in self._metadata.rows_of_kind("schedule")}
        for key in self._by_key.keys() - rows.keys():
            del self._by_key[key]
            self._due.clear(key)
            self._requested_utc.pop(key, None)
        for key, row in rows.items():
            if key not in self._by_key or self._by_key[key][0] is not row:
                self._by_key[key] = row, decode_schedule(row.value)
                self._due.set(key, now_utc)  # `end_tick` then computes the real time.

    def _set_timer(self, key: Key) -> None:
        """Set the schedule's timer to its first run that was neither started nor skipped."""
        row, schedule = self._by_key[key]
        after_utc = max(schedule.since_utc, self._metadata.watermark(row.owner, watermark_name("dealt", row)))
        due_utc = None if schedule.paused else schedule.next_after(after_utc, self._next_cron_time)
        if due_utc is None:
            self._due.clear(key)
        else:
            self._due.set(key, due_utc)

    def end_tick(self, now: float) -> None:
        """Reload the schedules if they have changed, and start the runs that are due."""
        now_utc = self._context.utc(now)
        if self._version != self._metadata.version:
            self._reload(now_utc)
        for key in self._due.pop_due(now_utc, SCHEDULES_PER_ITERATION):
            # Recompute the time, because a merge may show that another leader handled this run.
            self._set_timer(key)
            first_utc = self._due.get(key)
            if first_utc is not None and first_utc <= now_utc:
                self._start_run(key, first_utc, now)
            else:
                self._requested_utc.pop(key, None)

    def _start_run(self, key: Key, at_utc: float, now: float) -> None:
        """Request that the I/O layer submit the run due at `at_utc`. The request is repeated until it gets a response.

        If several runs were missed, only the last is started, or none if the schedule's `missed` is "none".
        """
        row, schedule = self._by_key[key]
        now_utc = self._context.utc(now)
        if at_utc < now_utc - MISSED_S:
            at_utc = self._last_run_utc(now_utc, at_utc, schedule)
        ran_utc = self._metadata.watermark(row.owner, watermark_name("ran", row)) or schedule.last_run_utc
        run = ScheduledRun(*key, row.commit_id, at_utc, ran_utc)
        if schedule.missed == "none" and at_utc < now_utc - MISSED_S:
            self.skip_run(run, "skipped", MISSED, now)
        else:
            self._due.set(key, now_utc + SUBMIT_RETRY_S)
            self._requested_utc.setdefault(key, now_utc)
            self._context.outbox.after_durable(StartRun(run))  # By then the previous run's tasks are on disk.

    def _last_run_utc(self, now_utc: float, low_utc: float, schedule: Schedule) -> float:
        """Return the schedule's latest run time at or before `now_utc`, to skip ahead after runs were missed.

        A schedule can only compute its next time, so this bisects from `low_utc`, a known earlier run time.
        """
        high_utc = now_utc
        while (next_utc := schedule.next_after(low_utc, self._next_cron_time)) is not None and next_utc <= now_utc:
            middle_utc = schedule.next_after((next_utc + high_utc) / 2, self._next_cron_time)
            if middle_utc is not None and middle_utc <= now_utc:
                low_utc = middle_utc
            else:
                low_utc = next_utc
                high_utc = (next_utc + high_utc) / 2
        return low_utc

    # -- Run outcomes --------------------------------------------------------------------------------------------------

    def should_start(self, run: ScheduledRun) -> bool:
        """Whether a run should still be started: its schedule is unchanged and the run was not already handled.

        A run's tasks are built asynchronously, so either may have changed by the time they are submitted.
        """
        current = self._by_key.get((run.owner, run.name))
        is_current = current is not None and current[0].commit_id == run.commit_id
        return is_current and not (
            run.is_due and self._metadata.watermark(run.owner, watermark_name("dealt", run)) >= run.at_utc
        )

    def on_started(self, run: ScheduledRun, now: float) -> None:
        """Record that a run has started, in the same commit as its tasks."""
        self._metadata.raise_watermark(run.owner, watermark_name("ran", run), run.at_utc, self._context.utc(now))
        if run.is_due:
            self._mark_handled(run, now)

    def skip_run(self, run: ScheduledRun, kind: Literal["skipped", "failed"], reason: str, now: float) -> None:
        """Record and announce that a run was skipped or could not be submitted, unless the run is outdated."""
        if self.should_start(run):
            self._mark_handled(run, now, reason)
            node_id = self._context.scheduler.node.node_id
            text = f"{run.name} of {run.owner}: {reason}"
            self._context.outbox.after_durable(AnnounceNode(f"schedule.{kind}", node_id, text, owner=run.owner))

    def _mark_handled(self, run: ScheduledRun, now: float, reason: str = "") -> None:
        """Persist that a run was started or skipped, so that no leader repeats it, and set the timer for the next.

        `reason` explains why the run was skipped, if it was.
        """
        value = reason[:REASON_CHARS_MAX].encode()
        self._metadata.raise_watermark(
            run.owner, watermark_name("dealt", run), run.at_utc, self._context.utc(now), value
        )
        self._requested_utc.pop((run.owner, run.name), None)
        self._set_timer((run.owner, run.name))
