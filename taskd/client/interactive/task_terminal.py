"""Attaches to the terminal of a task's main command, for `taskd run -t` and `srun --pty`."""

from collections.abc import Callable

from taskd.client import endpoints
from taskd.client.errors import ApiError
from taskd.client.interactive.opening import StreamRefused, wait_until_running
from taskd.client.interactive.terminal import use_terminal
from taskd.client.transport import Transport
from taskd.errors import TaskdError
from taskd.util.ipc.stream_frames import TASK_TERMINAL


def use_task_terminal(transport: Transport, task_id: str, warn: Callable[[str], None]) -> None:
    """Wait until the task is running, and attach to its terminal until it exits. Its result has the outcome.

    Raises TaskdError if the terminal is unreachable. The task is then cancelled, because it would be unusable.
    """
    try:
        if wait_until_running(transport, task_id, warn):
            use_terminal(transport, task_id, TASK_TERMINAL, (), warn)
    except TaskdError as error:
        has_finished = isinstance(error, StreamRefused) or (isinstance(error, ApiError) and error.status == 409)
        if not has_finished:
            transport.request(endpoints.cancel_once(task_id))
            raise
