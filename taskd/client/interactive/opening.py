"""Opens a stream to a running command (see stream_frames.py)."""

import json
import select
import time
from collections.abc import Callable
from typing import Any, NamedTuple

from taskd.client import endpoints
from taskd.client.request import Json
from taskd.client.transport import Transport
from taskd.client.wait_notes import WaitNotes
from taskd.errors import TaskdError
from taskd.util.ipc.stream_frames import FrameKind, StreamEnd, build_stream_request
from taskd.util.system import paths

RESPONSE_TIMEOUT_S = 20.0
STREAM_FAILED = 125  # Exit code when taskd itself fails, rather than the command.
POLL_S_MIN = 0.01
POLL_S_MAX = 0.5
_NOT_STARTED = ("queued", "waiting", "scheduled", "retrying", "assigned")


class StreamBroken(TaskdError):
    """A stream closed early, or could not be opened. A retry may succeed."""

    code = "stream_broken"


class StreamRefused(TaskdError):
    """The shim rejected or closed a stream. `exit_code` is what a shell would return, such as 127."""

    code = "stream_refused"

    def __init__(self, content: bytes) -> None:
        fields = read_fields(content)
        super().__init__(str(fields.get("message")))
        self.exit_code = parse_exit_code(fields)


class OpenStream(NamedTuple):
    """A stream that the shim accepted, with the frames that arrived along with its response."""

    end: StreamEnd
    frames: list[tuple[int, bytes]]
    worker: str
    port: int


def open_stream(transport: Transport, task_id: str, **request: Any) -> OpenStream:
    """Open a stream to the shim of a running task, through the local daemon, and wait until the shim accepts it.

    `request` has the fields of `OpenRequest` in worker/supervisor/shim/sessions.py.

    Raises ApiError, NoDaemon, ConnectionLost, StreamBroken, StreamRefused.
    """
    response = json.loads(transport.request(endpoints.open_stream(task_id)))
    try:
        end = StreamEnd(paths.files_socket(transport.path), build_stream_request(response["stream"], "client"))
    except OSError as error:
        raise StreamBroken(f"the daemon's file server is not responding: {error}") from None
    try:
        end.send_json(FrameKind.OPEN, **request)
        (kind, content), *rest = _receive_first_frames(end)
        if kind != FrameKind.OPENED:
            raise StreamRefused(content)
    except BaseException:
        end.close()
        raise
    port = read_fields(content).get("port")
    if not isinstance(port, int) or not 0 < port <= 65535:
        port = 0
    return OpenStream(end, rest, response["worker"], port)


def wait_until_running(transport: Transport, task_id: str, warn: Callable[[str], None]) -> bool:
    """Wait until a task is running. Return False if it has finished. `warn` gets each reason why it is waiting."""
    pause_s = POLL_S_MIN
    notes = WaitNotes("the task")
    while True:
        explanation = json.loads(transport.request(endpoints.explain(task_id)))
        if explanation["state"] not in _NOT_STARTED and explanation["reason"] != "Setup":
            return bool(explanation["state"] == "running")
        if pause_s == POLL_S_MAX and (line := notes.line_for(explanation, time.monotonic())):
            warn(line)
        time.sleep(pause_s)
        pause_s = min(pause_s * 1.5, POLL_S_MAX)


def read_fields(content: bytes) -> Json:
    """Decode the JSON object in a frame. Empty if it is malformed: the task's user can write anything there."""
    try:
        fields = json.loads(content)
    except ValueError, RecursionError:
        return {}
    return fields if isinstance(fields, dict) else {}


def parse_exit_code(fields: Json) -> int:
    """Return the exit code in a frame's fields, or STREAM_FAILED if it is missing or invalid."""
    code = fields.get("exit_code")
    if isinstance(code, int) and 0 <= code <= 255:
        return code
    return STREAM_FAILED


def _receive_first_frames(end: StreamEnd) -> list[tuple[int, bytes]]:
    """Flush the request that opens a stream, and return the shim's first frames as (kind, content).

    Raises StreamBroken if none arrive in time.
    """
    deadline = time.monotonic() + RESPONSE_TIMEOUT_S
    while not end.is_closed and (remaining_s := deadline - time.monotonic()) > 0:
        wait_for([end.fileno()], [end.fileno()] if end.has_data_to_flush else [], remaining_s)
        end.flush()
        if frames := end.receive():
            return frames
    raise StreamBroken(end.rejection or "the task's machine is not responding")


def wait_for(readers: list[int], writers: list[int], timeout_s: float | None = None) -> set[int]:
    """Wait until a file descriptor is ready. Return the readers that have data or were closed."""
    events = dict.fromkeys(readers, select.POLLIN)
    for writer in writers:
        events[writer] = events.get(writer, 0) | select.POLLOUT
    poll = select.poll()
    for descriptor, mask in events.items():
        poll.register(descriptor, mask)
    ready = poll.poll(None if timeout_s is None else timeout_s * 1000)
    return {descriptor for descriptor, occurred in ready if occurred & ~select.POLLOUT and descriptor in readers}
