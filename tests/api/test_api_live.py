"""Routes for live views: the dashboard summary, failures by cause, array summaries, and the current user."""

from __future__ import annotations

import pytest

from taskd.api.endpoints import live, tasks
from taskd.api.service import Caller
from taskd.core.tasks.spec import Outcome, Report, TaskState
from tests.support.fake_service import ALICE, BOB, NOW_UTC, ROOT, FakeService

OOM = Report(exit_code=1, stderr_tail=b"starting\nCUDA out of memory at 0x7f31\n")


async def test_me_returns_the_user_and_its_rights() -> None:
    _, found = await FakeService().ask("GET", "/v1/me", caller=ROOT)
    assert found == {"user": "root", "is_admin": True, "may_change": True, "restricted_to": None}


async def test_the_digest_is_a_stream_of_ticks() -> None:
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
        service.end(task, report, Outcome.EXIT_NONZERO, TaskState.FAILED)
    _, found = await service.ask("GET", "/v1/failures")
    assert sorted((it["count"], it["owner"], it["command"]) for it in found["failures"]) == [
        (1, "alice", "./fold"), (1, "bob", "./train"), (4, "alice", "./train last")
    ]  # fmt: skip
    (most,) = (it for it in found["failures"] if it["count"] == 4)
    assert most["reason"].startswith("exit 1: CUDA out of memory")
    assert (most["ids"], most["nodes"], found["more"]) == (failed[::-1], ["worker-a"], False)
    status, retried = await service.ask("POST", "/v1/tasks/retry", {"ids": most["ids"]})
    assert (status, len(retried["ids"])) == (200, 2), retried  # Three array tasks become one array.


async def test_entries_that_were_retried_are_left_out() -> None:
    service = FakeService()

    def fail(array: str, *numbers: int) -> list[str]:
        entries = service.write(array, *numbers)
        for entry in entries:
            service.start(entry)
            service.end(entry, OOM, Outcome.EXIT_NONZERO, TaskState.FAILED)
        return entries

    first = fail(await service.add({"argv": ["./train"], "array": {"numbers": "1-3"}}), 1, 2, 3)
    _, retried = await service.ask("POST", "/v1/tasks/retry", {"ids": first[:2]})
    again = fail(retried["ids"][0], 1)
    (failure,) = (await service.ask("GET", "/v1/failures"))[1]["failures"]
    assert sorted(failure["ids"]) == sorted([first[2], *again])


async def test_a_flood_of_other_failures_does_not_hide_my_own(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(live, "FAILURES_MAX", 2)
    monkeypatch.setattr(live, "FAILURES_BATCH_SIZE", 2)
    service = FakeService()
    for task in await service.add(), *[await service.add({"argv": ["./flood"]}, BOB) for _ in range(5)]:
        service.start(task)
        service.end(task, OOM, Outcome.EXIT_NONZERO, TaskState.FAILED)
    _, found = await service.ask("GET", "/v1/failures")
    assert [failure["owner"] for failure in found["failures"]] == ["alice", "bob"]


async def test_old_failures_are_left_out() -> None:
    service = FakeService()
    task = await service.add()
    service.start(task)
    service.end(task, OOM, Outcome.EXIT_NONZERO, TaskState.FAILED)
    service.now = NOW_UTC + 2 * live.FAILURES_AGE_S
    assert (await service.ask("GET", "/v1/failures"))[1]["failures"] == []


async def test_a_search_can_leave_out_what_ended_long_ago() -> None:
    service = FakeService()
    old, waiting, new = [await service.add() for _ in range(3)]
    service.end(old)
    service.now += 100
    service.end(new)
    _, page = await service.ask("GET", "/v1/tasks?ended_within=1m")
    assert [task["id"] for task in page["tasks"]] == [new, waiting]


async def test_a_short_search_answers_with_a_cursor(monkeypatch) -> None:
    service = FakeService()
    ids = [await service.add() for _ in range(120)]
    _, page = await service.ask("GET", "/v1/tasks?search_time=0")
    assert (len(page["tasks"]), page["cursor"]) == (50, ids[70])
    _, whole = await service.ask("GET", "/v1/tasks?limit=110")
    assert (len(whole["tasks"]), whole["cursor"]) == (110, ids[10])


async def test_pages_share_a_list_until_the_next_digest(monkeypatch) -> None:
    monkeypatch.setattr(tasks, "TICK_S", 600.0)
    service = FakeService()
    first = await service.add()

    async def listed(query: str, caller: Caller) -> list[str]:
        return [task["id"] for task in (await service.ask("GET", f"/v1/tasks?{query}", caller=caller))[1]["tasks"]]

    assert await listed("tick=1", ALICE) == [first]
    second = await service.add({"argv": ["true"]}, BOB)
    assert await listed("tick=1", BOB) == [first]
    assert await listed("tick=2", BOB) == await listed("", BOB) == [second, first]
    assert [await listed("tick=2&owner=me", caller) for caller in (ALICE, BOB)] == [[first], [second]]


async def test_a_shared_list_does_not_reveal_hidden_fields(monkeypatch) -> None:
    monkeypatch.setattr(tasks, "TICK_S", 600.0)
    service = FakeService()
    service.reads_own = True
    await service.add({"argv": ["true"], "name": "secret"})
    pages = [(await service.ask("GET", "/v1/tasks?tick=1", caller=caller))[1] for caller in (ROOT, ALICE, BOB)]
    assert [page["tasks"][0]["name"] for page in pages] == ["secret", "secret", ""]
