"""Detects jumps of the system clock, which affect delays, deadlines and schedules."""

from taskd.util.formats.problem import Problem
from taskd.util.formats.values import format_duration

JUMP_S_MIN = 10.0
ACCEPTED_AFTER_S = 600.0  # A jump that persists this long was probably a correction.


class ClockJumpDetector:
    """Compares UTC with the monotonic clock. An offset is UTC minus the monotonic time, in seconds."""

    def __init__(self, offset_s: float) -> None:
        self._accepted_offset_s = offset_s
        self._offset_s = offset_s
        self._jumped_at = 0.0  # monotonic

    def problems(self, offset_s: float, now: float) -> list[Problem]:
        """Record `offset_s` (UTC minus monotonic time), and report a jump of the system clock.

        A jump is a problem until the clock jumps back or ACCEPTED_AFTER_S has passed.
        """
        if abs(offset_s - self._offset_s) >= JUMP_S_MIN:
            self._jumped_at = now
        self._offset_s = offset_s
        jump_s = offset_s - self._accepted_offset_s
        if abs(jump_s) < JUMP_S_MIN or now >= self._jumped_at + ACCEPTED_AFTER_S:
            self._accepted_offset_s = offset_s
            return []
        text = f"the clock has jumped {'forward' if jump_s > 0 else 'back'} by {format_duration(round(abs(jump_s)))}"
        advice = "check the time there: timedatectl. If it is right, this problem clears after ten minutes"
        return [Problem("clock_jump", text, advice)]
