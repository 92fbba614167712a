"""Converts an output stream into a series of points per metric, in bounded memory."""

import math
import re
from collections.abc import Sequence
from itertools import groupby
from operator import attrgetter
from typing import Annotated

from msgspec import Meta, Struct

from taskd.curves.lines import Axis, parse_line
from taskd.util.formats.limits import CURVE_POINTS_MAX, METRICS_MAX

POINTS_MIN = 3  # A name with fewer points has no curve.
# This many lines count as near the end of a stream, excluding progress bars and lines without letters.
FINAL_LINES = 50
NAMES_MAX = 200
LINE_BYTES_MAX = 8 << 10  # Longer lines are skipped.
BAR_INDENT = " " * 20

_ESCAPES = re.compile(r"\x1b\[[0-9;?]{0,40}[A-Za-z]|\x08+")
_lines = re.compile(r"[^\r\n]{3,}").finditer
_has_letter = re.compile(r"[^\W\d]").search
_is_python_diagnostic = re.compile(
    r'  File ".*", line [0-9]|\S+:[0-9]+: \w*Warning: |[\w.]+Error: (?![0-9]+[.%e])'
).match


class Point(Struct, array_like=True, frozen=True, gc=False):
    """One value of a metric, with the most recently printed epoch and step."""

    number: Annotated[int, Meta(ge=1, le=1 << 53)]  # position in the series before downsampling
    epoch: float | None
    step: float | None
    value: float


class Series(Struct):
    """The points of one metric."""

    points: Annotated[list[Point], Meta(min_length=1, max_length=2 * CURVE_POINTS_MAX)]
    unordered: set[Axis] = set()  # the axes that have gone backwards, such as a step that restarts in each epoch
    has_varied: bool = False
    # The latest point only repeats a value: a progress bar advanced but may still show the previous result.
    ends_with_repeat: bool = False

    @property
    def size(self) -> int:
        """The number of points before downsampling."""
        return self.points[-1].number

    def add(self, epoch: float | None, step: float | None, value: float, *, is_redrawn: bool) -> None:
        """Append a point, and record whether the value has varied or a counter has gone backwards.

        `is_redrawn` means that the value comes from a progress bar, which prints it many times. An unchanged value then
        adds only one point per epoch, or per step if there are no epochs. Such a point may be left over from the epoch
        before, so a new value at the same position replaces it.
        """
        last = self.points[-1]
        is_repeat = value == last.value or (math.isnan(value) and math.isnan(last.value))
        number = last.number + 1
        is_same_position = step == last.step if epoch is None else epoch == last.epoch
        if is_redrawn and is_same_position:
            if is_repeat:
                return
            if self.ends_with_repeat:
                number = self.points.pop().number
        if epoch is not None and last.epoch is not None and epoch < last.epoch:
            self.unordered.add("epoch")
        if step is not None and last.step is not None and step < last.step:
            self.unordered.add("step")
        self.has_varied |= not is_repeat
        self.ends_with_repeat = is_redrawn and is_repeat
        self.points.append(Point(number, epoch, step, value))


class MetricReader(Struct):
    """The parser state for one stream. It can be serialized and resumed later."""

    points_max: int = CURVE_POINTS_MAX  # A series is downsampled to this size when it grows to twice as many.
    series: dict[str, Series] = {}
    position: dict[Axis, float] = {}  # the most recently printed epoch and step
    newest_position: dict[Axis, float] = {}  # the position when a metric was last printed again
    rest: bytes = b""  # the unfinished line, preceded by the previous line's terminator
    is_skipping: bool = False  # The start of the unfinished line is missing.
    is_in_bar: bool = False  # The last line was redrawn. Indented lines after it belong to the same progress bar.
    is_after_problem: bool = False  # After a warning or a traceback frame, Python quotes a line of source code.
    line_count: int = 0
    last_lines: dict[str, int] = {}  # for each name: `line_count` when it was last printed

    def feed(self, data: bytes) -> None:
        """Parse the complete lines in the next chunk of the stream, and buffer an unfinished last line."""
        if self.is_skipping:
            ends = [index for index in (data.find(b"\n"), data.find(b"\r")) if index >= 0]
            if not ends:
                return
            data = data[min(ends) :]
            self.is_skipping = False
        data = self.rest + data
        end = max(data.rfind(b"\n"), data.rfind(b"\r"), 0)
        self.rest = data[end:]
        # tqdm leaves its line unterminated until it redraws, which may be hours later. Reading a bar twice adds no
        # point.
        is_complete_bar = self.rest.startswith(b"\r") and self.rest.rstrip().endswith(b"]")
        self._read_lines(data if is_complete_bar else data[:end])
        if len(self.rest) > LINE_BYTES_MAX:
            self.skip()

    def skip(self) -> None:
        """Handle a gap in the stream: drop the unfinished line, and ignore everything up to the next line break."""
        self.rest = b""
        self.is_skipping = True

    def end(self) -> None:
        """Read the last line, even if the stream has ended without a line break."""
        self.feed(b"\n")

    def final_numbers(self) -> dict[str, float]:
        """Return the last values of metrics near the end of the stream that have too few points for a curve.

        A test accuracy is an example. Values printed before the training, and ambiguous ones, are omitted.
        """
        # A bar's counter applies only to its own line, so it does not show what preceded the training.
        has_training = bool(self.position and self.newest_position)
        numbers = {}
        for name, line in self.last_lines.items():
            series = self.series[name]
            first, last = series.points[0], series.points[-1]
            is_near_end = self.line_count - line < FINAL_LINES
            precedes_training = has_training and last.epoch is None and last.step is None
            # Two values in the same epoch and step may belong to different models or data sets.
            is_ambiguous = series.has_varied and (first.epoch, first.step) == (last.epoch, last.step)
            if series.size < POINTS_MIN and is_near_end and not precedes_training and not is_ambiguous:
                numbers[name] = last.value
        return numbers

    def _read_lines(self, data: bytes) -> None:
        """Parse the metrics in these lines, skipping Python warnings and tracebacks and tracking progress bars."""
        text = _ESCAPES.sub("", data.decode(errors="replace"))
        for match in _lines(text):
            line = match[0]
            if len(line) <= LINE_BYTES_MAX and _has_letter(line):
                self.is_in_bar = text.endswith("\r", 0, match.start()) or (
                    self.is_in_bar and line.startswith(BAR_INDENT)
                )
                if not self.is_in_bar:
                    self.line_count += 1
                is_quoted_code = self.is_after_problem and line.startswith("  ")
                self.is_after_problem = _is_python_diagnostic(line) is not None
                if not (self.is_after_problem or is_quoted_code):
                    self._add_line(line)

    def _add_line(self, line: str) -> None:
        """Add a point for each metric in a line, at the epoch and the step that were printed last."""
        metrics, position, counter, skipped = parse_line(line)
        for name in skipped:  # The new value is ambiguous, and an older one must not be taken as the final value.
            self.last_lines.pop(name, None)
        if position:
            self.position = self.position | position
        epoch = self.position.get("epoch")
        step = self.position.get("step") if counter is None else counter
        for name, value in metrics.items():
            series = self.series.get(name)
            if series is None:
                self._start_series(name, Point(1, epoch, step, value))
                continue
            self.last_lines[name] = self.line_count
            series.add(epoch, step, value, is_redrawn=self.is_in_bar)
            if len(series.points) > 2 * self.points_max:
                series.points = downsample(series.points, self.points_max)
            self.newest_position = self.position if step is None or epoch is not None else {"step": step}

    def _start_series(self, name: str, point: Point) -> None:
        """Start the series of a new metric.

        At NAMES_MAX, it replaces the oldest series whose value has never changed, so that a long list of settings hides
        no metric. If there is no such series, the new metric is ignored.
        """
        if len(self.series) >= NAMES_MAX:
            constant = next((name for name, series in self.series.items() if not series.has_varied), None)
            if constant is None:
                return
            del self.series[constant]
            self.last_lines.pop(constant, None)
        self.series[name] = Series([point])
        self.last_lines[name] = self.line_count


def most_informative(series: dict[str, Series], count_max: int = METRICS_MAX) -> dict[str, Series]:
    """Select up to `count_max` series, preserving order. Varying series are preferred, then longer ones."""
    ranked = sorted(series, key=lambda name: (not series[name].has_varied, series[name].size < POINTS_MIN))
    kept = set(ranked[:count_max])
    return {name: item for name, item in series.items() if name in kept}


def combine_streams(stdout: dict[str, Series], stderr: dict[str, Series]) -> dict[str, Series]:
    """Combine the series of both streams. For a name in both, stdout wins if it has enough points for a curve.

    The two cannot be interleaved, because the relative order of lines across streams is not stored.
    """
    chosen = dict(stdout)
    for name, series in stderr.items():
        if name not in stdout or stdout[name].size < POINTS_MIN:
            chosen[name] = series
    return chosen


def displayable_series(series: dict[str, Series]) -> dict[str, Series]:
    """Return up to METRICS_MAX series that have enough points to be shown as curves."""
    return most_informative({name: item for name, item in series.items() if item.size >= POINTS_MIN})


def downsample(points: Sequence[Point], points_max: int) -> list[Point]:
    """Reduce a series to about `points_max` points by min-max decimation.

    Keeps both ends, plus the extremes and the first NaN or infinity of each equal-width interval. The width is a power
    of two, so downsampling repeatedly keeps the same extremes as doing it once.
    """
    if len(points) <= points_max:
        return list(points)
    width = 1 << (2 * points[-1].number // points_max).bit_length()
    value_of = attrgetter("value")
    kept = [points[0], points[-1]]
    for _, group in groupby(points, key=lambda point: point.number // width):
        interval = list(group)
        finite = [point for point in interval if math.isfinite(point.value)]
        if finite:
            kept += min(finite, key=value_of), max(finite, key=value_of)
        if len(finite) < len(interval):
            kept.append(next(point for point in interval if not math.isfinite(point.value)))
    return sorted({point.number: point for point in kept}.values(), key=attrgetter("number"))
