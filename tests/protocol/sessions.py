"""Builders for peer sessions before and after the Hello handshake."""

from typing import Any

import msgspec

from taskd.protocol.frames import encode
from taskd.protocol.messages import (
    PROTOCOL_VERSION,
    Hello,
    NodeInfo,
    Role,
)
from taskd.protocol.session import PeerSession

LOCAL_NODE = NodeInfo(1, "we", ("scheduler",), b"w" * 16, 11, "1.0")
PEER_NODE = NodeInfo(2, "they", ("worker",), b"t" * 16, 22, "1.0")
HEARTBEAT_S, TIMEOUT_S = 0.5, 2.5


def session(
    certified_id: int = 2,
    certified_roles: tuple[Role, ...] = ("worker",),
    utc: float = 1000.0,
    local_node: NodeInfo = LOCAL_NODE,
) -> PeerSession:
    return PeerSession(
        local_node, "home", certified_id, certified_roles,
        now=0.0, utc=lambda: utc, heartbeat_s=HEARTBEAT_S, timeout_s=TIMEOUT_S,
    )  # fmt: skip


def open_session(certified_roles: tuple[Role, ...] = ("worker",)) -> PeerSession:
    """Return a session that has completed the handshake and has an empty send queue."""
    peer_session = session(certified_roles=certified_roles)
    assert peer_session.receive(hello(roles=certified_roles), 0.0) == []
    peer_session.pop_outgoing()
    return peer_session


def hello(version: int = PROTOCOL_VERSION, cluster: str = "home", **changes: Any) -> bytes:
    return encode(Hello(version, cluster, msgspec.structs.replace(PEER_NODE, **changes)))
