"""The leader's metrics. They are plain numbers, so counting costs one addition."""

from bisect import bisect_left
from collections import Counter

from taskd.core.tasks.spec import Outcome, TaskState

NAMES_MAX = 1000  # maximum (type, queue) pairs counted separately; users can create any number of them
OTHER = "(other)"
SECONDS_BOUNDS = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 300, 900, 3600, 21600)


class Histogram:
    """Observation counts per bucket, and the sum of all observations."""

    __slots__ = ("counts", "sum")

    def __init__(self) -> None:
        bucket_count = len(SECONDS_BOUNDS) + 1  # The last bucket has the values above all bounds.
        self.counts = [0] * bucket_count
        self.sum = 0.0

    def observe(self, value: float) -> None:
        self.counts[bisect_left(SECONDS_BOUNDS, value)] += 1
        self.sum += value


class Stats:
    """Counters since the start of the process."""

    def __init__(self) -> None:
        self.submitted: Counter[tuple[str, str]] = Counter()  # (type, queue)
        # (type, queue, final state, outcome of the last attempt if there was one)
        self.finished: Counter[tuple[str, str, TaskState, Outcome | None]] = Counter()
        self._counter_keys: set[tuple[str, str]] = set()
        self.lost: Counter[str] = Counter()  # by cause
        self.retries = 0
        self.late_results = 0
        self.leader_changes = 0
        self.wait = Histogram()  # the time from submission to the first dispatch
        self.durations: dict[str, Histogram] = {}  # attempt durations as measured by workers, by type

    def count_submitted(self, type: str, queue: str) -> None:
        self.submitted[self._counter_key(type, queue)] += 1

    def count_finished(self, type: str, queue: str, state: TaskState, outcome: Outcome | None) -> None:
        self.finished[(*self._counter_key(type, queue), state, outcome)] += 1

    def observe_duration(self, type: str, duration_s: float) -> None:
        histogram = self.durations.get(type)
        if histogram is None:
            histogram = self.durations.setdefault(type if len(self.durations) < NAMES_MAX else OTHER, Histogram())
        histogram.observe(duration_s)

    def _counter_key(self, type: str, queue: str) -> tuple[str, str]:
        """Return the metric labels for a task: its type and queue, or OTHER if NAMES_MAX label pairs already exist."""
        key = (type, queue)
        if key in self._counter_keys:
            return key
        if len(self._counter_keys) >= NAMES_MAX:
            return (OTHER, OTHER)
        self._counter_keys.add(key)
        return key
