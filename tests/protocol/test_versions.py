"""The handshake between nodes of different protocol versions. These bytes are frozen: never update them to match the
code.
"""

import msgspec
import pytest

from taskd.errors import ProtocolError, Refused
from taskd.protocol.frames import encode
from taskd.protocol.messages import Goodbye, NodeInfo
from taskd.protocol.session import HELLO_TIMEOUT_S, LeadershipStatus, PeerSession
from taskd.protocol.versions import VersionRefusal

LAB1 = NodeInfo(1, "lab1", ("scheduler",), b"w" * 16, 11, "0.9.0")
HELLO_START = b"\xa5hello\x08"  # follows the frame length and the array header
REFUSAL = b"\x00\x00\x00\x1c\x97\xa7refusal\x08\xa50.9.0\xa4home\xa4lab1\xc3\xc3"


def frame(*fields: object) -> bytes:
    body = msgspec.msgpack.encode(fields)
    return len(body).to_bytes(4, "big") + body


FUTURE_HELLO = frame("hello", 99, {"everything": "else"}, "has", "changed")


def leader() -> PeerSession:
    return PeerSession(
        LAB1,
        "home",
        2,
        ("scheduler",),
        now=0.0,
        utc=lambda: 0.0,
        leadership_status=lambda: LeadershipStatus(is_leader=True, may_lead=True),
        protocol=8,
    )


def test_version_rejection_wire_format_is_frozen() -> None:
    session = leader()
    assert session.receive(FUTURE_HELLO, 0.0) == []
    hello, refusal = session.pop_outgoing()
    assert hello[5:].startswith(HELLO_START)
    assert refusal == REFUSAL


@pytest.mark.parametrize("piece_bytes", [1, 7, 1000])
def test_version_rejection_from_future_protocol_is_parsed(piece_bytes: int) -> None:
    data = FUTURE_HELLO + frame("refusal", 99, "7.0", "home", "lab2", True, False, "a new field") + b"\xff" * 9
    session = leader()

    def receive_in_pieces() -> None:
        for start in range(0, len(data), piece_bytes):
            session.receive(data[start : start + piece_bytes], 0.0)

    with pytest.raises(Refused, match="speaks version 99 of the protocol, and we speak 8: upgrade taskd here"):
        receive_in_pieces()
    assert session.refusal == VersionRefusal(99, "7.0", "home", "lab2", is_leader=True, may_lead=False)
    assert session.peer is None


@pytest.mark.parametrize(
    ("answer", "mismatch"),
    [
        (encode(Goodbye("refused")), "other_version"),
        (frame("refusal", 99, "7.0", "home", "lab\x1b[2J", True, True), "other_version"),
        (frame("refusal", 8, "7.0", "home", "lab2", True, True), "other_version"),
        (frame("refusal", 99, "7.0", "elsewhere", "lab2", True, True), "other_cluster"),
    ],
)
def test_version_rejection_is_ignored_if_invalid_or_from_another_cluster(answer: bytes, mismatch: str) -> None:
    session = leader()
    with pytest.raises(Refused):
        session.receive(FUTURE_HELLO + answer, 0.0)
    assert (session.refusal, session.mismatch) == (None, mismatch)


def test_waiting_for_version_rejection_times_out() -> None:
    session = leader()
    session.receive(FUTURE_HELLO, 0.0)
    assert session.next_deadline() == HELLO_TIMEOUT_S
    with pytest.raises(ProtocolError):
        session.on_deadline(HELLO_TIMEOUT_S)
