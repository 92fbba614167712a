"""The `notify` tasks that submissions and retries add."""

import json
from typing import Any

import pytest

from taskd.core.tasks.spec import Condition, Outcome, Report, TaskState
from taskd.protocol.messages import id_text
from tests.support.fake_service import BOB, FakeService, raw_id

ADDRESS = "json://ana:s3cret@example.org"
TASK = {"argv": ["true"], "notify": ADDRESS}


async def submit(service: FakeService, *tasks: dict[str, Any]) -> tuple[list[str], str]:
    """Submit tasks, and return their IDs and the ID of the notify task."""
    status, response = await service.call("POST", "/v1/tasks", list(tasks))
    assert status == 200, response
    return response["ids"], id_text(service.submissions[-1][-1].id)


def fail(service: FakeService, *ids: str) -> None:
    for task_id in ids:
        service.finish(task_id, Report(exit_code=1), Outcome.EXIT_NONZERO, TaskState.FAILED)


async def test_tasks_submitted_together_share_one_notification_task(service: FakeService) -> None:
    ids, _ = await submit(service, TASK, {"argv": ["true"]}, TASK)
    (accepted,) = service.submissions
    assert [id_text(task.id) for task in accepted[:-1]] == ids
    spec = accepted[-1].spec
    assert (spec.type, spec.name, spec.labels) == ("notify", "", {})
    assert spec.after == (
        Condition(raw_id(ids[0]), allows_failure=True),
        Condition(raw_id(ids[2]), allows_failure=True),
    )


async def test_resent_submission_adds_no_second_notification_task(service: FakeService) -> None:
    task = {**TASK, "id": id_text(service.new_task_id())}
    first = await submit(service, task)
    assert await submit(service, task) == first
    assert (await service.call("POST", "/v1/tasks", task))[1]["existing"] == 1
    assert len((await service.call("GET", "/v1/tasks"))[1]["tasks"]) == 2


async def test_responses_never_leak_notification_url_credentials(service: FakeService) -> None:
    (task_id,), notify_id = await submit(service, TASK)
    for path in ("/v1/tasks", f"/v1/tasks/{task_id}", f"/v1/tasks/{notify_id}"):
        for response in (await service.call("GET", path), await service.call("GET", path, None, BOB)):
            assert response[0] == 200
            assert "s3cret" not in json.dumps(response)


@pytest.mark.parametrize(
    "tasks", [[{"type": "notify"}], [{**TASK, "notify": "macosx://s3cret"}], [TASK] * 2000], ids=["type", "url", "many"]
)
async def test_invalid_notify_submission_queues_nothing_and_does_not_echo_url_credentials(
    service: FakeService, tasks: list[dict[str, Any]]
) -> None:
    status, response = await service.call("POST", "/v1/tasks", tasks)
    assert status in (400, 413)
    assert "s3cret" not in json.dumps(response)
    assert not service.submissions


async def test_cancel_by_filter_skips_notification_tasks_unless_their_task_type_is_given(service: FakeService) -> None:
    ids, notify_id = await submit(service, TASK)
    assert (await service.call("POST", "/v1/tasks/cancel", {"owners": ["me"]}))[1]["ids"] == ids
    assert (await service.call("POST", "/v1/tasks/cancel", {"types": ["notify"]}))[1]["ids"] == [notify_id]


async def test_retry_adds_exactly_one_notification_task_even_if_previous_one_failed(service: FakeService) -> None:
    ids, notify_id = await submit(service, TASK)
    fail(service, *ids, notify_id)
    _, response = await service.call("POST", "/v1/tasks/retry", {"states": ["failed"]})
    assert response["retry_of"] == ids
    task, message = service.submissions[-1]
    assert (message.spec.after, message.spec.retry_of) == (
        (Condition(task.id, allows_failure=True),),
        raw_id(notify_id),
    )


async def test_failed_notification_can_be_retried_without_rerunning_its_task(service: FakeService) -> None:
    (task_id,), notify_id = await submit(service, TASK)
    service.finish(task_id, Report(exit_code=0))
    fail(service, notify_id)
    assert (await service.call("POST", "/v1/tasks/retry", {"states": ["failed"]}))[1]["retry_of"] == [notify_id]
    (message,) = service.submissions[-1]
    assert message.spec.notify is not None
    assert message.spec.notify.address == ADDRESS
