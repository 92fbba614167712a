"""Requests and responses about an output stream's curves, exchanged between nodes and with the reader process."""

from typing import Annotated, Literal

from msgspec import Meta, Struct

from taskd.curves.series import Series
from taskd.protocol.messages import MetricName, TaskId, Unsigned
from taskd.util.formats.limits import CURVE_POINTS_MAX, METRICS_MAX


class SeriesQuery(Struct, array_like=True, frozen=True):
    """A request to a worker for an attempt's StreamSeries."""

    task_id: TaskId
    attempt: Unsigned
    stream: Literal["stdout", "stderr"]
    points_max: Annotated[int, Meta(ge=2, le=CURVE_POINTS_MAX)]


class StoredStream(Struct, array_like=True, frozen=True, tag=True):
    """An output stream stored in a local file."""

    path: str
    cache_path: str  # where a long stream's points are cached. Unchanged when the stream's file is moved.
    has_ended: bool


class RecordedStream(Struct, array_like=True, frozen=True, tag=True):
    """The tail of an output stream, from its attempt's report."""

    data: bytes
    is_whole: bool


class StreamSeries(Struct, array_like=True, frozen=True):
    """The series of one stream, as far as it has been read."""

    series: Annotated[dict[MetricName, Series], Meta(max_length=METRICS_MAX)] = {}
    unread_bytes: Unsigned = 0  # Reading continues for a while after the response.
    has_dropped: bool = False  # Part of the stream was dropped before it could be read.
    is_found: bool = True
    is_readable: bool = True  # False after a disk error


class SnapshotStream(Struct, array_like=True, frozen=True):
    """One stream of a `resume` command at the time of a snapshot."""

    found: StreamSeries
    tail: bytes
    tail_offset: Unsigned


class SnapshotOutput(Struct, array_like=True, frozen=True):
    """The output that is stored with a snapshot, so that it survives the loss of the machine."""

    fence: str  # the fencing token of the attempt
    stdout: SnapshotStream
    stderr: SnapshotStream
