"""Worker availability hours: ranges such as "Mon-Fri 19:00-07:00" in the machine's local time.

Ranges use wall-clock time, so 19:00 is 19:00 both before and after a daylight saving time change.
"""

import re
from collections.abc import Iterable
from datetime import datetime

_DAYS = ("Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "Sun")
_DAY = "|".join(_DAYS)
_TIME = "(?:[01]?[0-9]|2[0-3]):[0-5][0-9]|24:00"
HOURS_PATTERN = f"({_DAY})(?:-({_DAY}))?(?: +({_TIME})-({_TIME}))?"
_DAY_MINUTES = 24 * 60
_WEEK_MINUTES = 7 * _DAY_MINUTES


def minutes_until_available(hours: Iterable[str], local_time: datetime) -> int:
    """Return the minutes from `local_time` until a worker's next availability range, or 0 during one.

    A range that crosses midnight belongs to the day on which it starts.
    """
    minute = local_time.weekday() * _DAY_MINUTES + local_time.hour * 60 + local_time.minute
    wait_minutes = _WEEK_MINUTES
    for text in hours:
        match = re.fullmatch(HOURS_PATTERN, text)
        assert match is not None, text
        first, last, start, end = match.groups()
        start_minute = _minutes(start or "00:00")
        # If start and end are equal, the range lasts a whole day.
        length = (_minutes(end or "24:00") - start_minute - 1) % _DAY_MINUTES + 1
        first_day = _DAYS.index(first)
        for day in range(first_day, first_day + (_DAYS.index(last or first) - first_day) % 7 + 1):
            minutes_since_start = (minute - day * _DAY_MINUTES - start_minute) % _WEEK_MINUTES
            wait_minutes = min(wait_minutes, 0 if minutes_since_start < length else _WEEK_MINUTES - minutes_since_start)
    return wait_minutes


def _minutes(text: str) -> int:
    hour, _, minute = text.partition(":")
    return int(hour) * 60 + int(minute)
