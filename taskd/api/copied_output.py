"""Reads the curves and the end of the output that have travelled with the last copy of an attempt."""

from __future__ import annotations

from contextlib import suppress

import msgspec

from taskd.api.service import Caller, Service
from taskd.api.streams import close_stream
from taskd.core.tasks.checkpoints import copied_output
from taskd.core.tasks.spec import Attempt
from taskd.curves.queries import CopiedOutput, CopiedStream
from taskd.errors import Unavailable

BYTES_MAX = 8 << 20
_READER = Caller("", is_admin=False, may_change=False)


async def copied_stream(task_id: bytes, attempt: Attempt, stream: str, service: Service) -> CopiedStream | None:
    """None if the attempt has no copy, or if that cannot be read."""
    if not (name := copied_output(attempt)):
        return None
    with suppress(Unavailable, ValueError, RecursionError):
        output = msgspec.msgpack.decode(await _read(name, service), type=CopiedOutput)
        if output.fence.endswith(task_id.hex()):  # A worker can name any archive.
            return output.stdout if stream == "stdout" else output.stderr
    return None


async def _read(name: str, service: Service) -> bytes:
    """Empty if the archive is missing or too large. Raises Unavailable."""
    parts = (await service.node.get_archive(_READER, name)).stream
    if parts is None:
        return b""
    data = bytearray()
    try:
        async for part in parts:
            data += part
            if len(data) > BYTES_MAX:
                return b""
    finally:
        await close_stream(parts)
    return bytes(data)
