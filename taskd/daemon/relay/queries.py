"""Sends a query from the leader to another node as an internal request."""

import msgspec

from taskd.api.service import ApiRequest, Caller
from taskd.api.streams import close_stream
from taskd.daemon.relay.calls import PeerCalls
from taskd.daemon.relay.outputs import error_from_response
from taskd.errors import Unavailable

RESPONSE_BYTES_MAX = 8 << 20


async def query_node(calls: PeerCalls, node_id: int, path: str, query: msgspec.Struct) -> bytes:
    """Send a query to a node and return its msgpack response. Raises NotFound, Unavailable."""
    request = ApiRequest("POST", path, {}, Caller("", is_admin=False), msgspec.msgpack.encode(query))
    response = await calls.send(node_id, request)
    body = bytearray(response.body)
    if response.stream is not None:
        try:
            async for part in response.stream:
                body += part
                if len(body) > RESPONSE_BYTES_MAX:
                    raise Unavailable("the node's response is too long")
        finally:
            await close_stream(response.stream)
    if response.status != 200:
        raise error_from_response(response)
    return bytes(body)
