"""Reads the curves and the output tail that were saved with an attempt's latest snapshot.

A command with `resume` snapshots its directory to the file store, so this part of its output outlives its worker.
"""

from contextlib import suppress

import msgspec

from taskd.api.service import Caller, Service
from taskd.api.streams import close_stream
from taskd.core.tasks.checkpoints import snapshot_output_archive
from taskd.core.tasks.spec import Attempt
from taskd.curves.queries import SnapshotOutput, SnapshotStream
from taskd.errors import Unavailable

BYTES_MAX = 8 << 20
_READER = Caller("", is_admin=False, may_change=False)


async def read_snapshot_stream(
    task_id: bytes, attempt: Attempt, stream: str, service: Service
) -> SnapshotStream | None:
    """Return the tail and curves of "stdout" or "stderr" that were saved with an attempt's latest snapshot.

    This part of the output outlives the worker. Returns None if there is no readable snapshot.
    """
    if not (name := snapshot_output_archive(attempt)):
        return None
    with suppress(Unavailable, ValueError, RecursionError):
        output = msgspec.msgpack.decode(await _read_archive(name, service), type=SnapshotOutput)
        if output.fence.endswith(task_id.hex()):  # A malicious worker could reference another task's output.
            return output.stdout if stream == "stdout" else output.stderr
    return None


async def _read_archive(name: str, service: Service) -> bytes:
    """Read an archive from the file store. Return b"" if it is missing or too large. Raises Unavailable."""
    chunks = (await service.node.get_archive(_READER, name)).stream
    if chunks is None:
        return b""
    data = bytearray()
    try:
        async for chunk in chunks:
            data += chunk
            if len(data) > BYTES_MAX:
                return b""
    finally:
        await close_stream(chunks)
    return bytes(data)
