"""The time scale, with which tests shorten intervals, pauses and ages. No setting changes it.

Timeouts are never scaled, because a shortened one would expire on a busy machine.
"""

factor = 1.0
floor_s = 0.0  # Nothing is shortened to less than this, so that a small factor does not make loops spin.


def scaled(duration_s: float) -> float:
    """Return `duration_s`, shortened if a test has set the time scale."""
    return max(duration_s * factor, min(duration_s, floor_s))
