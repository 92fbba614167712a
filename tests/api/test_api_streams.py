"""Who may attach to a task, and which tasks can have a terminal or a port."""

from typing import Any

import pytest
from msgspec.structs import replace

from taskd.api.service import Caller
from taskd.core.tasks.spec import ExecTarget, Outcome, Report, TaskState, decode_spec, encode
from tests.support.fake_service import ALICE, BOB, ROOT, FakeService, raw_id


@pytest.mark.parametrize(
    ("caller", "text"),
    [
        (BOB, "only its owner"),
        (ROOT, "only its owner"),
        (replace(ALICE, may_change=False, is_remote=True), "may only read"),
        (replace(ALICE, is_remote=True), "over HTTPS"),
        (replace(ALICE, token="relayed"), "over HTTPS"),
        (replace(ALICE, origin="worker"), "on a machine with a scheduler"),
    ],
)
async def test_only_owner_can_attach_to_task(service: FakeService, caller: Caller, text: str) -> None:
    task_id = await service.add({"argv": ["sleep", "9"]})
    status, response = await service.call("POST", f"/v1/tasks/{task_id}/streams", None, caller)
    assert (status, text in response["error"]["message"]) == (403, True)


@pytest.mark.parametrize("caller", [BOB, ROOT, replace(ALICE, origin="worker")])
async def test_only_owner_can_access_working_directory_of_failed_task(service: FakeService, caller: Caller) -> None:
    task_id = await service.add({"argv": ["false"]})
    service.finish(task_id, Report(1), Outcome.EXIT_NONZERO, TaskState.FAILED)
    for request in (
        ("GET", f"/v1/tasks/{task_id}/directory", None),
        ("POST", f"/v1/tasks/{task_id}/directory/archive", {"patterns": ["."]}),
        ("POST", f"/v1/tasks/{task_id}/exec", {"argv": ["true"]}),
    ):
        assert (await service.call(*request, caller))[0] == 403
        assert (await service.call(*request, ALICE))[0] != 403
    status, _ = await service.call("POST", "/v1/tasks/clean", {"ids": [task_id]}, caller)
    assert status == (200 if caller == ROOT else 403)
    _, response = await service.call("POST", "/v1/tasks/directories", {"ids": [task_id]}, caller)
    assert [directory["state"] for directory in response["directories"]] == ["forbidden"]


@pytest.mark.parametrize("caller", [BOB, ROOT, replace(ALICE, origin="worker")])
async def test_only_owner_can_read_exec_output(service: FakeService, caller: Caller) -> None:
    task_id = await service.add({"argv": ["cat", "file"]})
    service.finish(task_id, Report(0, stdout_tail=b"private", stdout_bytes=7))
    row = service.stored[raw_id(task_id)]
    service.stored[row.id] = replace(row, spec=encode(replace(decode_spec(row.spec), exec_of=ExecTarget(row.id, ""))))
    for suffix in ("", "/attempts", "/output?stream=stdout"):
        assert "private" in str(await service.call("GET", f"/v1/tasks/{task_id}{suffix}"))
        assert "private" not in str(await service.call("GET", f"/v1/tasks/{task_id}{suffix}", None, caller))


async def test_reading_task_directory_gets_403_if_its_worker_no_longer_accepts_the_submitter(
    service: FakeService,
) -> None:
    from_worker = replace(ALICE, origin="worker")
    task_id = await service.add({"argv": ["false"]}, from_worker)
    service.finish(task_id, Report(1), Outcome.EXIT_NONZERO, TaskState.FAILED)
    assert (await service.call("GET", f"/v1/tasks/{task_id}/directory", None, from_worker))[0] == 403


async def test_retry_via_worker_cannot_change_files_or_constraints_of_task_submitted_on_scheduler(
    service: FakeService,
) -> None:
    task_id = await service.add({"argv": ["false"]})
    service.finish(task_id)
    files = [{"ids": [task_id], "send": ["a" * 64]}]
    for change, status in (({"files": files}, 403), ({"constraints": ["node=b"]}, 403), ({}, 200)):
        body = {"ids": [task_id], **change}
        assert (await service.call("POST", "/v1/tasks/retry", body, replace(ALICE, origin="worker")))[0] == status


async def test_task_submitted_via_worker_can_be_attached_to_via_worker(service: FakeService) -> None:
    from_worker = replace(ALICE, origin="worker")
    task_id = await service.add({"argv": ["sleep", "9"]}, from_worker)
    status, response = await service.call("POST", f"/v1/tasks/{task_id}/streams", None, from_worker)
    assert (status, response["error"]["message"]) == (409, "the task is not running: its state is queued")


@pytest.mark.parametrize(
    "task",
    [
        {"type": "resize", "port": True},
        {"argv": ["sh"], "terminal": True, "array": {"numbers": "1-2"}},
        {"argv": ["sh"], "terminal": True, "retries": 1},
        {"argv": ["sh"], "port": True, "on_lost": "retry"},
    ],
)
async def test_terminal_and_port_options_are_rejected_for_handlers_arrays_and_retried_tasks(
    service: FakeService, task: dict[str, Any]
) -> None:
    assert (await service.call("POST", "/v1/tasks", task))[0] == 400
