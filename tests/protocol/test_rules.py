"""Message permissions and rate limits, for every role and message kind."""

import itertools
import typing
from typing import Any

import pytest

from taskd.errors import ProtocolError
from taskd.protocol import messages as msg
from taskd.protocol.frames import encode
from taskd.protocol.session import BYTES_PER_S_MAX, GREETING_BYTES_MAX, WINDOW_S, PeerRateLimiter, PeerSession
from tests.protocol.sessions import hello, open_session
from tests.protocol.sessions import session as greeting
from tests.support.message_samples import ONE_OF_EACH

# Duplicates MAY_SEND on purpose, so that any change to it must be confirmed here. S: schedulers, W: workers.
ALLOWED_SENDERS = {
    "Hello": "SW", "Ping": "SW", "Pong": "SW", "Goodbye": "SW",
    "Request": "SW", "RequestPart": "SW", "Response": "SW", "ResponsePart": "SW", "Taken": "SW", "Abandon": "SW",
    "Leading": "SW", "Schedulers": "S", "Problems": "SW",
    "Claim": "S", "Denied": "S", "Attach": "S", "Wanted": "S", "Page": "S", "PageTaken": "S", "Replicate": "S",
    "Replicated": "S", "HandOver": "S",
    "Register": "W", "Inventory": "W", "Started": "W", "Finished": "W", "Offering": "W", "Usage": "W",
    "DevicesHeld": "W",
    "Registered": "S", "Run": "S", "Cancel": "S", "Recall": "S", "Preempt": "S", "Signal": "S", "Enter": "S",
    "DownloadAhead": "S",
    "Acknowledged": "S",
}  # fmt: skip
ROLES: tuple[tuple[msg.Role, ...], ...] = (("scheduler",), ("worker",), ("scheduler", "worker"))
PAIRS = list(itertools.product(ROLES, ONE_OF_EACH))


def test_permission_and_rate_limit_tables_cover_every_message_type() -> None:
    kinds = set(typing.get_args(msg.Any))
    assert kinds == set(msg.MAY_SEND) == set(msg.MESSAGES_PER_S_MAX)
    assert {kind.__name__ for kind in kinds} == set(ALLOWED_SENDERS)


@pytest.mark.parametrize(
    ("roles", "message"), PAIRS, ids=lambda it: type(it).__name__ if isinstance(it, msg.Message) else "+".join(it)
)
def test_each_role_may_send_only_permitted_messages(roles: tuple[msg.Role, ...], message: msg.Message) -> None:
    session = open_session(certified_roles=roles)
    is_allowed = any(role[0].upper() in ALLOWED_SENDERS[type(message).__name__] for role in roles)
    if isinstance(message, msg.Hello):
        with pytest.raises(ProtocolError, match="second Hello"):
            session.receive(encode(message), 1.0)
    elif is_allowed:
        session.receive(encode(message), 1.0)
    else:
        with pytest.raises(ProtocolError, match=f"may not send {type(message).__name__}"):
            session.receive(encode(message), 1.0)


def test_peer_with_worker_certificate_cannot_send_leadership_claim() -> None:
    session: PeerSession = open_session(certified_roles=("worker",))
    with pytest.raises(ProtocolError, match="a worker may not send Claim"):
        session.receive(encode(msg.Claim(msg.Term(1, 1, 1), ())), 1.0)


@pytest.mark.parametrize("message", ONE_OF_EACH, ids=lambda it: type(it).__name__)
def test_exceeding_message_rate_limit_is_a_protocol_error(message: msg.Message) -> None:
    kind = type(message)
    budget = PeerRateLimiter(0.0)
    for _ in range(msg.MESSAGES_PER_S_MAX[kind]):
        budget.count_message(kind)
    with pytest.raises(ProtocolError, match=f"{kind.__name__} in a second"):
        budget.count_message(kind)
    budget.count_bytes(1, WINDOW_S)
    budget.count_message(kind)


def test_exceeding_byte_rate_limit_only_throttles() -> None:
    budget = PeerRateLimiter(0.0)
    assert budget.count_bytes(BYTES_PER_S_MAX, 0.1) == 0.0
    assert budget.count_bytes(1, 0.25) == pytest.approx(0.75)
    assert budget.count_bytes(1, 1.0) == 0.0


def test_large_frame_before_hello_is_rejected() -> None:
    session: Any = PeerSession(
        msg.NodeInfo(1, "we", ("scheduler",), b"w" * 16, 11, "1.0"), "home", 2, ("worker",), now=0.0, utc=lambda: 0.0
    )
    with pytest.raises(ProtocolError, match="is not allowed"):
        session.receive((GREETING_BYTES_MAX + 1).to_bytes(4, "big"), 0.0)


def test_large_message_may_immediately_follow_hello() -> None:
    """A reconnecting worker with many attempts sends a large inventory, which may arrive in the same read as
    its Hello.
    """
    term, signature = msg.Term(1, 1, 1), bytes(16)
    keys = (msg.AttemptKey(bytes(16), number, term, 1, signature) for number in range(msg.ATTEMPTS_MAX))
    large = msg.Inventory(1, tuple(keys))
    assert len(encode(large)) > GREETING_BYTES_MAX
    assert greeting().receive(hello() + encode(large), 0.0) == [large]
