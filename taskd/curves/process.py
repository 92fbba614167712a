"""The subprocess that extracts curves from stored output. A daemon starts it on demand, and it exits when idle.

Requests arrive as frames on stdin, and each gets a response after one time slice of reading. Between requests, the
process reads ahead in the long streams that were requested recently.
"""

import contextlib
import os
import select
import sys
import time
from pathlib import Path

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from taskd.curves.queries import RecordedStream, StoredStream, StreamSeries
from taskd.curves.series import MetricReader, Point, Series, downsample, most_informative
from taskd.util.ipc.frames import READ_BYTES, encode_frame, pop_frames
from taskd.util.system.sparse_files import read_past_hole
from taskd.version import VERSION

TIME_SLICE_S = 0.04  # How long one stream is read at a time.
CHUNK_BYTES = 8 << 10
SAVE_EVERY_BYTES = 4 << 20  # A shorter stream's points are saved only when they are evicted from memory.
READ_AHEAD_S = 15.0  # Reading continues for this long after a request.
REQUEST_POLL_S = 0.003  # The daemon sends its next request within this time, so read-ahead does not interrupt a burst.
IDLE_S_MAX = 300.0
STREAMS_MAX = 400  # in memory
POINTS_MAX = 500_000  # in memory: about 80 MB
NICE = 5

Source = StoredStream | RecordedStream


class ReadState(Struct):
    """Progress in reading one stream. This is also the format of its cache file."""

    reader: MetricReader
    version: str = VERSION  # The parsing rules may change between versions.
    inode: int = 0
    offset: int = 0
    saved_offset: int = 0
    unread_bytes: int = 0
    has_dropped: bool = False


class ReadStateCache:
    """An LRU cache of the read state of recently requested streams."""

    def __init__(self) -> None:
        # With point counts; most recently used last.
        self._states: dict[str | RecordedStream, tuple[ReadState, int]] = {}
        self._unfinished: dict[StoredStream, float] = {}  # read-ahead deadlines; monotonic

    @property
    def has_work(self) -> bool:
        return bool(self._unfinished)

    def handle_request(self, source: Source, points_max: int) -> StreamSeries:
        """Parse a stream for one time slice, and return its series so far, downsampled to about `points_max`.

        Any unread output is queued for `read_ahead`, which continues for up to READ_AHEAD_S.
        """
        try:
            state = self._read_and_cache(source, time.monotonic() + READ_AHEAD_S)
        except FileNotFoundError:
            return StreamSeries(is_found=False)
        except OSError:
            return StreamSeries(is_readable=False)
        series = {
            name: _for_response(metric_series, points_max)
            for name, metric_series in most_informative(state.reader.series).items()
        }
        return StreamSeries(series, state.unread_bytes, state.has_dropped)

    def read_ahead(self) -> None:
        """Read the next unfinished stream for one time slice. Streams are served round-robin."""
        source = next(iter(self._unfinished))
        with contextlib.suppress(OSError):  # The next request gets this error.
            self._read_and_cache(source, self._unfinished.pop(source))

    def _read_and_cache(self, source: Source, read_ahead_until: float) -> ReadState:
        """Read more of a stream and cache the progress. Raises OSError.

        A stream with unread bytes is queued for `read_ahead` until `read_ahead_until`. The state of a file is saved to
        disk when it is evicted from the cache.
        """
        key = source.cache_path if isinstance(source, StoredStream) else source
        state, _ = self._states.pop(key, (None, 0))
        if isinstance(source, RecordedStream):
            state = state or _read_recorded(source)
        else:
            state = _read_stored(source, state)
            if state.unread_bytes and time.monotonic() < read_ahead_until:
                self._unfinished[source] = read_ahead_until
        self._states[key] = state, sum(len(series.points) for series in state.reader.series.values())
        while len(self._states) > STREAMS_MAX or sum(points for _, points in self._states.values()) > POINTS_MAX:
            oldest = next(iter(self._states))
            evicted, _ = self._states.pop(oldest)
            if isinstance(oldest, str) and evicted.offset > evicted.saved_offset:
                _save(evicted, oldest)
        return state


def _read_recorded(source: RecordedStream) -> ReadState:
    """Parse the metrics in an output tail that is stored in an attempt's report."""
    reader = MetricReader(is_skipping=not source.is_whole)
    reader.feed(source.data)
    reader.end()
    return ReadState(reader)


def _read_stored(source: StoredStream, state: ReadState | None) -> ReadState:
    """Parse metrics from a task's output file for up to TIME_SLICE_S of CPU time, and return the parser state.

    Continues from `state`, or else from the cache file. Starts over if the file was replaced or truncated, or was read
    by another version of taskd. Raises OSError.
    """
    with open(source.path, "rb", buffering=0) as file:
        status = os.fstat(file.fileno())
        state = state or _load(source.cache_path)
        if state is None or (state.version, state.inode) != (VERSION, status.st_ino) or state.offset > status.st_size:
            state = ReadState(MetricReader(), inode=status.st_ino)
        deadline = time.process_time() + TIME_SLICE_S
        while state.offset < status.st_size and time.process_time() < deadline:
            start, data = read_past_hole(file.fileno(), state.offset, CHUNK_BYTES)
            if start > state.offset:
                state.has_dropped = True
                state.reader.skip()
            state.reader.feed(data)
            state.offset = start + len(data)
    state.unread_bytes = max(0, status.st_size - state.offset)
    if source.has_ended and not state.unread_bytes:
        state.reader.end()
    if state.offset - state.saved_offset >= SAVE_EVERY_BYTES:
        _save(state, source.cache_path)
    return state


def _load(path: str) -> ReadState | None:
    try:
        return msgspec.msgpack.decode(Path(path).read_bytes(), type=ReadState)
    except OSError, ValueError:
        return None


def _save(state: ReadState, path: str) -> None:
    """Write a read state to its cache file, so that a later read continues there. Errors are ignored.

    The write need not be atomic: a partial file cannot be decoded, so its stream is simply read again.
    """
    state.saved_offset = state.offset
    with contextlib.suppress(OSError):
        Path(path).parent.mkdir(exist_ok=True)
        Path(path).write_bytes(msgspec.msgpack.encode(state))


def _for_response(series: Series, points_max: int) -> Series:
    """Downsample a series, and backfill the counters that its first points are missing.

    A point printed before any epoch or step, such as an initial validation, gets the first epoch or step that follows.
    """
    points = downsample(series.points, points_max)
    epoch = next((point.epoch for point in points if point.epoch is not None), None)
    step = next((point.step for point in points if point.step is not None), None)
    for index, point in enumerate(points):
        if (point.epoch is None) == (epoch is None) and (point.step is None) == (step is None):
            break
        points[index] = Point(point.number, _or_default(point.epoch, epoch), _or_default(point.step, step), point.value)
    return replace(series, points=points)


def _or_default(value: float | None, default: float | None) -> float | None:
    return default if value is None else value


def main(arguments: list[str]) -> None:
    """Serve requests from stdin, reading ahead between them. Return at EOF, or after being idle for IDLE_S_MAX."""
    os.umask(0o077)
    with contextlib.suppress(OSError):
        os.nice(NICE)
    decode = msgspec.msgpack.Decoder(tuple[Source, int]).decode
    cache = ReadStateCache()
    received = bytearray()
    while True:
        has_request, _, _ = select.select([sys.stdin], [], [], REQUEST_POLL_S if cache.has_work else IDLE_S_MAX)
        if has_request and (data := os.read(sys.stdin.fileno(), READ_BYTES)):
            received += data
            for frame in pop_frames(received):
                sys.stdout.buffer.write(encode_frame(msgspec.msgpack.encode(cache.handle_request(*decode(frame)))))
                sys.stdout.buffer.flush()
        elif cache.has_work and not has_request:
            cache.read_ahead()
        else:
            return
