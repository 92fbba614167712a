"""Extracts a command's latest and final metrics. The shim does this, so a flood of output costs no daemon time.

A final number is printed near the end of the output and too rarely for a curve, such as a test accuracy.
"""

from collections import deque

from msgspec.structs import replace

from taskd.curves.queries import StreamSeries
from taskd.curves.series import MetricReader, Series, combine_streams, displayable_series, most_informative
from taskd.util.formats.limits import METRIC_NAME_CHARS_MAX, METRICS_MAX

TAIL_BYTES = 32 << 10  # At most this much new output is parsed per poll, which takes about 10 ms.
FINAL_COUNT_MIN = 8  # This many final numbers are kept even if the curves alone reach METRICS_MAX.
POINTS_KEPT = 16
POINTS_KEPT_FOR_RESUME = 250


class StreamTail:
    """The tail of one output stream."""

    def __init__(self, points_max: int) -> None:
        self.reader = MetricReader(points_max)
        self._unread = deque[bytes]()
        self._unread_bytes = 0

    def add(self, data: bytes) -> None:
        """Buffer new output for the next `read`. Old chunks are dropped, because only the last TAIL_BYTES count."""
        unread = self._unread
        unread.append(data)
        self._unread_bytes += len(data)
        while self._unread_bytes - len(unread[0]) > TAIL_BYTES:
            self._unread_bytes -= len(unread.popleft())

    def read(self, *, is_at_eof: bool) -> None:
        """Parse the last TAIL_BYTES of the buffered output, which bounds the cost of a flood.

        With `is_at_eof`, an unfinished last line is parsed too.
        """
        if self._unread_bytes > TAIL_BYTES:
            self.reader.skip()
            self.reader.last_lines.clear()  # The skipped part may have newer values.
        if self._unread:
            self.reader.feed(b"".join(self._unread)[-TAIL_BYTES:])
            self._unread.clear()
            self._unread_bytes = 0
        if is_at_eof and self.reader.rest.strip():
            self.reader.end()

    def series(self) -> StreamSeries:
        """Return the points so far. Later output does not change the returned value."""
        series = most_informative(self.reader.series)
        return StreamSeries({name: replace(it, points=list(it.points)) for name, it in series.items()})


class OutputTails:
    """The tails of a command's stdout and stderr."""

    def __init__(self, points_max: int = POINTS_KEPT) -> None:
        self.streams = StreamTail(points_max), StreamTail(points_max)
        self.metrics: dict[str, float] = {}  # the epoch and the step if they are known, and each metric's last value

    def read(self, *, is_at_eof: bool = False) -> bool:
        """Update `metrics` from the new output, and return whether they changed.

        With `is_at_eof`, numbers that appear only near the end, such as a test accuracy, are included too.
        """
        stdout, stderr = self.streams
        stdout.read(is_at_eof=is_at_eof)
        stderr.read(is_at_eof=is_at_eof)
        if not (stdout.reader.series or stderr.reader.series):
            return False
        series = displayable_series(combine_streams(stdout.reader.series, stderr.reader.series))
        final = self._final_numbers(series) if is_at_eof else {}
        if not (series or final):
            return False
        latest = {
            name: metric_series.points[-1].value
            for name, metric_series in most_informative(series, METRICS_MAX - len(final)).items()
        }
        previous = self.metrics
        position = stdout.reader.newest_position or stderr.reader.newest_position
        # Final numbers come first, because a narrow table drops its last columns.
        self.metrics = dict([*sorted(position.items()), *final.items(), *latest.items()])
        return self.metrics != previous

    def _final_numbers(self, curves: dict[str, Series]) -> dict[str, float]:
        """Return the values that were printed near the end and too rarely for a curve, such as a test accuracy.

        If there are too many to keep along with `curves`, the last ones win. If stdout and stderr have different values
        under one name, the name gets a suffix such as " (stderr)".
        """
        stdout, stderr = (tail.reader.final_numbers() for tail in self.streams)
        merged = {}
        for suffix, stream_values, other_values in ((" (stderr)", stderr, stdout), (" (stdout)", stdout, stderr)):
            for name, value in stream_values.items():
                other_value = curves[name].points[-1].value if name in curves else other_values.get(name)
                is_conflicting = other_value is not None and other_value != value
                merged[(name + suffix)[-METRIC_NAME_CHARS_MAX:] if is_conflicting else name] = value
        count_max = max(FINAL_COUNT_MIN, METRICS_MAX - len(curves))
        return dict(list(merged.items())[-count_max:])
