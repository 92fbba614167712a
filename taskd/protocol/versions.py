"""The messages exchanged by nodes with different protocol versions.

This format is frozen, because every future version must be able to read it: see "Versions" in docs/protocol.md. It
therefore uses no types from messages.py, and ignores fields that later versions append.
"""

from typing import Annotated

import msgspec
from msgspec import Meta, Struct

_Number = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]
_Text = Annotated[str, Meta(max_length=255)]
_DECODE_ERRORS = (msgspec.DecodeError, UnicodeDecodeError, RecursionError)


class VersionRefusal(Struct, array_like=True, frozen=True, tag="refusal"):
    """The response to a Hello with a different version. The sender's node ID and roles are in its certificate.

    Attributes:
        protocol: The sender's version of the protocol.
        release: The sender's version of taskd, such as "0.12.0".
        is_leader: The sender is the leader, or its claim is in progress.
        may_lead: The sender is a scheduler, and is not stopping.
    """

    protocol: _Number
    release: _Text
    cluster: _Text
    name: _Text
    is_leader: bool
    may_lead: bool


class _HelloStart(Struct, array_like=True, frozen=True, tag="hello"):
    protocol: _Number


def protocol_of_hello(body: bytes) -> int | None:
    """Return the protocol version from a Hello of any version, or None if the frame body is not a Hello."""
    try:
        return msgspec.msgpack.decode(body, type=_HelloStart).protocol
    except _DECODE_ERRORS:
        return None


def decode_refusal(body: bytes) -> VersionRefusal | None:
    """Decode a VersionRefusal from a frame body, or return None if it holds something else."""
    try:
        return msgspec.msgpack.decode(body, type=VersionRefusal)
    except _DECODE_ERRORS:
        return None
