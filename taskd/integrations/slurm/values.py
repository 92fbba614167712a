"""Parses and formats option values (numbers, sizes, times and signals) in the syntax of sbatch(1).

Parsers raise ValueError with a message that describes the valid values.
"""

import os
import re
import signal
import time
from collections.abc import Iterable
from typing import NamedTuple

INDEXES_MAX = 1_000_000
SIGNAL_MAX = 64
LIMIT_S_MAX = 10 * 366 * 86400
DEFAULT_WARNING_S = 60
_TIMES_OF_DAY = {"midnight": "00:00", "elevenses": "11:00", "noon": "12:00", "fika": "15:00", "teatime": "16:00"}
_UNITS_BYTES = {"K": 1 << 10, "M": 1 << 20, "G": 1 << 30, "T": 1 << 40}
_UNITS_S = {"": 1, "second": 1, "minute": 60, "hour": 3600, "day": 86400, "week": 7 * 86400}
_ARRAY_ADVICE = "specify numbers and ascending ranges, such as 1-300, 1,5,8, 0-99:10 or 1-300%20"


def parse_integer(text: str) -> int:
    if re.fullmatch(r"[-+]?[0-9]{1,9}", text.strip()) is None:
        raise ValueError("specify an integer")
    return int(text)


def parse_count(text: str) -> int:
    if parse_integer(text) < 0:
        raise ValueError("specify a non-negative number")
    return int(text)


def parse_positive(text: str) -> int:
    if parse_integer(text) < 1:
        raise ValueError("specify an integer of at least 1")
    return int(text)


def split_commas(text: str) -> list[str]:
    return [item for item in text.split(",") if item]


def parse_size_bytes(text: str) -> int:
    """Parse a size such as 4G. A number without a unit is in MiB."""
    found = re.fullmatch(r"([0-9]{1,12})(?:([KMGT])I?B?)?", text.strip().upper())
    if found is None:
        raise ValueError("specify an integer with a unit, such as 500M or 4G")
    return int(found[1]) * _UNITS_BYTES[found[2] or "M"]


def parse_time_limit_s(text: str) -> int:
    """Parse a time limit: `90` (minutes), `1:30:00`, or `2-12` (days-hours). Rounds up to minutes; 0 is unlimited."""
    if text.upper() in ("UNLIMITED", "INFINITE", "-1"):
        return 0
    found = re.fullmatch(r"(?:([0-9]+)-)?([0-9]+)(?::([0-9]+))?(?::([0-9]+))?", text.strip())
    if found is None:
        raise ValueError("specify minutes, HOURS:MINUTES:SECONDS or DAYS-HOURS, such as 90, 1:30:00 or 2-12")
    days, *parts = (int(part or 0) for part in found.groups())
    starts_with_hours = bool(found[1] or found[4])
    hours, minutes, seconds = parts if starts_with_hours else [0, *parts[:2]]
    limit_s = ((days * 24 + hours) * 60 + minutes + (seconds + 59) // 60) * 60
    if limit_s > LIMIT_S_MAX:
        raise ValueError("specify at most ten years, or UNLIMITED")
    return limit_s


def parse_time_utc(text: str, *, is_past: bool = False) -> float:
    """Parse a local time (`now+1hour`, `now-2days`, `16:00`, `4pm`, `tomorrow`, `2027-01-20T12:34`) as a Unix time.

    A time without a date means its next occurrence, or today if `is_past`.
    """
    from taskd.util.formats import values

    lowered = text.strip().lower()
    if relative := re.fullmatch(r"now(?:([-+][0-9]{1,9}) *(second|minute|hour|day|week)?s?)?", lowered):
        amount, unit = relative.groups(default="")
        return time.time() + int(amount or 0) * _UNITS_S[unit]
    if twelve_hours := re.fullmatch(r"([0-9]{1,2})((?::[0-9]{2})*) ?([ap])m", lowered):
        hour_text, minutes_and_seconds, half_of_day = twelve_hours.groups()
        hour = int(hour_text) % 12
        if half_of_day == "p":
            hour += 12
        lowered = f"{hour:02}{minutes_and_seconds or ':00'}"
    lowered = _TIMES_OF_DAY.get(lowered, lowered)
    if is_past and re.fullmatch(r"[0-9]{1,2}(:[0-9]{2})+", lowered):
        lowered = f"today {lowered}"
    try:
        return values.parse_time_utc(lowered, time.time(), None)
    except ValueError:
        raise ValueError("specify a time such as now+1hour, 16:00, tomorrow or 2027-01-20T12:34") from None


def parse_past_time_utc(text: str) -> float:
    """Like `parse_time_utc`, but a time without a date means today, as sacct requires."""
    return parse_time_utc(text, is_past=True)


def parse_signal(text: str) -> int:
    """Parse a signal number or name, with or without SIG."""
    known = signal.Signals.__members__.get("SIG" + text.upper().removeprefix("SIG"))
    if known is not None:
        return int(known)
    if not text.isdecimal() or not 1 <= int(text) <= SIGNAL_MAX:
        raise ValueError("specify a signal name or number, such as USR1")
    return int(text)


class WarningSignal(NamedTuple):
    """A signal that a job gets `before_s` seconds before its time limit."""

    number: int
    before_s: int
    is_for_script: bool  # False: for the srun tasks


def parse_warning_signal(text: str) -> WarningSignal:
    """Parse a --signal value such as `B:USR1@90`."""
    prefix, _, rest = text.rpartition(":")
    name, _, before = rest.partition("@")
    flags = set(prefix.upper())
    seconds = before or str(DEFAULT_WARNING_S)
    if not flags.issubset("BR") or not seconds.isdecimal():
        raise ValueError("specify SIGNAL@SECONDS, such as USR1@90 or B:USR1@90")
    return WarningSignal(parse_signal(name), int(seconds), is_for_script="B" in flags)


class ArrayIndexes(NamedTuple):
    """A parsed --array. `max_concurrent` is 0 if concurrency is unlimited."""

    indexes: list[int]
    step: int
    max_concurrent: int


def parse_array_indexes(text: str) -> ArrayIndexes:
    """Parse an --array value such as `1-300%20`, `1,5,8` or `0-99:10`."""
    found = re.fullmatch(r"\[?([-0-9,: ]+)\]?(?:%([0-9]+))?\]?", text.strip())
    if found is None:
        raise ValueError(_ARRAY_ADVICE)
    listed, max_concurrent = found.groups(default="0")
    parts = split_commas(listed)
    indexes: set[int] = set()
    step = 1
    for part in parts:
        numbers = _parse_index_range(part)
        if len(indexes) + len(numbers[: INDEXES_MAX + 1]) > INDEXES_MAX:
            raise ValueError(f"an array has at most {INDEXES_MAX:,} tasks: split it")
        indexes.update(numbers)
        if len(parts) == 1:
            step = numbers.step
    if not indexes:
        raise ValueError(_ARRAY_ADVICE)
    return ArrayIndexes(sorted(indexes), step, int(max_concurrent))


def _parse_index_range(text: str) -> range:
    """Parse one item of an --array value: `5`, `1-300` or `0-99:10`."""
    found = re.fullmatch(r" *(?P<first>[0-9]+)(?:-(?P<last>[0-9]{1,9})(?::(?P<step>[0-9]+))?)? *", text)
    if found is None:
        raise ValueError(_ARRAY_ADVICE)
    first = int(found["first"])
    last = int(found["last"] or first)
    step = int(found["step"] or 1)
    if last < first or step == 0:
        raise ValueError(_ARRAY_ADVICE)
    return range(first, last + 1, step)


def to_ranges(numbers: Iterable[int]) -> list[tuple[int, int]]:
    """Collapse numbers into ascending inclusive ranges."""
    return merge_ranges((number, number) for number in numbers)


def merge_ranges(ranges: Iterable[tuple[int, int]]) -> list[tuple[int, int]]:
    """Sort non-overlapping ranges and merge adjacent ones."""
    merged: list[tuple[int, int]] = []
    previous_last = None
    for first, last in sorted(ranges):
        start = first
        if previous_last == first - 1:
            start, _ = merged.pop()
        merged.append((start, last))
        previous_last = last
    return merged


def format_ranges(ranges: Iterable[tuple[int, int]]) -> str:
    """Format ranges, such as `1-3,7`."""
    return ",".join(str(first) if first == last else f"{first}-{last}" for first, last in ranges)


def format_duration(seconds: float, *, is_short: bool = False) -> str:
    """Format a duration, such as `1-02:03:04` or `00:03:04`. If `is_short`, omit leading zeros: `3:04`."""
    minutes, second = divmod(max(0, int(seconds)), 60)
    hours, minute = divmod(minutes, 60)
    days, hour = divmod(hours, 24)
    if days:
        return f"{days}-{hour:02}:{minute:02}:{second:02}"
    if not is_short:
        return f"{hour:02}:{minute:02}:{second:02}"
    return f"{hour}:{minute:02}:{second:02}" if hour else f"{minute}:{second:02}"


def format_time(seconds: float | None, missing: str = "Unknown") -> str:
    """Format a Unix time as local time, according to SLURM_TIME_FORMAT."""
    if not seconds:
        return missing
    time_format = os.environ.get("SLURM_TIME_FORMAT", "")
    if time_format == "relative":
        time_format = _relative_format(seconds, time.time())
    elif "%" not in time_format:
        time_format = "%Y-%m-%dT%H:%M:%S"
    return time.strftime(time_format, time.localtime(seconds))


def _relative_format(timestamp: float, now_utc: float) -> str:
    """Return the strftime format for SLURM_TIME_FORMAT=relative: the nearer the day, the less of the date is shown."""
    from datetime import date

    day = date(*time.localtime(timestamp)[:3])
    today = date(*time.localtime(now_utc)[:3])
    days_ahead = (day - today).days
    if day.year != today.year:
        return f"{day.day} %b %Y"
    if not -1 <= days_ahead < 7:
        return f"{day.day} %b %H:%M"
    return {-1: "Ystday %H:%M", 0: "%H:%M:%S", 1: "Tomorr %H:%M"}.get(days_ahead, "%a %H:%M")


def format_size(size: float) -> str:
    """Format a byte count, such as `4G` or `500M`."""
    mebibytes = int(size) >> 20
    if mebibytes and mebibytes % 1024 == 0:
        return f"{mebibytes // 1024}G"
    return f"{mebibytes}M"
