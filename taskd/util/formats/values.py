"""Parses and formats human-readable durations and times. Pure: the current time is passed in as `now_utc`.

Durations are in seconds and times are Unix timestamps. All parsers raise ValueError with a message that explains the
accepted syntax.
"""

import math
import re
from datetime import UTC, datetime, timedelta, tzinfo

from taskd.util.formats.limits import DURATION_S_MAX
from taskd.util.formats.sizes import NUMBER

INSTANT_UTC_MAX = 1e11  # The year 5138. Later values are probably milliseconds.

# Each unit may appear once, in descending order: "1h1h" and "5s 3h" are probably mistakes.
_UNITS = ("w(?:eeks?)?", "d(?:ays?)?", "h(?:ours?)?", "(?:min(?:ute)?s?|m(?!s))", "(?:sec(?:ond)?s?|s)", "ms")
_DURATION = re.compile("".join(rf"(?:({NUMBER})\s*{unit}\s*)?" for unit in _UNITS))
_DURATION_UNITS_S = (7 * 86400.0, 86400.0, 3600.0, 60.0, 1.0, 0.001)
_SECONDS = re.compile(NUMBER)
_DAY_AND_TIME = re.compile(r"(?:(today|tomorrow)(?:\s+|$))?(?:(\d{1,2}):(\d{2})(?::(\d{2}))?)?")


# -- Durations ---------------------------------------------------------------------------------------------------------


def parse_duration_s(text: str) -> float:
    """Parse a non-negative duration such as "90", "1h30m", "1.5s", "500ms", "2d 12h" or "1w" into seconds."""
    lowered = text.strip().lower()
    if _SECONDS.fullmatch(lowered):
        return _check_limit(float(lowered), DURATION_S_MAX, text, "a duration", "ten years")
    match = _DURATION.fullmatch(lowered)
    if not lowered or match is None:
        raise ValueError(
            f"{text!r} is not a duration: use a number of seconds, or a value such as 1h30m, 2d, 1.5s or 500ms"
        )
    parts = zip(match.groups(), _DURATION_UNITS_S, strict=True)
    seconds = sum(float(number) * unit_s for number, unit_s in parts if number)
    return _check_limit(seconds, DURATION_S_MAX, text, "a duration", "ten years")


def parse_retry_after_s(text: str, now_utc: float) -> float:
    """Parse a Retry-After header (RFC 9110, section 10.2.3), either a duration or an HTTP date, into a delay."""
    if not text.endswith(" GMT"):
        return parse_duration_s(text)
    from email.utils import parsedate_to_datetime  # noqa: PLC0415 # Importing it takes 10 ms.

    try:
        return max(0.0, parsedate_to_datetime(text).timestamp() - now_utc)
    except OverflowError:
        raise ValueError(f"{text!r} is not a date") from None


def format_duration(seconds: float) -> str:
    """Format a duration with at most two units: "1h30m", "2d4h", "12s", "1.5s", "250ms", "0s"."""
    sign = ""
    if seconds < 0:
        sign = "-"
        seconds = -seconds
    if seconds < 1:
        milliseconds = round(seconds * 1000)
        if milliseconds == 0:
            return "0s"
        if milliseconds < 1000:
            return f"{sign}{milliseconds}ms"
    if seconds < 9.95:
        return f"{sign}{seconds:.1f}".removesuffix(".0") + "s"
    remaining_s = round(seconds)
    if remaining_s >= 86400:
        remaining_s = round(remaining_s / 3600) * 3600
    elif remaining_s >= 3600:
        remaining_s = round(remaining_s / 60) * 60
    parts = []
    for name, unit_s in (("d", 86400), ("h", 3600), ("m", 60), ("s", 1)):
        count, remaining_s = divmod(remaining_s, unit_s)
        if count:
            parts.append(f"{count}{name}")
    return sign + "".join(parts)


# -- Times -------------------------------------------------------------------------------------------------------------


def parse_time_utc(text: str, now_utc: float, zone: tzinfo | None = UTC) -> float:
    """Parse a point in time into a Unix timestamp.

    Accepts ISO 8601 ("2026-03-01T09:00:00+01:00", "2026-03-01 09:00", "2026-03-01"), "@1767225600" (Unix time), "now",
    "+1h30m", "today 18:00", "tomorrow 09:00" and "03:00" (the next occurrence). `zone` applies if the text has no time
    zone; None means the machine's local time.
    """
    stripped = text.strip()
    lowered = stripped.lower()
    if lowered == "now":
        return now_utc
    if lowered.startswith("+"):
        return _check_limit(
            now_utc + parse_duration_s(lowered[1:]), INSTANT_UTC_MAX, text, "a point in time", "the year 5138"
        )
    if lowered.startswith("@"):
        if _SECONDS.fullmatch(lowered[1:]) is None:
            raise ValueError(f"{text!r} is not a valid time: @ must be followed by seconds since 1970")
        return _check_limit(float(lowered[1:]), INSTANT_UTC_MAX, text, "a point in time", "the year 5138")
    match = _DAY_AND_TIME.fullmatch(lowered) if lowered else None
    try:
        timestamp = datetime.fromisoformat(stripped) if match is None else _resolve_day_and_time(match, now_utc, zone)
        if timestamp.tzinfo is None and zone is not None:
            timestamp = timestamp.replace(tzinfo=zone)
        seconds = timestamp.timestamp()
    except ValueError, OverflowError, OSError:
        raise ValueError(
            f"{text!r} is not a valid time: use ISO 8601 such as 2026-03-01T09:00:00Z, or +1h30m, 03:00, tomorrow 09:00"
        ) from None
    if seconds < 0:
        raise ValueError(f"{text!r} is before 1970")
    return seconds


def parse_past_time_utc(text: str, now_utc: float) -> float:
    """Parse an age such as "30d", or an ISO 8601 time with a zone, into a Unix timestamp."""
    try:
        return now_utc - parse_duration_s(text)
    except ValueError:
        pass  # It may be a date.
    require_zone(text)
    try:
        return max(0.0, datetime.fromisoformat(text.strip()).timestamp())
    except ValueError, OverflowError, OSError:
        raise ValueError(
            f"{text!r} is not a valid time: use a value such as 30d, 2026-03-01 or 2026-03-01T09:00"
        ) from None


def is_missing_zone(text: str) -> bool:
    """Whether `text` is a date or time of day without a time zone."""
    stripped = text.strip()
    try:
        return (
            bool(stripped and _DAY_AND_TIME.fullmatch(stripped.lower())) or not datetime.fromisoformat(stripped).tzinfo
        )
    except ValueError:
        return False


def is_relative_time(text: str) -> bool:
    """Whether `text` is an offset from the time at which it is parsed: "now", or a value such as "+1h"."""
    lowered = text.strip().lower()
    return lowered == "now" or lowered.startswith("+")


def with_local_zone(text: str, now_utc: float) -> str:
    """Convert a time without a zone to ISO 8601 with the local offset. Return other or invalid text unchanged."""
    if not is_missing_zone(text):
        return text
    try:
        return datetime.fromtimestamp(parse_time_utc(text, now_utc, None), UTC).astimezone().isoformat()
    except ValueError, OverflowError, OSError:
        return text


def require_zone(text: str) -> None:
    """Raise ValueError if a time has no zone. The daemon does not know the client's time zone."""
    if is_missing_zone(text):
        raise ValueError(f"{text!r} has no time zone: use 2026-03-01T09:00:00+01:00, or append Z for UTC")


def _resolve_day_and_time(match: re.Match[str], now_utc: float, zone: tzinfo | None) -> datetime:
    """Resolve a match such as "tomorrow 09:00" in `zone`. A time without a day means its next occurrence."""
    day, *clock = match.groups()
    now = datetime.fromtimestamp(now_utc, zone).replace(tzinfo=None)
    hour, minute, second = (int(part or 0) for part in clock)
    timestamp = now.replace(hour=hour, minute=minute, second=second, microsecond=0)
    is_next_day = day == "tomorrow" or (day is None and timestamp <= now)
    return timestamp + timedelta(days=1) if is_next_day else timestamp


def format_instant(seconds: float, zone: tzinfo | None = UTC) -> str:
    """Format a timestamp as ISO 8601, e.g. "2026-03-01T09:00:00Z". A `zone` of None means local time."""
    timestamp = datetime.fromtimestamp(math.floor(seconds), UTC)
    if zone is UTC:
        return timestamp.strftime("%Y-%m-%dT%H:%M:%SZ")
    return timestamp.astimezone(zone).isoformat()


def _check_limit(amount: float, limit: float, text: str, description: str, limit_text: str) -> float:
    """Return `amount`, which was parsed from `text`, or raise ValueError if it exceeds `limit`."""
    if amount > limit:
        raise ValueError(f"{text!r} is too large for {description}: at most {limit_text}")
    return amount


_RATE_PERIODS_S = {"s": 1, "m": 60, "h": 3600, "d": 86400}


def parse_rate_per_s(text: str) -> float:
    """Parse a rate such as "10/s", "30/m", "100/h" or "500/d" into events per second."""
    match = re.fullmatch(r"([0-9]{1,9}(?:\.[0-9]+)?) ?/ ?(s|sec|second|m|min|minute|h|hour|d|day)", text.strip())
    rate = 0.0
    if match:
        count, unit = match.groups()
        rate = float(count) / _RATE_PERIODS_S[unit[0]]
    if not 1 / 86400 <= rate <= 1000:
        raise ValueError(f"{text!r} is not a rate from 1/d to 1000/s: use a value such as 10/s, 30/m or 100/h")
    return rate


def format_rate(per_s: float) -> str:
    """Format a rate using the shortest period that yields an integer, e.g. "10/m"."""
    for unit, period_s in _RATE_PERIODS_S.items():
        if math.isclose(per_s * period_s, round(per_s * period_s)):
            return f"{round(per_s * period_s)}/{unit}"
    return f"{per_s:.3g}/s"
