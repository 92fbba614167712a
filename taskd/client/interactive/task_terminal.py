"""The terminal of a task's own command, for `taskd run -t` and `srun --pty`."""

from __future__ import annotations

from collections.abc import Callable

from taskd.client import endpoints
from taskd.client.errors import ApiError
from taskd.client.interactive.opening import StreamRefused, wait_until_running
from taskd.client.interactive.terminal import use_terminal
from taskd.client.transport import Transport
from taskd.errors import TaskdError
from taskd.util.ipc.stream_frames import TASK_TERMINAL


def use_task_terminal(transport: Transport, task_id: str, warn: Callable[[str], None]) -> None:
    """Wait until the task runs, and use its terminal until its command ends. The task's result says how it has ended.

    Raises TaskdError if the terminal cannot be reached. The task is cancelled then, because nobody could use it.
    """
    try:
        if wait_until_running(transport, task_id, warn):
            use_terminal(transport, task_id, TASK_TERMINAL, (), warn)
    except TaskdError as error:
        has_ended = isinstance(error, StreamRefused) or (isinstance(error, ApiError) and error.status == 409)
        if not has_ended:
            transport.request(endpoints.cancel_once(task_id))
            raise
