"""The JSON of the API about schedules."""

from __future__ import annotations

from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from taskd.schema.base import RequestBody, ResponseBody
from taskd.schema.tasks import Duration

_TASK = {"$ref": "#/components/schemas/Submission"}
_BODY = {"anyOf": [_TASK, {"type": "array", "items": _TASK}]}


class ScheduleRequest(RequestBody, frozen=True):
    """What to submit, and when: `cron` is "minute hour day month weekday" in the time zone `zone`; `every` counts from
    this request. Each run gets tasks like these, which therefore have neither `id` nor `at`.

    After a downtime the last missed run starts (`missed`), or none. While a run has unfinished tasks, the next one is
    skipped (`overlap`), unless that is allowed."""

    tasks: Annotated[msgspec.Raw, Meta(extra_json_schema=_BODY)]  # the same JSON as the body of POST /v1/tasks
    cron: Annotated[str, Meta(max_length=255)] = ""
    every: Duration = 0.0
    zone: Annotated[str, Meta(max_length=63)] = "UTC"
    missed: Literal["last", "none"] = "last"
    overlap: Literal["skip", "allow"] = "skip"
    paused: bool | msgspec.UnsetType = msgspec.UNSET  # If this field is missing, a paused schedule stays paused.


class ScheduleView(ResponseBody, frozen=True):
    """A schedule, with the fields of its request. `every` is in seconds. `next` and `last` are the times of its runs,
    or null. `last_id` is the first task of the last run, and `last_state` the state of all its tasks together; both are
    empty if these were purged. `skipped` is the time of a later run that was not started, and `skipped_reason` says
    why.

    `origin` is "worker" once a machine with only the worker key has changed the schedule. `paused_reason` is empty
    unless taskd has paused the schedule, because the access that made it has ended."""

    name: str
    owner: str
    tasks: Annotated[Any, Meta(extra_json_schema=_BODY)]
    cron: str
    every: float
    zone: str
    missed: str
    overlap: str
    paused: bool
    next: float | None
    last: float | None
    last_id: str
    last_state: str
    skipped: float | None
    skipped_reason: str
    origin: str = "scheduler"
    paused_reason: str = ""


class ScheduleList(ResponseBody, frozen=True):
    """Schedules by name."""

    schedules: list[ScheduleView]
