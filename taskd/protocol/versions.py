"""What nodes with different versions of the protocol send each other. Pure.

This format is frozen, because every future version has to read it: see "Versions" in docs/protocol.md. So it uses no
type of messages.py, and it ignores fields that later versions add at the end.
"""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta, Struct

_Number = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]
_Text = Annotated[str, Meta(max_length=255)]
_NOT_READABLE = (msgspec.DecodeError, UnicodeDecodeError, RecursionError)


class VersionRefusal(Struct, array_like=True, frozen=True, tag="refusal"):
    """The answer to a Hello of another version. The sender's node id and roles are in its certificate.

    Attributes:
        protocol: The sender's version of the protocol.
        release: The sender's version of taskd, such as "0.11.0".
        leads: The sender leads, or its claim is in progress.
        may_lead: The sender is a scheduler, and is not stopping.
    """

    protocol: _Number
    release: _Text
    cluster: _Text
    name: _Text
    leads: bool
    may_lead: bool


class _HelloStart(Struct, array_like=True, frozen=True, tag="hello"):
    protocol: _Number


def protocol_of_hello(body: bytes) -> int | None:
    """The version of the protocol in a Hello of any version. None if the body of this frame is not a Hello."""
    try:
        return msgspec.msgpack.decode(body, type=_HelloStart).protocol
    except _NOT_READABLE:
        return None


def decode_refusal(body: bytes) -> VersionRefusal | None:
    """The refusal in the body of a frame. None if the frame has something else."""
    try:
        return msgspec.msgpack.decode(body, type=VersionRefusal)
    except _NOT_READABLE:
        return None
