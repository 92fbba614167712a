"""Schedules for users of the Python client."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Generic, Literal, TypedDict, TypeVar, Unpack

import msgspec

from taskd.client import endpoints, submission
from taskd.client.files import TaskFiles
from taskd.client.request import HttpRequest
from taskd.client.submission import Options
from taskd.client.zone import default_zone
from taskd.json_form import to_json

Sent = TypeVar("Sent")  # of the blocking client: the Schedule. Of the other one: to be awaited


class Times(TypedDict, total=False):
    """When a schedule runs: give `cron` or `every`."""

    cron: str  # minute, hour, day of the month, month, day of the week
    every: float | str  # seconds, or text such as "15m"
    zone: str  # by default that of this machine
    missed: Literal["last", "none"]  # after a downtime the last missed run starts, or none
    overlap: Literal["skip", "allow"]  # while the last run has not ended


class Scheduled(Generic[Sent]):
    """Where a task is submitted that runs again and again. It replaces the schedule of this name."""

    def __init__(
        self, name: str, times: Times, options: Mapping[str, Any], files: TaskFiles, send: Callable[[HttpRequest], Sent]
    ) -> None:
        self._name = name
        self._times = times
        self._files = files
        self._send = send
        self._options = {"name": name, **options}

    def submit(self, task: object, /, **params: Any) -> Sent:
        """Run a handler each time. Returns the schedule. Raises TypeError and ValueError as Client.submit does."""
        return self._put(submission.head(submission.task_type(task), self._options, params=params))

    def submit_command(self, command: Sequence[str] | str, /, **options: Unpack[Options]) -> Sent:
        """Run a command each time. Returns the schedule."""
        wanted = {**self._options, **submission.checked(options)}
        return self._put(submission.command(command, self._files.named(wanted)))

    def _put(self, head: bytes) -> Sent:
        zone = self._times.get("zone") or default_zone(has_cron="cron" in self._times)
        body = {**self._times, "zone": zone, "tasks": msgspec.Raw(head + b"}")}
        return self._send(endpoints.schedule("PUT", self._name, body=to_json(body, "")))
