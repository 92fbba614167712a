"""An in-process gateway and browser, plus a fake daemon that records requests on a real socket."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, NamedTuple

import aiohttp
from aiohttp import web

from taskd.client.async_transport import AsyncTransport
from taskd.client.files.task_files import TaskFiles
from taskd.client.transport import Transport
from taskd.dashboard.gateway import Gateway

PAGE = "<!doctype html><title>taskd</title>"


class RecordedRequest(NamedTuple):
    """A request as the daemon received it."""

    method: str
    target: str
    headers: dict[str, str]
    body: bytes


class Upstream:
    """A fake daemon that responds with an empty object, unless `handlers` has a function for the path."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.requests: list[RecordedRequest] = []
        self.handlers: dict[str, Callable[[web.BaseRequest], Awaitable[web.StreamResponse]]] = {}
        self._http: web.Server | None = None
        self._listener: asyncio.Server | None = None

    async def start(self) -> None:
        self._http = web.Server(self._handle, handler_cancellation=True)
        self._listener = await asyncio.get_running_loop().create_unix_server(self._http, str(self.path))

    async def stop(self) -> None:
        assert self._http is not None
        assert self._listener is not None
        self._listener.close()
        await self._http.shutdown(0.01)

    async def _handle(self, request: web.BaseRequest) -> web.StreamResponse:
        self.requests.append(
            RecordedRequest(request.method, request.raw_path, dict(request.headers), await request.read())
        )
        handler = self.handlers.get(request.path)
        return web.json_response({}) if handler is None else await handler(request)


class Dashboard:
    """A gateway, the lines that it printed, and a browser session connected to it."""

    def __init__(self, daemon: Upstream, ui: Path) -> None:
        self.daemon = daemon
        self.printed: list[str] = []
        files = TaskFiles(Transport(str(daemon.path)))
        self.gateway = Gateway(AsyncTransport(str(daemon.path)), files, self.printed.append, ui)
        self.browser: aiohttp.ClientSession

    @property
    def code(self) -> str:
        """A fresh sign-in code."""
        return self.gateway.new_address().partition("#code=")[2]

    async def sign_in(self, code: str) -> str | None:
        """Exchange a sign-in code for the session secret; return None if it is rejected."""
        async with self.browser.post("/session", json={"code": code}) as response:
            return (await response.json())["secret"] if response.status == 200 else None

    async def request(self, method: str, target: str, **options: Any) -> tuple[int, Any]:
        """Send a request and return the response status and JSON body."""
        async with self.browser.request(method, target, **options) as response:
            return response.status, await response.json()


@asynccontextmanager
async def dashboard(directory: Path) -> AsyncIterator[Dashboard]:
    """Start a fake daemon, a gateway that serves a page and a script, and a signed-in browser."""
    ui = directory / "ui"
    (ui / "lib").mkdir(parents=True)
    (ui / "index.html").write_text(PAGE)
    (ui / "lib" / "lit.js").write_text("export {};\n")
    daemon = Upstream(directory / "taskd.sock")
    await daemon.start()
    instance = Dashboard(daemon, ui)
    await instance.gateway.open()
    async with aiohttp.ClientSession(f"http://127.0.0.1:{instance.gateway.port}") as instance.browser:
        instance.browser.headers["Authorization"] = f"Bearer {await instance.sign_in(instance.code)}"
        yield instance
    await instance.gateway.close()
    await daemon.stop()
