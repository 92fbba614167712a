"""Turns the response to an HTTP call into its result or its error.

Many servers respond with 200 even if the application crashed, so a registered service succeeds only with a body that is
evidently complete: JSON, or else plain text or nothing with a declared end. Its other 2xx responses fail without a
retry, because the work may have been done. An `http` task calls a server that knows nothing of these rules, so any 2xx
is a success.

A service can explain a failure with `{"error": {"type": "...", "message": "..."}}`.
"""

import codecs
import contextlib
import time
import zlib
from http import HTTPStatus
from typing import Annotated

import aiohttp
import msgspec
from msgspec import Meta, Struct

from taskd.core.tasks.size_limits import RESULT_DEPTH_MAX
from taskd.core.tasks.spec import RESULT_BYTES_MAX, ErrorInfo, HttpCall, error_info
from taskd.errors import INVALID_RESPONSE_TYPE
from taskd.util.formats.json_depth import exceeds_depth
from taskd.util.formats.urls import redact_http_url
from taskd.util.formats.values import parse_retry_after_s
from taskd.worker.runner.http_connection import CallProtocol
from taskd.worker.supervisor.shim.task_files import ERROR_BYTES_MAX, ReportedError

EXCERPT_BYTES = 1024  # How much of a response is shown in an error.
DISCARDED_BYTES_MAX = 64 << 20  # How much to read of a successful response that is too large to store.
RETRY_AFTER_S_MAX = 86400.0
WARNING_CHARS_MAX = 300
ACCEPTED_WARNING = "the service responded 202 Accepted, so taskd cannot know whether the work was done"
NOT_JSON_WARNING = "the response was stored as text because it is not valid JSON"
_HOST_NAME_CODECS = ("idna", "punycode")  # Not real charsets, and they take minutes per megabyte.
_COMPRESSIONS = ("gzip", "deflate", "br", "zstd", "compress")
_UNAVAILABLE = (502, 503)  # Returned by a proxy while the application behind it is down.
_BAD_REQUEST = (400, 422)  # The same request would fail again.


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
        is_final: Whether the request must not be repeated.
        is_lost: Whether the process that was to make the call has died.
        status: The HTTP status of an unsuccessful response, otherwise 0.
    """

    result: bytes = b""
    error: ErrorInfo | None = None
    warning: Annotated[str, Meta(max_length=WARNING_CHARS_MAX)] = ""
    retry_after_s: Annotated[float, Meta(ge=0, le=RETRY_AFTER_S_MAX)] | None = None
    is_sent: bool = True
    has_responded: bool = False
    is_unavailable: bool = False
    is_final: bool = False
    is_lost: bool = False
    status: int = 0


class _ServiceErrorBody(Struct):
    error: ReportedError


class _Defect(Struct, frozen=True):
    """Why a response with a successful status has no result, and how a service can avoid that."""

    reason: str
    fix: str


_ACCEPTED = _Defect("it does not confirm that the work is done", "Respond with 200 once the work is done")
_TOO_LARGE = _Defect("it is larger than 1 MiB", "Store the data elsewhere, and respond with its location")
_TOO_DEEP = _Defect(f"it has more than {RESULT_DEPTH_MAX} levels of lists and objects", "Flatten the result")
_COMPRESSED = _Defect("it cannot be decompressed", "Turn off compression for this URL")
_BINARY = _Defect("it is neither JSON nor text in UTF-8 or its declared charset", "Respond with JSON")
_NOT_JSON = _Defect(
    "it is not valid JSON",
    "If the service did not crash, make it respond with JSON, or with text/plain and a Content-Length",
)
_NO_END = _Defect(
    "it is not JSON and has no Content-Length, so it may be incomplete",
    "If the service did not crash, make it respond with JSON or with 204, or send a Content-Length",
)


def unexpected_failure(error: BaseException) -> CallResult:
    return CallResult(error=error_info(type(error).__name__, str(error)))


def invalid_response(message: str) -> CallResult:
    """Build the result for a successful status that cannot count as a success.

    As with a 400, the service is up, and the circuit breakers find out whether other instances do better.
    """
    return CallResult(error=error_info(INVALID_RESPONSE_TYPE, message), has_responded=True, is_final=True)


# -- Successful statuses -----------------------------------------------------------------------------------------------


async def read_service_success(call_text: str, response: aiohttp.ClientResponse, protocol: CallProtocol) -> CallResult:
    """Read a registered service's 2xx response. `call_text` describes the call."""
    body = await _read_whole_body(response, protocol)
    result = _ACCEPTED if response.status == HTTPStatus.ACCEPTED else _service_result(body, response)
    if isinstance(result, bytes):
        return CallResult(result, has_responded=True)
    with contextlib.suppress(zlib.error):
        body = _decompress(body, response)
    excerpt = "" if result in (_BINARY, _COMPRESSED) else _excerpt(body, response)
    # The excerpt comes first, because lists show only the start of an error, and it usually names the cause.
    received = f"{call_text}: {response.status} {response.reason or ''}".rstrip() + (f": {excerpt}" if excerpt else "")
    return invalid_response(
        f"{received}\nThat is not a success, because {result.reason}. It is not retried, as the work may be done. "
        f"{result.fix}"
    )


async def read_url_success(call: HttpCall, response: aiohttp.ClientResponse, protocol: CallProtocol) -> CallResult:
    """Read an `http` task's response with an expected status. A body that cannot be stored only causes a warning."""
    result, is_text = _as_result(await _read_whole_body(response, protocol), response)
    warnings = [ACCEPTED_WARNING] if response.status == HTTPStatus.ACCEPTED and not call.expect_status else []
    if isinstance(result, _Defect):
        warnings.append(f"the response was not stored because {result.reason}")
        result = b""
    elif result and is_text and _claims_json(response):
        warnings.append(NOT_JSON_WARNING)
    return CallResult(result, warning="; ".join(warnings), has_responded=True)


async def _read_whole_body(response: aiohttp.ClientResponse, protocol: CallProtocol) -> bytes:
    """Return the body, truncated just above the result limit. Raises if the connection breaks before its end."""
    body = await _read_body(response, RESULT_BYTES_MAX + 1)
    # Read and discard the rest, because a service may stop its work when the connection closes.
    while response.content.total_bytes < DISCARDED_BYTES_MAX and await response.content.readany():
        pass
    # aiohttp treats a body without a declared end as complete even if the connection was reset.
    if isinstance(protocol.connection_error, OSError) and not _has_declared_end(response):
        raise protocol.connection_error
    return body


def _has_declared_end(response: aiohttp.ClientResponse) -> bool:
    """Whether something other than the closing of the connection marks the end of the body."""
    return (
        "Content-Length" in response.headers
        or response.headers.get("Transfer-Encoding", "").lower().endswith("chunked")
        or response.status in (HTTPStatus.NO_CONTENT, HTTPStatus.NOT_MODIFIED)
        or response.method == "HEAD"
    )


def _service_result(body: bytes, response: aiohttp.ClientResponse) -> bytes | _Defect:
    """Return the result in a service's response, if the response is evidently a success."""
    is_plain_text = response.content_type == "text/plain"
    has_declared_end = _has_declared_end(response)
    result, is_text = _as_result(body, response, prefers_json=not (is_plain_text and has_declared_end))
    if isinstance(result, _Defect) or not is_text:
        return result
    if body and not is_plain_text:
        return _NOT_JSON
    return result if has_declared_end else _NO_END


def _as_result(
    body: bytes, response: aiohttp.ClientResponse, *, prefers_json: bool = False
) -> tuple[bytes | _Defect, bool]:
    """Convert a body to a result, and return whether it was text rather than JSON.

    Text becomes a JSON string, or no result if it is blank. Unless `prefers_json` is set or the content type is JSON, a
    number that parsing would alter counts as text: it may be the version 1.10 or the hash 12345e67.
    """
    prefers_json = prefers_json or _claims_json(response)
    try:
        body = _decompress(body, response)
        if len(body) > RESULT_BYTES_MAX:
            return _TOO_LARGE, False
        body = body.removeprefix(codecs.BOM_UTF8)
        result = _parse_json(body, prefers_json=prefers_json)  # JSON is usually UTF-8, whatever a server declares.
        is_text = False
        if result is None:
            text = body.decode(_charset(response)).strip()
            result = _parse_json(text.encode(), prefers_json=prefers_json)
            is_text = result is None
            result = result or (msgspec.json.encode(text) if text else b"")
    except zlib.error:
        return _COMPRESSED, False
    except ValueError, LookupError:
        return _BINARY, False
    except RecursionError:
        return _TOO_DEEP, False
    if len(result) > RESULT_BYTES_MAX:
        return _TOO_LARGE, False
    return (_TOO_DEEP if exceeds_depth(result, RESULT_DEPTH_MAX) else result), is_text


def _parse_json(body: bytes, *, prefers_json: bool) -> bytes | None:
    """Return the body as one line of JSON, as the API sends it, or None if it is text. Raises RecursionError."""
    try:
        value = msgspec.json.decode(body)
    except msgspec.DecodeError, UnicodeDecodeError:
        return None
    if isinstance(value, float) and not prefers_json and repr(value).encode() != body.strip():
        return None
    return msgspec.json.format(body, indent=-1)


def _claims_json(response: aiohttp.ClientResponse) -> bool:
    return response.content_type == "application/json" or response.content_type.endswith("+json")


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


def _charset(response: aiohttp.ClientResponse) -> str:
    """Return the codec for a response's declared charset, or UTF-8. Raises LookupError if it is unknown."""
    charset = codecs.lookup(response.charset or "utf-8").name
    return "utf-8" if charset in _HOST_NAME_CODECS else charset


# -- Other statuses ----------------------------------------------------------------------------------------------------


async def read_failure(call_text: str, response: aiohttp.ClientResponse) -> CallResult:
    """Build the result for a response with an unexpected status. `call_text` describes the call."""
    return CallResult(
        error=await _read_error(call_text, response),
        retry_after_s=_retry_after_s(response),
        has_responded=True,
        is_unavailable=response.status in _UNAVAILABLE,
        is_final=response.status in _BAD_REQUEST,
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
    excerpt = _excerpt(body, response)
    return error_info(
        service_error.type or "HttpStatus", f"{message}: {excerpt}" if excerpt else message, service_error.traceback
    )


def _excerpt(body: bytes, response: aiohttp.ClientResponse) -> str:
    try:
        return body[:EXCERPT_BYTES].decode(_charset(response), "replace").strip()
    except ValueError, LookupError:
        return body[:EXCERPT_BYTES].decode(errors="replace").strip()


def _retry_after_s(response: aiohttp.ClientResponse) -> float | None:
    try:
        return min(parse_retry_after_s(response.headers.get("Retry-After", ""), time.time()), RETRY_AFTER_S_MAX)
    except ValueError:
        return None


async def _read_body(response: aiohttp.ClientResponse, bytes_max: int) -> bytes:
    """Read up to `bytes_max` bytes of the body. The rest is never read."""
    body = bytearray()
    while chunk := await response.content.readany():
        body += chunk
        if len(body) >= bytes_max:
            break
    return bytes(body[:bytes_max])
