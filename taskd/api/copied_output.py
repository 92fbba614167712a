"""Reads the curves and the end of the output that were saved with the last copy of an attempt's directory.

A command with `resume` copies its directory to the file store. This part of its output therefore outlives its worker.
"""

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
    """The saved part of an attempt's "stdout" or "stderr". None if there is no copy, or it cannot be read."""
    if not (name := copied_output(attempt)):
        return None
    with suppress(Unavailable, ValueError, RecursionError):
        output = msgspec.msgpack.decode(await _read_archive(name, service), type=CopiedOutput)
        if output.fence.endswith(task_id.hex()):  # A dishonest worker could name the output of another task.
            return output.stdout if stream == "stdout" else output.stderr
    return None


async def _read_archive(name: str, service: Service) -> bytes:
    """The bytes of an archive in the file store. Empty if it is missing or too large. Raises Unavailable."""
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
