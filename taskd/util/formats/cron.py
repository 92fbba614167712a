"""Computes the next occurrence of a cron pattern in any time zone.

cronsim matches Debian's cron. taskd differs from it around daylight saving changes, so that one rule holds: patterns
with * or / in the hour field run by elapsed time, and others run once per time of day.
"""

import re
from datetime import datetime
from functools import lru_cache
from importlib.resources import files
from zoneinfo import ZoneInfo

from cronsim import CronSim, CronSimError

# Shortcuts that other cron programs accept, and the pattern to use in taskd instead.
SHORTCUT_PATTERNS = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@weekly": "0 0 * * sun",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
}
_VALUE_COUNTS = {"minutes": 60, "hours": 24, "days": 31, "months": 12, "days of the week": 7}
_RANGE_TO_SUNDAY = re.compile(r"\b(mon|tue|wed|thu|fri|sat|[1-6])-sun\b", re.IGNORECASE)
EXAMPLE = "'30 2 * * *' is 02:30 every night: minute, hour, day, month, day of the week"


def next_after(pattern: str, zone: str, after_utc: float) -> float | None:
    """Return the first matching time after `after_utc`, both in UTC seconds.

    A time of day that a clock change skips moves to the end of the gap. A time that occurs twice matches only the first
    time. Returns None if no time matches, or if this version does not understand the pattern or the zone.
    """
    try:
        return find_next(pattern, zone, after_utc)
    except ValueError:
        return None


def find_next(pattern: str, zone: str, after_utc: float) -> float:
    """Return the first time after `after_utc` that matches a cron pattern in this time zone, in UTC seconds.

    Raises ValueError if the pattern or the zone is invalid, or if no time matches.
    """
    start = datetime.fromtimestamp(after_utc, find_zone(zone))
    fields = pattern.split()
    if pattern in SHORTCUT_PATTERNS:
        raise ValueError(f"use '{SHORTCUT_PATTERNS[pattern]}' instead of {pattern}")
    if len(fields) != 5:
        reasons = {1: " (put the whole pattern in quotes)", 6: " (there is no field for seconds)"}
        reason = "" if pattern.startswith("@") else reasons.get(len(fields), "")
        raise ValueError(f"{pattern!r} does not have five fields{reason}. Example: {EXAMPLE}")
    fields[4] = _RANGE_TO_SUNDAY.sub(r"\1-7", fields[4])  # cronsim reads "sun" as 0, which would reverse the range.
    if "*" in fields[1] or "/" in fields[1]:
        fields.insert(0, "0")  # With a field for seconds, cronsim counts elapsed time.
    else:
        fields[0] = fields[0].replace("*", "0-59")  # A star in the minutes would also make cronsim use elapsed time.
    try:
        timestamps = (occurrence.timestamp() for occurrence in CronSim(" ".join(fields), start))
        return next(occurrence_utc for occurrence_utc in timestamps if occurrence_utc > after_utc)
    except (CronSimError, StopIteration) as error:
        problem = str(error).lower() or "that date never occurs"
        raise ValueError(f"{pattern!r} matches no time ({problem}). Example: {EXAMPLE}") from None


def check_steps(pattern: str) -> None:
    """Raise ValueError for a step such as */90 in the minute field, which cron treats as "only the first value"."""
    for field, (unit, count) in zip(pattern.split(), _VALUE_COUNTS.items(), strict=False):
        if any(int(step) > count for step in re.findall(r"/([0-9]{1,9})", field)):
            raise ValueError(f"{field} is a step of more than {count} {unit}, which cron does not support: use --every")


@lru_cache
def find_zone(name: str) -> ZoneInfo:
    """Look up a time zone by name. Raises ValueError.

    Zones come from the tzdata package. With the system's files, two leaders could start the same run at different
    times.
    """
    data = files("tzdata")
    zones = data.joinpath("zones").read_text().split()
    if name not in zones:
        suffix = f"/{name}".lower().replace(" ", "_")
        suggestions = [f"Did you mean {zone}?" for zone in zones if f"/{zone}".lower().endswith(suffix)]
        raise ValueError(
            f"{name!r} is not a time zone. {suggestions[0] if suggestions else 'Examples: Europe/Berlin, UTC'}"
        )
    with data.joinpath("zoneinfo", *name.split("/")).open("rb") as file:
        return ZoneInfo.from_file(file, key=name)
