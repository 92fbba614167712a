"""The lifecycle of a peer session: handshake, permitted messages, heartbeats, clock offset, timeout and goodbye."""

import msgspec
import pytest

from taskd.errors import ProtocolError, Refused
from taskd.protocol.frames import FrameReader, encode
from taskd.protocol.messages import (
    MAY_SEND,
    PROTOCOL_VERSION,
    Goodbye,
    HandOver,
    Hello,
    Leading,
    Message,
    Ping,
    Pong,
    Role,
    Term,
)
from taskd.protocol.session import HELLO_TIMEOUT_S, LATE_HEARTBEATS, MEASURE_HEARTBEATS, PeerSession, State
from tests.protocol.sessions import HEARTBEAT_S, LOCAL_NODE, PEER_NODE, TIMEOUT_S, hello, open_session, session
from tests.support.message_samples import ONE_OF_EACH


def sent(session: PeerSession) -> list[Message]:
    return FrameReader().feed(b"".join(session.pop_outgoing()))


# -- Handshake ---------------------------------------------------------------------------------------------------------


def test_session_sends_hello_and_opens_on_peer_hello() -> None:
    peer_session = session()
    assert sent(peer_session) == [Hello(PROTOCOL_VERSION, "home", LOCAL_NODE)]
    assert peer_session.state is State.GREETING
    assert peer_session.peer is None
    peer_session.receive(hello(), 1.0)
    assert peer_session.state is State.OPEN
    assert peer_session.peer == PEER_NODE
    assert sent(peer_session) == [Ping(1, 1000.0)]


@pytest.mark.parametrize(
    "message", [it for it in ONE_OF_EACH if type(it) not in (Hello, Goodbye)], ids=lambda it: type(it).__name__
)
def test_messages_before_hello_are_rejected(message: Message) -> None:
    with pytest.raises(ProtocolError, match=f"must be Hello, not {type(message).__name__}"):
        session(certified_roles=("scheduler", "worker")).receive(encode(message), 0.0)


def test_goodbye_before_hello_is_reported_as_rejection() -> None:
    with pytest.raises(Refused, match="refuses this node: refused: no"):
        session().receive(encode(Goodbye("refused: no")), 0.0)


@pytest.mark.parametrize(
    ("greeting", "complaint"),
    [
        (hello(version=PROTOCOL_VERSION + 1) + encode(Goodbye("refused")), "upgrade taskd here"),
        (hello(version=PROTOCOL_VERSION - 1) + encode(Goodbye("refused")), "upgrade taskd there"),
        (hello(cluster="other"), "cluster 'other'"),
        (hello(node_id=3), "claims to be node 3, but its certificate is for node 2"),
        (hello(roles=("scheduler",)), "certificate"),
        (hello(roles=("scheduler", "worker")), "certificate"),
        (hello(store_id=LOCAL_NODE.store_id, boot=LOCAL_NODE.boot), "this node itself"),
        (hello(store_id=LOCAL_NODE.store_id), "copy of this node's disk"),
    ],
)
def test_incompatible_peers_are_rejected(greeting: bytes, complaint: str) -> None:
    peer_session = session()
    with pytest.raises(Refused, match=complaint):
        peer_session.receive(greeting, 0.0)
    assert peer_session.peer is None


def test_peer_with_duplicate_node_id_is_rejected() -> None:
    peer_session = session(certified_id=LOCAL_NODE.node_id)
    with pytest.raises(Refused, match="has our node ID 1 but a different store"):
        peer_session.receive(hello(node_id=LOCAL_NODE.node_id), 0.0)


def test_peer_may_announce_fewer_roles_than_its_certificate_grants() -> None:
    peer_session = session(certified_roles=("scheduler", "worker"))
    peer_session.receive(hello(), 0.0)
    assert peer_session.peer == PEER_NODE


def test_second_hello_is_a_protocol_error() -> None:
    with pytest.raises(ProtocolError, match="second Hello"):
        open_session().receive(hello(), 0.0)


def test_handshake_times_out() -> None:
    peer_session = session()
    assert peer_session.next_deadline() == HELLO_TIMEOUT_S
    peer_session.on_deadline(HELLO_TIMEOUT_S - 0.1)
    peer_session.receive(b"\x00", HELLO_TIMEOUT_S - 0.05)  # Trickling bytes does not extend the deadline.
    with pytest.raises(ProtocolError, match="no handshake within"):
        peer_session.on_deadline(HELLO_TIMEOUT_S)


# -- Roles -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("roles", [("scheduler",), ("worker",), ("scheduler", "worker")], ids=",".join)
@pytest.mark.parametrize("message", ONE_OF_EACH, ids=lambda message: type(message).__name__)
def test_each_role_may_send_only_its_allowed_messages(message: Message, roles: tuple[Role, ...]) -> None:
    peer_session = open_session(roles)
    kind = type(message)
    if kind is Hello:
        return  # Allowed for every role, but only once. Tested above.
    if MAY_SEND[kind] & frozenset(roles):
        received = peer_session.receive(encode(message), 0.0)
        assert received == ([] if kind in (Ping, Pong, Goodbye) else [message])
    else:
        with pytest.raises(ProtocolError, match=f"may not send {kind.__name__}"):
            peer_session.receive(encode(message), 0.0)


def test_listing_worker_role_twice_in_hello_does_not_permit_scheduler_messages() -> None:
    peer_session = session(certified_roles=("worker",))
    peer_session.receive(hello(roles=("worker", "worker")), 0.0)
    with pytest.raises(ProtocolError, match="a worker may not send HandOver"):
        peer_session.receive(encode(HandOver(Term(1, 1, 1), 1)), 0.0)


def test_messages_in_same_read_as_hello_are_delivered() -> None:
    peer_session = session(certified_roles=("scheduler",))
    assert peer_session.receive(hello(roles=("scheduler",)) + encode(Leading(None)), 0.0) == [Leading(None)]


# -- Heartbeats --------------------------------------------------------------------------------------------------------


def test_pong_echoes_ping_number_with_local_time() -> None:
    peer_session = open_session()
    peer_session.receive(encode(Ping(77, 5.0)), 0.1)
    assert sent(peer_session) == [Pong(77, 1000.0)]


def test_ping_is_sent_every_heartbeat() -> None:
    peer_session = open_session()
    assert peer_session.next_deadline() == HEARTBEAT_S
    peer_session.on_deadline(HEARTBEAT_S - 0.01)
    assert sent(peer_session) == []
    peer_session.on_deadline(HEARTBEAT_S)
    assert sent(peer_session) == [Ping(2, 1000.0)]
    assert peer_session.next_deadline() == 2 * HEARTBEAT_S


def test_node_with_higher_id_pings_only_to_measure_latency_or_if_peer_ping_is_overdue() -> None:
    peer_session = session(local_node=msgspec.structs.replace(LOCAL_NODE, node_id=3))
    peer_session.receive(hello(), 0.0)
    peer_session.pop_outgoing()
    now = 0.0
    pings_sent = 0
    for number in range(1, 4 * MEASURE_HEARTBEATS + 1):
        now = number * HEARTBEAT_S
        peer_session.receive(encode(Ping(number, 1.0)), now - 0.01)
        peer_session.on_deadline(now)
        messages = sent(peer_session)
        assert Pong(number, 1000.0) in messages
        pings_sent += len(messages) - 1
    assert pings_sent == 3  # Only to measure the round trip.
    peer_session.on_deadline(now + LATE_HEARTBEATS * HEARTBEAT_S - 0.02)
    assert sent(peer_session) == []
    peer_session.on_deadline(now + LATE_HEARTBEATS * HEARTBEAT_S)  # The peer's ping is overdue.
    assert len(sent(peer_session)) == 1


def test_node_with_lower_id_pings_on_every_heartbeat() -> None:
    peer_session = open_session()
    for number in range(1, 10):
        peer_session.receive(encode(Ping(number, 1.0)), number * HEARTBEAT_S - 0.01)
        peer_session.on_deadline(number * HEARTBEAT_S)
        assert [type(message) for message in sent(peer_session)] == [Pong, Ping]


def test_round_trip_and_clock_offset_come_from_fastest_pong() -> None:
    peer_session = open_session()
    # The ping was sent at local time 1000. The pong reports 1010.2 and arrives 0.4 s later, so the peer is 10 s ahead.
    peer_session.receive(encode(Pong(1, 1010.2)), 0.4)
    assert peer_session.round_trip_s == pytest.approx(0.4)
    assert peer_session.clock_offset_s == pytest.approx(10.0)
    peer_session.on_deadline(0.5)
    peer_session.receive(encode(Pong(2, 1013.0)), 0.6)
    assert peer_session.round_trip_s == pytest.approx(0.1)
    assert peer_session.clock_offset_s == pytest.approx(12.95)
    peer_session.on_deadline(1.0)
    peer_session.receive(encode(Pong(3, 1099.0)), 1.9)  # A slower sample does not replace the estimate.
    assert peer_session.clock_offset_s == pytest.approx(12.95)


def test_unsolicited_pongs_are_ignored() -> None:
    peer_session = open_session()
    peer_session.receive(encode(Pong(5, 9999.0)), 0.1)
    assert peer_session.round_trip_s is None
    peer_session.receive(encode(Pong(1, 1000.0)), 0.2)
    peer_session.receive(encode(Pong(1, 9999.0)), 0.2)
    assert peer_session.clock_offset_s == pytest.approx(-0.1)


def test_old_round_trip_samples_expire() -> None:
    peer_session = open_session()
    peer_session.receive(encode(Pong(1, 1000.0)), 0.001)
    now = 0.0
    for number in range(2, 12):
        now += HEARTBEAT_S
        peer_session.on_deadline(now)
        peer_session.receive(encode(Pong(number, 1000.0)), now + 0.1)
    assert peer_session.round_trip_s == pytest.approx(0.1)


def test_silent_peer_times_out_and_any_data_resets_timer() -> None:
    peer_session = open_session()
    now = 0.0
    while now < TIMEOUT_S - HEARTBEAT_S:
        now = peer_session.next_deadline()
        peer_session.on_deadline(now)
    peer_session.receive(encode(Pong(1, 0.0))[:3], 2.0)  # A partial frame also resets the timer.
    peer_session.on_deadline(TIMEOUT_S)
    with pytest.raises(ProtocolError, match=r"silent for 2\.5 s"):
        peer_session.on_deadline(2.0 + TIMEOUT_S)


# -- Goodbye -----------------------------------------------------------------------------------------------------------


def test_goodbye_closes_session_and_later_messages_are_ignored() -> None:
    peer_session = open_session(("scheduler",))
    assert peer_session.receive(encode(Leading(None)) + encode(Goodbye("stopping")) + encode(Leading(None)), 0.0) == [
        Leading(None)
    ]
    assert peer_session.state is State.CLOSED
    assert peer_session.goodbye == "stopping"
    peer_session.on_deadline(100.0)
