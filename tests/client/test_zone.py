"""Detection of the local time zone."""

import time
from collections.abc import Callable, Iterator
from importlib.resources import files
from pathlib import Path

import pytest

from taskd.client import zone
from taskd.errors import InvalidRequest
from taskd.util.formats.cron import find_next

BERLIN = files("tzdata").joinpath("zoneinfo", "Europe", "Berlin").read_bytes()

SetZone = Callable[[str], None]


@pytest.fixture
def set_zone(tmp_path: Path) -> Iterator[SetZone]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(zone, "TIMEZONE", tmp_path / "timezone", raising=False)

        def set_variable(value: str) -> None:
            patch.setenv("TZ", value)
            time.tzset()

        yield set_variable
    time.tzset()


@pytest.mark.parametrize(
    ("value", "name"),
    [
        (":Europe/Berlin", "Europe/Berlin"),
        ("posix/Europe/Berlin", "Europe/Berlin"),
        ("/usr/share/zoneinfo/America/Argentina/Salta", "America/Argentina/Salta"),
        ("UTC0", "UTC"),
        ("", "UTC"),
        ("JST-9", "Etc/GMT-9"),
        ("CET-1CEST,M3.5.0,M10.5.0/3", "CET"),
    ],
)
def test_zone_is_parsed_from_tz_variable(set_zone: SetZone, value: str, name: str) -> None:
    set_zone(value)
    assert zone.local_zone() == name


def test_zone_is_read_from_symlink_target(set_zone: SetZone, tmp_path: Path) -> None:
    target = tmp_path / "zoneinfo.default/posix/Europe/Berlin"
    target.parent.mkdir(parents=True)
    target.write_bytes(BERLIN)
    (tmp_path / "localtime").symlink_to(target)
    set_zone(f":{tmp_path}/localtime")
    assert zone.local_zone() == "Europe/Berlin"


def test_copied_localtime_file_is_identified_by_its_utc_offsets(set_zone: SetZone, tmp_path: Path) -> None:
    (tmp_path / "localtime").write_bytes(BERLIN)
    set_zone(f":{tmp_path}/localtime")
    (tmp_path / "timezone").write_text("Europe/Berlin\n")
    assert zone.local_zone() == "Europe/Berlin"
    (tmp_path / "timezone").write_text("Etc/UTC\n")  # As in a container that mounts the host's /etc/localtime.
    assert time.localtime(find_next("30 4 1 7 *", zone.default_zone(has_cron=True), time.time()))[3:5] == (4, 30)


def test_cron_with_unknown_local_zone_is_rejected(set_zone: SetZone) -> None:
    set_zone("ODD-1:23")
    assert zone.default_zone(has_cron=False) == "UTC"
    with pytest.raises(InvalidRequest, match="matches no known time zone"):
        zone.default_zone(has_cron=True)
