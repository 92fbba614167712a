"""The mesh on loopback with real TLS: peer authentication and the connection lifecycle."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import ssl
import struct
import time
from collections.abc import Callable
from random import Random
from typing import Any

import pytest
import uvloop

from taskd.core.events import NodeIdCollided, PeerDown, PeerUp, Received, VersionRejected
from taskd.errors import ConfigError
from taskd.protocol import messages as msg
from taskd.protocol.frames import FRAME_BYTES_MAX, FrameReader, encode
from taskd.protocol.versions import VersionRefusal
from taskd.transport import address_book as hints_module
from taskd.transport import connection as connection_module
from taskd.transport import handshake_limits as gate_module
from taskd.transport.connection import BANNER, PROCESSING_BUDGET_S, Connection
from taskd.transport.dial_errors import DIAL_ERROR_TTL_S, DialCause
from taskd.transport.dialing import Dialer, split_address
from taskd.transport.peer_exchange import _may_dial
from taskd.transport.tls import Authority, Credentials, _derive_secret
from taskd.util.system.linux import memfd_create
from tests.transport.peers import KEY, OTHER_KEY, WAIT_S, Node, Peers, until

TERM = msg.Term(3, 1, 99)


class Stranger:
    """A client that the test drives by hand over a blocking socket."""

    def __init__(self, end: socket.socket) -> None:
        self.socket = end

    @classmethod
    async def plain(cls, node: Node) -> Stranger:
        """Connect over plain TCP and read the banner."""
        made = cls(socket.create_connection(("127.0.0.1", node.mesh.port), WAIT_S))
        assert await asyncio.to_thread(made.socket.recv, 100) == BANNER + KEY.fingerprint.encode() + b"\n"
        return made

    @classmethod
    async def tls(cls, node: Node, context: ssl.SSLContext) -> Stranger:
        """Connect and perform a TLS handshake with `context`, or raise OSError."""
        made = await cls.plain(node)
        try:
            made.socket = await asyncio.to_thread(context.wrap_socket, made.socket)
        except OSError:
            made.close()
            raise
        return made

    @classmethod
    async def worker(cls, node: Node, node_id: int = 66, store_id: bytes = b"") -> Stranger:
        """Connect as a valid worker and complete the hello exchange."""
        info = msg.NodeInfo(node_id, "odd", ("worker",), store_id or os.urandom(16), node_id, "1.0")
        made = await cls.tls(node, Credentials(KEY.worker_key, info).client)
        made.say(encode(msg.Hello(msg.PROTOCOL_VERSION, "home", info)))
        await node.until(lambda: node_id in node.peers)
        return made

    def say(self, data: bytes) -> None:
        self.socket.sendall(data)

    async def end(self) -> bytes:
        """Read until the other side closes the connection."""
        return await asyncio.to_thread(read_to_the_end, self.socket)

    def abort(self) -> None:
        """Close with a TCP reset, like a killed process."""
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.close()

    def close(self) -> None:
        self.socket.close()


def read_to_the_end(end: socket.socket) -> bytes:
    parts = []
    try:
        while part := end.recv(1 << 16):
            parts.append(part)
    except TimeoutError:
        raise
    except OSError:  # A reset or a TLS alert also ends the stream.
        pass
    return b"".join(parts)


class FalseScheduler:
    """A fake server that passes its first connection to `handle`, in a thread."""

    def __init__(self, answer: Callable[[socket.socket], Any]) -> None:
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._listener.settimeout(WAIT_S)
        self._answer = answer
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self._served = asyncio.get_running_loop().run_in_executor(None, self._serve)

    async def served(self) -> None:
        """Wait until the connection has been handled."""
        await self._served

    def _serve(self) -> None:
        with self._listener, self._listener.accept()[0] as end:
            end.settimeout(WAIT_S)
            self._answer(end)


def goodbyes(data: bytes) -> list[str]:
    return [message.reason for message in FrameReader().feed(data) if isinstance(message, msg.Goodbye)]


# -- Valid peers -------------------------------------------------------------------------------------------------------


async def test_a_pair_finds_each_other_and_talks(peers: Peers) -> None:
    head = await peers.start(1, "scheduler")
    hand = await peers.start(2, "worker", key=KEY.worker_key, join=[head])
    await head.until_peers(2)
    await hand.until_peers(1)
    assert [up.node for up in head.ups()] == [hand.info]
    assert [up.node for up in hand.ups()] == [head.info]

    sent = [msg.Leading(TERM), msg.Registered(TERM), msg.Cancel(TERM, ())]
    assert all(head.mesh.send(2, message) for message in sent)
    request = msg.Request(1, "root", True, "GET", "/v1/tasks", b"", True)
    assert hand.mesh.send(1, request)
    await hand.until(lambda: len(hand.received) == 3)
    await head.until(lambda: head.calls)
    assert hand.received == sent
    assert head.calls == [(2, request)]
    (view,) = head.mesh.peers()
    assert (view.node_name, view.node) == ("node2", hand.info)
    assert not head.mesh.send(77, msg.Leading(None))


async def test_a_call_comes_with_the_key_that_its_node_has_proved(peers: Peers) -> None:
    """The role comes from the key, not the hello: a worker on a scheduler's machine claims the same role as others."""
    head = await peers.start(1, "scheduler")
    for node_id, key in ((2, KEY.worker_key), (3, KEY)):
        hand = await peers.start(node_id, "worker", key=key, join=[head])
        await hand.until_peers(1)
        hand.mesh.send(1, msg.Request(1, "root", True, "GET", "/v1/tasks", b"", True))
    await head.until(lambda: len(head.calls) == 2)
    assert head.key_roles == {2: "worker", 3: "scheduler"}


def test_a_burst_of_messages_is_handled_in_several_turns(monkeypatch: pytest.MonkeyPatch) -> None:
    """uvloop keeps reading within one iteration for as long as data is available."""
    turn, busy, told = 0, [], Node._on_event

    def work(node: Node, event: PeerUp | PeerDown | Received) -> None:
        if isinstance(event, Received):
            busy.append(turn)
            time.sleep(2 * PROCESSING_BUDGET_S)
        told(node, event)

    async def run() -> None:
        def count() -> None:
            nonlocal turn
            turn += 1
            loop.call_soon(count)

        loop, peers = asyncio.get_running_loop(), Peers()
        head = await peers.start(1, "scheduler")
        hand = await peers.start(2, "worker", key=KEY.worker_key, join=[head])
        await hand.until_peers(1)
        count()
        keys = tuple(msg.AttemptKey(bytes(16), number, TERM, 1, bytes(16)) for number in range(msg.ATTEMPTS_MAX))
        for number in range(40):
            hand.mesh.send(1, msg.Inventory(number, keys))
        await head.until(lambda: len(head.received) == 40)
        await peers.close()

    monkeypatch.setattr(Node, "_on_event", work)
    uvloop.run(run())
    assert len(busy) > 5
    assert len(set(busy)) == len(busy)


async def test_large_messages_arrive_whole_and_in_order(peers: Peers) -> None:
    head = await peers.start(1, "scheduler")
    hand = await peers.start(2, "worker", key=KEY.worker_key, join=[head])
    await head.until_peers(2)
    parts = [msg.ResponsePart(number, os.urandom(1 << 20), False) for number in range(12)]
    for part in parts:
        head.mesh.send(2, part)
        await head.mesh.drained(2)
    await hand.until(lambda: len(hand.calls) == len(parts))
    assert [message for _, message in hand.calls] == parts


async def test_of_two_schedulers_the_higher_id_dials(peers: Peers) -> None:
    one = await peers.start(1, "scheduler")
    two = await peers.start(2, "scheduler")
    one.mesh.add_hint(2, [two.address])  # The lower ID does not dial.
    two.mesh.add_hint(1, [one.address])
    await one.until_peers(2)
    await two.until_peers(1)
    assert len(one.ups()) == len(two.ups()) == 1


async def test_a_scheduler_sends_the_addresses_of_other_schedulers(peers: Peers) -> None:
    """This makes one address in `join` sufficient where multicast is unavailable."""
    one = await peers.start(1, "scheduler")
    early = await peers.start(8, "worker", key=KEY.worker_key, join=[one])
    await early.until_peers(1)
    two = await peers.start(2, "scheduler", join=[one])
    await early.until_peers(1, 2)
    late = await peers.start(9, "worker", key=KEY.worker_key, join=[two])
    await late.until_peers(1, 2)
    three = await peers.start(3, "scheduler", join=[two])
    await three.until_peers(1, 2, 8, 9)


@pytest.mark.parametrize(
    ("address", "teller", "is_dialled"),
    [
        ("10.0.0.7:7710", "10.0.0.1", True),
        ("10.0.0.7:7710", "8.8.4.4", True),
        ("8.8.8.8:7710", "8.8.4.4", True),
        ("8.8.8.8:7710", "10.0.0.1", False),
        ("127.0.0.1:22", "10.0.0.1", False),
        ("[::1]:22", "10.0.0.1", False),
        ("127.0.0.1:7710", "127.0.0.1", True),
        ("224.0.0.1:7710", "10.0.0.1", False),
        ("somewhere.example:7710", "10.0.0.1", False),
        ("10.0.0.7:port", "10.0.0.1", False),
    ],
)
def test_only_permitted_addresses_from_peers_are_dialled(address: str, teller: str, is_dialled: bool) -> None:
    assert _may_dial(address, teller) == is_dialled


async def test_the_first_address_that_answers_is_taken(peers: Peers) -> None:
    head = await peers.start(1, "scheduler")
    hand = await peers.start(2, "worker", key=KEY.worker_key)
    hand.mesh.add_hint(1, ["127.0.0.1:1", "no such host:port", "[::1]:1", head.address])
    await hand.until_peers(1)


async def test_clock_offset_and_round_trip_are_known_after_a_moment(peers: Peers) -> None:
    head = await peers.start(1, "scheduler")
    hand = await peers.start(2, "worker", key=KEY.worker_key, join=[head])
    await hand.until_peers(1)

    await until(lambda: hand.mesh.peers()[0].round_trip_s is not None)
    (view,) = hand.mesh.peers()
    assert view.clock_offset_s == pytest.approx(0, abs=5)


# -- Disconnects -------------------------------------------------------------------------------------------------------


async def test_goodbye_is_an_orderly_end(peers: Peers) -> None:
    head = await peers.start(1, "scheduler")
    hand = await peers.start(2, "worker", key=KEY.worker_key, join=[head])
    await head.until_peers(2)
    await peers.stop(hand, "the machine is shut down")
    await head.until(head.downs)
    assert head.downs() == [PeerDown(2, "the machine is shut down", True)]


async def test_a_message_that_is_too_large_ends_only_the_connection(peers: Peers) -> None:
    head = await peers.start(1, "scheduler")
    hand = await peers.start(2, "worker", key=KEY.worker_key, join=[head])
    await head.until_peers(2)
    head.mesh.send(2, msg.ResponsePart(1, bytes(FRAME_BYTES_MAX), True))
    assert not head.mesh.send(2, msg.Registered(TERM)), "later messages must not arrive without it"
    assert "does not fit into a frame" in head.downs()[0].reason
    await hand.until(lambda: len(hand.ups()) == 2)


async def test_a_peer_that_restarts_is_dialled_again_and_known_by_its_boot(peers: Peers) -> None:
    head = await peers.start(1, "scheduler")
    port, store_id = head.mesh.port, head.info.store_id
    hand = await peers.start(2, "worker", key=KEY.worker_key, join=[head])
    await hand.until_peers(1)
    await peers.stop(head)
    await hand.until_peers()
    again = await peers.start(1, "scheduler", store_id=store_id, port=port)
    await hand.until_peers(1)
    assert [up.node.boot for up in hand.ups()] == [head.info.boot, again.info.boot]
    assert hand.mesh.reconnects == 1


async def test_a_restarted_worker_replaces_its_dead_connection(peers: Peers) -> None:
    """The old process died unnoticed, so its recent traffic does not prove that it is alive."""
    head = await peers.start(1, "scheduler", heartbeat_s=0.5, peer_timeout_s=60)
    store_id = os.urandom(16)
    dead = await Stranger.worker(head, 2, store_id)
    second = await peers.start(2, "worker", key=KEY.worker_key, join=[head], store_id=store_id)
    await head.until(lambda: len(head.ups()) == 2)
    assert head.ups()[1].node == second.info
    assert [down.reason for down in head.downs()] == ["replaced by a newer connection"]
    dead.close()


async def test_a_copied_disk_that_runs_twice_is_recognised(peers: Peers) -> None:
    head = await peers.start(1, "scheduler", heartbeat_s=30, peer_timeout_s=60)
    store_id = os.urandom(16)
    first = await peers.start(2, "worker", key=KEY.worker_key, join=[head], store_id=store_id)
    await head.until_peers(2)
    copy = await peers.start(2, "worker", key=KEY.worker_key, join=[head], store_id=store_id)
    await copy.until(lambda: any(isinstance(event, NodeIdCollided) and event.is_clone for event in copy.events))
    assert "a copy of the disk of node 2 is already running at 127.0.0.1" in copy.downs()[-1].reason
    assert [text for level, text, _ in head.lines if level == "error"] == ["a copy of a node's disk is also running"]
    assert head.downs() == first.downs() == []
    assert [up.node for up in head.ups()] == [first.info]


async def test_two_copies_of_one_scheduler_recognise_each_other(peers: Peers) -> None:
    store_id = os.urandom(16)
    first = await peers.start(1, "scheduler", store_id=store_id)
    copy = await peers.start(1, "scheduler", store_id=store_id)
    copy.mesh.add_duplicate_node([first.address])
    for node in (first, copy):
        await node.until(lambda node=node: node.events)
        (event,) = node.events
        assert isinstance(event, NodeIdCollided)
        assert event.is_clone
        assert "a copy of this node's disk is already running" in event.text(1)


async def test_a_node_that_joins_itself_logs_nothing(peers: Peers) -> None:
    """All machines share one taskd.toml, so `join` lists this node too."""
    head = await peers.start(1, "scheduler")
    dialer = Dialer(head.mesh, hints_module.AddressBook(), 1.0, Random(1))
    for _ in range(3):  # Either end may receive the other's hello first.
        assert await dialer.dial_any([head.address], None) is None
    hand = await peers.start(2, "worker", key=KEY.worker_key, join=[head])
    await hand.until_peers(1)
    await head.until_peers(2)
    assert head.refusals() == []


async def test_a_second_connection_of_the_same_start_is_turned_away(peers: Peers) -> None:
    head = await peers.start(1, "scheduler", heartbeat_s=30, peer_timeout_s=60)
    hand = await peers.start(2, "worker", key=KEY.worker_key, join=[head])
    await head.until_peers(2)
    context = hand.mesh.ring.current.client
    second = await Stranger.tls(head, context)
    second.say(encode(msg.Hello(msg.PROTOCOL_VERSION, "home", hand.info)))
    assert goodbyes(await second.end()) == ["already connected"]
    assert head.peers == {2}
    assert head.downs() == []
    second.close()


@pytest.mark.parametrize("version", [msg.PROTOCOL_VERSION - 1, msg.PROTOCOL_VERSION + 1])
async def test_another_version_is_refused_with_the_reason(peers: Peers, version: int) -> None:
    head = await peers.start(1, "scheduler")
    info = msg.NodeInfo(66, "odd", ("worker",), os.urandom(16), 66, "9.9")
    made = await Stranger.tls(head, Credentials(KEY.worker_key, info).client)
    made.say(encode(msg.Hello(version, "home", info)))
    made.say(encode(VersionRefusal(version, "9.9", "home", "odd", is_leader=True, may_lead=True)))
    assert encode(VersionRefusal(msg.PROTOCOL_VERSION, "1.0", "home", "node1", False, False)) in await made.end()
    (reason,) = head.refusals()
    assert f"version {version}" in reason
    assert "upgrade taskd" in reason
    is_newer = version > msg.PROTOCOL_VERSION
    assert head.events == [
        VersionRejected(66, "odd", is_scheduler=False, is_newer=is_newer, is_leader=True, may_lead=True)
    ]
    (problem,) = head.mesh.problems()
    assert problem.text.startswith("cannot work with odd: taskd 9.9")
    assert "taskd node upgrade" in problem.advice
    assert head.peers == set()
    made.close()


async def test_two_nodes_with_one_id_are_told_apart(peers: Peers) -> None:
    head = await peers.start(1, "scheduler", heartbeat_s=30, peer_timeout_s=60)
    hand = await peers.start(2, "worker", key=KEY.worker_key, join=[head])
    await head.until_peers(2)
    other = await peers.start(2, "worker", key=KEY.worker_key, join=[head])
    await other.until(other.downs)
    assert "node ID 2 is taken by node2" in other.downs()[0].reason
    assert ("error", "two nodes have the same ID") in [(level, text) for level, text, _ in head.lines]
    assert head.downs() == []
    assert [up.node for up in head.ups()] == [hand.info]


async def test_a_silent_peer_is_given_up(peers: Peers) -> None:
    head = await peers.start(1, "scheduler", heartbeat_s=0.05, peer_timeout_s=0.2)
    odd = await Stranger.worker(head)
    await head.until(head.downs)
    assert head.downs()[0].reason.startswith("silent for")
    assert not head.downs()[0].is_orderly
    odd.close()


async def test_a_peer_that_reads_too_slowly_is_given_up(peers: Peers, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection_module, "BUFFERED_BYTES_MAX", 4 << 20)
    head = await peers.start(1, "scheduler", peer_timeout_s=60)
    odd = await Stranger.worker(head)
    await head.mesh.drained(66)
    for number in range(40):
        head.mesh.send(66, msg.ResponsePart(number, bytes(1 << 20), False))
        await asyncio.sleep(0)
    await head.until(head.downs)
    assert head.downs() == [PeerDown(66, "is reading too slowly", False)]
    await asyncio.wait_for(head.mesh.drained(66), WAIT_S)
    odd.close()


async def test_a_sender_waiting_for_a_slow_reader_is_released_on_disconnect(peers: Peers) -> None:
    head = await peers.start(1, "scheduler", peer_timeout_s=60)
    odd = await Stranger.worker(head)
    waits: list[asyncio.Task[None]] = []
    while not waits or waits[-1].done():
        head.mesh.send(66, msg.ResponsePart(1, bytes(1 << 20), False))
        await asyncio.sleep(0)
        waits.append(asyncio.create_task(head.mesh.drained(66)))
        await asyncio.sleep(0)
    odd.abort()
    await head.until(head.downs)
    await asyncio.wait_for(waits[-1], WAIT_S)


# -- Untrusted peers ---------------------------------------------------------------------------------------------------


async def refused(node: Node, reason: str) -> None:
    await node.until(lambda: any(reason in text for text in node.refusals()))
    assert node.events == []


async def test_another_clusters_key_is_refused_on_both_sides(peers: Peers) -> None:
    head = await peers.start(1, "scheduler")
    for key in (OTHER_KEY.worker_key, OTHER_KEY):
        other = await peers.start(2, "worker", key=key, join=[head])
        await other.until(other.refusals)
        assert "cluster key" in other.refusals()[0]
        assert other.events == []
        await peers.stop(other)
    await head.until(head.refusals)
    assert head.events == []


def context_without_certificate() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


async def test_no_certificate_is_refused(peers: Peers) -> None:
    head = await peers.start(1, "scheduler")
    stranger = await Stranger.tls(head, context_without_certificate())
    stranger.say(encode(msg.Goodbye("hello")))
    await refused(head, "presents no certificate")
    assert await stranger.end() == b""
    stranger.close()


async def test_older_tls_is_refused(peers: Peers) -> None:
    head = await peers.start(1, "scheduler")
    context = context_without_certificate()
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    with pytest.raises((ssl.SSLError, ConnectionError)):
        await Stranger.tls(head, context)
    await refused(head, "TLS 1.3")


@pytest.mark.parametrize("data", [b"GET / HTTP/1.1\r\n\r\n", b"\x00" * 500, b"SSH-2.0-OpenSSH\r\n"])
async def test_a_peer_without_tls_is_refused(peers: Peers, data: bytes) -> None:
    head = await peers.start(1, "scheduler")
    stranger = await Stranger.plain(head)
    stranger.say(data)
    await head.until(head.refusals)
    assert head.events == []
    await stranger.end()
    stranger.close()


async def test_a_worker_key_does_not_make_a_scheduler(peers: Peers) -> None:
    """An attacker with a worker key listens with a certificate that claims the scheduler role."""
    authority = Authority(_derive_secret(KEY.worker_key.secret, b"worker authority"), "worker")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    descriptor = memfd_create("certificate")
    os.write(descriptor, authority.issue(f"taskd://{KEY.fingerprint}/scheduler/9"))
    context.load_cert_chain(f"/proc/self/fd/{descriptor}")
    os.close(descriptor)

    def answer(end: socket.socket) -> None:
        end.sendall(BANNER + KEY.fingerprint.encode() + b"\n")
        with contextlib.suppress(OSError), context.wrap_socket(end, server_side=True) as secured:
            read_to_the_end(secured)

    false = FalseScheduler(answer)
    hand = await peers.start(2, "worker", key=KEY.worker_key)
    hand.mesh.add_hint(9, [false.address])
    await refused(hand, "has another cluster key")
    await false.served()


async def test_a_scheduler_of_another_cluster_is_forgotten_when_it_is_no_longer_announced(peers: Peers) -> None:
    hand = await peers.start(2, "worker", key=KEY.worker_key)
    before = time.monotonic()
    hand.mesh.add_foreign_node("10.0.0.9")
    assert hand.mesh.dial_errors.messages(before) == ["10.0.0.9 runs a scheduler with another cluster key"]
    assert hand.mesh.dial_errors.causes(before) == {DialCause.KEY}
    assert hand.mesh.dial_errors.messages(time.monotonic() + DIAL_ERROR_TTL_S) == []


async def test_a_worker_that_claims_to_be_a_scheduler_is_not_taken_in(peers: Peers) -> None:
    head = await peers.start(1, "scheduler")
    info = msg.NodeInfo(9, "false", ("worker",), bytes(16), 1, "1.0")
    context = Credentials(KEY.worker_key, info).client
    authority = Authority(_derive_secret(KEY.worker_key.secret, b"worker authority"), "worker")
    descriptor = memfd_create("certificate")
    os.write(descriptor, authority.issue(f"taskd://{KEY.fingerprint}/scheduler/9"))
    context.load_cert_chain(f"/proc/self/fd/{descriptor}")
    os.close(descriptor)
    stranger = await Stranger.tls(head, context)
    await refused(head, "poses as a scheduler with a worker's key")
    assert await stranger.end() == b""
    stranger.close()


async def test_plain_text_injected_before_tls_is_never_read_as_a_message(peers: Peers) -> None:
    """A man in the middle appends a plaintext hello to the banner, and would relay the rest."""
    head = await peers.start(1, "scheduler")
    hand = await peers.start(2, "worker", key=KEY.worker_key)
    injected = encode(msg.Hello(msg.PROTOCOL_VERSION, "home", head.info)) + encode(msg.Registered(TERM))
    connection = Connection(hand.mesh, is_outbound=True)
    await asyncio.get_running_loop().create_connection(lambda: connection, "127.0.0.1", head.mesh.port)
    securing = asyncio.create_task(connection.secure())
    connection.data_received(BANNER + KEY.fingerprint.encode() + b"\n")
    connection.data_received(injected)  # In the same loop iteration, before TLS starts.
    await securing
    assert connection.closed.done()
    assert hand.refusals() == ["sent unexpected data before the TLS handshake"]
    assert hand.events == head.events == []


async def test_a_server_of_something_else_is_no_scheduler(peers: Peers) -> None:
    def answer(end: socket.socket) -> None:
        end.sendall(b"220 mail.example.org ESMTP\r\n")
        read_to_the_end(end)

    false = FalseScheduler(answer)
    hand = await peers.start(2, "worker", key=KEY.worker_key)
    hand.mesh.add_hint(1, [false.address])
    await refused(hand, "is not a taskd scheduler")
    await false.served()


async def test_a_scheduler_that_breaks_off_a_handshake_is_not_suspected_of_another_key(peers: Peers) -> None:
    """An overloaded scheduler aborts handshakes, so advising the user to import its key would be wrong."""

    def answer(end: socket.socket) -> None:
        end.sendall(BANNER + KEY.fingerprint.encode() + b"\n")
        end.recv(1)

    false = FalseScheduler(answer)
    hand = await peers.start(2, "worker", key=KEY.worker_key)
    before = time.monotonic()
    hand.mesh.add_hint(1, [false.address])
    await refused(hand, "aborted the handshake")
    assert DialCause.KEY not in hand.mesh.dial_errors.causes(before)
    assert "key" not in hand.refusals()[0]
    await false.served()


async def test_a_caller_that_breaks_off_a_handshake_is_not_suspected_of_another_key(peers: Peers) -> None:
    head = await peers.start(1, "scheduler")
    (await Stranger.plain(head)).abort()
    await head.until(head.refusals)
    (fields,) = [fields for _, text, fields in head.lines if text == "peer refused"]
    assert "key" not in fields["reason"]
    assert "advice" not in fields


async def test_a_silent_stranger_is_not_waited_for(peers: Peers, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection_module, "HANDSHAKE_TIMEOUT_S", 0.1)
    head = await peers.start(1, "scheduler")
    stranger = await Stranger.plain(head)
    await refused(head, "did not finish the handshake in time")
    assert await stranger.end() == b""
    stranger.close()


async def test_a_member_that_says_no_hello_is_not_waited_for(peers: Peers, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("taskd.protocol.session.HELLO_TIMEOUT_S", 0.1)
    head = await peers.start(1, "scheduler")
    info = msg.NodeInfo(2, "mute", ("worker",), bytes(16), 1, "1.0")
    stranger = await Stranger.tls(head, Credentials(KEY.worker_key, info).client)
    data = await stranger.end()
    assert [type(message) for message in FrameReader().feed(data)] == [msg.Hello]
    assert head.events == []
    stranger.close()


WRONG: dict[str, bytes] = {
    "a scheduler's message": encode(msg.Cancel(TERM, ())),
    "a leader's claim": encode(msg.Claim(TERM, ())),
    "a frame too large": (0xFFFFFFF0).to_bytes(4, "big"),
    "an empty frame": bytes(4),
    "no message": b"\x00\x00\x00\x01\xc1",
    "a second hello": encode(msg.Hello(1, "home", msg.NodeInfo(66, "odd", ("worker",), bytes(16), 1, "1.0"))),
}


@pytest.mark.parametrize("data", WRONG.values(), ids=WRONG)
async def test_only_the_member_that_breaks_the_rules_is_disconnected(peers: Peers, data: bytes) -> None:
    head = await peers.start(1, "scheduler")
    hand = await peers.start(2, "worker", key=KEY.worker_key, join=[head])
    await head.until_peers(2)
    odd = await Stranger.worker(head)
    odd.say(encode(msg.Started(())) + data)
    await head.until(head.downs)
    (down,) = head.downs()
    assert (down.node_id, down.is_orderly) == (66, False)
    assert head.received == []  # Even the valid message in the same read is dropped.
    (said,) = goodbyes(await odd.end())
    assert said == f"refused: {down.reason}"
    assert head.refusals() == [down.reason]
    assert head.peers == {2}
    hand.mesh.send(1, msg.Started(()))
    await head.until(lambda: head.received == [msg.Started(())])
    odd.close()


async def test_another_cluster_on_the_same_key_is_refused_with_a_reason(peers: Peers) -> None:
    head = await peers.start(1, "scheduler")
    hand = await peers.start(2, "worker", key=KEY.worker_key, cluster="away", join=[head])
    await refused(head, "belongs to the cluster 'away', but this node belongs to 'home'")
    await hand.until(hand.refusals)
    assert hand.events == []


async def test_a_refusal_is_logged_once(peers: Peers) -> None:
    head = await peers.start(1, "scheduler")
    for _ in range(5):
        stranger = await Stranger.plain(head)
        stranger.say(b"\x00" * 500)
        await stranger.end()
        stranger.close()
    await until(lambda: head.mesh.rejections.count == 5)
    assert len(head.refusals()) == 1


async def test_half_open_connections_do_not_block_peers(peers: Peers, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gate_module, "HALF_OPEN_PER_SOURCE_MAX", 3)
    head = await peers.start(1, "scheduler")
    strangers = [await Stranger.plain(head) for _ in range(5)]
    await refused(head, "too many unfinished connections")
    assert await strangers[0].end() == b""
    assert await strangers[1].end() == b""
    hand = await peers.start(2, "worker", key=KEY.worker_key, join=[head])
    await head.until_peers(2)
    await hand.until_peers(1)
    for stranger in strangers:
        stranger.close()


async def test_stopping_closes_strangers_too(peers: Peers) -> None:
    head = await peers.start(1, "scheduler")
    stranger = await Stranger.plain(head)
    await peers.stop(head)
    assert await stranger.end() == b""
    stranger.close()


# -- Hints and addresses -----------------------------------------------------------------------------------------------


async def test_hints_are_bounded(peers: Peers, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hints_module, "UNVERIFIED_MAX", 2)
    hand = await peers.start(9, "worker", key=KEY.worker_key)
    before = len(asyncio.all_tasks())
    for node_id in range(1, 6):
        hand.mesh.add_hint(node_id, ["127.0.0.1:1"])
    await until(lambda: len(asyncio.all_tasks()) <= before + 2 * 2)  # Each may be dialing.


async def test_an_address_in_use_is_reported(peers: Peers) -> None:
    head = await peers.start(1, "scheduler")
    with pytest.raises(ConfigError, match=f"cannot listen on {head.address}"):
        await peers.start(2, "scheduler", port=head.mesh.port)


@pytest.mark.parametrize(
    ("address", "parts"),
    [
        ("host:1", ("host", 1)),
        ("10.0.0.1:80", ("10.0.0.1", 80)),
        ("[fe80::1%eth0]:80", ("fe80::1%eth0", 80)),
        ("*:80", ("*", 80)),
    ],
)
def test_addresses_are_split_into_host_and_port(address: str, parts: tuple[str, int]) -> None:
    assert split_address(address) == parts
