"""The daemon's end of the socket to the store process."""

import asyncio
import contextlib
import socket
from collections.abc import Iterator

import pytest

from taskd.errors import Overloaded, StoreError
from taskd.store.sqlite import wire
from taskd.store.sqlite.channel import IN_FLIGHT_MAX, WAITING_MAX, Channel


@pytest.fixture
def channel_pair() -> Iterator[tuple[Channel, socket.socket]]:
    """A channel and the socket of its peer."""
    ours, theirs = socket.socketpair()
    ours.setblocking(False)
    channel = Channel(ours, lambda: "it is gone")
    with theirs, contextlib.closing(channel):
        yield channel, theirs


async def start_requests(channel: Channel, times: int = 1) -> list[asyncio.Future[wire.StoreResponse]]:
    waiting = [asyncio.ensure_future(channel.request(wire.Count(b""))) for _ in range(times)]
    await asyncio.sleep(0)
    return waiting


async def test_responses_are_matched_to_requests_even_if_they_arrive_byte_by_byte(channel_pair):
    channel, theirs = channel_pair
    waiting = await start_requests(channel, 3)
    responses = [wire.Counts({number: number}, b"") for number in range(3)]
    for byte in b"".join(map(wire.frame, responses)):
        theirs.send(bytes([byte]))
        await asyncio.sleep(0)
    assert await asyncio.gather(*waiting) == responses


async def test_unencodable_request_does_not_desynchronize_later_responses(channel_pair):
    channel, theirs = channel_pair
    with pytest.raises(StoreError, match="cannot encode"):
        await channel.request(wire.ScanIds("\ud800", b"", 1))
    (waiting,) = await start_requests(channel)
    theirs.send(wire.frame(wire.Counts({}, b"")))
    assert await waiting == wire.Counts({}, b"")


async def test_closed_channel_fails_pending_and_later_requests(channel_pair):
    channel, theirs = channel_pair
    waiting = await start_requests(channel, 2)
    theirs.close()
    for outcome in await asyncio.gather(*waiting, return_exceptions=True):
        assert isinstance(outcome, StoreError)
        assert outcome.message == "it is gone"
    with pytest.raises(StoreError, match="it is gone"):
        await channel.request(wire.Count(b""))


async def test_closed_channel_is_detected_while_sending(channel_pair):
    channel, theirs = channel_pair
    theirs.close()
    with pytest.raises(StoreError, match="it is gone"):
        await channel.request(wire.Count(b""))


async def test_request_fails_if_channel_closes_mid_send(channel_pair):
    channel, theirs = channel_pair
    waiting = asyncio.ensure_future(channel.request(wire.Write(None, [bytes(10 << 20)], [])))
    await asyncio.to_thread(theirs.recv, 1000)
    theirs.close()
    with pytest.raises(StoreError, match="it is gone"):
        await waiting


async def test_too_many_pending_requests_are_rejected(channel_pair):
    channel, _ = channel_pair
    waiting = await start_requests(channel, WAITING_MAX)
    with pytest.raises(Overloaded):
        await channel.request(wire.Count(b""))
    channel.close()
    outcomes = await asyncio.gather(*waiting, return_exceptions=True)
    assert all(isinstance(outcome, StoreError) for outcome in outcomes)


async def test_store_failure_is_raised_in_caller(channel_pair):
    channel, theirs = channel_pair
    (waiting,) = await start_requests(channel)
    theirs.sendall(wire.frame(wire.Failed("the page is torn")))
    with pytest.raises(StoreError, match="the page is torn"):
        await waiting


def test_connection_reset_by_killed_daemon_is_treated_as_eof():
    """An unread response turns the daemon's close into a reset, which the store process must not report as an error."""
    ours, theirs = socket.socketpair()
    with theirs, theirs.makefile("rb") as requests:
        theirs.send(b"an answer that nobody reads")
        ours.close()
        assert wire.receive(requests) is None


async def test_store_process_sees_close_while_event_loop_is_blocked(channel_pair):
    channel, theirs = channel_pair
    (waiting,) = await start_requests(channel)
    with theirs.makefile("rb") as requests:
        assert await asyncio.to_thread(wire.receive, requests) is not None
        theirs.send(b"an answer that nobody reads")
        channel.close()
        assert wire.receive(requests) is None
    with pytest.raises(StoreError):
        await waiting


async def test_cancelled_requests_are_not_sent_and_do_not_count_against_limit(channel_pair):
    channel, theirs = channel_pair
    for _ in range(2):
        for abandoned in await start_requests(channel, WAITING_MAX):
            assert abandoned.cancel()
        await asyncio.sleep(0)
    (waiting,) = await start_requests(channel)
    theirs.sendall(wire.frame(wire.Counts({}, b"")) * IN_FLIGHT_MAX)
    request = wire.frame(wire.Count(b""))
    received = await asyncio.to_thread(theirs.recv, len(request) * (IN_FLIGHT_MAX + 1), socket.MSG_WAITALL)
    assert received == request * (IN_FLIGHT_MAX + 1)
    theirs.sendall(wire.frame(wire.Counts({1: 1}, b"")))
    assert await waiting == wire.Counts({1: 1}, b"")
