"""Joins the two ends of a stream, a client and a shim, and copies between them (stream_frames.py).

The leader's file process joins the ends. The file process of another node only passes its end on to the leader. The
name of a stream is a random secret, which the leader has given to the client and to the worker of the attempt.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import socket
from collections.abc import Callable
from typing import NamedTuple, cast

from taskd.errors import Conflict, NoLeader, NotFound, Unavailable
from taskd.fileserver.schedulers import FilesPort, OtherSchedulers
from taskd.util.ipc.stream_frames import SWITCHED, Side, request_head

JOIN_TIMEOUT_S = 10.0
CHECK_S = 0.25
# A machine that is gone is noticed after about a minute. A peer that only stops reading is not disconnected.
_KEEPALIVE = {socket.TCP_KEEPIDLE: 30, socket.TCP_KEEPINTVL: 10, socket.TCP_KEEPCNT: 3, socket.TCP_USER_TIMEOUT: 0}
_PATH = re.compile(r"([0-9a-f]{32})/(client|task)")


class SplicedEnd(asyncio.Protocol):
    """Writes what it reads to another connection, and stops reading while that connection is behind."""

    def __init__(self, transport: asyncio.Transport) -> None:
        self.transport = transport
        self.other: SplicedEnd | None = None
        self.closed = asyncio.Event()
        self._previous_protocol = transport.get_protocol()
        transport.set_protocol(self)
        connection = transport.get_extra_info("socket")
        if connection.family != socket.AF_UNIX:
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            for option, value in _KEEPALIVE.items():
                connection.setsockopt(socket.IPPROTO_TCP, option, value)

    def join(self, other: SplicedEnd) -> None:
        self.other = other
        other.other = self

    def abort(self) -> None:
        """Close at once. A TLS transport that is closed already would raise AttributeError."""
        if not self.closed.is_set():
            self.transport.abort()

    def data_received(self, data: bytes) -> None:
        if self.other is None:
            self.transport.abort()  # A peer must not send before it is told that the ends are joined.
        elif not self.other.transport.is_closing():
            self.other.transport.write(data)

    def pause_writing(self) -> None:
        if self.other is not None and not self.other.transport.is_closing():
            self.other.transport.pause_reading()

    def resume_writing(self) -> None:
        if self.other is not None and not self.other.transport.is_closing():
            self.other.transport.resume_reading()

    def connection_lost(self, exc: Exception | None) -> None:
        self.closed.set()
        if self.other is not None and exc is not None:
            self.other.abort()
        elif self.other is not None and not self.other.transport.is_closing():
            self.other.transport.close()  # It first sends what it still has.
        self._previous_protocol.connection_lost(exc)


class _UnpairedEnd(NamedTuple):
    """The end of a stream that has arrived first, and waits for the other end."""

    side: str
    transport: asyncio.Transport
    joined: asyncio.Future[SplicedEnd]


class StreamRelay:
    """The streams of one file process."""

    def __init__(self, others: OtherSchedulers) -> None:
        self._other_schedulers = others
        self._unpaired_ends: dict[str, _UnpairedEnd] = {}  # by stream

    async def serve(
        self, path: str, transport: asyncio.Transport, *, is_local: bool, is_allowed: Callable[[], bool]
    ) -> None:
        """Serve one end until its connection closes, or is no longer allowed. `path` is NAME/SIDE.

        Raises TaskdError only while nothing was written.
        """
        found = _PATH.fullmatch(path)
        if found is None:
            raise NotFound
        leader = None
        if self._other_schedulers.is_led_from_here:
            end = await self._join_ends(found[1], found[2], transport)
        elif is_local:
            leader = self._other_schedulers.leader()
            end = await self._splice_to_leader(leader, request_head(found[1], cast(Side, found[2])), transport)
        else:
            raise NoLeader
        # A stream outlives a change of leaders, as long as the scheduler that has joined it is there.
        while not end.closed.is_set():
            if not is_allowed() or (leader is not None and not self._other_schedulers.is_connected(leader.node_id)):
                assert end.other is not None
                end.other.abort()
                end.abort()
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(end.closed.wait(), CHECK_S)

    async def _splice_to_leader(self, leader: FilesPort, request: bytes, transport: asyncio.Transport) -> SplicedEnd:
        """Join a local end to a new connection to the leader, and send `request` there.

        The leader's answer is not parsed here: it passes through like all later bytes.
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
        """On the leader: join this end of a stream to the other end, or wait for that if this one is first."""
        if name not in self._unpaired_ends:
            return await self._wait_for_other(name, side, transport)
        other_side, other_transport, joined = self._unpaired_ends[name]
        if other_side == side or joined.done() or other_transport.is_closing():
            raise Conflict("this end of the stream is taken")
        end = SplicedEnd(transport)
        other = SplicedEnd(other_transport)
        end.join(other)
        joined.set_result(other)
        transport.write(SWITCHED)
        other_transport.write(SWITCHED)
        return end

    async def _wait_for_other(self, name: str, side: str, transport: asyncio.Transport) -> SplicedEnd:
        """Wait until the other end of a stream arrives and joins this one. Raises Unavailable after a timeout."""
        joined: asyncio.Future[SplicedEnd] = asyncio.get_running_loop().create_future()
        self._unpaired_ends[name] = _UnpairedEnd(side, transport, joined)
        try:
            await asyncio.wait([joined], timeout=JOIN_TIMEOUT_S)
        finally:
            del self._unpaired_ends[name]
        if not joined.done():
            text = f"the task's machine has not answered within {JOIN_TIMEOUT_S:.0f} s"
            raise Unavailable(text, details={"node": ""})
        return joined.result()
