"""Routes for live views: the dashboard summary, failures by cause, array summaries, and the current user."""

import pytest

from taskd.api.endpoints import live, tasks
from taskd.api.service import Caller
from taskd.core.tasks.spec import Outcome, Report, TaskState
from tests.support.fake_service import ALICE, BOB, NOW_UTC, ROOT, FakeService

OOM = Report(exit_code=1, stderr_tail=b"starting\nCUDA out of memory at 0x7f31\n")


async def test_me_endpoint_returns_current_user_and_permissions() -> None:
    _, payload = await FakeService().call("GET", "/v1/me", caller=ROOT)
    assert payload == {"user": "root", "is_admin": True, "may_change": True, "restricted_to": None}


async def test_live_endpoint_streams_server_sent_tick_events() -> None:
    response = await FakeService().response("GET", "/v1/live")
    assert response.stream is not None
    assert b"".join([part async for part in response.stream]) == b"retry: 1000\n\nevent: tick\ndata: {}\n\n"


async def test_failures_are_grouped_by_cause_user_and_program() -> None:
    service = FakeService()
    array = await service.add({"argv": ["./train", "{}"], "array": {"numbers": "1-9"}})
    failed = service.write(array, 1, 2, 3)
    failed += [await service.add({"argv": ["./train", "last"]})]
    others = [await service.add({"argv": ["./fold"]}), await service.add({"argv": ["./train"]}, BOB)]
    for number, task in enumerate([*failed, *others]):
        service.start(task)
        service.now += 1
        report = Report(exit_code=1, stderr_tail=OOM.stderr_tail.replace(b"31", b"%d" % number))
        service.finish(task, report, Outcome.EXIT_NONZERO, TaskState.FAILED)
    _, payload = await service.call("GET", "/v1/failures")
    assert sorted((it["count"], it["owner"], it["command"]) for it in payload["failures"]) == [
        (1, "alice", "./fold"), (1, "bob", "./train"), (4, "alice", "./train last")
    ]  # fmt: skip
    (largest_group,) = (it for it in payload["failures"] if it["count"] == 4)
    assert largest_group["reason"].startswith("exit 1: CUDA out of memory")
    assert (largest_group["ids"], largest_group["nodes"], payload["more"]) == (failed[::-1], ["worker-a"], False)
    status, retried = await service.call("POST", "/v1/tasks/retry", {"ids": largest_group["ids"]})
    assert (status, len(retried["ids"])) == (200, 2), retried  # Three array tasks become one array.


async def test_failures_exclude_retried_array_tasks() -> None:
    service = FakeService()

    def fail(array: str, *numbers: int) -> list[str]:
        array_tasks = service.write(array, *numbers)
        for array_task in array_tasks:
            service.start(array_task)
            service.finish(array_task, OOM, Outcome.EXIT_NONZERO, TaskState.FAILED)
        return array_tasks

    first = fail(await service.add({"argv": ["./train"], "array": {"numbers": "1-3"}}), 1, 2, 3)
    _, retried = await service.call("POST", "/v1/tasks/retry", {"ids": first[:2]})
    again = fail(retried["ids"][0], 1)
    (failure,) = (await service.call("GET", "/v1/failures"))[1]["failures"]
    assert sorted(failure["ids"]) == sorted([first[2], *again])


async def test_failure_list_keeps_callers_failures_when_other_users_exceed_its_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(live, "FAILURES_MAX", 2)
    monkeypatch.setattr(live, "FAILURES_BATCH_SIZE", 2)
    service = FakeService()
    for task in await service.add(), *[await service.add({"argv": ["./flood"]}, BOB) for _ in range(5)]:
        service.start(task)
        service.finish(task, OOM, Outcome.EXIT_NONZERO, TaskState.FAILED)
    _, payload = await service.call("GET", "/v1/failures")
    assert [failure["owner"] for failure in payload["failures"]] == ["alice", "bob"]


async def test_failure_list_excludes_failures_older_than_max_age() -> None:
    service = FakeService()
    task = await service.add()
    service.start(task)
    service.finish(task, OOM, Outcome.EXIT_NONZERO, TaskState.FAILED)
    service.now = NOW_UTC + 2 * live.FAILURES_AGE_S
    assert (await service.call("GET", "/v1/failures"))[1]["failures"] == []


async def test_ended_within_filter_excludes_tasks_that_finished_earlier() -> None:
    service = FakeService()
    old, waiting, new = [await service.add() for _ in range(3)]
    service.finish(old)
    service.now += 100
    service.finish(new)
    _, page = await service.call("GET", "/v1/tasks?ended_within=1m")
    assert [task["id"] for task in page["tasks"]] == [new, waiting]


async def test_search_that_runs_out_of_time_returns_cursor(monkeypatch) -> None:
    service = FakeService()
    ids = [await service.add() for _ in range(120)]
    _, page = await service.call("GET", "/v1/tasks?search_time=0")
    assert (len(page["tasks"]), page["cursor"]) == (50, ids[70])
    _, full_page = await service.call("GET", "/v1/tasks?limit=110")
    assert (len(full_page["tasks"]), full_page["cursor"]) == (110, ids[10])


async def test_task_list_is_cached_per_dashboard_refresh_tick(monkeypatch) -> None:
    monkeypatch.setattr(tasks, "TICK_S", 600.0)
    service = FakeService()
    first = await service.add()

    async def list_ids(query: str, caller: Caller) -> list[str]:
        return [task["id"] for task in (await service.call("GET", f"/v1/tasks?{query}", caller=caller))[1]["tasks"]]

    assert await list_ids("tick=1", ALICE) == [first]
    second = await service.add({"argv": ["true"]}, BOB)
    assert await list_ids("tick=1", BOB) == [first]
    assert await list_ids("tick=2", BOB) == await list_ids("", BOB) == [second, first]
    assert [await list_ids("tick=2&owner=me", caller) for caller in (ALICE, BOB)] == [[first], [second]]


async def test_cached_task_list_does_not_leak_private_fields_to_other_users(monkeypatch) -> None:
    monkeypatch.setattr(tasks, "TICK_S", 600.0)
    service = FakeService()
    service.reads_only_own_tasks = True
    await service.add({"argv": ["true"], "name": "secret"})
    pages = [(await service.call("GET", "/v1/tasks?tick=1", caller=caller))[1] for caller in (ROOT, ALICE, BOB)]
    assert [page["tasks"][0]["name"] for page in pages] == ["secret", "secret", ""]
