"""The JSON of the API about curves: the metrics that commands have printed, over their steps or epochs."""

from __future__ import annotations

from taskd.schema.base import ResponseBody


class Curve(ResponseBody, frozen=True):
    """The values of one metric, in the order in which they were printed. A long curve is thinned, and keeps its ends
    and the lowest and highest value of each interval. All lists have the same length."""

    axis: str  # what `x` counts: `epoch`, `step`, or `count` for the number of the point
    x: list[float]  # never falls. Several points can have the same epoch.
    y: list[float | None]  # null for NaN and infinity, and at a gap between two attempts
    count: int  # the number of points before thinning
    other_axes: dict[str, list[float]] = {}  # alternatives to `x`, by their axis


class CurveGap(ResponseBody, frozen=True):
    """An attempt whose output is missing in the curves, wholly or in part. `reason` is `unreachable` if its worker does
    not answer, `deleted` if the worker has not kept the output, or `too_old` if the task has had very many attempts."""

    task: str
    attempt: int
    worker_name: str
    reason: str


class TaskCurves(ResponseBody, frozen=True):
    """The curves of one task, by name. With `resume`, they include earlier attempts and retried tasks."""

    id: str
    state: str
    index: int | None = None  # for an entry of an array: the entry's number
    parameters: dict[str, str] = {}
    curves: dict[str, Curve] = {}
    gaps: list[CurveGap] = []
    unread_bytes: int = 0  # Output that is still being read. Ask again within ten seconds to get more.
