"""A time without a zone is interpreted as local time, however it is passed."""

import time
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from urllib.parse import unquote

import pytest

from taskd import Client
from taskd.client import endpoints
from taskd.util.formats.values import parse_time_utc
from tests.cli.conftest import Taskd
from tests.support.fake_daemon import FakeDaemon


@pytest.fixture(autouse=True)
def in_tokyo() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "JST-9")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.parametrize(
    ("text", "toml", "utc_hour"),
    [
        ("2030-01-02T11:00:00", "2030-01-02T11:00:00", 2),
        ("2030-01-02", "2030-01-02", 15),
        ("11:00", "11:00:00", 2),
        ("tomorrow 11:00", "'tomorrow 11:00'", 2),
        ("2030-01-02T11:00:00Z", "2030-01-02T11:00:00Z", 11),
    ],
)
def test_start_time_without_zone_is_local(
    taskd: Taskd, daemon: FakeDaemon, tmp_path: Path, text: str, toml: str, utc_hour: int
) -> None:
    (tmp_path / "a.toml").write_text(f"[task.a]\nargv = ['true']\nat = {toml}")

    taskd("submit", "--at", text, "--", "true")
    taskd("submit", "--from-toml", str(tmp_path / "a.toml"))
    with Client() as client:
        client.submit_command(["true"], at=text)

    sent = [(body[0] if isinstance(body, list) else body)["at"] for body in daemon.bodies if body]
    seconds = [parse_time_utc(at, time.time()) if isinstance(at, str) else at for at in sent]
    assert [datetime.fromtimestamp(at_utc, UTC).hour for at_utc in seconds] == [utc_hour] * 3


def test_usage_period_uses_local_time() -> None:
    target = unquote(endpoints.usage("2030-01-02", "20301231", "user")[1])
    assert "since=2030-01-02T00:00:00+09:00&until=20301231&" in target, "a number is a duration"
