"""The mesh on loopback with real TLS: peer authentication and the connection lifecycle."""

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


class RawClient:
    """A client that the test drives by hand over a blocking socket."""

    def __init__(self, sock: socket.socket) -> None:
        self.socket = sock

    @classmethod
    async def plain(cls, node: Node) -> RawClient:
        """Connect over plain TCP and read the banner."""
        client = cls(socket.create_connection(("127.0.0.1", node.mesh.port), WAIT_S))
        assert await asyncio.to_thread(client.socket.recv, 100) == BANNER + KEY.fingerprint.encode() + b"\n"
        return client

    @classmethod
    async def tls(cls, node: Node, context: ssl.SSLContext) -> RawClient:
        """Connect and perform a TLS handshake with `context`, or raise OSError."""
        client = await cls.plain(node)
        try:
            client.socket = await asyncio.to_thread(context.wrap_socket, client.socket)
        except OSError:
            client.close()
            raise
        return client

    @classmethod
    async def worker(cls, node: Node, node_id: int = 66, store_id: bytes = b"") -> RawClient:
        """Connect as a valid worker and complete the hello exchange."""
        info = msg.NodeInfo(node_id, "odd", ("worker",), store_id or os.urandom(16), node_id, "1.0")
        client = await cls.tls(node, Credentials(KEY.worker_key, info).client)
        client.send(encode(msg.Hello(msg.PROTOCOL_VERSION, "home", info)))
        await node.until(lambda: node_id in node.peers)
        return client

    def send(self, data: bytes) -> None:
        self.socket.sendall(data)

    async def read_until_closed(self) -> bytes:
        """Read until the other side closes the connection."""
        return await asyncio.to_thread(read_until_eof, self.socket)

    def abort(self) -> None:
        """Close with a TCP reset, like a killed process."""
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.close()

    def close(self) -> None:
        self.socket.close()


def read_until_eof(sock: socket.socket) -> bytes:
    parts = []
    try:
        while part := sock.recv(1 << 16):
            parts.append(part)
    except TimeoutError:
        raise
    except OSError:  # A reset or a TLS alert also ends the stream.
        pass
    return b"".join(parts)


class FakeScheduler:
    """A fake server that passes its first connection to `handle`, in a thread."""

    def __init__(self, handle: Callable[[socket.socket], Any]) -> None:
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._listener.settimeout(WAIT_S)
        self._handle = handle
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self._served = asyncio.get_running_loop().run_in_executor(None, self._serve)

    async def served(self) -> None:
        """Wait until the connection has been handled."""
        await self._served

    def _serve(self) -> None:
        with self._listener, self._listener.accept()[0] as sock:
            sock.settimeout(WAIT_S)
            self._handle(sock)


def goodbyes(data: bytes) -> list[str]:
    return [message.reason for message in FrameReader().feed(data) if isinstance(message, msg.Goodbye)]


# -- Valid peers -------------------------------------------------------------------------------------------------------


async def test_worker_and_scheduler_connect_and_exchange_messages(peers: Peers) -> None:
    head = await peers.start(1, "scheduler")
    worker_node = await peers.start(2, "worker", key=KEY.worker_key, join=[head])
    await head.until_peers(2)
    await worker_node.until_peers(1)
    assert [up.node for up in head.ups()] == [worker_node.info]
    assert [up.node for up in worker_node.ups()] == [head.info]

    sent = [msg.Leading(TERM), msg.Registered(TERM), msg.Cancel(TERM, ())]
    assert all(head.mesh.send(2, message) for message in sent)
    request = msg.Request(1, "root", True, "GET", "/v1/tasks", b"", True)
    assert worker_node.mesh.send(1, request)
    await worker_node.until(lambda: len(worker_node.received) == 3)
    await head.until(lambda: head.calls)
    assert worker_node.received == sent
    assert head.calls == [(2, request)]
    (view,) = head.mesh.peers()
    assert (view.node_name, view.node) == ("node2", worker_node.info)
    assert not head.mesh.send(77, msg.Leading(None))


async def test_incoming_request_is_tagged_with_role_of_peers_authentication_key(peers: Peers) -> None:
    """The role comes from the key, not the hello: a worker on a scheduler's machine claims the same role as others."""
    head = await peers.start(1, "scheduler")
    for node_id, key in ((2, KEY.worker_key), (3, KEY)):
        worker_node = await peers.start(node_id, "worker", key=key, join=[head])
        await worker_node.until_peers(1)
        worker_node.mesh.send(1, msg.Request(1, "root", True, "GET", "/v1/tasks", b"", True))
    await head.until(lambda: len(head.calls) == 2)
    assert head.key_roles == {2: "worker", 3: "scheduler"}


def test_message_burst_is_processed_over_several_event_loop_iterations(monkeypatch: pytest.MonkeyPatch) -> None:
    """uvloop keeps reading within one iteration for as long as data is available."""
    iteration, busy_iterations, original_on_event = 0, [], Node._on_event

    def slow_on_event(node: Node, event: PeerUp | PeerDown | Received) -> None:
        if isinstance(event, Received):
            busy_iterations.append(iteration)
            time.sleep(2 * PROCESSING_BUDGET_S)
        original_on_event(node, event)

    async def run() -> None:
        def count() -> None:
            nonlocal iteration
            iteration += 1
            loop.call_soon(count)

        loop, peers = asyncio.get_running_loop(), Peers()
        head = await peers.start(1, "scheduler")
        worker_node = await peers.start(2, "worker", key=KEY.worker_key, join=[head])
        await worker_node.until_peers(1)
        count()
        keys = tuple(msg.AttemptKey(bytes(16), number, TERM, 1, bytes(16)) for number in range(msg.ATTEMPTS_MAX))
        for number in range(40):
            worker_node.mesh.send(1, msg.Inventory(number, keys))
        await head.until(lambda: len(head.received) == 40)
        await peers.close()

    monkeypatch.setattr(Node, "_on_event", slow_on_event)
    uvloop.run(run())
    assert len(busy_iterations) > 5
    assert len(set(busy_iterations)) == len(busy_iterations)


async def test_large_messages_arrive_intact_and_in_order(peers: Peers) -> None:
    head = await peers.start(1, "scheduler")
    worker_node = await peers.start(2, "worker", key=KEY.worker_key, join=[head])
    await head.until_peers(2)
    parts = [msg.ResponsePart(number, os.urandom(1 << 20), False) for number in range(12)]
    for part in parts:
        head.mesh.send(2, part)
        await head.mesh.drained(2)
    await worker_node.until(lambda: len(worker_node.calls) == len(parts))
    assert [message for _, message in worker_node.calls] == parts


async def test_scheduler_with_higher_node_id_initiates_the_connection(peers: Peers) -> None:
    one = await peers.start(1, "scheduler")
    two = await peers.start(2, "scheduler")
    one.mesh.add_hint(2, [two.address])  # The lower ID does not dial.
    two.mesh.add_hint(1, [one.address])
    await one.until_peers(2)
    await two.until_peers(1)
    assert len(one.ups()) == len(two.ups()) == 1


async def test_scheduler_shares_addresses_of_other_schedulers(peers: Peers) -> None:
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
def test_peer_supplied_address_is_dialed_only_if_its_ip_range_is_allowed(
    address: str, teller: str, is_dialled: bool
) -> None:
    assert _may_dial(address, teller) == is_dialled


async def test_dial_skips_unusable_addresses(peers: Peers) -> None:
    head = await peers.start(1, "scheduler")
    worker_node = await peers.start(2, "worker", key=KEY.worker_key)
    worker_node.mesh.add_hint(1, ["127.0.0.1:1", "no such host:port", "[::1]:1", head.address])
    await worker_node.until_peers(1)


async def test_clock_offset_and_round_trip_are_measured(peers: Peers) -> None:
    head = await peers.start(1, "scheduler")
    worker_node = await peers.start(2, "worker", key=KEY.worker_key, join=[head])
    await worker_node.until_peers(1)

    await until(lambda: worker_node.mesh.peers()[0].round_trip_s is not None)
    (view,) = worker_node.mesh.peers()
    assert view.clock_offset_s == pytest.approx(0, abs=5)


# -- Disconnects -------------------------------------------------------------------------------------------------------


async def test_peer_shutdown_is_reported_as_graceful_disconnect(peers: Peers) -> None:
    head = await peers.start(1, "scheduler")
    worker_node = await peers.start(2, "worker", key=KEY.worker_key, join=[head])
    await head.until_peers(2)
    await peers.stop(worker_node, "the machine is shut down")
    await head.until(head.downs)
    assert head.downs() == [PeerDown(2, "the machine is shut down", True)]


async def test_oversized_message_drops_connection_and_peer_reconnects(peers: Peers) -> None:
    head = await peers.start(1, "scheduler")
    worker_node = await peers.start(2, "worker", key=KEY.worker_key, join=[head])
    await head.until_peers(2)
    head.mesh.send(2, msg.ResponsePart(1, bytes(FRAME_BYTES_MAX), True))
    assert not head.mesh.send(2, msg.Registered(TERM)), "later messages must not arrive without it"
    assert "does not fit into a frame" in head.downs()[0].reason
    await worker_node.until(lambda: len(worker_node.ups()) == 2)


async def test_restarted_peer_is_redialed_and_has_new_boot_id(peers: Peers) -> None:
    head = await peers.start(1, "scheduler")
    port, store_id = head.mesh.port, head.info.store_id
    worker_node = await peers.start(2, "worker", key=KEY.worker_key, join=[head])
    await worker_node.until_peers(1)
    await peers.stop(head)
    await worker_node.until_peers()
    restarted = await peers.start(1, "scheduler", store_id=store_id, port=port)
    await worker_node.until_peers(1)
    assert [up.node.boot for up in worker_node.ups()] == [head.info.boot, restarted.info.boot]
    assert worker_node.mesh.reconnects == 1


async def test_restarted_worker_replaces_its_dead_connection(peers: Peers) -> None:
    """The old process died unnoticed, so its recent traffic does not prove that it is alive."""
    head = await peers.start(1, "scheduler", heartbeat_s=0.5, peer_timeout_s=60)
    store_id = os.urandom(16)
    dead = await RawClient.worker(head, 2, store_id)
    second = await peers.start(2, "worker", key=KEY.worker_key, join=[head], store_id=store_id)
    await head.until(lambda: len(head.ups()) == 2)
    assert head.ups()[1].node == second.info
    assert [down.reason for down in head.downs()] == ["replaced by a newer connection"]
    dead.close()


async def test_worker_with_cloned_disk_is_detected(peers: Peers) -> None:
    head = await peers.start(1, "scheduler", heartbeat_s=30, peer_timeout_s=60)
    store_id = os.urandom(16)
    first = await peers.start(2, "worker", key=KEY.worker_key, join=[head], store_id=store_id)
    await head.until_peers(2)
    clone = await peers.start(2, "worker", key=KEY.worker_key, join=[head], store_id=store_id)
    await clone.until(lambda: any(isinstance(event, NodeIdCollided) and event.is_clone for event in clone.events))
    assert "a copy of the disk of node 2 is already running at 127.0.0.1" in clone.downs()[-1].reason
    assert [text for level, text, _ in head.lines if level == "error"] == ["a copy of a node's disk is also running"]
    assert head.downs() == first.downs() == []
    assert [up.node for up in head.ups()] == [first.info]


async def test_cloned_schedulers_detect_each_other(peers: Peers) -> None:
    store_id = os.urandom(16)
    first = await peers.start(1, "scheduler", store_id=store_id)
    clone = await peers.start(1, "scheduler", store_id=store_id)
    clone.mesh.add_duplicate_node([first.address])
    for node in (first, clone):
        await node.until(lambda node=node: node.events)
        (event,) = node.events
        assert isinstance(event, NodeIdCollided)
        assert event.is_clone
        assert "a copy of this node's disk is already running" in event.text(1)


async def test_node_connecting_to_itself_logs_no_peer_rejection(peers: Peers) -> None:
    """All machines share one taskd.toml, so `join` lists this node too."""
    head = await peers.start(1, "scheduler")
    dialer = Dialer(head.mesh, hints_module.AddressBook(), 1.0, Random(1))
    for _ in range(3):  # Either end may receive the other's hello first.
        assert await dialer.dial_any([head.address], None) is None
    worker_node = await peers.start(2, "worker", key=KEY.worker_key, join=[head])
    await worker_node.until_peers(1)
    await head.until_peers(2)
    assert head.rejections() == []


async def test_second_connection_from_same_peer_process_is_rejected(peers: Peers) -> None:
    head = await peers.start(1, "scheduler", heartbeat_s=30, peer_timeout_s=60)
    worker_node = await peers.start(2, "worker", key=KEY.worker_key, join=[head])
    await head.until_peers(2)
    context = worker_node.mesh.keyring.current.client
    second = await RawClient.tls(head, context)
    second.send(encode(msg.Hello(msg.PROTOCOL_VERSION, "home", worker_node.info)))
    assert goodbyes(await second.read_until_closed()) == ["already connected"]
    assert head.peers == {2}
    assert head.downs() == []
    second.close()


@pytest.mark.parametrize("version", [msg.PROTOCOL_VERSION - 1, msg.PROTOCOL_VERSION + 1])
async def test_protocol_version_mismatch_is_rejected_with_reason(peers: Peers, version: int) -> None:
    head = await peers.start(1, "scheduler")
    info = msg.NodeInfo(66, "odd", ("worker",), os.urandom(16), 66, "9.9")
    client = await RawClient.tls(head, Credentials(KEY.worker_key, info).client)
    client.send(encode(msg.Hello(version, "home", info)))
    client.send(encode(VersionRefusal(version, "9.9", "home", "odd", is_leader=True, may_lead=True)))
    assert (
        encode(VersionRefusal(msg.PROTOCOL_VERSION, "1.0", "home", "node1", False, False))
        in await client.read_until_closed()
    )
    (reason,) = head.rejections()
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
    client.close()


async def test_duplicate_node_id_is_rejected(peers: Peers) -> None:
    head = await peers.start(1, "scheduler", heartbeat_s=30, peer_timeout_s=60)
    worker_node = await peers.start(2, "worker", key=KEY.worker_key, join=[head])
    await head.until_peers(2)
    other = await peers.start(2, "worker", key=KEY.worker_key, join=[head])
    await other.until(other.downs)
    assert "node ID 2 is taken by node2" in other.downs()[0].reason
    assert ("error", "two nodes have the same ID") in [(level, text) for level, text, _ in head.lines]
    assert head.downs() == []
    assert [up.node for up in head.ups()] == [worker_node.info]


async def test_silent_peer_is_disconnected(peers: Peers) -> None:
    head = await peers.start(1, "scheduler", heartbeat_s=0.05, peer_timeout_s=0.2)
    raw_worker = await RawClient.worker(head)
    await head.until(head.downs)
    assert head.downs()[0].reason.startswith("silent for")
    assert not head.downs()[0].is_orderly
    raw_worker.close()


async def test_slow_reader_is_disconnected(peers: Peers, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection_module, "BUFFERED_BYTES_MAX", 4 << 20)
    head = await peers.start(1, "scheduler", peer_timeout_s=60)
    raw_worker = await RawClient.worker(head)
    await head.mesh.drained(66)
    for number in range(40):
        head.mesh.send(66, msg.ResponsePart(number, bytes(1 << 20), False))
        await asyncio.sleep(0)
    await head.until(head.downs)
    assert head.downs() == [PeerDown(66, "is reading too slowly", False)]
    await asyncio.wait_for(head.mesh.drained(66), WAIT_S)
    raw_worker.close()


async def test_disconnect_unblocks_sender_waiting_on_full_write_buffer(peers: Peers) -> None:
    head = await peers.start(1, "scheduler", peer_timeout_s=60)
    raw_worker = await RawClient.worker(head)
    waits: list[asyncio.Task[None]] = []
    while not waits or waits[-1].done():
        head.mesh.send(66, msg.ResponsePart(1, bytes(1 << 20), False))
        await asyncio.sleep(0)
        waits.append(asyncio.create_task(head.mesh.drained(66)))
        await asyncio.sleep(0)
    raw_worker.abort()
    await head.until(head.downs)
    await asyncio.wait_for(waits[-1], WAIT_S)


# -- Untrusted peers ---------------------------------------------------------------------------------------------------


async def assert_rejected(node: Node, reason: str) -> None:
    await node.until(lambda: any(reason in text for text in node.rejections()))
    assert node.events == []


async def test_key_of_another_cluster_is_rejected_on_both_sides(peers: Peers) -> None:
    head = await peers.start(1, "scheduler")
    for key in (OTHER_KEY.worker_key, OTHER_KEY):
        other = await peers.start(2, "worker", key=key, join=[head])
        await other.until(other.rejections)
        assert "cluster key" in other.rejections()[0]
        assert other.events == []
        await peers.stop(other)
    await head.until(head.rejections)
    assert head.events == []


def context_without_certificate() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


async def test_client_without_certificate_is_rejected(peers: Peers) -> None:
    head = await peers.start(1, "scheduler")
    client = await RawClient.tls(head, context_without_certificate())
    client.send(encode(msg.Goodbye("hello")))
    await assert_rejected(head, "presents no certificate")
    assert await client.read_until_closed() == b""
    client.close()


async def test_tls_1_2_is_rejected(peers: Peers) -> None:
    head = await peers.start(1, "scheduler")
    context = context_without_certificate()
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    with pytest.raises((ssl.SSLError, ConnectionError)):
        await RawClient.tls(head, context)
    await assert_rejected(head, "TLS 1.3")


@pytest.mark.parametrize("data", [b"GET / HTTP/1.1\r\n\r\n", b"\x00" * 500, b"SSH-2.0-OpenSSH\r\n"])
async def test_peer_without_tls_is_rejected(peers: Peers, data: bytes) -> None:
    head = await peers.start(1, "scheduler")
    client = await RawClient.plain(head)
    client.send(data)
    await head.until(head.rejections)
    assert head.events == []
    await client.read_until_closed()
    client.close()


async def test_server_posing_as_scheduler_with_worker_key_is_rejected(peers: Peers) -> None:
    """An attacker with a worker key listens with a certificate that claims the scheduler role."""
    authority = Authority(_derive_secret(KEY.worker_key.secret, b"worker authority"), "worker")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    descriptor = memfd_create("certificate")
    os.write(descriptor, authority.issue(f"taskd://{KEY.fingerprint}/scheduler/9"))
    context.load_cert_chain(f"/proc/self/fd/{descriptor}")
    os.close(descriptor)

    def handle(sock: socket.socket) -> None:
        sock.sendall(BANNER + KEY.fingerprint.encode() + b"\n")
        with contextlib.suppress(OSError), context.wrap_socket(sock, server_side=True) as secured:
            read_until_eof(secured)

    fake = FakeScheduler(handle)
    worker_node = await peers.start(2, "worker", key=KEY.worker_key)
    worker_node.mesh.add_hint(9, [fake.address])
    await assert_rejected(worker_node, "has another cluster key")
    await fake.served()


async def test_connection_error_about_scheduler_with_different_cluster_key_expires(peers: Peers) -> None:
    worker_node = await peers.start(2, "worker", key=KEY.worker_key)
    before = time.monotonic()
    worker_node.mesh.add_foreign_node("10.0.0.9")
    assert worker_node.mesh.dial_errors.messages(before) == ["10.0.0.9 runs a scheduler with another cluster key"]
    assert worker_node.mesh.dial_errors.causes(before) == {DialCause.KEY}
    assert worker_node.mesh.dial_errors.messages(time.monotonic() + DIAL_ERROR_TTL_S) == []


async def test_client_posing_as_scheduler_with_worker_key_is_rejected(peers: Peers) -> None:
    head = await peers.start(1, "scheduler")
    info = msg.NodeInfo(9, "false", ("worker",), bytes(16), 1, "1.0")
    context = Credentials(KEY.worker_key, info).client
    authority = Authority(_derive_secret(KEY.worker_key.secret, b"worker authority"), "worker")
    descriptor = memfd_create("certificate")
    os.write(descriptor, authority.issue(f"taskd://{KEY.fingerprint}/scheduler/9"))
    context.load_cert_chain(f"/proc/self/fd/{descriptor}")
    os.close(descriptor)
    client = await RawClient.tls(head, context)
    await assert_rejected(head, "poses as a scheduler with a worker's key")
    assert await client.read_until_closed() == b""
    client.close()


async def test_plain_text_injected_before_tls_is_never_read_as_a_message(peers: Peers) -> None:
    """A man in the middle appends a plaintext hello to the banner, and would relay the rest."""
    head = await peers.start(1, "scheduler")
    worker_node = await peers.start(2, "worker", key=KEY.worker_key)
    injected = encode(msg.Hello(msg.PROTOCOL_VERSION, "home", head.info)) + encode(msg.Registered(TERM))
    connection = Connection(worker_node.mesh, is_outbound=True)
    await asyncio.get_running_loop().create_connection(lambda: connection, "127.0.0.1", head.mesh.port)
    securing = asyncio.create_task(connection.secure())
    connection.data_received(BANNER + KEY.fingerprint.encode() + b"\n")
    connection.data_received(injected)  # In the same loop iteration, before TLS starts.
    await securing
    assert connection.closed.done()
    assert worker_node.rejections() == ["sent unexpected data before the TLS handshake"]
    assert worker_node.events == head.events == []


async def test_non_taskd_server_is_rejected(peers: Peers) -> None:
    def handle(sock: socket.socket) -> None:
        sock.sendall(b"220 mail.example.org ESMTP\r\n")
        read_until_eof(sock)

    fake = FakeScheduler(handle)
    worker_node = await peers.start(2, "worker", key=KEY.worker_key)
    worker_node.mesh.add_hint(1, [fake.address])
    await assert_rejected(worker_node, "is not a taskd scheduler")
    await fake.served()


async def test_handshake_aborted_by_server_is_not_reported_as_key_mismatch(peers: Peers) -> None:
    """An overloaded scheduler aborts handshakes, so advising the user to import its key would be wrong."""

    def handle(sock: socket.socket) -> None:
        sock.sendall(BANNER + KEY.fingerprint.encode() + b"\n")
        sock.recv(1)

    fake = FakeScheduler(handle)
    worker_node = await peers.start(2, "worker", key=KEY.worker_key)
    before = time.monotonic()
    worker_node.mesh.add_hint(1, [fake.address])
    await assert_rejected(worker_node, "aborted the handshake")
    assert DialCause.KEY not in worker_node.mesh.dial_errors.causes(before)
    assert "key" not in worker_node.rejections()[0]
    await fake.served()


async def test_handshake_aborted_by_client_is_not_reported_as_key_mismatch(peers: Peers) -> None:
    head = await peers.start(1, "scheduler")
    (await RawClient.plain(head)).abort()
    await head.until(head.rejections)
    (fields,) = [fields for _, text, fields in head.lines if text == "peer refused"]
    assert "key" not in fields["reason"]
    assert "advice" not in fields


async def test_idle_connection_hits_handshake_timeout(peers: Peers, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection_module, "HANDSHAKE_TIMEOUT_S", 0.1)
    head = await peers.start(1, "scheduler")
    client = await RawClient.plain(head)
    await assert_rejected(head, "did not finish the handshake in time")
    assert await client.read_until_closed() == b""
    client.close()


async def test_authenticated_peer_that_sends_no_hello_message_times_out(
    peers: Peers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("taskd.protocol.session.HELLO_TIMEOUT_S", 0.1)
    head = await peers.start(1, "scheduler")
    info = msg.NodeInfo(2, "mute", ("worker",), bytes(16), 1, "1.0")
    client = await RawClient.tls(head, Credentials(KEY.worker_key, info).client)
    data = await client.read_until_closed()
    assert [type(message) for message in FrameReader().feed(data)] == [msg.Hello]
    assert head.events == []
    client.close()


PROTOCOL_VIOLATIONS: dict[str, bytes] = {
    "scheduler-only message": encode(msg.Cancel(TERM, ())),
    "leadership claim": encode(msg.Claim(TERM, ())),
    "oversized frame": (0xFFFFFFF0).to_bytes(4, "big"),
    "empty frame": bytes(4),
    "undecodable frame": b"\x00\x00\x00\x01\xc1",
    "second hello": encode(msg.Hello(1, "home", msg.NodeInfo(66, "odd", ("worker",), bytes(16), 1, "1.0"))),
}


@pytest.mark.parametrize("data", PROTOCOL_VIOLATIONS.values(), ids=PROTOCOL_VIOLATIONS)
async def test_protocol_violation_disconnects_only_the_offender(peers: Peers, data: bytes) -> None:
    head = await peers.start(1, "scheduler")
    worker_node = await peers.start(2, "worker", key=KEY.worker_key, join=[head])
    await head.until_peers(2)
    raw_worker = await RawClient.worker(head)
    raw_worker.send(encode(msg.Started(())) + data)
    await head.until(head.downs)
    (down,) = head.downs()
    assert (down.node_id, down.is_orderly) == (66, False)
    assert head.received == []  # Even the valid message in the same read is dropped.
    (goodbye_reason,) = goodbyes(await raw_worker.read_until_closed())
    assert goodbye_reason == f"refused: {down.reason}"
    assert head.rejections() == [down.reason]
    assert head.peers == {2}
    worker_node.mesh.send(1, msg.Started(()))
    await head.until(lambda: head.received == [msg.Started(())])
    raw_worker.close()


async def test_cluster_name_mismatch_is_rejected_with_reason(peers: Peers) -> None:
    head = await peers.start(1, "scheduler")
    worker_node = await peers.start(2, "worker", key=KEY.worker_key, cluster="away", join=[head])
    await assert_rejected(head, "belongs to the cluster 'away', but this node belongs to 'home'")
    await worker_node.until(worker_node.rejections)
    assert worker_node.events == []


async def test_repeated_rejection_of_same_peer_is_logged_once(peers: Peers) -> None:
    head = await peers.start(1, "scheduler")
    for _ in range(5):
        client = await RawClient.plain(head)
        client.send(b"\x00" * 500)
        await client.read_until_closed()
        client.close()
    await until(lambda: head.mesh.rejections.count == 5)
    assert len(head.rejections()) == 1


async def test_half_open_connections_do_not_block_peers(peers: Peers, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gate_module, "HALF_OPEN_PER_SOURCE_MAX", 3)
    head = await peers.start(1, "scheduler")
    clients = [await RawClient.plain(head) for _ in range(5)]
    await assert_rejected(head, "too many unfinished connections")
    assert await clients[0].read_until_closed() == b""
    assert await clients[1].read_until_closed() == b""
    worker_node = await peers.start(2, "worker", key=KEY.worker_key, join=[head])
    await head.until_peers(2)
    await worker_node.until_peers(1)
    for client in clients:
        client.close()


async def test_stop_closes_unauthenticated_connections(peers: Peers) -> None:
    head = await peers.start(1, "scheduler")
    client = await RawClient.plain(head)
    await peers.stop(head)
    assert await client.read_until_closed() == b""
    client.close()


# -- Peer addresses ----------------------------------------------------------------------------------------------------


async def test_number_of_unverified_nodes_being_dialed_is_limited(
    peers: Peers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hints_module, "UNVERIFIED_MAX", 2)
    worker_node = await peers.start(9, "worker", key=KEY.worker_key)
    before = len(asyncio.all_tasks())
    for node_id in range(1, 6):
        worker_node.mesh.add_hint(node_id, ["127.0.0.1:1"])
    await until(lambda: len(asyncio.all_tasks()) <= before + 2 * 2)  # Each may be dialing.


async def test_address_in_use_is_reported(peers: Peers) -> None:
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
