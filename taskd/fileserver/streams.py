"""Splices the two ends of a stream, a client and a shim, and relays data between them (see stream_frames.py).

The leader's file server joins the ends; other nodes' file servers just forward their end to the leader. A stream's name
is a random secret that the leader gave to the client and to the attempt's worker.
"""

import asyncio
import contextlib
import re
import socket
from collections.abc import Callable
from typing import NamedTuple, cast

from taskd.errors import Conflict, NoLeader, NotFound, Unavailable
from taskd.fileserver.schedulers import FilesPort, OtherSchedulers
from taskd.util.ipc.stream_frames import UPGRADE_RESPONSE, Side, build_stream_request

JOIN_TIMEOUT_S = 10.0
CHECK_INTERVAL_S = 0.25
# Detects a dead machine after about a minute. A peer that merely stops reading is not disconnected.
_KEEPALIVE = {socket.TCP_KEEPIDLE: 30, socket.TCP_KEEPINTVL: 10, socket.TCP_KEEPCNT: 3, socket.TCP_USER_TIMEOUT: 0}
_PATH = re.compile(r"([0-9a-f]{32})/(client|task)")


class SplicedEnd(asyncio.Protocol):
    """Forwards incoming data to another connection, pausing reads when that connection applies backpressure."""

    def __init__(self, transport: asyncio.Transport) -> None:
        """Take over a connection from its current protocol, to relay raw bytes between it and `peer`."""
        self.transport = transport
        self.peer: SplicedEnd | None = None
        self.closed = asyncio.Event()
        self._previous_protocol = transport.get_protocol()
        transport.set_protocol(self)
        connection = transport.get_extra_info("socket")
        if connection.family != socket.AF_UNIX:
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            for option, value in _KEEPALIVE.items():
                connection.setsockopt(socket.IPPROTO_TCP, option, value)

    def join(self, peer: SplicedEnd) -> None:
        self.peer = peer
        peer.peer = self

    def abort(self) -> None:
        """Close immediately, unless already closed: aborting a closed TLS transport raises AttributeError."""
        if not self.closed.is_set():
            self.transport.abort()

    def data_received(self, data: bytes) -> None:
        if self.peer is None:
            self.transport.abort()  # Sending before the ends are joined is a protocol violation.
        elif not self.peer.transport.is_closing():
            self.peer.transport.write(data)

    def pause_writing(self) -> None:
        if self.peer is not None and not self.peer.transport.is_closing():
            self.peer.transport.pause_reading()

    def resume_writing(self) -> None:
        if self.peer is not None and not self.peer.transport.is_closing():
            self.peer.transport.resume_reading()

    def connection_lost(self, exc: Exception | None) -> None:
        """Close the other end of the splice too, abruptly after an error, and notify the protocol we replaced."""
        self.closed.set()
        if self.peer is not None and exc is not None:
            self.peer.abort()
        elif self.peer is not None and not self.peer.transport.is_closing():
            self.peer.transport.close()  # Flushes buffered data first.
        self._previous_protocol.connection_lost(exc)


class _UnpairedEnd(NamedTuple):
    """The first end of a stream to arrive, waiting for the other."""

    side: str
    transport: asyncio.Transport
    joined: asyncio.Future[SplicedEnd]


class StreamRelay:
    """Relays all streams of one file server."""

    def __init__(self, others: OtherSchedulers) -> None:
        self._other_schedulers = others
        self._unpaired_ends: dict[str, _UnpairedEnd] = {}  # by stream

    async def serve(
        self, path: str, transport: asyncio.Transport, *, is_local: bool, is_allowed: Callable[[], bool]
    ) -> None:
        """Connect one side (client or shim) of a byte stream to the other, and relay data until it closes.

        `path` is NAME/SIDE. The leader splices the two sides; any other node forwards its local connections to the
        leader. The stream is aborted once `is_allowed` returns False. TaskdError is raised only before anything has
        been written.
        """
        match = _PATH.fullmatch(path)
        if match is None:
            raise NotFound
        leader = None
        if self._other_schedulers.is_local_leader:
            end = await self._join_ends(match[1], match[2], transport)
        elif is_local:
            leader = self._other_schedulers.leader()
            end = await self._splice_to_leader(leader, build_stream_request(match[1], cast(Side, match[2])), transport)
        else:
            raise NoLeader
        # A stream survives a leader change as long as the scheduler that joined it stays connected.
        while not end.closed.is_set():
            if not is_allowed() or (leader is not None and not self._other_schedulers.is_connected(leader.node_id)):
                assert end.peer is not None
                end.peer.abort()
                end.abort()
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(end.closed.wait(), CHECK_INTERVAL_S)

    async def _splice_to_leader(self, leader: FilesPort, request: bytes, transport: asyncio.Transport) -> SplicedEnd:
        """Splice a local end to a new connection to the leader, and send `request` on it.

        The leader's response is not parsed here; it is relayed like all later bytes.
        """
        outgoing = await self._other_schedulers.connect(leader)
        if transport.is_closing():
            outgoing.abort()
            raise ConnectionResetError("the client has disconnected")
        end = SplicedEnd(transport)
        end.join(SplicedEnd(outgoing))
        outgoing.write(request)
        return end

    async def _join_ends(self, name: str, side: str, transport: asyncio.Transport) -> SplicedEnd:
        """On the leader, join this end of a stream to the other end, waiting for it if necessary."""
        if name not in self._unpaired_ends:
            return await self._wait_for_peer(name, side, transport)
        other_side, other_transport, joined = self._unpaired_ends[name]
        if other_side == side or joined.done() or other_transport.is_closing():
            raise Conflict("this end of the stream is already connected")
        end = SplicedEnd(transport)
        peer = SplicedEnd(other_transport)
        end.join(peer)
        joined.set_result(peer)
        transport.write(UPGRADE_RESPONSE)
        other_transport.write(UPGRADE_RESPONSE)
        return end

    async def _wait_for_peer(self, name: str, side: str, transport: asyncio.Transport) -> SplicedEnd:
        """Wait until the other end of a stream arrives and joins this one. Raises Unavailable after a timeout."""
        joined: asyncio.Future[SplicedEnd] = asyncio.get_running_loop().create_future()
        self._unpaired_ends[name] = _UnpairedEnd(side, transport, joined)
        try:
            await asyncio.wait([joined], timeout=JOIN_TIMEOUT_S)
        finally:
            del self._unpaired_ends[name]
        if not joined.done():
            text = f"the task's machine did not respond within {JOIN_TIMEOUT_S:.0f} s"
            raise Unavailable(text, details={"node": ""})
        return joined.result()
