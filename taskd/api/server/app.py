"""The HTTP server on the Unix socket and, if configured, over HTTPS. Passes requests to dispatch().

It authenticates callers, enforces limits, streams with backpressure, and shuts down gracefully.
"""

import asyncio
import logging
import socket
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from http import HTTPStatus
from pathlib import Path

from aiohttp import web

from taskd.api.dispatch import dispatch, error_response
from taskd.api.failed_requests import CONNECTIONS, FailedRequests
from taskd.api.routes import TAR, allowed_methods, takes_archive
from taskd.api.server.https import TlsListener, normalize_host
from taskd.api.server.rate_limits import AnonymousConnections, UserLimits
from taskd.api.server.request_reader import archive_size, body_chunks, parse_target, read_body, skip_body
from taskd.api.server.socket_file import SocketFile
from taskd.api.server.token_auth import TokenAuthenticator
from taskd.api.server.unix_auth import UnixAuthenticator, describe_peer
from taskd.api.server.unix_listener import UnixListener
from taskd.api.service import ApiRequest, ApiResponse, Caller, Service, StreamedBody
from taskd.api.streams import close_stream
from taskd.errors import (
    Overloaded,
    RateLimited,
    TaskdError,
    Unauthorized,
    Unavailable,
)
from taskd.transport.http_connection import HttpConnection
from taskd.util.formats.limits import BODY_BYTES_MAX
from taskd.util.system.user_directory import UserDirectory

IDLE_TIMEOUT_S = 75.0  # Time for a request's headers to arrive, since the connection opened or the last response.
STALL_TIMEOUT_S = 60.0  # A client that stops reading an archive is disconnected after this time.
LINE_BYTES_MAX = 8190  # Maximum length of the request line, and of each header.
LINGER_S = 2.0  # How long to drain a rejected body, so that the client sees the reason.
CONNECTIONS_MAX = 512  # Half the default open file limit. The rest is for peers, files and tasks.
USER_CONNECTIONS_MAX = 256  # Per user, except administrators, so that one user cannot lock out the others.
# Limit on TLS connections that have not presented a token. The other half of CONNECTIONS_MAX is reserved for
# authenticated connections.
ANONYMOUS_MAX = USER_CONNECTIONS_MAX
GRACE_S = 5.0

_COMMON_HEADERS = {"Server": "taskd"}  # Hides names and versions of libraries.
_STATUS_HEADERS = {
    401: {"WWW-Authenticate": 'Bearer realm="taskd"'},
    429: {"Retry-After": "1"},
    503: {"Retry-After": "2"},
}
_TOO_MANY_CONNECTIONS = Overloaded("too many connections are already open", advice="try again later")
_REVOKED = "the token was revoked, or has expired"
_log = logging.getLogger("taskd.api")


async def serve(
    service: Service,
    path: Path,
    mode: int = 0o660,
    group: str = "taskd",
    *,
    body_bytes_max: int = BODY_BYTES_MAX,
    user_limits: UserLimits | None = None,
    pause_group: str = "",
    users: UserDirectory | None = None,
) -> ApiServer:
    """Serve on a Unix socket until closed.

    `mode` and `group` apply to the socket file and determine who may connect (unix_auth.py). Raises ConfigError if the
    path is unusable or in use, and UserDirectoryUnresponsive.
    """
    users = users or UserDirectory()
    file = SocketFile(path, mode, await users.group_id(group))
    listener = file.listen()
    server = ApiServer(service, UnixAuthenticator(users, group, file.mode, pause_group), body_bytes_max, user_limits)
    server.file = file
    server.use_unix_listener(listener)
    return server


class ApiServer:
    """Serves the API on one transport: the Unix socket or HTTPS. See serve() and daemon/https.py."""

    def __init__(
        self,
        service: Service,
        authenticator: UnixAuthenticator | TokenAuthenticator,
        body_bytes_max: int,
        user_limits: UserLimits | None,
    ) -> None:
        self.listeners: list[UnixListener | TlsListener] = []
        self.file: SocketFile | None = None  # None: this server is for HTTPS
        self._service = service
        self._body_bytes_max = body_bytes_max
        # The request kind for failures that occur before `dispatch` knows the route.
        self._pre_dispatch_kind = (
            "any over HTTPS" if isinstance(authenticator, TokenAuthenticator) else "any on the socket"
        )
        self._user_limits = user_limits if user_limits is not None else UserLimits(0)
        self.http = _HttpServer(self._handle, authenticator, service.failures)  # the protocol factory
        # Timeout scopes of in-flight requests. `close` aborts a request by moving its deadline.
        self._requests: set[asyncio.Timeout] = set()
        self._streams: set[asyncio.Timeout] = set()

    def use_unix_listener(self, listener: socket.socket) -> None:
        """Accept connections on this socket instead of the previous one. Open connections are unaffected."""
        for previous in self.listeners:
            previous.close()
        self.listeners = [UnixListener(listener, self.http, self._service.failures)]

    async def close(self, grace_s: float = GRACE_S) -> None:
        """Stop accepting connections, close open streams, and give other requests `grace_s` seconds before a 503.

        Returns when all connections are closed.
        """
        for listener in self.listeners:
            listener.close()
        if self.file is not None:
            with suppress(OSError):
                self.file.path.unlink()  # Without the socket file, clients look for another daemon.
        now = asyncio.get_running_loop().time()
        for scope in self._streams:
            scope.reschedule(now)
        for scope in self._requests - self._streams:
            scope.reschedule(now + grace_s)
        self.http.pre_shutdown()
        await self.http.shutdown(grace_s + 1.0)
        for listener in self.listeners:
            await listener.wait_closed()

    # -- Requests ------------------------------------------------------------------------------------------------------

    async def _handle(self, request: web.BaseRequest) -> web.StreamResponse:
        """Handle one HTTP request, responding with a buffered body or a stream.

        The timeout starts without a deadline. `close` sets one to abort the request when the daemon stops.
        """
        scope = asyncio.timeout(None)
        self._requests.add(scope)
        reservations = AsyncExitStack()  # holds the memory reserved for the request body
        try:
            async with scope:
                response = await self._read_and_dispatch(request, reservations)
                if response.stream is None:
                    return _buffered_response(response, request)
                if self._service.node.is_leader:
                    # Release the body's memory. A relayed request keeps it, because it may have to be resent.
                    await reservations.aclose()
                self._streams.add(scope)
                return await _send_stream(request, response, response.stream, self.http.authenticator)
        except TimeoutError:
            if scope in self._streams:
                raise ConnectionResetError("the daemon is stopping") from None
            return _closing_error(Unavailable("this daemon is stopping", advice="try again"), request)
        except TaskdError as error:
            self._service.failures.failed(self._pre_dispatch_kind, error)
            # The rest of the body may still arrive, so the start of the next request cannot be found.
            return _closing_error(error, request)
        finally:
            self._requests.discard(scope)
            self._streams.discard(scope)
            await reservations.aclose()

    async def _read_and_dispatch(self, request: web.BaseRequest, reservations: AsyncExitStack) -> ApiResponse:
        """Authenticate the caller, apply the rate limit, read the body, and dispatch the request.

        Memory for a large body stays reserved until `reservations` is closed. Raises TaskdError if the request is
        rejected before it is dispatched.
        """
        connection = request.protocol
        assert isinstance(connection, _Connection)
        await connection.identified.wait()
        if connection.rejection is not None:
            raise connection.rejection
        caller = connection.caller
        source = connection.source
        if caller is None:
            assert isinstance(self.http.authenticator, TokenAuthenticator)
            caller, source = await self.http.authenticator.authenticate(_authorization(request), source)
            self.http.anonymous.remove(connection)
        # Administrators are exempt, so that they get through when others overload the server.
        if not caller.is_admin and not self._user_limits.try_acquire(caller.user, time.monotonic()):
            raise RateLimited
        path, query = parse_target(request)
        if takes_archive(request.method, path):
            upload = StreamedBody(archive_size(request), _authorized_chunks(request, self.http.authenticator))
            api_request = ApiRequest(
                request.method, path, query, caller, source=source, origin=caller.origin, upload=upload
            )
            response = await dispatch(api_request, self._service)
            if response.status == HTTPStatus.OK:
                await skip_body(request)  # The store may already have had the archive.
            return response
        body = await read_body(request, self._body_bytes_max, caller.user, self._user_limits.bodies, reservations)
        self._service.failures.succeeded(self._pre_dispatch_kind)
        api_request = ApiRequest(request.method, path, query, caller, body, source=source, origin=caller.origin)
        return await dispatch(api_request, self._service)


async def _authorized_chunks(
    request: web.BaseRequest, authenticator: UnixAuthenticator | TokenAuthenticator
) -> AsyncIterator[bytes]:
    """Yield the request body for as long as the caller remains authorized. Raises Unauthorized."""
    authorization = _authorization(request)
    async for chunk in body_chunks(request):
        if not await authenticator.is_accepted(authorization):
            raise Unauthorized(_REVOKED)
        yield chunk


def _authorization(request: web.BaseRequest) -> str | None:
    """Return the Authorization header, or None.

    Multiple headers are joined into one invalid value, because a third party may have added one.
    """
    return ", ".join(request.headers.getall("Authorization", ())) or None


# -- Responses ---------------------------------------------------------------------------------------------------------


def _buffered_response(response: ApiResponse, request: web.BaseRequest) -> web.Response:
    """Convert a non-streaming API response to an HTTP one. Closes the connection if the request is not fully read."""
    headers = {**_COMMON_HEADERS, "Content-Type": response.content_type, **_STATUS_HEADERS.get(response.status, {})}
    if response.status == HTTPStatus.METHOD_NOT_ALLOWED:
        headers["Allow"] = ", ".join(allowed_methods(request.raw_path.partition("?")[0]))
    http_response = web.Response(body=response.body, status=response.status, headers=headers)
    if not request.content.is_eof():
        http_response.force_close()  # The rest of the body may or may not arrive, so the next request cannot be found.
    return http_response


def _closing_error(error: TaskdError, request: web.BaseRequest) -> web.Response:
    """Build an error response that closes the connection."""
    response = _buffered_response(error_response(error), request)
    response.force_close()
    return response


async def _send_stream(
    request: web.BaseRequest,
    response: ApiResponse,
    stream: AsyncIterator[bytes],
    authenticator: UnixAuthenticator | TokenAuthenticator,
) -> web.StreamResponse:
    """Send a stream with backpressure, for as long as the caller remains authorized.

    Raises ConnectionError if the stream breaks, so that the client sees that it is truncated.
    """
    http_response = web.StreamResponse(
        status=response.status, headers={**_COMMON_HEADERS, "Content-Type": response.content_type}
    )
    # Other streams may stall indefinitely, for example in `taskd logs | less`.
    stall_timeout_s = STALL_TIMEOUT_S if response.content_type == TAR else None
    try:
        if request.version >= (1, 1):
            http_response.enable_chunked_encoding()
        await http_response.prepare(request)
        authorization = _authorization(request)
        async for chunk in stream:
            if not await authenticator.is_accepted(authorization):
                raise Unauthorized(_REVOKED)
            async with asyncio.timeout(stall_timeout_s):
                await http_response.write(chunk)
        async with asyncio.timeout(stall_timeout_s):
            await http_response.write_eof()
    except TimeoutError:
        if request.transport is not None:
            request.transport.abort()  # A normal close would wait until the client has read the buffered data.
        raise ConnectionResetError("the client stopped reading") from None
    except TaskdError as error:
        _log.info("stream interrupted: path=%s reason=%s", request.path, error.message)
        raise ConnectionResetError(error.message) from None
    finally:
        await close_stream(stream)
    return http_response


# -- Connections -------------------------------------------------------------------------------------------------------


class _HttpServer(web.Server):
    """Creates the protocol objects for connections."""

    def __init__(
        self,
        handler: Callable[[web.BaseRequest], Awaitable[web.StreamResponse]],
        authenticator: UnixAuthenticator | TokenAuthenticator,
        failures: FailedRequests,
    ) -> None:
        super().__init__(handler, handler_cancellation=True)
        self.failures = failures
        self.authenticator = authenticator
        self.by_user: Counter[str] = Counter()  # connections by user, or by address if the user is unknown
        self.anonymous: AnonymousConnections[_Connection] = AnonymousConnections(ANONYMOUS_MAX)

    def __call__(self) -> web.RequestHandler:
        return _Connection(self)


class _Connection(HttpConnection):
    """One connection and its caller."""

    def __init__(self, http: _HttpServer) -> None:
        super().__init__(
            http,
            keepalive_timeout=IDLE_TIMEOUT_S,
            tcp_keepalive=False,
            logger=_log,
            max_line_size=LINE_BYTES_MAX,
            max_field_size=LINE_BYTES_MAX,
            lingering_time=LINGER_S,
        )
        self.caller: Caller | None = None
        self.rejection: TaskdError | None = None
        self.source = ""
        self.identified = asyncio.Event()  # set when `caller` and `rejection` are final
        self._identifying: asyncio.Task[None] | None = None
        self._http = http
        self._user = ""  # this connection's key in `_HttpServer.by_user`

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Identify the caller. If there are too many connections, respond with an error and close immediately."""
        super().connection_made(transport)
        http = self._http
        if isinstance(http.authenticator, UnixAuthenticator):
            peer = transport.get_extra_info("socket")
            self._identifying = asyncio.get_running_loop().create_task(self._identify(http.authenticator, peer))
            return
        address = transport.get_extra_info("peername")
        self.source = normalize_host(address[0]) if address else "unknown"
        if self._admit_or_reject(self.source, is_admin=False):
            if http.anonymous.is_full:
                http.anonymous.evict().abort()
            http.anonymous.add(self, self.source)
        self.identified.set()  # Each request has its own token.

    async def _identify(self, authenticator: UnixAuthenticator, peer: socket.socket) -> None:
        """Look up the user at the other end of the Unix socket, set `caller` or `rejection`, and apply the limits."""
        try:
            self.source = describe_peer(peer)
            uid = self.source.partition("uid")[2]
            # Count by UID until the name is known, so that one user's slow lookups cannot lock out other users.
            self._charge_to(uid)
            if self._http.by_user[uid] > USER_CONNECTIONS_MAX:
                self._reject_over_limit()
                return
            self.caller = await authenticator.admit(peer)
            self._admit_or_reject(self.caller.user, is_admin=self.caller.is_admin)
        except (TaskdError, OSError) as error:
            self.rejection = (
                error if isinstance(error, TaskdError) else Unavailable(f"your user cannot be looked up: {error}")
            )
            self._admit_or_reject(self._user, is_admin=False)
        finally:
            self.identified.set()

    def _admit_or_reject(self, user: str, *, is_admin: bool) -> bool:
        """Count this connection against a user. If that exceeds a limit, reject it and return False."""
        http = self._http
        self._charge_to(user)
        # Some connections are reserved for local administrators, so that two users cannot lock them out.
        connections_max = CONNECTIONS_MAX + CONNECTIONS_MAX // 16 if is_admin else CONNECTIONS_MAX
        if not is_admin and http.by_user[user] > USER_CONNECTIONS_MAX:
            self._reject_over_limit()
        elif len(http.connections) > connections_max:
            http.failures.failed(CONNECTIONS, _TOO_MANY_CONNECTIONS)
            self._reject_over_limit()
        elif not is_admin or len(http.connections) <= CONNECTIONS_MAX:
            http.failures.succeeded(CONNECTIONS)
        return self.transport is not None

    def _charge_to(self, user: str) -> None:
        """Count this connection toward `user`'s connection limit instead of the previous user's. "" means no user."""
        if self._user:
            self._http.by_user -= Counter((self._user,))
        if user:
            self._http.by_user[user] += 1
        self._user = user

    def _reject_over_limit(self) -> None:
        """Send a "too many connections" error without waiting for a request, and close the connection."""
        self.rejection = RateLimited()  # Never sent; it stops a request that already arrived from being executed.
        if self.transport is not None:
            self.transport.write(_raw_error_response(_TOO_MANY_CONNECTIONS))
            self.force_close()

    def abort(self) -> None:
        """Close immediately, skipping the TLS shutdown, which an unresponsive client could delay."""
        if self.transport is not None:
            self.transport.abort()

    def connection_lost(self, exc: BaseException | None) -> None:
        """Stop identifying the caller, and stop counting this connection against any connection limit."""
        super().connection_lost(exc)
        if self._identifying is not None:
            self._identifying.cancel()
        self._http.anonymous.remove(self)
        self._charge_to("")

    def response_for(self, error: TaskdError, request: web.BaseRequest) -> web.Response:
        """Build an error response with the API's headers."""
        return _buffered_response(error_response(error), request)


def _raw_error_response(error: TaskdError) -> bytes:
    """Encode a complete HTTP response, for a connection that is rejected before any request is handled."""
    body = error_response(error).body
    head = f"HTTP/1.1 {error.status} {HTTPStatus(error.status).phrase}\r\nContent-Type: application/json\r\n"
    return f"{head}Content-Length: {len(body)}\r\nConnection: close\r\n\r\n".encode() + body
