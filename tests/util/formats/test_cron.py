"""Cron patterns across daylight saving time transitions."""

from datetime import datetime
from zoneinfo import ZoneInfo

import pytest

from taskd.util.formats.cron import find_next, next_after

# Local times from midnight to 06:59; + marks the second occurrence of a repeated hour.
NIGHTS = {
    # 02:00 to 02:59 is skipped.
    ("Europe/Berlin", "2026-03-29"): {
        "30 2 * * *": "03:00",
        "0 * * * *": "00:00 01:00 03:00 04:00 05:00 06:00",
        "*/30 1-2 * * *": "01:00 01:30 03:00",
        "0 */3 * * *": "00:00 03:00 06:00",
        "15 6 * * sun": "06:15",
    },
    # 02:00 to 02:59 is repeated.
    ("Europe/Berlin", "2026-10-25"): {
        "30 2 * * *": "02:30",
        "0 * * * *": "00:00 01:00 02:00 02:00+ 03:00 04:00 05:00 06:00",
        "*/30 1-2 * * *": "01:00 01:30 02:00 02:30",
        "0 */3 * * *": "00:00 03:00 06:00",
        "15 6 * * sun": "06:15",
    },
    ("America/New_York", "2026-03-08"): {
        "30 2 * * *": "03:00",
        "0 * * * *": "00:00 01:00 03:00 04:00 05:00 06:00",
        "*/30 1-2 * * *": "01:00 01:30 03:00",
        "0 */3 * * *": "00:00 03:00 06:00",
        "15 6 * * sun": "06:15",
    },
    # 01:00 to 01:59 is repeated.
    ("America/New_York", "2026-11-01"): {
        "30 2 * * *": "02:30",
        "0 * * * *": "00:00 01:00 01:00+ 02:00 03:00 04:00 05:00 06:00",
        "*/30 1-2 * * *": "01:00 01:30 02:00 02:30",
        "0 */3 * * *": "00:00 03:00 06:00",
        "15 6 * * sun": "06:15",
    },
}


@pytest.mark.parametrize(("zone", "day"), NIGHTS)
def test_patterns_fire_correctly_across_dst_transitions(zone: str, day: str) -> None:
    midnight, end = (
        datetime.fromisoformat(f"{day} {time}").replace(tzinfo=ZoneInfo(zone)) for time in ("00:00", "07:00")
    )

    def times(pattern: str) -> str:
        found, after_utc = [], midnight.timestamp() - 1
        while (due_utc := next_after(pattern, zone, after_utc)) is not None and due_utc < end.timestamp():
            at, after_utc = datetime.fromtimestamp(due_utc, ZoneInfo(zone)), due_utc
            found.append(f"{at:%H:%M}{'+' * at.fold}")
        return " ".join(found)

    assert {pattern: times(pattern) for pattern in NIGHTS[zone, day]} == NIGHTS[zone, day]


@pytest.mark.parametrize(
    ("pattern", "zone", "advice"),
    [
        ("0 0 30 2 *", "UTC", "Example"), ("61 2 * * *", "UTC", "Example"), ("@daily", "UTC", "use '0 0 . . .'"),
        ("30", "UTC", "in quotes"), ("0 30 2 * * *", "UTC", "seconds"), ("0 0 * * *", "../zones", "Example"),
        ("0 0 * * *", "berlin", "Europe/Berlin?"), ("0 0 * * *", "america/new york", "America/New_York?"),
    ],
)  # fmt: skip
def test_invalid_cron_pattern_or_time_zone_is_rejected_with_suggested_fix(pattern: str, zone: str, advice: str) -> None:
    with pytest.raises(ValueError, match=advice):
        find_next(pattern, zone, 0.0)
    assert next_after(pattern, zone, 0.0) is None


@pytest.mark.parametrize(("days", "numbers"), [("mon-sun", "*"), ("SAT-SUN", "6,0"), ("tue,5-sun", "2,5,6,0")])
def test_weekday_range_can_end_on_sunday(days: str, numbers: str) -> None:
    for after_utc in range(0, 7 * 86400, 86400):
        assert find_next(f"0 12 * * {days}", "UTC", after_utc) == find_next(f"0 12 * * {numbers}", "UTC", after_utc)
