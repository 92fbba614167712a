"""Builders for peer sessions before and after the Hello handshake."""

from __future__ import annotations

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

WE = NodeInfo(1, "we", ("scheduler",), b"w" * 16, 11, "1.0")
THEY = NodeInfo(2, "they", ("worker",), b"t" * 16, 22, "1.0")
HEARTBEAT_S, TIMEOUT_S = 0.5, 2.5


def session(
    certified_id: int = 2, certified_roles: tuple[Role, ...] = ("worker",), utc: float = 1000.0, we: NodeInfo = WE
) -> PeerSession:
    return PeerSession(
        we, "home", certified_id, certified_roles,
        now=0.0, utc=lambda: utc, heartbeat_s=HEARTBEAT_S, timeout_s=TIMEOUT_S,
    )  # fmt: skip


def opened(certified_roles: tuple[Role, ...] = ("worker",)) -> PeerSession:
    """Return a session that has completed the handshake and has an empty send queue."""
    made = session(certified_roles=certified_roles)
    assert made.receive(hello(roles=certified_roles), 0.0) == []
    made.take_outgoing()
    return made


def hello(version: int = PROTOCOL_VERSION, cluster: str = "home", **changes: Any) -> bytes:
    return encode(Hello(version, cluster, msgspec.structs.replace(THEY, **changes)))
