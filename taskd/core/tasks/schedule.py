"""A schedule as it is stored, and one run of it. A run is named by its moment, so two leaders that start it make one
task."""

from __future__ import annotations

from collections.abc import Callable
from typing import Literal

import msgspec
from msgspec import Struct

from taskd.protocol.messages import CommitId, MetadataRow, Role

# Why a run is skipped. Any other reason is an error.
MISSED = "it was missed"
OVERLAPS = "the previous run had not ended"
CLOCK_SLACK_S = 60.0  # The clock of an earlier leader may have been this many seconds ahead without harm.

NextAfter = Callable[[str, str, float], float | None]
"""The first time (UTC) after a moment that fits a cron pattern in a time zone; None: there is none."""


class Access(Struct, frozen=True, omit_defaults=True):
    """How the request for a schedule was let in. The schedule is paused when this access ends."""

    node_id: int  # where the request came in
    user: str
    token: str = ""  # the id of a token of that node; empty if the request came through the node's socket
    key: str = ""  # the id of the cluster key, if the schedule has the origin "worker"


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
    ran_utc: float = msgspec.field(default=0.0, name="ran_s")  # the time of the last run before `since_utc`
    origin: Role = "scheduler"  # the least trusted origin of all requests that have changed it
    access: Access | None = None
    paused_because: str = ""  # why the leader has paused the schedule; otherwise empty

    def is_in_future(self, dealt_utc: float, now_utc: float) -> bool:
        """Whether the schedule cannot run because a clock was ahead. `dealt_utc` is the time of the last run that
        started or was left out."""
        return max(self.since_utc, dealt_utc) > now_utc + CLOCK_SLACK_S

    def next_after(self, moment_utc: float, find: NextAfter) -> float | None:
        """The time of the first run after `moment_utc`; None if there is none. `find` evaluates cron patterns."""
        if self.cron:
            return find(self.cron, self.zone, moment_utc)
        return self.since_utc + (int(moment_utc - self.since_utc) // self.every_s + 1) * float(self.every_s)


class ScheduledRun(Struct, frozen=True):
    """One run of a schedule. `is_due`: its time has come; False for a run that a user has requested."""

    owner: str
    name: str
    commit_id: CommitId  # the commit id of the schedule's row
    at_utc: float
    last_utc: float = 0.0  # the time of the previous run; 0 for none
    is_due: bool = True


decode_schedule = msgspec.json.Decoder(Schedule).decode


def watermark_name(kind: Literal["dealt", "ran"], schedule: ScheduledRun | MetadataRow) -> str:
    """The name of a watermark of a schedule. "ran" holds the time of the last run. "dealt" holds the last time that ran
    or was left out, and its value says why it was left out. Each change of a schedule starts new watermarks, because a
    leader with a wrong clock may have set the old ones far ahead."""
    term = schedule.commit_id.term
    lsn = schedule.commit_id.lsn
    return f"{term.epoch}-{term.node_id}-{lsn} {kind} {schedule.name}"
