"""Joins the metric series of a resumed task's attempts, and chooses each curve's x axis.

A series holds the points of one metric. An axis is a counter that the program prints with them: the epoch or the step.
"""

import math
from bisect import bisect_left
from collections.abc import Sequence
from operator import attrgetter
from typing import NamedTuple

from msgspec.structs import replace

from taskd.curves.lines import Axis
from taskd.curves.series import Point, Series, displayable_series, downsample
from taskd.schema.curves import Curve

AXES: tuple[Axis, Axis] = ("epoch", "step")


class AttemptSeries(NamedTuple):
    """The metric series that one attempt printed."""

    series: dict[str, Series]
    is_start_missing: bool  # The start of its output, or all of it, is unavailable.


def join_curves(attempts: Sequence[AttemptSeries], points_max: int) -> dict[str, Curve]:
    """Build one curve per metric, joined across these attempts (oldest first)."""
    joined: dict[str, Series] = {}
    after_gap: set[str] = set()  # the names whose next point follows a gap
    for attempt in attempts:
        if attempt.is_start_missing:
            after_gap.update(joined)
        for name, later in attempt.series.items():
            if name in joined:
                joined[name] = _append_series(joined[name], later, has_gap=name in after_gap)
            else:
                joined[name] = later
            after_gap.discard(name)
    return {name: _to_curve(series, points_max) for name, series in displayable_series(joined).items()}


def _append_series(earlier: Series, later: Series, *, has_gap: bool) -> Series:
    """Append a later attempt's metric series to an earlier attempt's, so that a resumed task has one curve.

    The later attempt repeats the work since its checkpoint, so earlier points from that position on are dropped. With
    `has_gap`, a NaN between the two marks that output is missing.
    """
    axes = [axis for axis in AXES if _has_axis(earlier, axis) and _has_axis(later, axis)]
    first = later.points[0]
    kept = []
    if axes:
        order = AXES if "epoch" in axes else axes  # A step that restarts still orders the points of one epoch.
        kept = earlier.points[
            : bisect_left(earlier.points, _position(first, order), key=lambda it: _position(it, order))
        ]
    if not kept:
        # The counters do not show where or whether the program resumed, so keep all points.
        kept = list(earlier.points)
    last = kept[-1]
    if has_gap:
        kept.append(replace(last, number=last.number + 1, value=math.nan))
    offset = kept[-1].number
    kept += [replace(point, number=offset + point.number) for point in later.points]
    still_ordered = {axis for axis in axes if _position(last, [axis]) <= _position(first, [axis])}
    unordered = set(AXES) - still_ordered
    return Series(kept, unordered, earlier.has_varied or later.has_varied)


def _has_axis(series: Series, axis: Axis) -> bool:
    """Whether the series has this counter from its first point on, and the counter never goes backwards."""
    return axis not in series.unordered and getattr(series.points[0], axis) is not None


def _position(point: Point, axes: Sequence[Axis]) -> list[float]:
    """The counters of a point on these axes, as a sort key. A missing counter is 0."""
    return [getattr(point, axis) or 0.0 for axis in axes]


def _to_curve(series: Series, points_max: int) -> Curve:
    """Downsample a series to about `points_max` points, and choose its x axis.

    The axis with the most distinct values wins. If neither epoch nor step varies, the points are simply counted.
    """
    points = downsample(series.points, points_max)
    positions_by_axis: dict[str, list[float]] = {}
    for axis in AXES:
        if not _has_axis(series, axis):
            continue
        positions = list(map(attrgetter(axis), points))
        if None not in positions and all(map(math.isfinite, positions)):
            positions_by_axis[axis] = positions
    distinct = {axis: len(set(values)) for axis, values in positions_by_axis.items()}
    best = max((axis for axis in positions_by_axis if distinct[axis] > 1), key=distinct.__getitem__, default="count")
    positions_by_axis["count"] = [point.number for point in points]
    values = [point.value if math.isfinite(point.value) else None for point in points]
    return Curve(best, positions_by_axis.pop(best), values, series.size, positions_by_axis)
