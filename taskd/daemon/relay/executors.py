"""Stops the idle processes of a shut-down Executor: the leader sends an internal request to each worker.

An Executor's ID is random and visible only to its owner and administrators, so the request needs no other
authorization.
"""

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress

from taskd.api.service import ApiRequest, ApiResponse, Caller
from taskd.api.streams import close_stream
from taskd.daemon.relay.calls import PeerCalls
from taskd.errors import TaskdError

PREFIX = "/internal/executors/"
# If the request is lost, the worker's processes exit on their own a minute later.
RESPONSE_TIMEOUT_S = 1.0


class ExecutorShutdown:
    """Sends and handles Executor shutdown requests. `stop_local` is None if this node is not a worker."""

    def __init__(self, calls: PeerCalls, stop_local: Callable[[str], None] | None) -> None:
        self._calls = calls
        self._stop_local = stop_local

    async def stop_processes(self, executor_id: str, other_workers: Iterable[int]) -> None:
        """Stop the Executor's processes on this node and on the workers with these node IDs."""
        request = ApiRequest("DELETE", PREFIX + executor_id, {}, Caller("", is_admin=False))
        self.handle_request(request)
        await asyncio.gather(*(self._notify_worker(worker, request) for worker in other_workers))

    def handle_request(self, request: ApiRequest) -> ApiResponse:
        """On a worker, stop the idle processes of the Executor whose ID is in the request path."""
        if self._stop_local is not None:
            self._stop_local(request.path.removeprefix(PREFIX))
        return ApiResponse(body=b"{}")

    async def _notify_worker(self, worker: int, request: ApiRequest) -> None:
        """Ask one worker to stop the idle processes of an Executor that has shut down.

        Best effort, because idle processes also exit on their own.
        """
        with suppress(TaskdError, TimeoutError):
            response = await asyncio.wait_for(self._calls.send(worker, request), RESPONSE_TIMEOUT_S)
            if response.stream is not None:
                await close_stream(response.stream)
