"""Stored schedules and their runs.

A run is identified by its scheduled time, so two leaders that both start it create only one task.
"""

from collections.abc import Callable
from typing import Literal

import msgspec
from msgspec import Struct

from taskd.protocol.messages import CommitId, MetadataRow, Role

# Why a run is skipped. Any other reason is an error.
MISSED = "it was missed"
OVERLAPS = "the previous run had not ended"
CLOCK_SLACK_S = 60.0  # An earlier leader's clock may be this far ahead without harm.

NextAfter = Callable[[str, str, float], float | None]
"""Returns the first UTC time after a timestamp that matches a cron pattern in a time zone, or None."""


class Access(Struct, frozen=True, omit_defaults=True):
    """How the request for a schedule was authenticated. The schedule is paused when this access is no longer valid."""

    node_id: int  # the node that received the request
    user: str
    token: str = ""  # the ID of a token on that node; empty if the request came through the node's socket
    key: str = ""  # the cluster key's ID, if the schedule's origin is "worker"


class Schedule(Struct, frozen=True, omit_defaults=True):
    """Which tasks start at which times. Stored as JSON in the value of a metadata row."""

    # When the schedule was added, changed or resumed. Runs start only after this time.
    since_utc: int = msgspec.field(name="since_s")
    tasks: msgspec.Raw  # the body of a POST /v1/tasks
    cron: str = ""
    every_s: int = 0
    zone: str = "UTC"
    missed: Literal["last", "none"] = "last"
    overlap: Literal["skip", "allow"] = "skip"
    paused: bool = False
    last_run_utc: float = msgspec.field(default=0.0, name="ran_s")  # the time of the last run before `since_utc`
    origin: Role = "scheduler"  # the least trusted origin of all requests that changed it
    access: Access | None = None
    # Why the leader paused the schedule; otherwise empty.
    paused_reason: str = msgspec.field(default="", name="paused_because")

    def is_in_future(self, handled_utc: float, now_utc: float) -> bool:
        """Whether the schedule is stalled because a leader with a fast clock stored a future timestamp for it.

        `handled_utc` is the time of the last run that was started or skipped.
        """
        return max(self.since_utc, handled_utc) > now_utc + CLOCK_SLACK_S

    def next_after(self, after_utc: float, next_cron_time: NextAfter) -> float | None:
        """Return the time of the first run after `after_utc`, or None if there is none."""
        if self.cron:
            return next_cron_time(self.cron, self.zone, after_utc)
        return self.since_utc + (int(after_utc - self.since_utc) // self.every_s + 1) * float(self.every_s)


class ScheduledRun(Struct, frozen=True):
    """One run of a schedule. `is_due` is False for a run that a user triggered manually."""

    owner: str
    name: str
    commit_id: CommitId  # the commit ID of the schedule's row
    at_utc: float
    last_utc: float = 0.0  # the time of the previous run; 0 for none
    is_due: bool = True


decode_schedule = msgspec.json.Decoder(Schedule).decode


def watermark_name(kind: Literal["dealt", "ran"], schedule: ScheduledRun | MetadataRow) -> str:
    """Return the metadata key of one of the two increasing timestamps that track a schedule's progress.

    "ran" holds the time of the last run. "dealt" holds the last scheduled time that was run or skipped, and its value
    says why it was skipped. Each change to a schedule starts new watermarks, because a leader with a wrong clock may
    have set the old ones far ahead.
    """
    term = schedule.commit_id.term
    lsn = schedule.commit_id.lsn
    return f"{term.epoch}-{term.node_id}-{lsn} {kind} {schedule.name}"
