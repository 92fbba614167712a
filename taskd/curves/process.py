"""The subprocess that extracts curves from stored output. A daemon starts it on demand, and it exits when idle.

Requests arrive as frames on stdin, and each gets a response after one time slice of reading. Between requests, the
process reads ahead in the long streams that were requested recently.
"""

from __future__ import annotations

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
from taskd.curves.series import MetricReader, Point, Series, most_telling, thinned
from taskd.util.ipc.frames import READ_BYTES, framed, take_frames
from taskd.util.system.sparse_files import read_kept
from taskd.version import VERSION

TURN_S = 0.04  # How long one stream is read at a time.
CHUNK_BYTES = 8 << 10
SAVE_EVERY_BYTES = 4 << 20  # A shorter stream's points are saved only when they are evicted from memory.
WANTED_S = 15.0  # Reading continues for this long after a request.
PAUSE_S = 0.003  # The daemon sends its next request within this time, so read-ahead does not interrupt a burst.
IDLE_S_MAX = 300.0
STREAMS_MAX = 400  # in memory
POINTS_MAX = 500_000  # in memory: about 80 MB
NICE = 5

Source = StoredStream | RecordedStream


class Reading(Struct):
    """Progress in reading one stream. This is also the format of its cache file."""

    reader: MetricReader
    version: str = VERSION  # The parsing rules may change between versions.
    inode: int = 0
    offset: int = 0
    saved_offset: int = 0
    unread_bytes: int = 0
    has_dropped: bool = False


class Readings:
    """An LRU cache of the read state of recently requested streams."""

    def __init__(self) -> None:
        self._readings: dict[str | RecordedStream, tuple[Reading, int]] = {}  # with point counts; newest last
        self._unfinished: dict[StoredStream, float] = {}  # read-ahead deadlines; monotonic

    @property
    def has_work(self) -> bool:
        return bool(self._unfinished)

    def answer(self, source: Source, points_max: int) -> StreamSeries:
        """Read a stream for one time slice, and return its series so far, downsampled to about `points_max` points."""
        try:
            reading = self._read_and_cache(source, time.monotonic() + WANTED_S)
        except FileNotFoundError:
            return StreamSeries(is_found=False)
        except OSError:
            return StreamSeries(is_readable=False)
        series = {name: _for_answer(one, points_max) for name, one in most_telling(reading.reader.series).items()}
        return StreamSeries(series, reading.unread_bytes, reading.has_dropped)

    def work(self) -> None:
        """Read the next unfinished stream for one time slice. Streams are served round-robin."""
        source = next(iter(self._unfinished))
        with contextlib.suppress(OSError):  # The next request gets this error.
            self._read_and_cache(source, self._unfinished.pop(source))

    def _read_and_cache(self, source: Source, wanted_until: float) -> Reading:
        """Read more of a stream and cache the progress. Raises OSError.

        A stream with unread bytes is queued for `read_ahead` until `read_ahead_until`. The state of a file is saved to
        disk when it is evicted from the cache.
        """
        key = source.cache_path if isinstance(source, StoredStream) else source
        reading, _ = self._readings.pop(key, (None, 0))
        if isinstance(source, RecordedStream):
            reading = reading or _read_recorded(source)
        else:
            reading = _read_stored(source, reading)
            if reading.unread_bytes and time.monotonic() < wanted_until:
                self._unfinished[source] = wanted_until
        self._readings[key] = reading, sum(len(series.points) for series in reading.reader.series.values())
        while len(self._readings) > STREAMS_MAX or sum(points for _, points in self._readings.values()) > POINTS_MAX:
            oldest = next(iter(self._readings))
            forgotten, _ = self._readings.pop(oldest)
            if isinstance(oldest, str) and forgotten.offset > forgotten.saved_offset:
                _save(forgotten, oldest)
        return reading


def _read_recorded(source: RecordedStream) -> Reading:
    reader = MetricReader(is_skipping=not source.is_whole)
    reader.feed(source.data)
    reader.end()
    return Reading(reader)


def _read_stored(source: StoredStream, reading: Reading | None) -> Reading:
    """Read an output file for up to TIME_SLICE_S of CPU time, and return the new state. Raises OSError.

    Continues from `state`, or else from the cache file. Starts over if the file was replaced or truncated, or was read
    by another version of taskd.
    """
    with open(source.path, "rb", buffering=0) as file:
        status = os.fstat(file.fileno())
        reading = reading or _load(source.cache_path)
        if (
            reading is None
            or (reading.version, reading.inode) != (VERSION, status.st_ino)
            or reading.offset > status.st_size
        ):
            reading = Reading(MetricReader(), inode=status.st_ino)
        until = time.process_time() + TURN_S
        while reading.offset < status.st_size and time.process_time() < until:
            start, data = read_kept(file.fileno(), reading.offset, CHUNK_BYTES)
            if start > reading.offset:
                reading.has_dropped = True
                reading.reader.skip()
            reading.reader.feed(data)
            reading.offset = start + len(data)
    reading.unread_bytes = max(0, status.st_size - reading.offset)
    if source.has_ended and not reading.unread_bytes:
        reading.reader.end()
    if reading.offset - reading.saved_offset >= SAVE_EVERY_BYTES:
        _save(reading, source.cache_path)
    return reading


def _load(path: str) -> Reading | None:
    try:
        return msgspec.msgpack.decode(Path(path).read_bytes(), type=Reading)
    except (OSError, ValueError):
        return None


def _save(reading: Reading, path: str) -> None:
    """Write a read state to its cache file, ignoring errors.

    The write need not be atomic: a partial file cannot be decoded, so its stream is simply read again.
    """
    reading.saved_offset = reading.offset
    with contextlib.suppress(OSError):
        Path(path).parent.mkdir(exist_ok=True)
        Path(path).write_bytes(msgspec.msgpack.encode(reading))


def _for_answer(series: Series, points_max: int) -> Series:
    """Downsample a series, and backfill the counters that its first points are missing.

    A point printed before any epoch or step, such as an initial validation, gets the first epoch or step that follows.
    """
    points = thinned(series.points, points_max)
    epoch = next((point.epoch for point in points if point.epoch is not None), None)
    step = next((point.step for point in points if point.step is not None), None)
    for place, point in enumerate(points):
        if (point.epoch is None) == (epoch is None) and (point.step is None) == (step is None):
            break
        points[place] = Point(point.number, _or_default(point.epoch, epoch), _or_default(point.step, step), point.value)
    return replace(series, points=points)


def _or_default(value: float | None, default: float | None) -> float | None:
    return default if value is None else value


def main(arguments: list[str]) -> None:
    """Serve requests from stdin, reading ahead between them. Return at EOF, or after being idle for IDLE_S_MAX."""
    os.umask(0o077)
    with contextlib.suppress(OSError):
        os.nice(NICE)
    decode = msgspec.msgpack.Decoder(tuple[Source, int]).decode
    readings = Readings()
    received = bytearray()
    while True:
        has_question, _, _ = select.select([sys.stdin], [], [], PAUSE_S if readings.has_work else IDLE_S_MAX)
        if has_question and (data := os.read(sys.stdin.fileno(), READ_BYTES)):
            received += data
            for frame in take_frames(received):
                sys.stdout.buffer.write(framed(msgspec.msgpack.encode(readings.answer(*decode(frame)))))
                sys.stdout.buffer.flush()
        elif readings.has_work and not has_question:
            readings.work()
        else:
            return
