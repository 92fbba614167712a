"""Ends the idle processes of an Executor that was shut down: the leader sends an internal request to each worker.

The id of an Executor is random, and only its owner and administrators can see it. So the request needs no other check.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress

from taskd.api.service import ApiRequest, ApiResponse, Caller
from taskd.api.streams import close_stream
from taskd.daemon.relay.calls import Calls
from taskd.errors import TaskdError

PREFIX = "/internal/executors/"
# Time to wait for a worker's answer. Without the request, its processes end by themselves a minute later.
ANSWER_S = 1.0


class ExecutorEnds:
    """Sends and answers the request. `end_here` is None on a node that is not a worker."""

    def __init__(self, calls: Calls, end_here: Callable[[str], None] | None) -> None:
        self._calls = calls
        self._end_here = end_here

    async def end(self, executor_id: str, other_workers: Iterable[int]) -> None:
        """End the Executor's processes on this node, and on the workers with these node ids."""
        request = ApiRequest("DELETE", PREFIX + executor_id, {}, Caller("", is_admin=False))
        self.answer(request)
        await asyncio.gather(*(self._ask(worker, request) for worker in other_workers))

    def answer(self, request: ApiRequest) -> ApiResponse:
        """Handle the request on the worker."""
        if self._end_here is not None:
            self._end_here(request.path.removeprefix(PREFIX))
        return ApiResponse(body=b"{}")

    async def _ask(self, worker: int, request: ApiRequest) -> None:
        """Send the request to one worker. Failures are ignored, because idle processes also end by themselves."""
        with suppress(TaskdError, TimeoutError):
            response = await asyncio.wait_for(self._calls.ask(worker, request), ANSWER_S)
            if response.stream is not None:
                await close_stream(response.stream)
