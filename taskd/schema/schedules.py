"""API schemas for schedules."""

from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from taskd.schema.base import RequestBody, ResponseBody
from taskd.schema.tasks import Duration

_TASK = {"$ref": "#/components/schemas/Submission"}
_BODY = {"anyOf": [_TASK, {"type": "array", "items": _TASK}]}


class ScheduleRequest(RequestBody, frozen=True):
    """What to submit, and when. `cron` is "minute hour day month weekday" in the time zone `zone`; `every` is an
    interval counted from this request. `tasks` is a template for every run, so it cannot use `id` or `at`.

    `missed` selects whether the last missed run starts after downtime. `overlap` selects whether a run is skipped while
    the previous one has unfinished tasks.
    """

    tasks: Annotated[msgspec.Raw, Meta(extra_json_schema=_BODY)]  # the same JSON as the body of POST /v1/tasks
    cron: Annotated[str, Meta(max_length=255)] = ""
    every: Duration = 0.0
    zone: Annotated[str, Meta(max_length=63)] = "UTC"
    missed: Literal["last", "none"] = "last"
    overlap: Literal["skip", "allow"] = "skip"
    paused: bool | msgspec.UnsetType = msgspec.UNSET  # If omitted, a paused schedule stays paused.


class ScheduleView(ResponseBody, frozen=True):
    """A schedule, including the fields of its request. `every` is in seconds. `next` and `last` are run times, or null.
    `last_id` is the first task of the last run, and `last_state` the combined state of that run's tasks; both are empty
    if the tasks were purged. `skipped` is the time of a later run that was skipped, and `skipped_reason` says why.

    `origin` is "worker" once the schedule has been changed from a machine that has only the worker key. `paused_reason`
    is empty unless taskd paused the schedule because the access used to create it is no longer valid.
    """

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
