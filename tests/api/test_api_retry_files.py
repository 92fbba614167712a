"""Who may replace the files of a retry, and which snapshot a task resumes from."""

from __future__ import annotations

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


async def failed(service: FakeService, task: dict[str, Any], copy: DirectorySnapshot | None = None) -> str:
    task_id = await service.add(task)
    service.end(
        task_id,
        Report(exit_code=1, snapshots=SnapshotStatus(AttemptOrigin("beginning", "", ""), copy) if copy else None),
        Outcome.EXIT_NONZERO,
        TaskState.FAILED,
    )
    return task_id


@pytest.mark.parametrize(("resume", "earlier_s"), [(True, 3000), (False, 0)])
async def test_the_time_includes_the_attempts_that_a_task_continues(
    service: FakeService, resume: bool, earlier_s: int
) -> None:
    task = await service.add({**TASK, "resume": resume})
    service.start(task)
    service.now += 3000
    service.end(task, Report(), Outcome.PREEMPTED, TaskState.QUEUED)
    service.now += 500
    service.start(task)
    service.now += 60
    _, (running,) = await service.ask("GET", f"/v1/tasks/{task}/results")
    service.end(task)
    _, (ended,) = await service.ask("GET", f"/v1/tasks/{task}/results")
    _, view = await service.ask("GET", f"/v1/tasks/{task}")
    assert running["seconds"] == ended["seconds"] == earlier_s + 60
    assert elapsed_s(msgspec.convert(view, TaskView), service.now) == earlier_s + 60


async def test_the_constraints_of_a_project_are_replaced_with_its_files(service: FakeService) -> None:
    project = {"environment": OLD, "pythons": ["3.11", "3.12"]}
    task = await failed(service, {**TASK, "project": project, "constraints": ["os=debian"]})
    files = {"ids": [task], "send": [NEW], "project": {"environment": NEW, "pythons": ["3.13"]}}
    status, answer = await service.ask("POST", "/v1/tasks/retry", {"ids": [task], "files": [files]})
    assert (status, answer["retry_of"], answer["old_files"]) == (200, [task], [])
    spec = service.submissions[-1][0].spec
    assert spec.constraints == ("os=debian", "files", "python.3.13")
    assert spec.files == FilesSpec((NEW,), ("out",), project=ProjectSpec("", NEW, pythons=("3.13",)), resume=True)


async def test_an_administrator_retries_only_with_the_old_files(service: FakeService) -> None:
    task = await failed(service, TASK)
    selection = {"ids": [task]}
    assert await service.ask("POST", "/v1/tasks/retry-plan", selection) == (200, {"with_files": {task: None}})
    assert await service.ask("POST", "/v1/tasks/retry-plan", selection, ROOT) == (200, {"with_files": {}})
    replaced = {**selection, "files": [{"ids": [task], "send": [NEW]}]}
    assert (await service.ask("POST", "/v1/tasks/retry", replaced, ROOT))[0] == 403
    assert len(service.submissions) == 1
    _, answer = await service.ask("POST", "/v1/tasks/retry", selection, ROOT)
    assert answer["old_files"] == answer["ids"] != []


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
async def test_other_files_are_checked_like_a_submission(
    service: FakeService, task: dict[str, Any], files: dict[str, Any]
) -> None:
    ids = [await failed(service, task)]
    assert (await service.ask("POST", "/v1/tasks/retry", {"ids": ids, "files": [{"ids": ids, **files}]}))[0] == 400


@pytest.mark.parametrize(("name", "is_used"), [(NEW, True), ("../../key", False)])
async def test_a_checkpoint_is_an_archive_that_only_its_owner_sees(
    service: FakeService, name: str, is_used: bool
) -> None:
    task = await failed(service, TASK, DirectorySnapshot(1, name, (), OLD, 10240, 1.0, 1.0, is_final=True))
    (again,) = (await service.ask("POST", f"/v1/tasks/{task}/retry"))[1]["ids"]
    _, answer = await service.ask("GET", f"/v1/tasks/{again}/checkpoint")
    assert bool(answer["snapshots"]) == is_used
    assert (await service.ask("GET", f"/v1/tasks/{again}/checkpoint", caller=BOB))[0] == 403


async def test_a_task_that_resumes_is_not_retried_twice_at_once(service: FakeService) -> None:
    task = await failed(service, TASK)
    _, first = await service.ask("POST", f"/v1/tasks/{task}/retry")
    _, second = await service.ask("POST", f"/v1/tasks/{task}/retry")
    assert (second["ids"], second["ongoing"]) == ([], first["ids"])


async def test_a_checkpoint_survives_a_retry_that_was_cancelled_before_the_entry_ran(service: FakeService) -> None:
    sweep = await service.add({**TASK, "array": {"numbers": "1"}})
    (entry,) = service.write(sweep, 1)
    copy = DirectorySnapshot(1, NEW, (), OLD, 10240, 1.0, 1.0, is_final=True)
    report = Report(exit_code=1, snapshots=SnapshotStatus(AttemptOrigin("beginning", "", ""), copy))
    service.end(entry, report, Outcome.EXIT_NONZERO, TaskState.FAILED)
    service.change(sweep, TaskState.FAILED)

    async def retry() -> str:
        status, answer = await service.ask("POST", f"/v1/tasks/{sweep}/retry")
        assert status == 200, answer
        return id_text(service.submissions[-1][0].id)

    service.change(await retry(), TaskState.CANCELLED, cancel_requested=True)
    (entry,) = service.write(await retry(), 1)
    _, checkpoint = await service.ask("GET", f"/v1/tasks/{entry}/checkpoint")
    assert [it["index"] for it in checkpoint["snapshots"]] == [NEW]
