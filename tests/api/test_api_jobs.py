"""Slurm job numbers: a number never resolves to the wrong task."""

from typing import Any, cast

import pytest
from msgspec.structs import replace

from taskd.core.tasks.spec import decode_spec, encode
from taskd.protocol.messages import id_text
from tests.support.fake_service import BOB, FakeService, raw_id

NUMBER = 100_000_420


async def add_job(service: FakeService, **fields: Any) -> str:
    """Submit a task as Alice, assign it NUMBER as a leader would, and return its ID."""
    task_id = await service.add({"argv": ["job"], **fields})
    row = service.stored[raw_id(task_id)]
    spec = replace(decode_spec(row.spec), job_number=NUMBER)
    service.stored[row.id] = replace(row, spec=encode(spec), job_number=NUMBER)
    return task_id


async def test_slurm_job_number_resolves_to_job_and_its_array_tasks(service: FakeService) -> None:
    array = await add_job(service, array={"numbers": "5-9"})
    _, job = await service.call("GET", f"/v1/tasks/{NUMBER}")
    _, array_task = await service.call("GET", f"/v1/tasks/{NUMBER}.7")
    assert (job["id"], job["job_number"], job["array_job_number"]) == (array, NUMBER, None)
    assert (array_task["array"], array_task["job_number"], array_task["array_job_number"]) == (
        array,
        NUMBER + 30,
        NUMBER,
    )


async def test_another_user_cannot_hijack_job_number(service: FakeService) -> None:
    sent = id_text(service.new_task_id())
    array = await add_job(service, id=sent, array={"numbers": "1-3"})
    ends_like_the_number = f"{sent[:-9]}{NUMBER}"
    for task_id in (sent, ends_like_the_number):
        status, _ = await service.call("POST", "/v1/tasks", {"argv": ["true"], "id": task_id}, BOB)
        assert status == 200
    await service.add({"argv": ["report"], "after": [str(NUMBER)]})
    assert [condition.id for condition in service.submissions[-1][0].spec.after] == [raw_id(array)]
    del service.stored[raw_id(array)]
    assert (await service.call("GET", f"/v1/tasks/{NUMBER}"))[0] == 404


@pytest.mark.parametrize(
    ("method", "target", "body"),
    [
        ("GET", f"/v1/tasks/{NUMBER}", None),
        ("POST", "/v1/tasks", {"argv": ["report"], "after": [f"any:{NUMBER}"]}),
        ("POST", "/v1/tasks/cancel", {"ids": [str(NUMBER)]}),
    ],
)
async def test_ambiguous_job_number_is_rejected_with_both_ids(
    service: FakeService, method: str, target: str, body: Any
) -> None:
    ids = [await add_job(service), await add_job(service)]
    status, response = await service.call(method, target, body)
    assert (status, response["error"]["code"]) == (409, "ambiguous")
    assert all(task_id in response["error"]["message"] for task_id in ids)


async def list_jobs(service: FakeService, **selection: Any) -> list[dict[str, Any]]:
    status, lines = await service.call("POST", "/v1/jobs/list", selection, BOB)
    assert status == 200
    return cast(list[dict[str, Any]], lines)


async def test_slurm_job_list_shows_pending_reason_and_hides_other_users_env(service: FakeService) -> None:
    await add_job(service, labels={"slurm": "job"}, cpus=2, env={"SLURM_EXPORT_ENV": "PASSWORD=1"})
    await service.add({"argv": ["other"], "labels": {"slurm": "job"}})
    for selection in ({}, {"numbers": [NUMBER, 5]}, {"ended_within": 0}):
        (job,) = await list_jobs(service, **selection)
        assert (job["number"], job["resources"], job["wait_reason"], job["env"]) == (
            NUMBER,
            {"cpus": 2},
            "Resources",
            {},
        )
    assert await list_jobs(service, numbers=[NUMBER], owners=["me"]) == []


async def test_other_users_private_job_shows_state_and_worker_but_not_name(service: FakeService) -> None:
    service.reads_only_own_tasks = True
    service.start(await add_job(service, name="train", labels={"slurm": "job"}))
    assert await list_jobs(service) == []
    (job,) = await list_jobs(service, numbers=[NUMBER])
    assert (job["state"], job["worker_name"], job["name"], job["command"]) == ("running", "worker-a", "", "")


@pytest.mark.parametrize(("path", "fields"), [("signal", {"signal": 10}), ("requeue", {})])
async def test_only_owner_can_signal_or_requeue_job(service: FakeService, path: str, fields: Any) -> None:
    job = await add_job(service)
    other = await service.add({"argv": ["other"]})
    assert (await service.call("POST", f"/v1/jobs/{path}", {"attempts": {job: 1}, **fields}, BOB))[0] == 403
    assert (await service.call("POST", f"/v1/jobs/{path}", {"attempts": {other: 1}, **fields}))[0] == 400
    status, response = await service.call("POST", f"/v1/jobs/{path}", {"attempts": {job: 1}, **fields})
    assert (status, response["ids"]) == (200, [])


async def test_task_can_depend_on_failure_of_another_task(service: FakeService) -> None:
    job = await add_job(service)
    for after in ([f"failed:{job}"], [job, f"failed:{job}"]):
        _, task = await service.call("GET", f"/v1/tasks/{await service.add({'argv': ['true'], 'after': after})}")
        assert task["after"] == after
