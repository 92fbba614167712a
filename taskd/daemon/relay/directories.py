"""Relays the leader's queries about task directories to workers as internal requests."""

import asyncio
from contextlib import suppress

import msgspec

from taskd.api.service import ApiRequest, ApiResponse
from taskd.daemon.relay.calls import PeerCalls, PeerLost
from taskd.daemon.relay.queries import query_node
from taskd.daemon.worker.directories import DirectoryQueryHandler
from taskd.errors import Forbidden, NotFound, Unavailable
from taskd.files.directory_query import DirectoryQuery

PATH = "/internal/directories"
RECONNECT_S = 3.0  # How long a worker needs to find a scheduler that just started.
RETRY_S = 0.1

_decode_query = msgspec.msgpack.Decoder(DirectoryQuery).decode


async def query_worker(calls: PeerCalls, worker: int, query: DirectoryQuery) -> bytes:
    """Send a query to a worker and return its msgpack response. Raises NotFound, Unavailable.

    A disconnected worker gets RECONNECT_S to reconnect.
    """
    for _ in range(round(RECONNECT_S / RETRY_S)):
        with suppress(PeerLost):
            return await query_node(calls, worker, PATH, query)
        await asyncio.sleep(RETRY_S)
    raise Unavailable("the worker is off or not connected")


async def handle_directory_query(request: ApiRequest, directories: DirectoryQueryHandler | None) -> ApiResponse:
    """Handle the leader's query about the task directories on this worker.

    `directories` is None if this node is not a worker. Raises Forbidden, NotFound, Unavailable.
    """
    if request.origin != "scheduler":  # The leader checked the owner. A worker could claim any owner.
        raise Forbidden("only a scheduler may request task directories")
    if directories is None:
        raise NotFound("this node is not a worker")
    body = await directories.handle(_decode_query(request.body))
    return ApiResponse(content_type="application/octet-stream", body=body)
