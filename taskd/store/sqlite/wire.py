"""Messages between a store and its processes: length-prefixed msgpack, with responses in request order."""

import struct
from collections.abc import Callable
from typing import Any, BinaryIO

import msgspec
from msgspec import Struct

from taskd.core.effects import Purge
from taskd.core.tasks.backlog import Backlog
from taskd.core.tasks.history import RetainedRow
from taskd.protocol.messages import CommitId, TaskRow
from taskd.store.base import Query
from taskd.store.usage import UsagePage, UsageQuery

# The length prefix is eight bytes, because a commit has no size limit.
LENGTH = struct.Struct(">Q")

_encoder = msgspec.msgpack.Encoder()


class _Value(Struct, array_like=True, frozen=True, tag=str.lower):
    """A request or response."""


class Write(_Value, frozen=True):
    """Write all of this atomically and durably; see core.effects.Commit.

    Rows are arrays of all columns, except that `updated` rows have only changes.MUTABLE_COLUMNS. `term` and
    `last_purge` are JSON.
    """

    term: bytes | None
    inserted: list[Any]
    updated: list[Any]
    taken: list[Any] = []
    purged: list[bytes] = []
    purges: list[Purge] = []
    version_vector: list[tuple[int, int, int, int]] = []  # epoch, node_id, boot, lsn
    last_purge: bytes | None = None
    has_unreplicated: bool | None = None
    metadata: list[Any] = []
    removed_metadata: list[tuple[str, str, str]] = []  # kind, owner, name


class Scan(_Value, frozen=True):
    """Read one page of the matching tasks, at most `limit`, regardless of the query's own limit."""

    query: Query
    limit: int


class ScanIds(_Value, frozen=True):
    """Read one page of the IDs with this suffix."""

    suffix: str
    before: bytes
    limit: int


class Count(_Value, frozen=True):
    """Count one page of an array's tasks."""

    before: bytes
    array: bytes = b""


class Unfinished(_Value, frozen=True):
    """Read one page of the unfinished tasks, in ID order, as a Backlog."""

    after: bytes


class ScanMissing(_Value, frozen=True):
    """Read one page of the tasks not covered by `version_vector`, in ID order."""

    version_vector: list[CommitId]
    after: bytes


class Fetch(_Value, frozen=True):
    """Read as many rows for these sorted IDs as fit in a response."""

    ids: list[bytes]


class ReadStates(_Value, frozen=True):
    """Read the states of these tasks."""

    ids: list[bytes]


class AllIds(_Value, frozen=True):
    """Read one page of all IDs, in ascending order."""

    after: bytes


class ScanFinished(_Value, frozen=True):
    """Read one page of up to `limit` purgeable task IDs, in ascending order; see core.effects.ReadExpired."""

    before_utc: float
    old_commits: list[CommitId]
    after: bytes
    limit: int


class ScanRetained(_Value, frozen=True):
    """Read one page of the tasks with this retention mark, newest first."""

    notability: int
    before: bytes


class SumUsage(_Value, frozen=True):
    """Sum the usage of one page of all tasks, in ID order."""

    query: UsageQuery
    after: bytes


class CopyInto(_Value, frozen=True):
    """Copy the open database into an empty file. The response is Written, but the copy is not durable."""

    path: bytes


class Written(_Value, frozen=True):
    """The write succeeded."""


class Rows(_Value, frozen=True):
    """A page of tasks, and the next cursor (empty at the end)."""

    rows: list[TaskRow]
    next: bytes


class Waiting(_Value, frozen=True):
    """A page of the unfinished tasks, and the next cursor."""

    backlog: Backlog
    next: bytes


class RetainedRows(_Value, frozen=True):
    """A page of the retained tasks, and the next cursor."""

    rows: list[RetainedRow]
    next: bytes


class Ids(_Value, frozen=True):
    """A page of IDs, and the next cursor."""

    ids: list[bytes]
    next: bytes


class Counts(_Value, frozen=True):
    """A page of counts by state, and the next cursor."""

    counts: dict[int, int]
    next: bytes


class States(_Value, frozen=True):
    """The states of those tasks that exist."""

    states: dict[bytes, int]


class Sums(_Value, frozen=True):
    """The usage of a page of tasks."""

    usage: UsagePage


class Failed(_Value, frozen=True):
    """The request failed."""

    reason: str
    is_disk_full: bool = False  # If true, nothing was written.
    is_damaged: bool = False


class Ping(_Value, frozen=True):
    """A liveness check, accepted by any store process."""


class Alive(_Value, frozen=True):
    """The response to Ping."""

    pid: int


PING_BODY = _encoder.encode(Ping())

Read = (
    Scan
    | ScanIds
    | Count
    | Unfinished
    | ScanMissing
    | Fetch
    | ReadStates
    | AllIds
    | ScanFinished
    | ScanRetained
    | SumUsage
    | CopyInto
)
StoreResponse = Written | Rows | Waiting | RetainedRows | Ids | Counts | States | Sums | Alive | Failed

decode_write = msgspec.msgpack.Decoder(Write).decode
decode_read: Callable[[bytes], Read] = msgspec.msgpack.Decoder(Read).decode
decode_response: Callable[[memoryview], StoreResponse] = msgspec.msgpack.Decoder(StoreResponse).decode


def frame(value: Struct) -> bytearray:
    """Encode a message with its length prefix."""
    buffer = bytearray(LENGTH.size)
    _encoder.encode_into(value, buffer, LENGTH.size)
    LENGTH.pack_into(buffer, 0, len(buffer) - LENGTH.size)
    return buffer


def receive(stream: BinaryIO) -> bytes | None:
    """Read the next request from a blocking stream. Return None at EOF, even in the middle of a request."""
    try:
        header = stream.read(LENGTH.size)
        if len(header) < LENGTH.size:
            return None
        (length,) = LENGTH.unpack(header)
        body = stream.read(length)
    except ConnectionResetError:  # The daemon was killed before it read a response.
        return None
    return body if len(body) == length else None
