"""API schemas for curves: the metrics that commands print, plotted over steps or epochs."""

from taskd.schema.base import ResponseBody


class Curve(ResponseBody, frozen=True):
    """The values of one metric, in the order printed. A long curve is downsampled, preserving its endpoints and the
    minimum and maximum of each interval. All lists have the same length.
    """

    axis: str  # the unit of `x`: `epoch`, `step`, or `count` for the point's sequence number
    x: list[float]  # non-decreasing; several points can have the same epoch
    y: list[float | None]  # null for NaN and infinity, and at a gap between two attempts
    count: int  # the number of points before downsampling
    other_axes: dict[str, list[float]] = {}  # alternatives to `x`, by axis


class CurveGap(ResponseBody, frozen=True):
    """An attempt whose output is partly or entirely missing from the curves. `reason` is `unreachable` if its worker is
    not responding, `deleted` if the worker no longer has the output, or `too_old` if the task has had too many
    attempts.
    """

    task: str
    attempt: int
    worker_name: str
    reason: str


class TaskCurves(ResponseBody, frozen=True):
    """The curves of one task, by name. With `resume`, they include earlier attempts and retried tasks."""

    id: str
    state: str
    index: int | None = None  # for an array task: its index
    parameters: dict[str, str] = {}
    curves: dict[str, Curve] = {}
    gaps: list[CurveGap] = []
    unread_bytes: int = 0  # Output that is still being read. Poll again within ten seconds to get more.
