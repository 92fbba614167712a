"""Sends the request of an HTTP call. Its body is the task's params as JSON; http_response.py reads the response.

In headers, `${NAME}` expands to the task's secret of that name.

A call goes only to the host in its URL: proxies from the environment and cookies are not used. A redirect is followed
only within the same origin, and only if it repeats the request unchanged. The core limits a call's duration; this
module limits only the time to connect.
"""

import base64
import os
import resource
import string
from functools import lru_cache
from typing import Protocol
from urllib.parse import quote, unquote_to_bytes, urljoin, urlsplit

import aiohttp
from multidict import CIMultiDict
from yarl import URL

from taskd.core.tasks.retry import idempotency_key
from taskd.core.tasks.spec import SECRET_REFERENCE, HttpCall, TaskSpec, error_info
from taskd.protocol.messages import AttemptKey, id_text
from taskd.util.formats.urls import redact_http_url
from taskd.version import VERSION
from taskd.worker.runner.http_connection import HEAD_BYTES_MAX, CallConnection, CallConnector, CallProtocol
from taskd.worker.runner.http_response import (
    CallResult,
    invalid_response,
    read_failure,
    read_service_success,
    read_url_success,
)

CONNECT_TIMEOUT_S = 30.0
REDIRECTS_MAX = 5
HEADERS_MAX = 10_000  # per response
DESCRIPTORS_MIN = 8192  # Each open or abandoned call takes one, and the usual soft limit is 1024.
AFTER_IDS_MAX = 100  # They take 3.7 KB. By default, nginx and Apache reject a header of more than 8 KB.
_TRACE_HEADERS = ("traceparent", "tracestate")  # W3C Trace Context. A task has them as labels.
_BODYLESS = ("GET", "HEAD", "DELETE")  # These methods have a body only if the task has params.
_HEADER_SAFE_CHARACTERS = string.punctuation.replace("%", "")  # Sent in headers without percent-encoding.


class HttpCalls(Protocol):
    """Makes HTTP calls, either in this process (DirectCalls) or as another user (http_processes.py)."""

    async def open(self) -> None:
        """Prepare to make calls."""

    async def call(self, key: AttemptKey, spec: TaskSpec) -> CallResult:
        """Make an attempt's call. Cancelling it closes its connection."""

    async def close(self) -> None:
        """Close all connections. Call this after all calls have finished."""


class HalfClosingCalls(HttpCalls, Protocol):
    """Makes HTTP calls that can be abandoned without losing sight of the service."""

    def half_close(self, key: AttemptKey) -> bool:
        """Close the sending side of a call's connection, so that a service that watches it can stop its work.

        The call continues until the service responds or disconnects. If this returns False, the caller cancels it.
        """


class DirectCalls:
    """Makes calls in this process; see HalfClosingCalls."""

    def __init__(self) -> None:
        self._session: aiohttp.ClientSession | None = None
        self._connections: dict[AttemptKey, CallConnection] = {}

    async def open(self) -> None:
        """Create the HTTP session, configured so that a request is never silently resent."""
        _raise_descriptor_limit()
        self._session = aiohttp.ClientSession(
            connector=CallConnector(),
            cookie_jar=aiohttp.DummyCookieJar(),
            timeout=aiohttp.ClientTimeout(total=None, connect=CONNECT_TIMEOUT_S),
            trust_env=False,
            auto_decompress=False,  # aiohttp does not detect a truncated stream.
            max_field_size=HEAD_BYTES_MAX,
            max_headers=HEADERS_MAX,
            # A result is at most 1 MiB, and the size of a compressed response is not known in advance.
            headers={"Accept-Encoding": "identity", "User-Agent": f"taskd/{VERSION}"},
        )
        # Otherwise aiohttp resends GET, PUT and DELETE when the connection breaks. There is no public option for this.
        self._session._retry_connection = False

    async def call(self, key: AttemptKey, spec: TaskSpec) -> CallResult:
        assert self._session is not None
        connection = self._connections[key] = CallConnection()
        try:
            return await _call(self._session, connection, key, spec)
        finally:
            del self._connections[key]

    def half_close(self, key: AttemptKey) -> bool:
        return key in self._connections and self._connections[key].half_close()

    async def close(self) -> None:
        if self._session is not None:
            await self._session.close()


def _raise_descriptor_limit() -> None:
    soft_limit, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft_limit, min(DESCRIPTORS_MIN, hard_limit)), hard_limit))


async def _call(
    session: aiohttp.ClientSession, connection: CallConnection, key: AttemptKey, spec: TaskSpec
) -> CallResult:
    """Send an attempt's request, following permitted redirects. Failures are returned, not raised."""
    assert spec.http is not None, key  # A scheduler has validated the task.
    call = spec.http
    body = spec.params or (None if call.method.upper() in _BODYLESS else b"{}")
    call_text = f"{call.method} {redact_http_url(call.url)}"
    headers = _build_headers(key, call, spec)
    success_statuses = call.expect_status or range(200, 300)
    is_redirected = False
    try:
        url = _move_credentials(_parse_url_verbatim(call.url), headers)
        for _ in range(REDIRECTS_MAX + 1):
            async with session.request(call.method, url, data=body, headers=headers, allow_redirects=False) as response:
                assert connection.protocol is not None
                if response.status in success_statuses:
                    if spec.type == "http":
                        return await read_url_success(call, response, connection.protocol)
                    return await read_service_success(call_text, response, connection.protocol)
                if connection.is_half_closed or (target := _redirect_target(call, url, response)) is None:
                    return await read_failure(call_text, response)
            url, is_redirected = target, True
    except (aiohttp.ClientError, OSError, ValueError) as error:  # ValueError: an invalid header or host name.
        if (protocol := connection.protocol) is not None and protocol.syntax_error:
            return _malformed_response(call_text, protocol, has_success_status=protocol.status in success_statuses)
        is_connect_error = isinstance(error, aiohttp.ClientConnectorError | aiohttp.ConnectionTimeoutError)
        return CallResult(
            error=error_info(type(error).__name__, f"{call_text} failed: {_describe_error(error)}"),
            is_sent=is_redirected or not is_connect_error,
            is_unavailable=is_connect_error or not isinstance(error, ValueError | aiohttp.ClientResponseError),
        )
    too_many = error_info("TooManyRedirects", f"{call_text}: redirected more than {REDIRECTS_MAX} times")
    return CallResult(error=too_many, has_responded=True)


def _malformed_response(call_text: str, protocol: CallProtocol, *, has_success_status: bool) -> CallResult:
    """Build the result for a response that is not valid HTTP. After a successful status, the work may be done."""
    if has_success_status:
        return invalid_response(
            f"{call_text}: the {protocol.status} response is not valid HTTP: {protocol.syntax_error}. "
            "Check the service's log for a crash, and correct its response"
        )
    message = f"{call_text} failed: the response is not valid HTTP: {protocol.syntax_error}"
    return CallResult(error=error_info("ClientResponseError", message))


def _describe_error(error: Exception) -> str:
    """Describe an error without its URL, which some aiohttp messages include and which may contain a secret."""
    if isinstance(error, aiohttp.ConnectionTimeoutError):
        return f"no connection within {CONNECT_TIMEOUT_S:.0f} s"
    if isinstance(error, aiohttp.ServerDisconnectedError):  # Its message may list the headers received so far.
        return "the service closed the connection without a complete response"
    if isinstance(error, aiohttp.ClientResponseError):
        return "the response is not valid HTTP"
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


def _move_credentials(url: URL, headers: CIMultiDict[str]) -> URL:
    """Turn a URL's username and password into a header, byte for byte as curl does. aiohttp would send Latin-1."""
    if "Authorization" in headers or not (url.raw_user or url.raw_password):
        return url
    credentials = unquote_to_bytes(f"{url.raw_user or ''}:{url.raw_password or ''}")
    headers["Authorization"] = f"Basic {base64.b64encode(credentials).decode()}"
    return url.with_user(None)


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
    if spec.type != "http":  # Another server may give this header its own meaning, such as replaying a failure.
        headers["Idempotency-Key"] = id_text(idempotency_key(key.task_id, spec))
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
    return target.with_user(None)
