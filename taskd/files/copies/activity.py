"""Guesses at which moments a program is not saving. The guess only chooses when to copy or to stop the program.

The activity of a directory counts the files that are open for writing, or have just changed. A log or a database adds
to it all the time, and a save only now and then. So a moment is quiet if its activity is low for this program.
"""

from __future__ import annotations

import os
import time
from collections import deque
from collections.abc import Collection

from taskd.files.copies.tree import walk

# A file counts once for each of these times within which it has changed. The longest bridges the gap between two files
# of one save, and the shortest finds the gaps of a program that saves each second.
RECENT_NS = (50_000_000, 500_000_000, 3_000_000_000)
OPEN_WEIGHT = 2 * len(RECENT_NS)  # An open file outweighs logs that are written now and then.
HISTORY_S = 600.0
QUIET_PART = 0.25  # At first, only this part of all moments is quiet enough.


def activity_of(top: str, written: Collection[int]) -> int:
    """The activity of a directory now. `written` are the inodes that are open for writing. Raises OSError."""
    activity = 0
    now_ns = time.time_ns()
    for _, status in walk(os.fsencode(top)):
        if status.st_ino in written:
            activity += OPEN_WEIGHT
        if (age_ns := now_ns - status.st_ctime_ns) < RECENT_NS[-1]:
            activity += sum(age_ns < recent_ns for recent_ns in RECENT_NS)
    return activity


class ActivityHistory:
    """The activity of one directory in the last minutes."""

    def __init__(self) -> None:
        self._samples: deque[tuple[float, int]] = deque()

    def add(self, activity: int, now: float) -> None:
        """Record a sample, and drop those older than HISTORY_S."""
        self._samples.append((now, activity))
        while self._samples[0][0] < now - HISTORY_S:
            self._samples.popleft()

    def is_quiet(self, activity: int, waited_part: float) -> bool:
        """Whether this activity is low enough, compared with the recent samples, to copy or stop the program now.

        `waited_part` is the fraction of the longest wait that has passed. At 0, the activity must be in the lowest
        QUIET_PART of the samples. The threshold then rises, and at 1 any activity is accepted.
        """
        if waited_part >= 1:
            return True
        quieter = sum(other < activity for _, other in self._samples)
        return quieter <= len(self._samples) * (QUIET_PART + (1 - QUIET_PART) * waited_part)
