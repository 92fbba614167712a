"""Task files in the API: validation of submissions, and who can see archive digests."""

import gzip
from typing import Any

import pytest

from taskd.core.tasks.spec import FilesSpec, Report, ResultFiles
from tests.support.fake_service import ALICE, BOB, ROOT, FakeService

INPUT_DIGEST, RESULT_DIGEST = "a" * 64, "b" * 64
TASK = {"argv": ["./sim"], "send": [INPUT_DIGEST], "fetch": ["out/*.csv"], "cwd": "sim"}


async def test_command_with_input_files_is_constrained_to_workers_with_file_support(service: FakeService) -> None:
    await service.add(TASK)
    spec = service.submissions[0][0].spec
    assert (spec.files, spec.constraints, spec.cwd) == (FilesSpec((INPUT_DIGEST,), ("out/*.csv",)), ("files",), "sim")


async def test_task_stdin_can_be_inline_data_or_uploaded_file(service: FakeService) -> None:
    await service.add({"argv": ["cat"], "input": "NQo="})
    await service.add({"argv": ["cat"], "input_file": INPUT_DIGEST})
    small, large = (tasks[0].spec for tasks in service.submissions)
    assert (small.input, small.files, small.constraints) == (b"5\n", None, ())
    assert (large.input, large.files, large.constraints) == (b"", FilesSpec(input=INPUT_DIGEST), ("files",))
    assert large.files.required_archives == (INPUT_DIGEST,)
    task = await service.add({"argv": ["cat"], "input_file": INPUT_DIGEST})
    seen = [(await service.call("GET", f"/v1/tasks/{task}", caller=user))[1]["input_file"] for user in (ALICE, BOB)]
    assert seen == [INPUT_DIGEST, "(hidden)"]


@pytest.mark.parametrize(
    ("task", "field"),
    [
        ({"type": "resize", "send": [INPUT_DIGEST]}, "send"),
        ({"type": "resize", "fetch": ["*"]}, "fetch"),
        ({"argv": ["x"], "fetch": ["../*"]}, "fetch"),
        ({"argv": ["x"], "fetch": ["/etc/*"]}, "fetch"),
        ({"argv": ["x"], "send": ["sim.py"]}, "send[0]"),
        ({"argv": ["x"], "send": [INPUT_DIGEST] * 57}, "send"),
        ({"argv": ["x"], "cwd": "sim"}, "cwd"),
        ({"type": "resize", "input": "NQo="}, "input"),
        ({"type": "resize", "input_file": INPUT_DIGEST}, "input_file"),
        ({"argv": ["x"], "input": "NQo=", "input_file": INPUT_DIGEST}, "input_file"),
        ({"argv": ["x"], "input": "5"}, "input"),
    ],
)
async def test_invalid_file_fields_are_rejected(service: FakeService, task: dict[str, Any], field: str) -> None:
    status, response = await service.call("POST", "/v1/tasks", task)
    assert (status, response["error"]["field"]) == (400, field)


async def test_only_owner_and_admins_see_archive_digests(service: FakeService) -> None:
    task = await service.add(TASK, ALICE)
    service.finish(task, Report(exit_code=0, files=ResultFiles(RESULT_DIGEST, 4096, 1)))
    for caller, is_allowed in ((ALICE, True), (ROOT, True), (BOB, False)):
        _, detail = await service.call("GET", f"/v1/tasks/{task}", caller=caller)
        _, result = await service.call("GET", f"/v1/tasks/{task}/result", caller=caller)
        _, waited = await service.call("POST", "/v1/tasks/wait", {"ids": [task]}, caller)
        assert (INPUT_DIGEST in detail["send"], detail["fetch"]) == (is_allowed, ["out/*.csv"])
        assert result["files"] == {"name": RESULT_DIGEST if is_allowed else "", "bytes": 4096, "count": 1, "data": None}
        assert waited["results"][0]["files"] == result["files"]


async def test_only_owner_and_admins_get_inline_result_files(service: FakeService) -> None:
    task = await service.add(TASK, ALICE)
    assert (await service.call("GET", f"/v1/tasks/{task}/files", caller=ALICE))[0] == 404
    service.finish(task, Report(exit_code=0, files=ResultFiles(RESULT_DIGEST, 3, 1, gzip.compress(b"tar"))))
    for caller, is_allowed in ((ALICE, True), (ROOT, True), (BOB, False)):
        _, result = await service.call("GET", f"/v1/tasks/{task}/result", caller=caller)
        status, body = await service.call("GET", f"/v1/tasks/{task}/files", caller=caller)
        assert (result["files"]["data"] is not None, body == "tar") == (is_allowed, is_allowed)
        assert status == (200 if is_allowed else 403)


async def test_follower_serves_result_files_locally_after_leader_lookup(service: FakeService) -> None:
    task = await service.add(TASK, ALICE)
    service.finish(task, Report(exit_code=0, files=ResultFiles(RESULT_DIGEST, 3, 1)))
    worker = FakeService(is_leader=False)
    worker.leader = service
    worker.archives[RESULT_DIGEST] = b"tar"
    assert await worker.call("GET", f"/v1/tasks/{task}/files", caller=ALICE) == (200, "tar")
    assert (await worker.call("GET", f"/v1/tasks/{task}/files", caller=BOB))[0] == 403
    assert (await worker.call("GET", "/v1/tasks/ffffffff/files"))[0] == 404


async def test_python_function_code_digests_are_hidden_from_other_users(service: FakeService) -> None:
    task = await service.add({"type": "python", "params": {"code": INPUT_DIGEST}, "send": [INPUT_DIGEST]})
    assert (await service.call("GET", f"/v1/tasks/{task}"))[1]["params"] == {"code": INPUT_DIGEST}
    for path in (f"/v1/tasks/{task}", "/v1/tasks"):
        assert INPUT_DIGEST[:16] not in str(await service.call("GET", path, caller=BOB))
