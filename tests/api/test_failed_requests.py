"""A node reports a problem when requests of one kind keep failing, unless the cause is external."""

import pytest

from taskd.api import failed_requests
from taskd.errors import DiskFull, InvalidRequest, NoLeader, Overloaded, StoreError, TaskdError, Unavailable
from tests.support.fake_service import FakeService


async def submit(service: FakeService, error: Exception | None, times: int) -> None:
    service.submit_error = error
    for _ in range(times):
        await service.call("POST", "/v1/tasks", {"argv": ["true"]})


@pytest.mark.parametrize("error", [StoreError("no disk"), Unavailable(), DiskFull(), Overloaded(), KeyError("a bug")])
async def test_three_consecutive_request_failures_raise_health_alert_until_next_success(
    service: FakeService, error: Exception
) -> None:
    await submit(service, error, 2)
    await submit(service, None, 1)
    await submit(service, error, 2)
    assert service.failures.problems() == []
    await submit(service, InvalidRequest(), 1)
    assert (await service.call("GET", "/v1/tasks"))[0] == 200, "other routes do not reset the failure count"
    await submit(service, error, 1)
    (problem,) = service.failures.problems()
    assert (problem.kind, "POST /v1/tasks" in problem.text) == ("failed_requests", True)
    assert problem.detail
    await submit(service, None, 1)
    assert service.failures.problems() == []


@pytest.mark.parametrize(
    "error",
    [InvalidRequest(), NoLeader(), Overloaded(details={"owner": "ana"}), Unavailable(details={"node": "lab2"})],
)
async def test_request_failures_caused_by_client_or_other_nodes_raise_no_health_alert(
    service: FakeService, error: TaskdError
) -> None:
    await submit(service, error, 5)
    assert service.failures.problems() == []


async def test_failed_requests_health_alert_expires_without_further_requests(
    service: FakeService, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = 100.0
    monkeypatch.setattr(failed_requests, "monotonic", lambda: now)
    await submit(service, Unavailable(), 3)
    now += failed_requests.REPORT_FOR_S
    assert service.failures.problems() == []
    await submit(service, Unavailable(), 1)
    assert service.failures.problems(), "this is the fourth failure in a row"
