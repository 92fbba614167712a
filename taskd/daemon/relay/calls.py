"""RPC between nodes: relays a client's request to the node that can handle it, and streams the response back."""

import asyncio
from collections.abc import Awaitable, Callable
from urllib.parse import parse_qsl, urlencode

from taskd.api.dispatch import error_response
from taskd.api.service import ApiRequest, ApiResponse, Caller
from taskd.api.streams import close_stream
from taskd.daemon.logs import log
from taskd.daemon.relay.inbox import Inbox, IncomingCall
from taskd.errors import Forbidden, TaskdError, Unavailable
from taskd.protocol import messages as msg
from taskd.transport.mesh import Mesh

# The reader acknowledges after this many bytes, early enough that the sender never stalls.
ACK_BYTES_MIN = msg.RESPONSE_WINDOW_BYTES // 4
FIRST_PART_TIMEOUT_S = 120.0  # Longer than any `wait`, so the client times out first.

RequestHandler = Callable[[ApiRequest], Awaitable[ApiResponse]]
CallMessage = msg.Request | msg.RequestPart | msg.Response | msg.ResponsePart | msg.Taken | msg.Abandon


class PeerLost(Unavailable):
    """The other node is not connected."""


class ResponseAborted(Unavailable):
    """The other node aborted its response."""


class _OutgoingCall:
    """An outgoing call and its response stream.

    Not a generator, because closing a generator that was never started would skip the cleanup.
    """

    def __init__(self, release: Callable[[bool], None], on_read: Callable[[int], object]) -> None:
        # Ends with None, or with an error if the response was interrupted.
        self.parts: asyncio.Queue[msg.Response | bytes | TaskdError | None] = asyncio.Queue()
        self.has_started = False
        self.buffered_bytes = 0  # received but not yet read
        self._unreported_bytes = 0  # read but not yet acknowledged
        self._is_closed = False
        self._release = release
        self._on_read = on_read

    def __aiter__(self) -> _OutgoingCall:
        return self

    async def __anext__(self) -> bytes:
        """Return the next part of the response. Raises PeerLost, ResponseAborted or Unavailable if it was interrupted.

        Consumed bytes are acknowledged periodically, which lets the sender send more.
        """
        part = None if self._is_closed else await self.parts.get()
        if isinstance(part, bytes):
            self.buffered_bytes -= len(part)
            self._unreported_bytes += len(part)
            if self._unreported_bytes >= ACK_BYTES_MIN:
                self._on_read(self._unreported_bytes)
                self._unreported_bytes = 0
            return part
        self.close(is_complete=True)
        if part is None:
            raise StopAsyncIteration
        assert isinstance(part, TaskdError), part
        raise part

    def close(self, *, is_complete: bool) -> None:
        """Stop reading and, unless `is_complete`, notify the other node to stop sending. Idempotent."""
        self._is_closed = True
        self._release(is_complete)

    async def aclose(self) -> None:
        self.close(is_complete=False)


async def _reject_while_starting(request: ApiRequest) -> ApiResponse:
    raise Unavailable("this node is starting")


class PeerCalls:
    """A node's incoming and outgoing calls."""

    def __init__(self, group: asyncio.TaskGroup, mesh: Mesh) -> None:
        self._mesh = mesh
        self._handler: RequestHandler = _reject_while_starting
        self._group = group
        self._outgoing: dict[tuple[int, int], _OutgoingCall] = {}
        self._inbox = Inbox(self._reject)
        self._last_call_id = 0

    def serve(self, handler: RequestHandler) -> None:
        """Set the handler for incoming calls. Until it is set, calls are rejected."""
        self._handler = handler

    @property
    def open_count(self) -> int:
        return len(self._outgoing) + self._inbox.open_count

    # -- Outgoing calls ------------------------------------------------------------------------------------------------

    async def send(self, node_id: int, request: ApiRequest) -> ApiResponse:
        """Send a request to another node and return its response. The caller must close any stream, even if unread.

        Raises:
            PeerLost: The node is not connected, or disconnects.
            ResponseAborted, Unavailable: The node did not respond.
            Forbidden: The node would reject the user name.
        """
        if not msg.is_printable(request.caller.user):  # The other node would close the connection, with all its calls.
            raise Forbidden(f"the user name {request.caller.user!a} has unprintable characters: rename this user")
        self._last_call_id += 1
        call_id = self._last_call_id
        outgoing = self._outgoing[node_id, call_id] = _OutgoingCall(
            lambda is_complete: self._release(node_id, call_id, is_complete=is_complete),
            lambda size_bytes: (
                (node_id, call_id) in self._outgoing and self._mesh.send(node_id, msg.Taken(call_id, size_bytes))
            ),
        )
        try:
            await self._send_request(node_id, call_id, request)
            async with asyncio.timeout(FIRST_PART_TIMEOUT_S):
                first = await outgoing.parts.get()
        except BaseException as error:
            outgoing.close(is_complete=False)
            if isinstance(error, TimeoutError):
                raise Unavailable(f"node {node_id} did not respond") from None
            raise
        if isinstance(first, msg.Response) and not first.last:
            return ApiResponse(first.status, first.content_type, stream=outgoing)
        outgoing.close(is_complete=True)
        if isinstance(first, TaskdError):
            raise first
        assert isinstance(first, msg.Response), first
        return ApiResponse(first.status, first.content_type, first.body)

    async def _send_request(self, node_id: int, call_id: int, request: ApiRequest) -> None:
        """Send a request, splitting a large body into chunks with backpressure. Raises PeerLost."""
        target = request.path + ("?" + urlencode(request.query) if request.query else "")
        body = request.body
        caller = request.caller
        sent_bytes = msg.CHUNK_BYTES_MAX
        first = body[:sent_bytes]
        is_last = len(body) <= sent_bytes
        message = msg.Request(
            call_id,
            caller.user,
            caller.is_admin,
            request.method,
            target,
            body=first,
            last=is_last,
            first_id=request.first_id,
            token=caller.token,
            has_worker_origin=request.origin == "worker",
            type_patterns=caller.allowlists[0] if caller.allowlists else None,  # A request is relayed only once.
        )
        if not self._mesh.send(node_id, message):
            raise PeerLost("the target node is not connected")
        while not is_last:
            await self._mesh.drained(node_id)
            part = body[sent_bytes : sent_bytes + msg.CHUNK_BYTES_MAX]
            sent_bytes += len(part)
            is_last = sent_bytes >= len(body)
            self._mesh.send(node_id, msg.RequestPart(call_id, part, is_last))

    def _release(self, node_id: int, call_id: int, *, is_complete: bool) -> None:
        """Drop a call, and notify the other node if its response is incomplete."""
        if self._outgoing.pop((node_id, call_id), None) is not None and not is_complete:
            self._mesh.send(node_id, msg.Abandon(call_id, is_caller=True))

    # -- Messages ------------------------------------------------------------------------------------------------------

    def on_message(self, node_id: int, message: CallMessage, key_role: msg.Role) -> None:
        """Handle a peer's message about a call. Messages for unknown calls are ignored.

        `key_role` is the role of the key that the peer authenticated with.
        """
        incoming = self._inbox.get(node_id, message.call)
        outgoing = self._outgoing.get((node_id, message.call))
        match message:
            case msg.Request():
                self._dispatch_if_complete(self._inbox.add(node_id, message), key_role)
            case msg.RequestPart():
                self._dispatch_if_complete(self._inbox.add_part(node_id, message), key_role)
            case msg.Taken() if incoming is not None:
                incoming.unacked_bytes = max(0, incoming.unacked_bytes - message.size_bytes)
                incoming.window_open.set()
            case msg.Abandon(is_caller=True) if incoming is not None:
                self._inbox.cancel(incoming)
            case msg.Abandon(is_caller=False) if outgoing is not None:
                outgoing.parts.put_nowait(ResponseAborted(f"node {node_id} aborted its response"))
            case msg.Response() if outgoing is not None and not outgoing.has_started:
                outgoing.has_started = True
                outgoing.parts.put_nowait(message)
            case msg.ResponsePart() if outgoing is not None and outgoing.has_started:
                self._on_response_part(node_id, message, outgoing)

    def _on_response_part(self, node_id: int, message: msg.ResponsePart, outgoing: _OutgoingCall) -> None:
        """Queue a response part for the reader. The call fails if the sender ignores the flow control window."""
        outgoing.buffered_bytes += len(message.body)
        if outgoing.buffered_bytes > msg.RESPONSE_WINDOW_BYTES + msg.CHUNK_BYTES_MAX:
            self._release(node_id, message.call, is_complete=False)
            outgoing.parts.put_nowait(Unavailable(f"node {node_id} sent more than was requested"))
            return
        if message.body:
            outgoing.parts.put_nowait(message.body)
        if message.last:
            outgoing.parts.put_nowait(None)

    def on_peer_down(self, node_id: int) -> None:
        """Fail all calls to and from a disconnected peer."""
        for (peer, _), outgoing in self._outgoing.items():
            if peer == node_id:
                outgoing.parts.put_nowait(PeerLost(f"the connection to node {node_id} was lost"))
        self._inbox.on_peer_down(node_id)

    # -- Incoming calls ------------------------------------------------------------------------------------------------

    def _dispatch_if_complete(self, incoming: IncomingCall | None, origin: msg.Role) -> None:
        """Start handling another node's RPC in the background, once all of its request has arrived.

        `incoming` is None if the request is still incomplete or was rejected. `origin` is the role of the sender's key.
        """
        if incoming is not None:
            incoming.task = task = self._group.create_task(self._handle_call(incoming, origin))
            # Use a callback, because a coroutine cancelled before its first step never runs its `finally`.
            task.add_done_callback(lambda _: self._inbox.remove(incoming))

    def _reject(self, node_id: int, call_id: int, error: TaskdError) -> None:
        """Respond to an incoming call with an error, without handling it."""
        response = error_response(error)
        self._mesh.send(
            node_id, msg.Response(call_id, response.status, response.content_type, response.body, last=True)
        )

    async def _handle_call(self, incoming: IncomingCall, origin: msg.Role) -> None:
        """Turn a received call into an API request, handle it, and send the response back."""
        node_id = incoming.node_id
        message = incoming.request
        path, _, query = message.target.partition("?")
        allowlists = () if message.type_patterns is None else (message.type_patterns,)
        caller = Caller(message.user, message.is_admin, token=message.token, allowlists=allowlists)
        fields = dict(parse_qsl(query, keep_blank_values=True))
        body = bytes(incoming.body)
        incoming.body = b""
        request = ApiRequest(
            message.method,
            path,
            fields,
            caller,
            body,
            first_id=message.first_id,
            source=f"node {node_id}",
            origin="worker" if message.has_worker_origin else origin,
            relayed_by=node_id,
        )
        try:
            await self._send_response(incoming, await self._handler(request))
        except Exception as error:
            if not isinstance(error, TaskdError | OSError):
                # A bug that affects one call. Other calls and the daemon continue.
                log("error", "a call from another node failed", node=node_id, path=path, reason=repr(error))
            self._mesh.send(node_id, msg.Abandon(message.call, is_caller=False))  # The response is incomplete.

    async def _send_response(self, incoming: IncomingCall, response: ApiResponse) -> None:
        """Send a short response as one message, and a long or streamed one in parts followed by an empty part."""
        node_id = incoming.node_id
        call_id = incoming.request.call
        stream = response.stream
        is_complete = stream is None and len(response.body) <= msg.CHUNK_BYTES_MAX
        body = response.body if is_complete else b""
        self._mesh.send(node_id, msg.Response(call_id, response.status, response.content_type, body, is_complete))
        if is_complete:
            return
        if stream is None:
            await self._send_parts(incoming, response.body)
        else:
            try:
                async for part in stream:
                    await self._send_parts(incoming, part)
            finally:
                await close_stream(stream)
        self._mesh.send(node_id, msg.ResponsePart(call_id, b"", last=True))

    async def _send_parts(self, incoming: IncomingCall, body: bytes) -> None:
        """Send response bytes, with backpressure from both the reader and the connection."""
        for start in range(0, len(body), msg.CHUNK_BYTES_MAX):
            part = body[start : start + msg.CHUNK_BYTES_MAX]
            while incoming.unacked_bytes and incoming.unacked_bytes + len(part) > msg.RESPONSE_WINDOW_BYTES:
                incoming.window_open.clear()
                await incoming.window_open.wait()
            incoming.unacked_bytes += len(part)
            await self._mesh.drained(incoming.node_id)
            self._mesh.send(incoming.node_id, msg.ResponsePart(incoming.request.call, part, last=False))
