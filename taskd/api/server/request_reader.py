"""Reads an HTTP request's path, query and body, enforcing limits."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from urllib.parse import parse_qsl

from aiohttp import web

from taskd.api.time_slicing import FairShare
from taskd.errors import InvalidRequest, Overloaded, TooLarge, TooSlow

SKIPPED_BYTES_MAX = 1 << 30
BODY_TIMEOUT_S = 60.0  # Time for the whole body to arrive. A local client sends 16 MiB in a fraction of a second.
QUERY_FIELDS_MAX = 64
# Bodies up to this size do not count against the memory limits. Across all connections, they take at most 128 MiB.
SMALL_BODY_BYTES = 256 << 10


def parse_target(request: web.BaseRequest) -> tuple[str, dict[str, str]]:
    """Return the path (still percent-encoded) and the query. Raises InvalidRequest."""
    target = request.raw_path
    if not target.startswith("/"):
        target = request.rel_url.raw_path_qs  # The absolute form, as for a proxy.
    path, _, text = target.partition("?")
    query: dict[str, str] = {}
    if text:
        try:
            fields = parse_qsl(text, keep_blank_values=True, errors="strict", max_num_fields=QUERY_FIELDS_MAX)
        except ValueError:
            raise InvalidRequest(
                f"invalid query: it must be UTF-8 and have at most {QUERY_FIELDS_MAX} fields"
            ) from None
        for name, value in fields:
            query[name] = f"{query[name]},{value}" if name in query else value
    key = request.headers.get("Idempotency-Key")
    if key is not None and path == "/v1/tasks" and request.method == "POST":
        query["idempotency_key"] = key  # Move the key into the query, because headers are not relayed to the leader.
    return path, query


async def read_body(
    request: web.BaseRequest, bytes_max: int, user: str, bodies: FairShare, reservations: AsyncExitStack
) -> bytes:
    """Read the whole body. A large body first reserves memory, which is released when `reservations` is closed.

    Raises TooLarge, TooSlow, Overloaded, InvalidRequest.
    """
    content = request.content
    if not request.body_exists:
        return b""
    if (request.content_length or 0) > bytes_max:
        raise _too_large(bytes_max)
    _check_encoding(request)
    if content.is_eof():  # Small bodies arrive together with the headers.
        body = content.read_nowait()
        if len(body) > bytes_max:
            raise _too_large(bytes_max)
        return body
    send_continue(request)
    chunks: list[bytes] = []
    size = 0
    is_large = False
    clock = asyncio.get_running_loop().time
    try:
        async with asyncio.timeout(BODY_TIMEOUT_S) as timeout:
            while chunk := await content.readany():
                chunks.append(chunk)
                size += len(chunk)
                if size > bytes_max:
                    raise _too_large(bytes_max)
                if size > SMALL_BODY_BYTES and not is_large:
                    is_large = True
                    timeout.reschedule(None)  # Waiting for memory does not count against the client.
                    await _reserve_memory(reservations, bodies, user, request.content_length or bytes_max)
                    timeout.reschedule(clock() + BODY_TIMEOUT_S)
    except TimeoutError:
        raise TooSlow() from None
    except web.RequestPayloadError as error:
        raise InvalidRequest(f"the body cannot be read: {error}") from None
    return b"".join(chunks)


async def _reserve_memory(reservations: AsyncExitStack, bodies: FairShare, user: str, size_bytes: int) -> None:
    """Reserve memory for a large body until `reservations` is closed. Raises Overloaded after a timeout."""
    try:
        async with asyncio.timeout(BODY_TIMEOUT_S):
            await reservations.enter_async_context(bodies.hold(user, size_bytes))
    except TimeoutError:
        details = {"owner": user} if bodies.exceeds_share(user, size_bytes) else {}
        raise Overloaded(
            "too many large requests at the same time", advice="try again later", details=details
        ) from None


def archive_size(request: web.BaseRequest) -> int:
    """Return an upload's declared size in bytes. Raises InvalidRequest."""
    _check_encoding(request)
    if request.content_length is None:
        raise InvalidRequest("the request needs a Content-Length")
    return request.content_length


async def body_chunks(request: web.BaseRequest) -> AsyncIterator[bytes]:
    """Yield the body as it arrives. "100 Continue", if expected, is sent only when the first chunk is needed."""
    send_continue(request)
    while chunk := await request.content.readany():
        yield chunk


async def skip_body(request: web.BaseRequest) -> None:
    """Read and discard an unneeded body, because simple clients read the response only after sending everything.

    Does nothing if the client is waiting for "100 Continue", and stops after SKIPPED_BYTES_MAX. Raises TooSlow.
    """
    if _expects_continue(request):
        return
    try:
        remaining_bytes = SKIPPED_BYTES_MAX
        while not request.content.at_eof() and remaining_bytes > 0:
            async with asyncio.timeout(BODY_TIMEOUT_S):
                remaining_bytes -= len(await request.content.readany())
    except TimeoutError:
        raise TooSlow() from None


def send_continue(request: web.BaseRequest) -> None:
    if _expects_continue(request) and request.transport is not None:
        request.transport.write(b"HTTP/1.1 100 Continue\r\n\r\n")


def _expects_continue(request: web.BaseRequest) -> bool:
    return request.headers.get("Expect", "").lower() == "100-continue"


def _check_encoding(request: web.BaseRequest) -> None:
    if request.headers.get("Content-Encoding", "identity") != "identity":
        raise InvalidRequest("Content-Encoding is not supported: send the body uncompressed")


def _too_large(bytes_max: int) -> TooLarge:
    return TooLarge(f"a request body is limited to {bytes_max} bytes")
