"""What is asked about one stream of output, and the answer. Both pass between nodes, and to the reading process."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta, Struct

from taskd.curves.series import Series
from taskd.protocol.messages import MetricName, TaskId, Unsigned
from taskd.util.formats.limits import CURVE_POINTS_MAX, METRICS_MAX


class SeriesQuery(Struct, array_like=True, frozen=True):
    """Asks a worker for the StreamSeries of an attempt."""

    task_id: TaskId
    attempt: Unsigned
    stream: Literal["stdout", "stderr"]
    points_max: Annotated[int, Meta(ge=2, le=CURVE_POINTS_MAX)]


class StoredStream(Struct, array_like=True, frozen=True, tag=True):
    """A stream in a file of this machine."""

    path: str
    cache_path: str  # where the points of a long stream are kept. It stays the same when the stream's file is moved.
    has_ended: bool


class RecordedStream(Struct, array_like=True, frozen=True, tag=True):
    """The end of a stream, from the report of its attempt."""

    data: bytes
    is_whole: bool


class StreamSeries(Struct, array_like=True, frozen=True):
    """The series of one stream, as far as it was read."""

    series: Annotated[dict[MetricName, Series], Meta(max_length=METRICS_MAX)] = {}
    unread_bytes: Unsigned = 0  # Reading continues for a while after the answer.
    has_dropped: bool = False  # A part of the stream was dropped before it could be read.
    is_found: bool = True
    is_readable: bool = True  # False after an error of the disk


class CopiedStream(Struct, array_like=True, frozen=True):
    """One stream of a command with `resume`, at the instant of a copy."""

    found: StreamSeries
    tail: bytes
    tail_offset: Unsigned


class CopiedOutput(Struct, array_like=True, frozen=True):
    """The output that travels with a copy, so that it does not go with the machine."""

    fence: str  # the fencing token of the attempt
    stdout: CopiedStream
    stderr: CopiedStream
