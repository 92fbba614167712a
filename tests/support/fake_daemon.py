"""A daemon for client tests: the real API on a real Unix socket, backed by a ScriptedService.

It records requests and can inject faults: `stub_error` rejects requests, `break_stream` cuts a stream after some lines,
and the server can be stopped and restarted.
"""

import asyncio
import json
import os
import resource
import socket
import threading
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import ExitStack, aclosing, contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest
from aiohttp import web
from msgspec.structs import replace

from taskd.api.bodies import NDJSON
from taskd.api.dispatch import dispatch, error_response
from taskd.api.server import app
from taskd.api.server.request_reader import parse_target
from taskd.api.server.unix_auth import UnixAuthenticator
from taskd.api.service import ApiRequest, ApiResponse, Caller, Service
from taskd.api.task_views import task_view
from taskd.errors import TaskdError, Unavailable
from taskd.protocol.messages import id_text
from taskd.schema.tasks import TaskView
from tests.support.scripted_service import ScriptedService

ANN = Caller("ann", is_admin=True)  # Every client is this user, regardless of who runs the tests.


@contextmanager
def silent_daemon(path: Path) -> Iterator[None]:
    """Listen on a socket but never respond."""
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(path))
        listener.listen(16)
        yield


@contextmanager
def no_descriptors() -> Iterator[None]:
    """Prevent this process from opening any file descriptor."""
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    lowest = os.dup(0)
    os.close(lowest)
    resource.setrlimit(resource.RLIMIT_NOFILE, (lowest, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)


class FakeDaemon:
    """Runs in a dedicated thread for the duration of a `with` block. Only one can run per process at a time."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.service = ScriptedService()
        self.requests: list[str] = []  # "METHOD /path?query"
        self.bodies: list[Any] = []
        self.submitted: list[dict[str, Any]] = []  # the accepted tasks, as they were sent
        self._connections: set[web.RequestHandler] = set()
        self._stubbed_responses: dict[str, list[ApiResponse]] = defaultdict(list)  # by path
        self._break_after: list[int] = []
        self._server: app.ApiServer | None = None

    def __enter__(self) -> FakeDaemon:
        with ExitStack() as stack:
            patch = stack.enter_context(pytest.MonkeyPatch.context())
            patch.setattr(UnixAuthenticator, "admit", self._admit)
            patch.setattr(app, "parse_target", self._target_of)
            patch.setattr(app, "dispatch", self._dispatch)
            self._loop = stack.enter_context(_loop_in_thread())
            self.start()
            stack.callback(self.stop)
            self._cleanup = stack.pop_all()
        return self

    def __exit__(self, *error: object) -> None:
        self._cleanup.close()

    # -- Test controls -------------------------------------------------------------------------------------------------

    def start(self) -> None:
        async def serve() -> None:
            self._server = await app.serve(self.service.api, self.path, group="")

        self.run(serve())

    def stop(self) -> None:
        async def close(server: app.ApiServer) -> None:
            # Otherwise a request would race between getting a 503 and a broken stream.
            for connection in server.http.connections:
                connection.abort()
            await server.close(grace_s=0)

        if self._server is not None:
            self.run(close(self._server))
            self._server = None

    @property
    def connections(self) -> int:
        """The number of connections that have sent a request."""
        return len(self._connections)

    @property
    def tasks(self) -> dict[str, TaskView]:
        """The tasks by ID, oldest first."""
        return {id_text(row.id): task_view(row, self.service.api) for row in list(self.service.stored.values())}

    def stub_response(self, path: str, response: ApiResponse, times: int = 1) -> None:
        """Return this response to the next `times` requests to the path, bypassing the API."""
        self._stubbed_responses[path] += [response] * times

    def stub_error(
        self, path: str, status: int, code: str, message: str = "no", times: int = 1, advice: str = ""
    ) -> None:
        """Return an error to the next `times` requests to the path."""
        error = TaskdError(message, advice=advice)
        error.status, error.code = status, code
        self.stub_response(path, error_response(error), times)

    def clear_stubs(self, path: str) -> None:
        """Drop the remaining stubbed responses for the path."""
        self._stubbed_responses[path] = []

    def break_stream(self, *lines: int) -> None:
        """Cut each of the next JSON-lines streams after the given number of lines; 0 cuts it immediately."""
        self._break_after += lines

    def start_tasks(self) -> None:
        """Start the queued tasks."""
        self.run(self.service.run_queued())

    def write(self, text: str, stream: str = "stdout") -> None:
        """Make all held tasks write output."""
        self.run(self.service.write_output(text, stream))

    def release(self, result: Any = None) -> None:
        """Finish all held tasks."""
        self.run(self.service.release(result))

    def wait_for(self, check: Callable[[], bool]) -> None:
        """Block until `check` is true, rechecking after each request or task change."""
        self.run(self.service.wait_for(check))

    def run(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        """Run a coroutine in the daemon's thread and return its result."""
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result(30)

    # -- Hooks between the server and the API --------------------------------------------------------------------------

    async def _admit(self, peer: socket.socket) -> Caller:
        return ANN

    def _target_of(self, request: web.BaseRequest) -> tuple[str, dict[str, str]]:
        self._connections.add(request.protocol)
        return parse_target(request)

    async def _dispatch(self, request: ApiRequest, service: Service) -> ApiResponse:
        body = json.loads(request.body) if request.body else None
        self.requests.append(f"{request.method} {request.path}?{urlencode(request.query)}".removesuffix("?"))
        self.bodies.append(body)
        await self.service.notify()
        if stubbed := self._stubbed_responses[request.path]:
            return stubbed.pop(0)
        response = await dispatch(request, service)
        if (request.method, request.path, response.status) == ("POST", "/v1/tasks", 200):
            self.submitted += body if isinstance(body, list) else [body]
        if response.content_type == NDJSON and self._break_after:
            return replace(response, stream=_broken(response.stream, self._break_after.pop(0)))
        return response


async def _broken(stream: AsyncIterator[bytes], lines_left: int) -> AsyncIterator[bytes]:
    async with aclosing(stream):
        while lines_left and (part := await anext(stream, b"")):
            lines = part.splitlines(keepends=True)[:lines_left]
            lines_left -= len(lines)
            yield b"".join(lines)
    raise Unavailable("stream interrupted by the test")


@contextmanager
def _loop_in_thread() -> Iterator[asyncio.AbstractEventLoop]:
    loop = asyncio.new_event_loop()
    stop_event = asyncio.Event()

    def run() -> None:
        with asyncio.Runner(loop_factory=lambda: loop) as runner:
            runner.run(stop_event.wait())

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield loop
    finally:
        loop.call_soon_threadsafe(stop_event.set)
        thread.join()
