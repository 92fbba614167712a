"""Creates schedules from the Python client."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal, TypedDict, Unpack

import msgspec

from taskd.client import endpoints, submission
from taskd.client.files.task_files import TaskFiles
from taskd.client.request import HttpRequest
from taskd.client.submission import Options
from taskd.client.zone import default_zone
from taskd.util.formats.json_form import to_json


class Times(TypedDict, total=False):
    """When a schedule runs. Specify either `cron` or `every`.

    Attributes:
        cron: A cron pattern: minute, hour, day of the month, month, day of the week.
        every: The time between two runs: seconds, or text such as "15m".
        zone: The time zone of `cron`, such as "Europe/Berlin". The default is the zone of this machine.
        missed: After a downtime, "last" (the default) starts the last missed run, and "none" starts no missed run.
        overlap: While the previous run has not finished, "skip" (the default) skips a run, and "allow" starts it.
    """

    cron: str
    every: float | str
    zone: str
    missed: Literal["last", "none"]
    overlap: Literal["skip", "allow"]


class Scheduled[Sent]:
    """What `Client.schedule` returns. Its methods create the schedule, or replace the one with the same name."""

    def __init__(
        self, name: str, times: Times, options: Mapping[str, Any], files: TaskFiles, send: Callable[[HttpRequest], Sent]
    ) -> None:
        self._name = name
        self._times = times
        self._files = files
        self._send = send
        self._options = {"name": name, **options}

    def submit(self, task: object, /, **params: Any) -> Sent:
        """Create the schedule, with a call of a handler as its task.

        Args:
            task: The type of the handler, or a function declared with @task, or a TaskHandler class.
            **params: The arguments of the handler, as for `Client.submit`.

        Returns:
            The schedule, with the time of its next run. With AsyncClient, await it.

        Raises:
            TypeError: `task` is not a handler, or a param is not JSON-serializable.
            ValueError: JSON would change a param, for example NaN or infinity.
            InvalidRequest: `cron` is given without `zone`, and the time zone of this machine is unknown.
            ApiError: The daemon rejected the request.
            NoDaemon: No daemon is responding.
        """
        return self._put(submission.encode_head(submission.task_type(task), self._options, params=params))

    def submit_command(self, command: Sequence[str] | str, /, **options: Unpack[Options]) -> Sent:
        """Create the schedule, with a command as its task.

        Args:
            command: A program and its arguments as a list, or a shell command line as a string.
            **options: Options of the task, which override those of the client. See `taskd.client.Options`.

        Returns:
            The schedule, with the time of its next run. With AsyncClient, await it.

        Raises:
            TypeError: An option is unknown.
            OSError: A file in `send` cannot be read.
            InvalidRequest: The files in `send` cannot be packed, or `cron` needs a `zone` on this machine.
            ApiError: The daemon rejected the request.
            NoDaemon: No daemon is responding.
        """
        task_options = {**self._options, **submission.validate_options(options)}
        return self._put(submission.command_head(command, self._files.named(task_options, command=command)))

    def _put(self, head: bytes) -> Sent:
        """Create or replace the schedule. `head` is the JSON of its task, without the closing brace."""
        zone = self._times.get("zone") or default_zone(has_cron="cron" in self._times)
        body = {**self._times, "zone": zone, "tasks": msgspec.Raw(head + b"}")}
        return self._send(endpoints.schedule("PUT", self._name, body=to_json(body, "")))
