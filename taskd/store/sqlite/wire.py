"""The messages between a store and its processes: msgpack with the length in front, answered in order."""

from __future__ import annotations

import struct
from collections.abc import Callable
from typing import Any, BinaryIO

import msgspec
from msgspec import Struct

from taskd.core.effects import Purge
from taskd.core.tasks.backlog import Backlog
from taskd.core.tasks.history import NotableRow
from taskd.protocol.messages import CommitId, TaskRow
from taskd.store.base import Query
from taskd.store.usage import UsageQuery, UsageSlice

# The length prefix of a message. It has eight bytes, because the size of a commit has no limit of its own.
LENGTH = struct.Struct(">Q")

_encoder = msgspec.msgpack.Encoder()


class _Value(Struct, array_like=True, frozen=True, tag=str.lower):
    """A request or an answer."""


class Write(_Value, frozen=True):
    """Make all of this durable, or nothing: see core.effects.Commit. Rows are arrays of all columns; `updated` rows are
    arrays of the columns in changes.CHANGING. `term` and `last_purge` are JSON."""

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
    """Read one slice of the matching tasks, at most `limit`, regardless of the query's own limit."""

    query: Query
    limit: int


class ScanIds(_Value, frozen=True):
    """Read one slice of the ids with this ending."""

    suffix: str
    before: bytes
    limit: int


class Count(_Value, frozen=True):
    """Count one slice of the entries of an array."""

    before: bytes
    array: bytes = b""


class Unfinished(_Value, frozen=True):
    """Read one slice of the unfinished tasks, by id, as a Backlog."""

    after: bytes


class Lacking(_Value, frozen=True):
    """Read one slice of the tasks that are not covered by `version_vector`, by id."""

    version_vector: list[CommitId]
    after: bytes


class Fetch(_Value, frozen=True):
    """Read the rows of these ids, which are in ascending order, as many as fit into an answer."""

    ids: list[bytes]


class ReadStates(_Value, frozen=True):
    """Read the states of these tasks."""

    ids: list[bytes]


class AllIds(_Value, frozen=True):
    """Read one slice of all ids, ascending."""

    after: bytes


class Ended(_Value, frozen=True):
    """Read one slice of the ids of old tasks, ascending, at most `limit`: see core.effects.ReadOld."""

    before_utc: float
    old_commits: list[CommitId]
    after: bytes
    limit: int


class ScanNotable(_Value, frozen=True):
    """Read one slice of the tasks with this mark, newest first."""

    notability: int
    before: bytes


class AddUpUsage(_Value, frozen=True):
    """Add up the usage of one slice of all tasks, by id."""

    query: UsageQuery
    after: bytes


class CopyInto(_Value, frozen=True):
    """Copy the open database into an empty file. The answer is Written, but the copy is not durable."""

    path: bytes


class Written(_Value, frozen=True):
    """Everything is durable."""


class Rows(_Value, frozen=True):
    """A slice of tasks, and where the next slice starts: `before` or `after` it, empty at the end."""

    rows: list[TaskRow]
    next: bytes


class Waiting(_Value, frozen=True):
    """A slice of the unfinished tasks, and where the next one starts."""

    backlog: Backlog
    next: bytes


class NotableRows(_Value, frozen=True):
    """A slice of the notable tasks, and where the next one starts."""

    rows: list[NotableRow]
    next: bytes


class Ids(_Value, frozen=True):
    """A slice of ids, and where the next one starts."""

    ids: list[bytes]
    next: bytes


class Counts(_Value, frozen=True):
    """A slice of counts by state, and where the next one starts."""

    counts: dict[int, int]
    next: bytes


class States(_Value, frozen=True):
    """The states of those tasks that exist."""

    states: dict[bytes, int]


class Sums(_Value, frozen=True):
    """The usage of a slice of tasks."""

    usage: UsageSlice


class Failed(_Value, frozen=True):
    """The request failed."""

    reason: str
    lacks_room: bool = False  # Nothing was written, because the disk is full.
    is_damaged: bool = False


class Ping(_Value, frozen=True):
    """Asks any of the processes whether it answers."""


class Alive(_Value, frozen=True):
    """The answer to Ping."""

    pid: int


PING_BODY = _encoder.encode(Ping())

Read = (
    Scan
    | ScanIds
    | Count
    | Unfinished
    | Lacking
    | Fetch
    | ReadStates
    | AllIds
    | Ended
    | ScanNotable
    | AddUpUsage
    | CopyInto
)
Answer = Written | Rows | Waiting | NotableRows | Ids | Counts | States | Sums | Alive | Failed

decode_write = msgspec.msgpack.Decoder(Write).decode
decode_read: Callable[[bytes], Read] = msgspec.msgpack.Decoder(Read).decode
decode_answer: Callable[[memoryview], Answer] = msgspec.msgpack.Decoder(Answer).decode


def frame(value: Struct) -> bytearray:
    """The bytes to send."""
    buffer = bytearray(LENGTH.size)
    _encoder.encode_into(value, buffer, LENGTH.size)
    LENGTH.pack_into(buffer, 0, len(buffer) - LENGTH.size)
    return buffer


def receive(stream: BinaryIO) -> bytes | None:
    """The next request from a blocking stream. None at its end, even in the middle of a request."""
    try:
        header = stream.read(LENGTH.size)
        if len(header) < LENGTH.size:
            return None
        (length,) = LENGTH.unpack(header)
        body = stream.read(length)
    except ConnectionResetError:  # The daemon was killed before it read an answer.
        return None
    return body if len(body) == length else None
