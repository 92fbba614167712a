"""GET /v1/usage: time range parsing and the row limit."""

import pytest

from tests.support.fake_service import NOW_UTC, FakeService


@pytest.mark.parametrize(
    ("query", "since_utc", "until_utc"),
    [
        ("", NOW_UTC - 7 * 86_400, NOW_UTC),
        ("since=2h&until=30m", NOW_UTC - 7200, NOW_UTC - 1800),
        ("since=2020-01-01T00:00Z&until=2020-01-01T03:00+01:00", 1_577_836_800, 1_577_844_000),
        ("since=0001-01-01T00:00Z&until=9999-12-31T00:00Z", 0, NOW_UTC),
    ],
)
async def test_time_range_accepts_durations_and_dates(
    service: FakeService, query: str, since_utc: float, until_utc: float
) -> None:
    _, report = await service.call("GET", f"/v1/usage?{query}")
    assert (report["since"], report["until"]) == (since_utc, until_utc)


@pytest.mark.parametrize(
    "query",
    [
        "since=soon",
        "since=0",
        "since=1h&until=2h",
        "since=9999-01-01T00:00Z",
        "since=2020-01-01",
        "until=9999-01-01T09:00",
        "by=colour",
    ],
)
async def test_invalid_query_is_rejected(service: FakeService, query: str) -> None:
    assert (await service.call("GET", f"/v1/usage?{query}"))[0] == 400


async def test_usage_report_merges_queues_beyond_row_limit_into_others_row(
    service: FakeService, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("taskd.api.endpoints.usage.ROWS_MAX", 2)
    for queue in "abcde":
        service.start(await service.add({"argv": ["true"], "queue": queue}))
    service.now += 3600
    _, report = await service.call("GET", "/v1/usage?by=queue")
    assert {row["name"]: row["tasks"] for row in report["rows"]} == {"a": 1, "b": 1, "(others)": 3}
    assert report["total"]["tasks"] == 5
    assert "5 of the attempts ran on machines whose size is no longer known" in report["warnings"][-1]
