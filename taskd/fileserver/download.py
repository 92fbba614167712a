"""Sends a stored archive to a client or to another node, and verifies the archive meanwhile."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Callable

from aiohttp import web

from taskd.errors import FilesDamaged, NotFound, Unavailable
from taskd.files.verify import VerifyingReader
from taskd.fileserver.blob_store import ArchiveStore


async def send_verified(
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
    with file, contextlib.suppress(ConnectionError):  # The receiver may leave at any time.
        try:
            await _send(request, response, VerifyingReader(file.fileno(), name))
        except FilesDamaged as error:
            store.drop_damaged(name, file.fileno())
            on_damaged()
            if not response.prepared:
                raise Unavailable(f"{error.message}: try again") from None
            if request.transport is not None:
                request.transport.abort()
    return response


async def _send(request: web.BaseRequest, response: web.StreamResponse, reader: VerifyingReader) -> None:
    """Raises FilesDamaged, OSError."""
    response.content_type = "application/octet-stream"
    response.content_length = os.fstat(reader.fileno()).st_size
    part = await asyncio.to_thread(reader.read_unhashed)
    while following := await asyncio.to_thread(reader.read_unhashed):
        await response.prepare(request)
        await response.write(part)
        part = following
    await asyncio.to_thread(reader.verify)
    await response.prepare(request)
    await response.write(part)
