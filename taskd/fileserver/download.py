"""Sends an archive to a client or to another node. Damaged bytes never pass for a complete download."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Callable, Coroutine
from typing import NamedTuple

from aiohttp import web

from taskd.errors import FilesDamaged, NotFound, Unavailable
from taskd.files.verify import PART_BYTES, VerifyingReader, read_stored
from taskd.fileserver.blob_store import ArchiveStore, Upload

# With this header, a stored archive is sent without hashing it. The receiver is another file process, which verifies
# the archive itself, and asks again without the header if it finds damage.
RECEIVER_VERIFIES_HEADER = "X-Taskd-Receiver-Verifies"
# With this header, the leader sends an archive that it is still receiving.
FOLLOWS_UPLOAD_HEADER = "X-Taskd-Follows-Upload"
FOLLOW_S = 0.1  # Interval between two looks at an archive that is arriving.
# A client waits until a smaller archive has arrived. That costs little time, and a failure can be answered as an error.
FOLLOWED_BYTES_MIN = 16 << 20


class OpenUpload(NamedTuple):
    """An archive that is arriving.

    `settled` is done when this or any other upload of the archive has ended. So a stalled upload holds up nobody once
    another has brought the same bytes.
    """

    upload: Upload
    settled: asyncio.Future[None]


async def send_stored(
    request: web.BaseRequest, store: ArchiveStore, name: str, headers: dict[str, str], on_damaged: Callable[[], object]
) -> web.StreamResponse:
    """Answer with a whole archive. Raises NotFound, Unavailable, OSError.

    A damaged archive is removed, and the transfer breaks off before its last part. When the receiver asks again, this
    node fetches another copy.
    """
    try:
        file = store.path(name).open("rb")
    except FileNotFoundError:
        raise NotFound from None
    response = web.StreamResponse(headers=headers)
    response.content_type = "application/octet-stream"
    with file, contextlib.suppress(ConnectionError):  # The receiver may leave at any time.
        try:
            response.content_length = os.fstat(file.fileno()).st_size
            if RECEIVER_VERIFIES_HEADER in request.headers:
                await _send_range(request, response, file.fileno(), name, 0, response.content_length)
            else:
                await _send_verified(request, response, VerifyingReader(file.fileno(), name))
        except FilesDamaged as error:
            store.drop_damaged(name, file.fileno())
            on_damaged()
            if not response.prepared:
                raise Unavailable(f"{error.message}: try again") from None
            if request.transport is not None:
                request.transport.abort()
    return response


async def send_while_fetching(
    request: web.BaseRequest, fetch: Coroutine[None, None, None], arriving: Callable[[], OpenUpload | None]
) -> web.StreamResponse | None:
    """Run `fetch`, which downloads an archive to this node, and pass a large archive on to the client as it arrives.

    Returns None if the download has ended before anything was sent, or raises its error.
    """
    fetching = asyncio.create_task(fetch)
    try:
        while not fetching.done():
            found = arriving()
            if found is not None and found.upload.size_bytes >= FOLLOWED_BYTES_MIN:
                response = await send_growing_file(request, found, headers={})
                if response is not None:
                    return response
            await asyncio.wait([fetching], timeout=FOLLOW_S)
        fetching.result()
        return None
    finally:
        fetching.cancel()
        await asyncio.gather(fetching, return_exceptions=True)


async def send_growing_file(
    request: web.BaseRequest, followed: OpenUpload, headers: dict[str, str]
) -> web.StreamResponse | None:
    """Send the file of an upload as it grows, and its last byte only when the whole is verified and durable.

    Returns:
        The response, or None if the upload has just ended and nothing was sent.

    Raises:
        ConnectionResetError: The upload has failed, or the receiver has left. The connection is aborted.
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
    with file, contextlib.suppress(FilesDamaged, OSError):
        await response.prepare(request)
        while not settled.done():
            available_bytes = min(os.fstat(descriptor).st_size, upload.size_bytes - 1)
            await _send_range(request, response, descriptor, name, sent_bytes, available_bytes)
            sent_bytes = available_bytes
            await asyncio.wait([settled], timeout=FOLLOW_S)
        if upload.is_kept:
            await _send_range(request, response, descriptor, name, sent_bytes, upload.size_bytes)
            return response
    if request.transport is not None:
        request.transport.abort()
    raise ConnectionResetError("the download has broken off")  # It must not count as a request that has succeeded.


async def _send_range(
    request: web.BaseRequest, response: web.StreamResponse, descriptor: int, name: str, start: int, end: int
) -> None:
    """Send the bytes from `start` to before `end`, without hashing them. Raises FilesDamaged, OSError."""
    while start < end:
        part = await asyncio.to_thread(read_stored, descriptor, name, start, min(PART_BYTES, end - start))
        if not part:
            raise FilesDamaged(f"a copy of the files {name} is damaged")
        await response.prepare(request)
        await response.write(part)
        start += len(part)


async def _send_verified(request: web.BaseRequest, response: web.StreamResponse, reader: VerifyingReader) -> None:
    """Send an archive while hashing it, and hold back its last part until the hash is verified.

    So the receiver never gets a damaged archive completely. Raises FilesDamaged, OSError.
    """
    part = await asyncio.to_thread(reader.read_unhashed)
    while following := await asyncio.to_thread(reader.read_unhashed):
        await response.prepare(request)
        await response.write(part)
        part = following
    await asyncio.to_thread(reader.verify)
    await response.prepare(request)
    await response.write(part)
