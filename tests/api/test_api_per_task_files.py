"""Validation of per-task files in arrays, and of files from upstream tasks."""

from typing import Any

import pytest

from taskd.core.tasks.arrays import ArrayTaskBuilder
from taskd.core.tasks.counts import count_items_bytes
from tests.support.fake_service import BOB, FakeService

JOINED = "a" * 64
LARGE = "b" * 64
ARRAY = {
    "argv": ["cat", "{video}"],
    "array": {"names": ["video"], "items": [["x.avi"], ["y.avi"]]},
    "send_each": ["{video}", "{video.stem}.srt"],
    "per_task_archives": {JOINED: {"x.avi": 0, "x.srt": 3072, "y.srt": 6144}, LARGE: {"y.avi": 0}},
}
TASK_WITH_FILES = {"argv": ["true"], "fetch": ["out"]}


async def test_array_task_references_only_archives_containing_its_input_files(service: FakeService) -> None:
    array = await service.add(ARRAY)
    task = service.submissions[-1][0]
    files = ArrayTaskBuilder(task.id, task.spec).spec(2).files
    assert files is not None
    assert files.per_task == ((LARGE, 0), (JOINED, 6144))
    assert JOINED.encode() in task.spec_bytes  # The purge searches for it.
    assert count_items_bytes(task.spec) > 500
    for path in (array, f"{array}.2"):
        status, detail = await service.call("GET", f"/v1/tasks/{path}", None, BOB)
        assert status == 200
        assert LARGE not in str(detail)


@pytest.mark.parametrize(
    ("change", "text"),
    [
        ({"per_task_archives": {LARGE: {"x.avi": 0, "x.srt": 1}}}, "task 2 needs 'y.avi'"),
        ({"array": None}, "only a sweep"),
        ({"send_each": []}, "which paths"),
        ({"send": [f"{number:064}" for number in range(55)]}, "at most 56 archives"),
    ],
)
async def test_incomplete_per_task_files_are_rejected(service: FakeService, change: dict[str, Any], text: str) -> None:
    status, response = await service.call("POST", "/v1/tasks", ARRAY | change)
    assert status == 400
    assert text in response["error"]["message"]


@pytest.mark.parametrize(
    ("earlier", "text"),
    [
        ([], "with --after ID"),
        ([{"argv": ["true"]}], "return no files"),
        ([TASK_WITH_FILES | {"name": "a/b"}, TASK_WITH_FILES | {"name": "a_b"}], "inputs/a_b/"),
        ([TASK_WITH_FILES | {"name": "2"}, TASK_WITH_FILES | {"array": {"numbers": "1-3"}}], "inputs/2/"),
        ([TASK_WITH_FILES | {"array": {"numbers": "1-3"}}] * 2, "several sweeps"),
    ],
)
async def test_after_files_option_requires_dependencies_with_non_colliding_result_files(
    service: FakeService, earlier: list[dict[str, Any]], text: str
) -> None:
    after = [await service.add(task) for task in earlier]
    status, response = await service.call("POST", "/v1/tasks", {"argv": ["true"], "after": after, "after_files": True})
    assert status == 400
    assert text in response["error"]["message"]


async def test_user_cannot_use_files_of_another_users_task(service: FakeService) -> None:
    task = {"argv": ["true"], "after": [await service.add(TASK_WITH_FILES)], "after_files": True}
    status, response = await service.call("POST", "/v1/tasks", task, BOB)
    assert status == 400
    assert "and only its owner may use its files" in response["error"]["message"]


@pytest.mark.parametrize(
    ("task", "text"),
    [
        ({**ARRAY, "send_each": ["x.avi" + "{#}" * 200]}, "at most 128 placeholders"),
        ({"argv": ["{}" * 200], "array": {"items": [""]}}, "at most 128 placeholders"),
        (
            {**ARRAY, "per_task_archives": {JOINED: dict.fromkeys(map(str, range(100_001)), 0)}},
            "at most 100000 per-task paths",
        ),
        ({"shell": "echo $x", "env": {"x": "5"}, "array": {"names": ["x"], "items": [["1"]]}}, "cannot set it"),
    ],
    ids=["send_each", "argv", "paths", "variable"],
)
async def test_arrays_with_too_many_placeholders_or_paths_or_conflicting_env_are_rejected(
    service: FakeService, task: dict[str, Any], text: str
) -> None:
    _, response = await service.call("POST", "/v1/tasks", task)
    assert text in response["error"]["message"]
