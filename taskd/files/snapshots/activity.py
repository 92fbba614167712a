"""Heuristic for when a program is not saving a checkpoint. It only affects when to snapshot or stop the program.

A directory's activity score counts the files that are open for writing or recently changed. Logs and databases
contribute constantly and saves only occasionally, so a time is quiet if its score is low relative to the program's
history.
"""

import os
import time
from collections import deque
from collections.abc import Collection

from taskd.files.snapshots.tree import walk

# A file scores one point for each of these windows in which it changed. The longest bridges the gap between two files
# of one save; the shortest finds the gaps in a program that saves every second.
RECENT_NS = (50_000_000, 500_000_000, 3_000_000_000)
OPEN_WEIGHT = 2 * len(RECENT_NS)  # An open file outweighs logs that are written occasionally.
HISTORY_S = 600.0
QUIET_QUANTILE = 0.25  # Initially, only this fraction of samples counts as quiet.


def measure_activity(root: str, open_inodes: Collection[int]) -> int:
    """Score how actively a directory is being written. `open_inodes` are open for writing. Raises OSError."""
    activity = 0
    now_ns = time.time_ns()
    for _, status in walk(os.fsencode(root)):
        if status.st_ino in open_inodes:
            activity += OPEN_WEIGHT
        if (age_ns := now_ns - status.st_ctime_ns) < RECENT_NS[-1]:
            activity += sum(age_ns < recent_ns for recent_ns in RECENT_NS)
    return activity


class ActivityHistory:
    """Recent activity samples for one directory."""

    def __init__(self) -> None:
        self._samples: deque[tuple[float, int]] = deque()

    def add(self, activity: int, now: float) -> None:
        """Record a sample, and drop those older than HISTORY_S."""
        self._samples.append((now, activity))
        while self._samples[0][0] < now - HISTORY_S:
            self._samples.popleft()

    def is_quiet(self, activity: int, waited_fraction: float) -> bool:
        """Whether `activity` is low enough, relative to recent samples, to snapshot or stop the program now.

        `waited_fraction` is how much of the maximum wait has elapsed. At 0, the activity must be within the lowest
        QUIET_QUANTILE of the samples. The threshold then rises until, at 1, any activity is accepted.
        """
        if waited_fraction >= 1:
            return True
        quieter_count = sum(other < activity for _, other in self._samples)
        return quieter_count <= len(self._samples) * (QUIET_QUANTILE + (1 - QUIET_QUANTILE) * waited_fraction)
