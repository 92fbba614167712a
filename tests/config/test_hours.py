"""Worker hours: when a worker is unavailable, and for how long."""

from datetime import datetime
from pathlib import Path

import pytest

from taskd.config.hours import minutes_until_available
from taskd.config.settings import load
from taskd.errors import ConfigError

OFFICE = ("Mon-Fri 19:00-07:00", "Sat-Sun")
DAYS = {"Mon": 21, "Tue": 22, "Fri": 25, "Sat": 26, "Sun": 27}  # of December 2026


def minutes_unavailable(hours: tuple[str, ...], day: str, time: str) -> int:
    hour, minute = map(int, time.split(":"))
    return minutes_until_available(hours, datetime(2026, 12, DAYS[day], hour, minute, 59))


@pytest.mark.parametrize(
    ("hours", "day", "time", "expected"),
    [
        (OFFICE, "Tue", "06:59", 0),
        (OFFICE, "Tue", "07:00", 12 * 60),
        (OFFICE, "Tue", "18:59", 1),
        (OFFICE, "Tue", "19:00", 0),
        (OFFICE, "Sat", "12:00", 0),
        (OFFICE, "Mon", "00:00", 19 * 60),  # Sunday's window ends at midnight, so early Monday is not covered.
        (("Fri 19:00-07:00",), "Sat", "06:59", 0),
        (("Sun 19:00-07:00",), "Mon", "06:59", 0),  # Wraps around the end of the week.
        (("Sat-Mon",), "Mon", "23:59", 0),
        (("Sat-Mon",), "Tue", "00:00", 4 * 24 * 60),
        (("Mon 9:00-24:00",), "Mon", "23:59", 0),
        (("Mon 09:00-09:00",), "Tue", "08:59", 0),
        (("Mon 09:00-09:00",), "Tue", "09:00", 6 * 24 * 60),
    ],
)
def test_minutes_until_worker_is_available(hours: tuple[str, ...], day: str, time: str, expected: int) -> None:
    assert minutes_unavailable(load(None, {}, {"worker.hours": hours}).worker.hours, day, time) == expected


@pytest.mark.parametrize("text", ["Mon-Fry", "19:00-07:00", "Mon,Wed 12:00-13:00", "Mon 19-07", "Mon 25:00-07:00", ""])
def test_invalid_worker_hours_setting_is_rejected_with_example(text: str) -> None:
    with pytest.raises(ConfigError, match='"Mon-Fri 19:00-07:00" or "Sat-Sun"'):
        load(Path("/dev/null"), {}, {"worker.hours": [text]})
