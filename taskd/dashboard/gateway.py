"""The server behind `taskd dashboard`: serves the pages and proxies their API requests to a daemon.

It runs as the user who opened the dashboard, so the daemon sees that user. It must therefore serve only that user's
browser: the kernel identifies the user of each connection, and the browser identifies the origin of each request.
"""

import asyncio
import json
import math
import os
import re
from collections.abc import Callable
from errno import EADDRINUSE
from functools import partial
from pathlib import Path

from aiohttp import ClientError, web

from taskd.client.async_transport import AsyncTransport
from taskd.client.files.task_files import TaskFiles
from taskd.dashboard.returned_files import ArchiveDownloader, DownloadedArchive, ResultFile
from taskd.dashboard.session import BrowserSession
from taskd.dashboard.socket_owner import peer_uid, user_name
from taskd.errors import (
    Conflict,
    Forbidden,
    InvalidRequest,
    MethodNotAllowed,
    NotFound,
    TaskdError,
    Unauthorized,
    Unavailable,
)
from taskd.transport.http_connection import HttpConnection, error_document

HOST = "127.0.0.1"
UI = Path(__file__).parent / "ui"
PICTURE_BYTES_MAX = 10 << 20  # The page loads pictures automatically, and a task can enlarge one after it was listed.
SHUTDOWN_GRACE_S = 0.1  # Time for in-flight responses to complete at shutdown.

# Any port is allowed, because `ssh -L` may listen on another one. DNS rebinding needs a name that an attacker owns.
_LOOPBACK_HOST = re.compile(r"(127\.0\.0\.1|localhost):[0-9]{1,5}")
_FILES_PATH = re.compile(r"/files/(?P<task>[0-9a-f-]{36})(?:/(?P<place>[0-9]{1,9}|left))?")
_HEADERS = {
    "Server": "taskd",
    "Cache-Control": "no-store",
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self'; "
        "base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
        "require-trusted-types-for 'script'; trusted-types lit-html"
    ),
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
}
# Allowlists of forwarded headers. All others are dropped, most importantly the browser's secret.
_REQUEST_HEADERS_ALLOWED = ("Accept", "Content-Encoding", "Content-Length", "Content-Type", "Idempotency-Key")
_RESPONSE_HEADERS_ALLOWED = ("Allow", "Content-Type", "Retry-After")


class Misdirected(TaskdError):
    """The address in the browser is not this dashboard's address."""

    code = "misdirected"
    status = 421


class BadGateway(TaskdError):
    """The daemon no longer accepts the token in the access file."""

    code = "bad_gateway"
    status = 502


class Gateway:
    """Serves browsers on a loopback port. `log` prints a line for the user."""

    def __init__(self, daemon: AsyncTransport, files: TaskFiles, log: Callable[[str], None], ui: Path = UI) -> None:
        self._daemon = daemon
        self._archives = ArchiveDownloader(files)
        self._log = log
        # Files are looked up in a table, which rules out path traversal.
        self._static_files = {f"/{path.relative_to(ui)}": path for path in ui.rglob("*") if path.is_file()}
        self._session = BrowserSession()
        self._allowed_uids = {0, os.geteuid()}
        self._logged_messages: set[str] = set()
        self._http = web.Server(self._handle, handler_cancellation=True)
        self._listener: asyncio.Server | None = None
        self.port = 0

    async def open(self, port: int = 0) -> None:
        """Start serving, on any free port if `port` is 0. Raises TaskdError if the port cannot be used."""
        loop = asyncio.get_running_loop()
        try:
            self._listener = await loop.create_server(
                partial(_RestrictedConnection, self._http, self._is_allowed_peer), HOST, port
            )
        except OSError as error:
            reason = "in use" if error.errno == EADDRINUSE else os.strerror(error.errno or 0).lower()
            raise TaskdError(
                f"port {port} cannot be used ({reason}). To pick a free port, run: taskd dashboard"
            ) from None
        self.port = self._listener.sockets[0].getsockname()[1]

    def new_address(self) -> str:
        """Return a single-use URL for a browser, valid for one minute."""
        return f"http://{HOST}:{self.port}/#code={self._session.new_code(_now())}"

    async def close(self) -> None:
        if self._listener is not None:
            self._listener.close()
            await self._http.shutdown(SHUTDOWN_GRACE_S)
        await self._daemon.close()

    # -- Access control ------------------------------------------------------------------------------------------------

    def _is_allowed_peer(self, transport: asyncio.BaseTransport) -> bool:
        """Whether a new connection comes from this user or root."""
        remote = transport.get_extra_info("peername")
        local = transport.get_extra_info("sockname")
        try:
            user = peer_uid(remote, local) if remote and local else None
        except OSError as error:
            self._log_once(f"refused a connection, because the kernel cannot identify its user ({error.strerror})")
            return False
        if user is not None and user not in self._allowed_uids:
            name = user_name(user)
            self._log_once(f'refused a connection from {name}. Start "taskd dashboard" as {name}')
        return user in self._allowed_uids

    def _log_once(self, line: str) -> None:
        if line not in self._logged_messages:
            self._logged_messages.add(line)
            self._log(line)

    def _check_origin(self, request: web.BaseRequest) -> None:
        """Reject cross-origin requests, and host names that merely resolve to this machine (DNS rebinding)."""
        headers = request.headers
        host = ",".join(headers.getall("Host", ()))
        if not _LOOPBACK_HOST.fullmatch(host):
            raise Misdirected(
                f"unexpected Host header: open http://{HOST}:{self.port}/ instead, "
                f"or the local port of `ssh -L` on {HOST}"
            )
        # A link to the dashboard may come from anywhere, such as a browser-based terminal.
        is_link = request.path == "/" and headers.get("Sec-Fetch-Dest") == "document"
        is_same_origin = headers.get("Sec-Fetch-Site", "none") in ("same-origin", "none") or is_link
        if not is_same_origin or headers.get("Origin", f"http://{host}") != f"http://{host}":
            raise Forbidden("cross-origin requests are not allowed")

    def _check_secret(self, request: web.BaseRequest) -> None:
        if not self._session.accepts(",".join(request.headers.getall("Authorization", ()))):
            raise Unauthorized("this page belongs to a dashboard that has exited; run `taskd dashboard` again")

    # -- Request handlers ----------------------------------------------------------------------------------------------

    async def _handle(self, request: web.BaseRequest) -> web.StreamResponse:
        """Route a browser request to the daemon's API, a task's files, the login endpoint or a static file."""
        try:
            self._check_origin(request)
            if request.raw_path.startswith("/v1/"):
                return await self._proxy_to_daemon(request)
            if path := _FILES_PATH.fullmatch(request.path):
                return await self._serve_task_files(request, path["task"], path["place"])
            if request.path == "/session":
                return await self._start_session(request)
            return self._serve_static(request)
        except TaskdError as error:
            return _error_response(error)

    def _serve_static(self, request: web.BaseRequest) -> web.StreamResponse:
        if request.method not in ("GET", "HEAD"):
            raise MethodNotAllowed()
        file = self._static_files.get("/index.html" if request.path == "/" else request.path)
        if file is None:
            raise NotFound("page not found")
        return web.FileResponse(file, headers=_HEADERS)

    async def _start_session(self, request: web.BaseRequest) -> web.StreamResponse:
        """Exchange the single-use login code from the dashboard URL for the secret that authenticates later
        requests.
        """
        if request.method != "POST":
            raise MethodNotAllowed()
        try:
            code = json.loads(await request.read())["code"]
        except ValueError, KeyError, TypeError, RecursionError:
            raise InvalidRequest('invalid request body: expected {"code": "..."}', field="code") from None
        secret = self._session.exchange(str(code), _now())
        if secret is None:
            # Only this user can connect, so no other user can trigger this.
            if not self._session.has_valid_code(_now()):
                self._log(f"that address works only once, and for a minute. A new one:\n{self.new_address()}")
            raise Unauthorized("this link has expired or was already used; `taskd dashboard` printed a new one")
        return _json_response({"secret": secret})

    async def _serve_task_files(
        self, request: web.BaseRequest, task_id: str, selector: str | None
    ) -> web.StreamResponse:
        """Serve a task's files.

        Without `selector`, list the result files. A number selects the file with that index in the list. "left"
        selects the leftover file that the query specifies, from the task's directory on its worker.

        A browser sends the secret only from a dashboard script, so a file can never be opened as a page.
        """
        self._check_secret(request)
        if request.method != "GET":
            raise MethodNotAllowed()
        try:
            if selector == "left":
                bytes_max = PICTURE_BYTES_MAX if "picture" in request.query else math.inf
                archive = await self._archives.get_leftover_file(task_id, request.query.get("name", ""), bytes_max)
                return await _send_file(request, archive, archive.files[0])
            archive = await self._archives.get(task_id)
        except TaskdError as error:
            if error.status == Unauthorized.status:
                raise BadGateway() from None
            raise
        if selector is None:
            files = [{"name": file.name, "bytes": file.bytes} for file in archive.files]
            return _json_response({"archive": archive.name, "count": archive.count, "files": files})
        if request.query.get("archive") != archive.name or int(selector) >= len(archive.files):
            raise Conflict("the task's returned files have changed: reload the page")
        return await _send_file(request, archive, archive.files[int(selector)])

    async def _proxy_to_daemon(self, request: web.BaseRequest) -> web.StreamResponse:
        """Forward a request to the daemon and stream its response to the browser."""
        self._check_secret(request)
        headers = {name: request.headers[name] for name in _REQUEST_HEADERS_ALLOWED if name in request.headers}
        body = request.content if request.body_exists else None
        try:
            upstream = await self._daemon.forward(request.method, request.raw_path, headers, body)
        except OSError as error:
            raise Unavailable(f"the daemon cannot be reached: {error.strerror or 'it is not responding'}") from error
        try:
            # The daemon rejected the token of the access file. After a 401, the page would assume that its own secret
            # is wrong.
            if upstream.status == Unauthorized.status:
                raise BadGateway()
            response_headers = {
                name: upstream.headers[name] for name in _RESPONSE_HEADERS_ALLOWED if name in upstream.headers
            }
            response = web.StreamResponse(status=upstream.status, headers={**_HEADERS, **response_headers})
            await response.prepare(request)
            async for chunk in upstream.content.iter_any():
                await response.write(chunk)  # Propagates backpressure to the daemon.
            await response.write_eof()
        except ClientError as error:
            raise ConnectionResetError("the daemon closed the connection") from error  # The browser sees this, too.
        finally:
            upstream.close()
        return response


class _RestrictedConnection(HttpConnection):
    """A connection that is aborted before any data is read if its user is not allowed."""

    def __init__(self, http: web.Server, is_allowed_peer: Callable[[asyncio.BaseTransport], bool]) -> None:
        super().__init__(http)
        self._is_allowed_peer = is_allowed_peer

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        if self._is_allowed_peer(transport):
            super().connection_made(transport)
        elif isinstance(transport, asyncio.Transport):
            transport.abort()

    def malformed_error(self, reason: str) -> TaskdError:
        """Return the error for data that is not HTTP, which usually means that the browser tried HTTPS."""
        return InvalidRequest("this is not valid HTTP; use http://")

    def response_for(self, error: TaskdError, request: web.BaseRequest) -> web.Response:
        return _error_response(error)


async def _send_file(request: web.BaseRequest, archive: DownloadedArchive, file: ResultFile) -> web.StreamResponse:
    """Stream one file from a task's result archive to the browser, as a download."""
    response = web.StreamResponse(headers={**_HEADERS, "Content-Disposition": "attachment"})
    response.content_type = "application/octet-stream"
    response.content_length = file.bytes
    await response.prepare(request)
    async for chunk in archive.content(file):
        await response.write(chunk)
    await response.write_eof()
    return response


def _error_response(error: TaskdError) -> web.Response:
    return _json_response(error_document(error), error.status)


def _json_response(document: object, status: int = 200) -> web.Response:
    return web.json_response(document, status=status, headers=_HEADERS)


def _now() -> float:
    return asyncio.get_running_loop().time()
