"""Worker availability hours: ranges such as "Mon-Fri 19:00-07:00" in the machine's local time.

Ranges use wall-clock time, so 19:00 is 19:00 both before and after a daylight saving time change.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from datetime import datetime

_DAYS = ("Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "Sun")
_DAY = "|".join(_DAYS)
_TIME = "(?:[01]?[0-9]|2[0-3]):[0-5][0-9]|24:00"
HOURS = f"({_DAY})(?:-({_DAY}))?(?: +({_TIME})-({_TIME}))?"
_DAY_MINUTES = 24 * 60
_WEEK_MINUTES = 7 * _DAY_MINUTES


def minutes_closed(hours: Iterable[str], local: datetime) -> int:
    """Return the minutes from `local_time` until the next range starts, or 0 during a range.

    A range that crosses midnight belongs to the day on which it starts.
    """
    minute = local.weekday() * _DAY_MINUTES + local.hour * 60 + local.minute
    wait = _WEEK_MINUTES
    for text in hours:
        found = re.fullmatch(HOURS, text)
        assert found is not None, text
        first, last, start, end = found.groups()
        begins = _minutes(start or "00:00")
        # If start and end are equal, the range lasts a whole day.
        length = (_minutes(end or "24:00") - begins - 1) % _DAY_MINUTES + 1
        first_day = _DAYS.index(first)
        for day in range(first_day, first_day + (_DAYS.index(last or first) - first_day) % 7 + 1):
            since = (minute - day * _DAY_MINUTES - begins) % _WEEK_MINUTES
            wait = min(wait, 0 if since < length else _WEEK_MINUTES - since)
    return wait


def _minutes(text: str) -> int:
    hour, _, minute = text.partition(":")
    return int(hour) * 60 + int(minute)
