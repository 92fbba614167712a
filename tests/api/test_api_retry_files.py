"""Who may replace the files of a retry, and which snapshot a task resumes from."""

from typing import Any

import msgspec
import pytest

from taskd.cli.commands.list import elapsed_s
from taskd.core.tasks.spec import FilesSpec, Outcome, ProjectSpec, Report, TaskState
from taskd.protocol.messages import AttemptOrigin, DirectorySnapshot, SnapshotStatus, id_text
from taskd.schema.tasks import TaskView
from tests.support.fake_service import BOB, ROOT, FakeService

OLD = "a" * 64
NEW = "b" * 64
TASK = {"argv": ["./sim"], "send": [OLD], "fetch": ["out"], "resume": True}


async def add_failed_task(service: FakeService, task: dict[str, Any], snapshot: DirectorySnapshot | None = None) -> str:
    task_id = await service.add(task)
    service.finish(
        task_id,
        Report(
            exit_code=1, snapshots=SnapshotStatus(AttemptOrigin("beginning", "", ""), snapshot) if snapshot else None
        ),
        Outcome.EXIT_NONZERO,
        TaskState.FAILED,
    )
    return task_id


@pytest.mark.parametrize(("resume", "earlier_s"), [(True, 3000), (False, 0)])
async def test_run_time_includes_earlier_attempts_only_for_resumable_tasks(
    service: FakeService, resume: bool, earlier_s: int
) -> None:
    task = await service.add({**TASK, "resume": resume})
    service.start(task)
    service.now += 3000
    service.finish(task, Report(), Outcome.PREEMPTED, TaskState.QUEUED)
    service.now += 500
    service.start(task)
    service.now += 60
    _, (running,) = await service.call("GET", f"/v1/tasks/{task}/results")
    service.finish(task)
    _, (finished,) = await service.call("GET", f"/v1/tasks/{task}/results")
    _, view = await service.call("GET", f"/v1/tasks/{task}")
    assert running["seconds"] == finished["seconds"] == earlier_s + 60
    assert elapsed_s(msgspec.convert(view, TaskView), service.now) == earlier_s + 60


async def test_retry_with_new_project_files_updates_python_version_constraints(service: FakeService) -> None:
    project = {"environment": OLD, "pythons": ["3.11", "3.12"]}
    task = await add_failed_task(service, {**TASK, "project": project, "constraints": ["os=debian"]})
    files = {"ids": [task], "send": [NEW], "project": {"environment": NEW, "pythons": ["3.13"]}}
    status, response = await service.call("POST", "/v1/tasks/retry", {"ids": [task], "files": [files]})
    assert (status, response["retry_of"], response["old_files"]) == (200, [task], [])
    spec = service.submissions[-1][0].spec
    assert spec.constraints == ("os=debian", "files", "python.3.13")
    assert spec.files == FilesSpec((NEW,), ("out",), project=ProjectSpec("", NEW, pythons=("3.13",)), resume=True)


async def test_admin_cannot_replace_files_of_another_users_retry(service: FakeService) -> None:
    task = await add_failed_task(service, TASK)
    selection = {"ids": [task]}
    assert await service.call("POST", "/v1/tasks/retry-plan", selection) == (200, {"with_files": {task: None}})
    assert await service.call("POST", "/v1/tasks/retry-plan", selection, ROOT) == (200, {"with_files": {}})
    replaced = {**selection, "files": [{"ids": [task], "send": [NEW]}]}
    assert (await service.call("POST", "/v1/tasks/retry", replaced, ROOT))[0] == 403
    assert len(service.submissions) == 1
    _, response = await service.call("POST", "/v1/tasks/retry", selection, ROOT)
    assert response["old_files"] == response["ids"] != []


@pytest.mark.parametrize(
    ("task", "files"),
    [
        (TASK, {}),
        (TASK, {"data": {"../up": NEW}}),
        (TASK, {"send": [NEW], "ids": ["last"]}),
        ({**TASK, "cwd": "sim"}, {"project": {}}),
        ({"argv": ["true"]}, {"send": [NEW]}),
    ],
)
async def test_replacement_files_are_validated_like_submission(
    service: FakeService, task: dict[str, Any], files: dict[str, Any]
) -> None:
    ids = [await add_failed_task(service, task)]
    assert (await service.call("POST", "/v1/tasks/retry", {"ids": ids, "files": [{"ids": ids, **files}]}))[0] == 400


@pytest.mark.parametrize(("name", "is_used"), [(NEW, True), ("../../key", False)])
async def test_retry_resumes_only_from_snapshot_with_valid_digest_and_hides_it_from_others(
    service: FakeService, name: str, is_used: bool
) -> None:
    task = await add_failed_task(service, TASK, DirectorySnapshot(1, name, (), OLD, 10240, 1.0, 1.0, is_final=True))
    (again,) = (await service.call("POST", f"/v1/tasks/{task}/retry"))[1]["ids"]
    _, response = await service.call("GET", f"/v1/tasks/{again}/checkpoint")
    assert bool(response["snapshots"]) == is_used
    assert (await service.call("GET", f"/v1/tasks/{again}/checkpoint", caller=BOB))[0] == 403


async def test_resumable_task_is_not_retried_again_while_its_retry_is_unfinished(service: FakeService) -> None:
    task = await add_failed_task(service, TASK)
    _, first = await service.call("POST", f"/v1/tasks/{task}/retry")
    _, second = await service.call("POST", f"/v1/tasks/{task}/retry")
    assert (second["ids"], second["ongoing"]) == ([], first["ids"])


async def test_retry_resumes_from_snapshot_even_if_previous_retry_was_cancelled_before_start(
    service: FakeService,
) -> None:
    sweep = await service.add({**TASK, "array": {"numbers": "1"}})
    (array_task,) = service.write(sweep, 1)
    snapshot = DirectorySnapshot(1, NEW, (), OLD, 10240, 1.0, 1.0, is_final=True)
    report = Report(exit_code=1, snapshots=SnapshotStatus(AttemptOrigin("beginning", "", ""), snapshot))
    service.finish(array_task, report, Outcome.EXIT_NONZERO, TaskState.FAILED)
    service.change(sweep, TaskState.FAILED)

    async def retry() -> str:
        status, response = await service.call("POST", f"/v1/tasks/{sweep}/retry")
        assert status == 200, response
        return id_text(service.submissions[-1][0].id)

    service.change(await retry(), TaskState.CANCELLED, cancel_requested=True)
    (array_task,) = service.write(await retry(), 1)
    _, checkpoint = await service.call("GET", f"/v1/tasks/{array_task}/checkpoint")
    assert [it["index"] for it in checkpoint["snapshots"]] == [NEW]
