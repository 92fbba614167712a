"""Sends an archive to a client or another node. A corrupt archive never looks like a complete download."""

import asyncio
import contextlib
import os
from collections.abc import Callable, Coroutine
from typing import NamedTuple

from aiohttp import web

from taskd.errors import FilesCorrupt, NotFound, Unavailable
from taskd.files.verify import READ_CHUNK_BYTES, VerifyingReader, read_stored
from taskd.fileserver.blob_store import ArchiveStore, Upload

# Tells the sender to skip hashing. The receiver is another file server that verifies the archive itself, and retries
# without the header if it is corrupt.
RECEIVER_VERIFIES_HEADER = "X-Taskd-Receiver-Verifies"
# With this header, the leader sends an archive that it is still receiving.
FOLLOWS_UPLOAD_HEADER = "X-Taskd-Follows-Upload"
FOLLOW_POLL_S = 0.1  # How often to check an incoming archive for new data.
# Smaller archives are fully received before being sent to a client. The delay is small, and a failure can then be
# reported as a proper error response.
FOLLOWED_BYTES_MIN = 16 << 20


class ActiveUpload(NamedTuple):
    """An archive that is being received.

    `settled` completes when this or any other upload of the archive finishes, so a stalled upload blocks no reader once
    another has delivered the same bytes.
    """

    upload: Upload
    settled: asyncio.Future[None]


async def send_stored(
    request: web.BaseRequest, store: ArchiveStore, name: str, headers: dict[str, str], on_corrupt: Callable[[], object]
) -> web.StreamResponse:
    """Respond with a stored archive. Raises NotFound, Unavailable, OSError.

    A corrupt archive is removed, and the transfer is aborted before its last chunk. When the receiver retries, this
    node fetches another replica.
    """
    try:
        file = store.path(name).open("rb")
    except FileNotFoundError:
        raise NotFound from None
    response = web.StreamResponse(headers=headers)
    response.content_type = "application/octet-stream"
    with file, contextlib.suppress(ConnectionError):  # The receiver may disconnect at any time.
        try:
            response.content_length = os.fstat(file.fileno()).st_size
            if RECEIVER_VERIFIES_HEADER in request.headers:
                await _send_range(request, response, file.fileno(), name, 0, response.content_length)
            else:
                await _send_verified(request, response, VerifyingReader(file.fileno(), name))
        except FilesCorrupt as error:
            store.drop_corrupt(name, file.fileno())
            on_corrupt()
            if not response.prepared:
                raise Unavailable(f"{error.message}: try again") from None
            if request.transport is not None:
                request.transport.abort()
    return response


async def send_while_fetching(
    request: web.BaseRequest, fetch: Coroutine[None, None, None], get_active_upload: Callable[[], ActiveUpload | None]
) -> web.StreamResponse | None:
    """Run `fetch` to download an archive to this node, streaming a large archive to the client as it arrives.

    Returns None if the download finished before anything was sent. Errors from `fetch` propagate.
    """
    fetch_task = asyncio.create_task(fetch)
    try:
        while not fetch_task.done():
            active = get_active_upload()
            if active is not None and active.upload.size_bytes >= FOLLOWED_BYTES_MIN:
                response = await send_growing_file(request, active, headers={})
                if response is not None:
                    return response
            await asyncio.wait([fetch_task], timeout=FOLLOW_POLL_S)
        fetch_task.result()
        return None
    finally:
        fetch_task.cancel()
        await asyncio.gather(fetch_task, return_exceptions=True)


async def send_growing_file(
    request: web.BaseRequest, followed: ActiveUpload, headers: dict[str, str]
) -> web.StreamResponse | None:
    """Stream an upload's file as it grows, deferring the last byte until the archive is verified and durable.

    Returns:
        The response, or None if the upload just finished and nothing was sent.

    Raises:
        ConnectionResetError: The upload failed or the receiver disconnected. The connection is aborted.
    """
    upload, settled = followed
    try:
        file = upload.temporary.open("rb")
    except FileNotFoundError:
        return None
    name = upload.path.name
    descriptor = file.fileno()
    response = web.StreamResponse(headers=headers)
    response.content_type = "application/octet-stream"
    response.content_length = upload.size_bytes
    sent_bytes = 0
    with file, contextlib.suppress(FilesCorrupt, OSError):
        await response.prepare(request)
        while not settled.done():
            available_bytes = min(os.fstat(descriptor).st_size, upload.size_bytes - 1)
            await _send_range(request, response, descriptor, name, sent_bytes, available_bytes)
            sent_bytes = available_bytes
            await asyncio.wait([settled], timeout=FOLLOW_POLL_S)
        if upload.is_committed:
            await _send_range(request, response, descriptor, name, sent_bytes, upload.size_bytes)
            return response
    if request.transport is not None:
        request.transport.abort()
    raise ConnectionResetError("the download was interrupted")  # Must not count as a successful request.


async def _send_range(
    request: web.BaseRequest, response: web.StreamResponse, descriptor: int, name: str, start: int, end: int
) -> None:
    """Send the byte range [start, end) without hashing it. Raises FilesCorrupt, OSError."""
    while start < end:
        chunk = await asyncio.to_thread(read_stored, descriptor, name, start, min(READ_CHUNK_BYTES, end - start))
        if not chunk:
            raise FilesCorrupt(f"the stored archive {name} is corrupt")
        await response.prepare(request)
        await response.write(chunk)
        start += len(chunk)


async def _send_verified(request: web.BaseRequest, response: web.StreamResponse, reader: VerifyingReader) -> None:
    """Send an archive while hashing it, deferring the last chunk until the digest is verified.

    The receiver thus never gets a complete corrupt archive. Raises FilesCorrupt, OSError.
    """
    chunk = await asyncio.to_thread(reader.read_unhashed)
    while next_chunk := await asyncio.to_thread(reader.read_unhashed):
        await response.prepare(request)
        await response.write(chunk)
        chunk = next_chunk
    await asyncio.to_thread(reader.verify)
    await response.prepare(request)
    await response.write(chunk)
