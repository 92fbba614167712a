"""Runs `http` tasks: calls to services, so that a task can be implemented in any language behind a URL.

The request body is the task's params as JSON. The JSON body of a successful response is the result, and any other text
becomes a JSON string. A successful response that cannot be stored is a success without a result. A service can explain
a failure with `{"error": {"type": "...", "message": "..."}}`.

In headers, `${NAME}` expands to the task's secret of that name.

A call goes only to the host in its URL: proxies from the environment and cookies are not used. A redirect is followed
only within the same origin, and only if it repeats the request unchanged. The core limits a call's duration; this
module limits only the time to connect.
"""

import asyncio
import codecs
import contextlib
import os
import socket
import string
import time
import zlib
from functools import lru_cache, partial
from http import HTTPStatus
from typing import Annotated, Any, Protocol
from urllib.parse import quote, urljoin, urlsplit

import aiohttp
import msgspec
from msgspec import Meta, Struct
from multidict import CIMultiDict
from yarl import URL

from taskd.core.effects import LaunchRequest
from taskd.core.tasks.spec import (
    LATE_SUCCESS,
    RESULT_BYTES_MAX,
    SECRET_REFERENCE,
    ErrorInfo,
    HttpCall,
    Outcome,
    Report,
    TaskSpec,
    error_info,
)
from taskd.errors import NO_RESPONSE_TYPE
from taskd.protocol.messages import AttemptKey, AttemptStarted, id_text
from taskd.util.formats.urls import redact_http_url
from taskd.util.formats.values import parse_retry_after_s
from taskd.version import VERSION
from taskd.worker.runner.base import STARTED_AFTER_S, OnProgress, OutcomeBuffer, attempt_ended
from taskd.worker.supervisor.shim.task_files import ERROR_BYTES_MAX, ReportedError

CONNECT_TIMEOUT_S = 30.0
CONNECTION_CHECK_S = 1.0  # How often to check the connection while no body data is arriving.
REDIRECTS_MAX = 5
HEADER_BYTES_MAX = 64 << 10  # per response header
EXCERPT_BYTES = 1024  # How much of an error response is shown.
DISCARDED_BYTES_MAX = 64 << 20  # How much to read of a successful response that is too large to store.
RETRY_AFTER_S_MAX = 86400.0
WARNING_CHARS_MAX = 300
AFTER_IDS_MAX = 100  # They take 3.7 KB. By default, nginx and Apache reject a header of more than 8 KB.
ACCEPTED_WARNING = "the service responded 202 Accepted, so taskd cannot know whether the work was done"
NO_RESPONSE = ErrorInfo(NO_RESPONSE_TYPE, "the service may still be working, so a later call may overlap with this one")
FINISHED_LATE = ErrorInfo(LATE_SUCCESS, "the call should have stopped, but the service finished it anyway")
_TRACE_HEADERS = ("traceparent", "tracestate")  # W3C Trace Context. A task has them as labels.
_BODYLESS = ("GET", "HEAD", "DELETE")  # These methods have a body only if the task has params.
_HEADER_SAFE_CHARACTERS = string.punctuation.replace("%", "")  # Sent in headers without percent-encoding.
_HOST_NAME_CODECS = ("idna", "punycode")  # Not real charsets, and they take minutes per megabyte.
_COMPRESSIONS = ("gzip", "deflate", "br", "zstd", "compress")
_ACCEPTED = 202
_UNAVAILABLE = (502, 503)  # Returned by a proxy while the application behind it is down.
_BAD_REQUEST = (400, 422)  # The same request would fail again.
# A machine that loses power does not close its connections. These options fail a call to it after a minute.
_KEEPALIVE = ((socket.TCP_KEEPIDLE, 30), (socket.TCP_KEEPINTVL, 10), (socket.TCP_KEEPCNT, 3))


class CallResult(Struct, frozen=True):
    """The result of an HTTP call.

    Attributes:
        result: JSON, or empty if there is none.
        error: None on success.
        warning: A problem with the body of a successful response.
        retry_after_s: The delay that the service requested.
        is_sent: False if the service definitely did not receive the request.
        has_responded: Whether a complete response arrived, with any status.
        is_unavailable: Whether the cause is the service or the network, rather than this request.
        status: The HTTP status of an unsuccessful response, otherwise 0.
    """

    result: bytes = b""
    error: ErrorInfo | None = None
    warning: Annotated[str, Meta(max_length=WARNING_CHARS_MAX)] = ""
    retry_after_s: Annotated[float, Meta(ge=0, le=RETRY_AFTER_S_MAX)] | None = None
    is_sent: bool = True
    has_responded: bool = False
    is_unavailable: bool = False
    status: int = 0


class _ServiceErrorBody(Struct):
    error: ReportedError


class _RunningCall(Struct):
    """A call in progress."""

    task: asyncio.Task[CallResult]
    is_named_service: bool  # The URL comes from this worker's settings, so another worker may use a different instance.
    started_utc: float
    timer: asyncio.TimerHandle  # reports the call as started
    is_in_grace: bool = False  # The call was asked to stop.


class HttpCalls(Protocol):
    """Makes HTTP calls, either in this process (DirectCalls) or as another user (http_processes.py)."""

    async def open(self) -> None:
        """Prepare to make calls."""

    async def call(self, key: AttemptKey, spec: TaskSpec) -> CallResult:
        """Make an attempt's call."""

    async def close(self) -> None:
        """Close all connections. Call this after all calls have finished."""


class DirectCalls:
    """Makes calls in this process; see HttpCalls."""

    def __init__(self) -> None:
        self._session: aiohttp.ClientSession | None = None

    async def open(self) -> None:
        """Create the HTTP session, configured so that a request is never silently resent."""
        self._session = aiohttp.ClientSession(
            # Use one connection per call. A server may close an idle connection just as it is reused, and it would then
            # be unknown whether the request arrived.
            connector=aiohttp.TCPConnector(limit=0, force_close=True, socket_factory=_socket_with_keepalive),
            cookie_jar=aiohttp.DummyCookieJar(),
            timeout=aiohttp.ClientTimeout(total=None, connect=CONNECT_TIMEOUT_S),
            trust_env=False,
            auto_decompress=False,  # aiohttp does not detect a truncated stream.
            max_field_size=HEADER_BYTES_MAX,
            # A result is at most 1 MiB, and the size of a compressed response is not known in advance.
            headers={"Accept-Encoding": "identity", "User-Agent": f"taskd/{VERSION}"},
        )
        # Otherwise aiohttp resends GET, PUT and DELETE when the connection breaks. There is no public option for this.
        self._session._retry_connection = False

    async def call(self, key: AttemptKey, spec: TaskSpec) -> CallResult:
        assert self._session is not None
        return await _call(self._session, key, spec)

    async def close(self) -> None:
        if self._session is not None:
            await self._session.close()


class HttpRunner:
    """Runs HTTP calls; see `TaskRunner`. The worker's slots limit how many run concurrently."""

    def __init__(self, on_progress: OnProgress, calls: HttpCalls) -> None:
        self._on_progress = on_progress
        self._outcome_buffer = OutcomeBuffer(on_progress)
        self._calls = calls
        self._running: dict[AttemptKey, _RunningCall] = {}

    async def open(self) -> None:
        await self._calls.open()

    def start(self, requests: list[LaunchRequest]) -> None:
        """Start an HTTP call in the background for each attempt.

        The start is reported separately only if the call lasts STARTED_AFTER_S, so a short call costs just one report.
        """
        loop = asyncio.get_running_loop()
        started_utc = time.time()
        for request in requests:
            task = asyncio.create_task(self._calls.call(request.key, request.spec))
            started = AttemptStarted(request.key, started_utc)
            timer = loop.call_later(STARTED_AFTER_S, self._on_progress, [started], [])
            self._running[request.key] = _RunningCall(task, request.spec.type != "http", started_utc, timer)
            task.add_done_callback(partial(self._on_call_done, request.key))

    def terminate(self, key: AttemptKey) -> None:
        """Start the grace period, but keep waiting for the response.

        HTTP cannot ask a service to stop, and most services continue when the connection closes, so the call keeps its
        slot and limits during the grace period. The wait is bounded, because a hung service would otherwise hold its
        slots forever.
        """
        if (running := self._running.get(key)) is not None:
            running.is_in_grace = True

    def kill(self, key: AttemptKey) -> None:
        """Close the call's connection."""
        if (running := self._running.get(key)) is not None:
            running.task.cancel()

    async def close(self) -> None:
        """Cancel the running calls, report their outcomes, and close all connections."""
        for key in self._running:
            self.kill(key)
        while self._running:
            await asyncio.wait([running.task for running in self._running.values()])
        self._outcome_buffer.close()
        await self._calls.close()

    def _on_call_done(self, key: AttemptKey, task: asyncio.Task[CallResult]) -> None:
        """Report the outcome of an attempt whose call returned, raised or was cancelled."""
        running = self._running.pop(key)
        running.timer.cancel()
        if task.cancelled():
            self._outcome_buffer.add(
                attempt_ended(key, Outcome.EXCEPTION, Report(error=NO_RESPONSE), running.started_utc)
            )
            return
        call = task.result() if (error := task.exception()) is None else unexpected_failure(error)
        if running.is_in_grace and call.error is None:
            call = msgspec.structs.replace(call, error=FINISHED_LATE)
        warnings = (call.warning,) if call.warning else ()
        report = Report(
            result=call.result,
            error=call.error,
            warnings=warnings,
            retry_after_s=call.retry_after_s,
            is_unavailable=call.is_unavailable and running.is_named_service,
            is_final=call.status in _BAD_REQUEST,
        )
        outcome = _classify_outcome(call, is_named_service=running.is_named_service)
        self._outcome_buffer.add(
            attempt_ended(key, outcome, report, 0.0 if outcome is Outcome.RETURNED else running.started_utc)
        )


def unexpected_failure(error: BaseException) -> CallResult:
    return CallResult(error=error_info(type(error).__name__, str(error)))


def _classify_outcome(call: CallResult, *, is_named_service: bool) -> Outcome:
    """Map a call's result to its attempt's outcome.

    `is_named_service` means that the URL comes from this worker's settings. If such a service is down, another worker's
    may be up, so the outcome is one that uses no retry: UNAVAILABLE or RETURNED.
    """
    if call.error is None:
        return Outcome.OK
    if is_named_service and call.status == HTTPStatus.SERVICE_UNAVAILABLE:
        return Outcome.UNAVAILABLE
    if call.is_sent:
        return Outcome.EXCEPTION
    if not call.is_unavailable:
        return Outcome.SPAWN_FAILED
    return Outcome.RETURNED if is_named_service else Outcome.EXCEPTION


def _socket_with_keepalive(address: tuple[Any, ...]) -> socket.socket:
    """Create a socket with TCP keepalive for a `socket.getaddrinfo` entry, so that a dead peer is detected."""
    connection = socket.socket(*address[:3])
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in _KEEPALIVE:
        connection.setsockopt(socket.IPPROTO_TCP, option, value)
    return connection


async def _call(session: aiohttp.ClientSession, key: AttemptKey, spec: TaskSpec) -> CallResult:
    """Send an attempt's request, following permitted redirects. Failures are returned, not raised."""
    assert spec.http is not None, key  # A scheduler has validated the task.
    call = spec.http
    body = spec.params or (None if call.method.upper() in _BODYLESS else b"{}")
    call_text = f"{call.method} {redact_http_url(call.url)}"
    headers = _build_headers(key, call, spec)
    is_redirected = False
    try:
        url = _parse_url_verbatim(call.url)
        for _ in range(REDIRECTS_MAX + 1):
            async with session.request(call.method, url, data=body, headers=headers, allow_redirects=False) as response:
                if response.status in (call.expect_status or range(200, 300)):
                    result = await _read_success(response)
                    is_only_accepted = response.status == _ACCEPTED and spec.type != "http"
                    return _with_warning(result, ACCEPTED_WARNING) if is_only_accepted else result
                if (target := _redirect_target(call, url, response)) is None:
                    return await _read_failure(call_text, response)
            url, is_redirected = target, True
    except (aiohttp.ClientError, OSError, ValueError) as error:  # ValueError: an invalid header or host name.
        is_connect_error = isinstance(error, aiohttp.ClientConnectorError | aiohttp.ConnectionTimeoutError)
        return CallResult(
            error=error_info(type(error).__name__, f"{call_text} failed: {_describe_error(error)}"),
            is_sent=is_redirected or not is_connect_error,
            is_unavailable=is_connect_error or not isinstance(error, ValueError | aiohttp.ClientResponseError),
        )
    too_many = error_info("TooManyRedirects", f"{call_text}: redirected more than {REDIRECTS_MAX} times")
    return CallResult(error=too_many, has_responded=True)


def _with_warning(result: CallResult, warning: str) -> CallResult:
    return msgspec.structs.replace(result, warning="; ".join(filter(None, (warning, result.warning))))


def _describe_error(error: Exception) -> str:
    """Describe an error without its URL, which some aiohttp messages include and which may contain a secret."""
    if isinstance(error, aiohttp.ConnectionTimeoutError):
        return f"no connection within {CONNECT_TIMEOUT_S:.0f} s"
    if isinstance(error, aiohttp.ServerDisconnectedError):  # Its message may list the headers received so far.
        return "the service closed the connection without a complete response"
    if isinstance(error, aiohttp.ClientResponseError):
        return f"the response is not valid HTTP: {error.message}"
    if isinstance(error, aiohttp.ClientOSError) and not isinstance(error, aiohttp.ClientConnectorError):
        return os.strerror(error.errno) if error.errno else "the connection was broken"
    return "the URL is not valid" if isinstance(error, aiohttp.InvalidURL) else str(error)


def _parse_url_verbatim(url: str) -> URL:
    """Parse a URL without normalizing its percent-escapes, because that could invalidate a signed URL.

    Only characters that HTTP cannot carry are escaped.
    """
    parts = urlsplit(url)
    path, query = (quote(part, string.punctuation, errors="surrogateescape") for part in (parts.path, parts.query))
    return URL.build(scheme=parts.scheme, authority=URL(url).raw_authority, path=path, query_string=query, encoded=True)


def _build_headers(key: AttemptKey, call: HttpCall, spec: TaskSpec) -> CIMultiDict[str]:
    """Build the request headers: the task's own with secrets substituted, defaults, and the call's context."""
    headers = CIMultiDict(call.headers)
    secrets = spec.secrets
    if secrets:
        for name, text in call.headers.items():
            headers[name] = SECRET_REFERENCE.sub(lambda match: secrets.get(match[1], match[0]), text)
    headers.setdefault("Content-Type", "application/json")
    headers.setdefault("Accept", "application/json, */*;q=0.5")
    headers["X-Taskd-Task-Id"] = key.task_text
    headers["X-Taskd-Attempt"] = str(key.number)
    headers["X-Taskd-Fence"] = key.fence
    headers["X-Taskd-Type"] = _percent_encoded(spec.type)
    headers["X-Taskd-Owner"] = _percent_encoded(spec.owner)
    headers["X-Taskd-Timeout"] = f"{spec.call_timeout_s():.12g}"
    if spec.after:
        ids = dict.fromkeys(id_text(condition.id) for condition in spec.after)
        # Omitting the header would look like a task without inputs. Its `after` field has the full list.
        headers["X-Taskd-After"] = ",".join(ids) if len(ids) <= AFTER_IDS_MAX else "*"
    for name in _TRACE_HEADERS:
        if name in spec.labels:
            headers.setdefault(name, quote(spec.labels[name], _HEADER_SAFE_CHARACTERS + " %"))
    return headers


@lru_cache(1024)
def _percent_encoded(text: str) -> str:
    return quote(text, _HEADER_SAFE_CHARACTERS)


def _redirect_target(call: HttpCall, url: URL, response: aiohttp.ClientResponse) -> URL | None:
    """Return the redirect URL to follow, or None if there is none or it would change the request or origin."""
    keeps_request = response.status in (307, 308) or (
        response.status in (301, 302, 303) and call.method.upper() == "GET"
    )
    location = response.headers.get("Location")
    if not keeps_request or location is None:
        return None
    try:
        target = _parse_url_verbatim(urljoin(str(url), location))
        if target.origin() != url.origin():
            return None
    except ValueError:
        return None
    return target.with_user(url.user).with_password(url.password) if url.user else target


async def _read_success(response: aiohttp.ClientResponse) -> CallResult:
    """Read the body of a response with an expected status, and convert it to the result.

    The service has done its work, so a body that cannot be stored only causes a warning.
    """
    protocol = response.connection.protocol if response.connection else None  # aiohttp drops it after the body.
    body = await _read_body(response, RESULT_BYTES_MAX + 1)
    # Read and discard the rest, because a service may stop its work when the connection closes.
    while response.content.total_bytes < DISCARDED_BYTES_MAX and await _read_chunk(response):
        pass
    if protocol is not None and _is_close_delimited(response):
        # aiohttp treats such a body as complete even if the connection was reset or the service's machine died.
        error = protocol.exception()
        if isinstance(error, OSError):
            raise error
    try:
        body = _decompress(body, response)
    except zlib.error:
        return CallResult(warning="the response was not stored because it cannot be decompressed", has_responded=True)
    result, warning = _as_json(body, response) if len(body) <= RESULT_BYTES_MAX else (body, "")
    if len(result) > RESULT_BYTES_MAX:
        return CallResult(warning="the response was not stored because it is larger than 1 MiB", has_responded=True)
    return CallResult(result, warning=warning, has_responded=True)


def _is_close_delimited(response: aiohttp.ClientResponse) -> bool:
    """Whether the body is delimited only by the connection closing, as is common in HTTP/1.0."""
    return "Content-Length" not in response.headers and "Transfer-Encoding" not in response.headers


def _decompress(body: bytes, response: aiohttp.ClientResponse) -> bytes:
    """Decompress the body if the server compressed it despite being asked not to. Raises zlib.error.

    Decompression stops at RESULT_BYTES_MAX + 1 bytes, which is enough to detect an oversized body.
    """
    encoding = response.headers.get("Content-Encoding", "").lower()
    is_compressed = any(name in encoding for name in _COMPRESSIONS)
    if not body or not is_compressed:
        return body
    stream = zlib.decompressobj(zlib.MAX_WBITS | 32)  # accept a gzip or zlib header
    decompressed = stream.decompress(body, RESULT_BYTES_MAX + 1)
    if len(decompressed) <= RESULT_BYTES_MAX and (not stream.eof or stream.unused_data):
        raise zlib.error("the compressed response body is truncated or has trailing data")
    return decompressed


def _as_json(body: bytes, response: aiohttp.ClientResponse) -> tuple[bytes, str]:
    """Convert a body to a result: JSON stays JSON, and other text becomes a JSON string.

    Returns the result and a warning for the user. Both can be empty.
    """
    stripped = body.removeprefix(b"\xef\xbb\xbf").strip()  # UTF-8 byte order mark
    if not stripped:
        return b"", ""
    claims_json = response.content_type == "application/json" or response.content_type.endswith("+json")
    with contextlib.suppress(msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        value = msgspec.json.decode(stripped)
        # Text such as the version 1.10 or the hash 12345e67 would be altered if parsed as a number.
        if claims_json or not isinstance(value, float) or repr(value).encode() == stripped:
            return msgspec.json.format(stripped, indent=-1), ""  # The API sends one result per line.
    try:
        text = msgspec.json.encode(stripped.decode(_charset(response)))
    except UnicodeError, LookupError:
        return b"", "the response was not stored because it is neither JSON nor text in UTF-8 or its declared charset"
    warning = "the response was stored as text because it is not valid JSON, or a number or its depth is too large"
    return text, warning if claims_json else ""


def _charset(response: aiohttp.ClientResponse) -> str:
    """Return the codec for a response's declared charset, or UTF-8. Raises LookupError if it is unknown."""
    charset = codecs.lookup(response.charset or "utf-8").name
    return "utf-8" if charset in _HOST_NAME_CODECS else charset


async def _read_failure(call_text: str, response: aiohttp.ClientResponse) -> CallResult:
    """Build the result for a response with an unexpected status. `call_text` describes the call."""
    return CallResult(
        error=await _read_error(call_text, response),
        retry_after_s=_retry_after_s(response),
        has_responded=True,
        is_unavailable=response.status in _UNAVAILABLE,
        status=response.status,
    )


async def _read_error(call_text: str, response: aiohttp.ClientResponse) -> ErrorInfo:
    """Describe a failed response using the service's JSON error, or else its status and an excerpt of the body."""
    try:
        body = _decompress(await _read_body(response, ERROR_BYTES_MAX), response)[:ERROR_BYTES_MAX]
    except aiohttp.ClientError, OSError, zlib.error:
        body = b""  # Only the status is reported.
    service_error = ReportedError()
    with contextlib.suppress(msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        service_error = msgspec.json.decode(body, type=_ServiceErrorBody).error
    if service_error.message:
        return error_info(service_error.type or "ServiceError", service_error.message, service_error.traceback)
    message = f"{call_text}: {response.status} {response.reason or ''}".rstrip()
    if location := response.headers.get("Location"):
        # A redirect's body repeats the location, which often repeats the request's query.
        return error_info("HttpStatus", f"{message}, to {redact_http_url(location)}, which is not followed")
    if response.status in _UNAVAILABLE and body.lstrip().lower().startswith((b"<html", b"<!doctype")):
        return error_info("HttpStatus", message)  # A proxy's error page only repeats the status.
    try:
        excerpt = body[:EXCERPT_BYTES].decode(_charset(response), "replace").strip()
    except UnicodeError, LookupError:
        excerpt = body[:EXCERPT_BYTES].decode(errors="replace").strip()
    return error_info(
        service_error.type or "HttpStatus", f"{message}: {excerpt}" if excerpt else message, service_error.traceback
    )


def _retry_after_s(response: aiohttp.ClientResponse) -> float | None:
    try:
        return min(parse_retry_after_s(response.headers.get("Retry-After", ""), time.time()), RETRY_AFTER_S_MAX)
    except ValueError:
        return None


async def _read_body(response: aiohttp.ClientResponse, bytes_max: int) -> bytes:
    """Read up to `bytes_max` bytes of the body. The rest is never read."""
    body = bytearray()
    while chunk := await _read_chunk(response):
        body += chunk
        if len(body) >= bytes_max:
            break
    return bytes(body[:bytes_max])


async def _read_chunk(response: aiohttp.ClientResponse) -> bytes:
    """Wait for the next chunk of the body. Returns b"" at the end.

    After a malformed chunk, aiohttp closes the connection without waking the reader, which would wait forever. Only a
    new read notices the closed connection, so the read is restarted periodically.
    """
    while True:
        try:
            async with asyncio.timeout(CONNECTION_CHECK_S) as timeout:
                return await response.content.readany()
        except TimeoutError:
            if not timeout.expired():  # It came from the connection, and every further read would raise it immediately.
                raise
        except RuntimeError as error:  # aiohttp's error for a read from a closed connection
            raise aiohttp.ClientPayloadError("the response body is not valid HTTP") from error
