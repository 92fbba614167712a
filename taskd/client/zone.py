"""Finds the IANA name of this machine's time zone, such as "Europe/Berlin"."""

import os
import time
from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime, timedelta
from pathlib import Path

from taskd.errors import InvalidRequest

LOCALTIME = "/etc/localtime"
TIMEZONE = Path("/etc/timezone")

_HOUR_S = 3600
_YEAR_S = 366 * 24 * _HOUR_S
_STEPS_S = (30 * 24 * _HOUR_S, 24 * _HOUR_S, _HOUR_S)  # Long steps first: they quickly rule out most zones.


def default_zone(*, has_cron: bool) -> str:
    """Return the time zone for a schedule without one. Raises InvalidRequest if cron needs it and it is unknown."""
    zone = local_zone()
    if zone is None and has_cron:
        raise InvalidRequest(
            "the clock of this machine matches no known time zone: specify one, such as Europe/Berlin", field="zone"
        )
    return zone or "UTC"


def local_zone() -> str | None:
    """Return the system's time zone, or None if it cannot be determined.

    With a copied /etc/localtime or a rule such as TZ=JST-9, the system has no zone name. In that case, find a zone
    whose clock agrees with the local clock for the next year.
    """
    known = _known_zones()
    for name in _candidate_names(os.environ.get("TZ", LOCALTIME).removeprefix(":")):
        if name in known:
            return name
    likely = [time.tzname[0]]
    with suppress(OSError, UnicodeDecodeError):
        likely.insert(0, TIMEZONE.read_text().strip())  # The file may be out of date.
    fixed = [name for name in known if name.startswith("Etc/GMT")]
    for name in (*likely, *fixed, *known):
        if name in known and _matches_local_clock(name):
            return name
    return None


def _known_zones() -> list[str]:
    """Return the zone names that the daemon accepts."""
    from importlib.resources import files  # noqa: PLC0415  # Most clients never need it, and it loads slowly.

    return sorted(files("tzdata").joinpath("zones").read_text().split())


def _candidate_names(setting: str) -> Iterator[str]:
    """Yield the possible zone names in a TZ value, which may be a path: its suffixes, longest first."""
    is_path = os.path.isabs(setting)
    parts = (os.path.realpath(setting) if is_path else setting).split("/")
    for start in range(len(parts)):
        yield "/".join(parts[start:])


def _matches_local_clock(name: str) -> bool:
    """Whether this zone has the same offset from UTC as the local clock, at every hour of the next year."""
    from importlib.resources import files  # noqa: PLC0415  # as above
    from zoneinfo import ZoneInfo  # noqa: PLC0415  # as above

    with files("tzdata").joinpath("zoneinfo", *name.split("/")).open("rb") as file:
        zone = ZoneInfo.from_file(file)
    now_utc = int(time.time())
    return all(
        datetime.fromtimestamp(at_utc, zone).utcoffset() == timedelta(seconds=time.localtime(at_utc).tm_gmtoff)
        for step_s in _STEPS_S
        for at_utc in range(now_utc, now_utc + _YEAR_S, step_s)
    )
