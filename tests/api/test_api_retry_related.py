"""Which prerequisites and dependents a retry includes, and which it reports."""

import asyncio
import json
from typing import Any

import pytest

from taskd.api.dispatch import dispatch
from taskd.api.retry import dependents
from taskd.api.service import ApiRequest, Caller
from taskd.core.tasks.spec import Outcome, TaskSpec, TaskState, decode_spec
from taskd.protocol.messages import id_text
from tests.support.fake_service import ALICE, BOB, ROOT, TERM, FakeService, raw_id


async def add(service: FakeService, *after: str, caller: Caller = ALICE, **fields: Any) -> str:
    return await service.add({"argv": ["true"], "after": after, **fields}, caller)


def fail(service: FakeService, task: str) -> str:
    service.finish(task, outcome=Outcome.EXIT_NONZERO, state=TaskState.FAILED)
    return task


def cancel(service: FakeService, task: str) -> str:
    """Cancel a task as the leader does after its prerequisite has failed."""
    service.change(task, TaskState.CANCELLED, reason="its prerequisite failed", reason_code="dependency")
    return task


async def retry(service: FakeService, *ids: str, caller: Caller = ALICE, **fields: Any) -> Any:
    status, response = await service.call("POST", "/v1/tasks/retry", {"ids": ids, **fields}, caller)
    assert status == 200, response
    return response


def reasons(response: Any) -> dict[str, str]:
    return {dependent["id"]: dependent["reason"] for dependent in response["not_retried"]}


def specs(service: FakeService, response: Any) -> list[TaskSpec]:
    return [decode_spec(service.stored[raw_id(task)].spec) for task in response["ids"]]


async def test_dependent_tasks_retried_with_failed_task_keep_their_timeouts_and_start_times(
    service: FakeService,
) -> None:
    first = fail(service, await add(service, delay=50))
    second = cancel(service, await add(service, first, timeout=10, at="+500s"))
    third = cancel(service, await add(service, second, timeout=20, at="+600s", array={"numbers": "1-2"}))
    submitted_utc = service.now
    service.now += 10
    response = await retry(service, first, timeout=99)
    assert response["retry_of"] == [first, second, third]
    assert (response["added"], response["not_retried"]) == (response["ids"][1:], [])
    new = specs(service, response)
    assert [spec.timeout_s for spec in new] == [99, 10, 20]
    assert [spec.not_before_utc for spec in new] == [0, submitted_utc + 500, submitted_utc + 600]
    assert [id_text(spec.after[0].id) for spec in new[1:]] == response["ids"][:2]


async def test_dependents_not_retried_are_reported_with_reason(service: FakeService) -> None:
    first = fail(service, await add(service))
    other_failure = fail(service, await add(service))
    unfinished = await add(service)
    handler = await add(service, f"failed:{first}")
    service.finish(handler)
    after_handler = await add(service, handler, array={"numbers": "1-2"})
    service.change(after_handler, TaskState.SUCCEEDED)
    by_user = await add(service, first)
    service.change(by_user, TaskState.CANCELLED)
    started = await add(service, first)
    service.start(started)
    blocked = cancel(service, await add(service, first, other_failure))
    expected = {
        handler: "stale",
        after_handler: "stale",
        await add(service, f"any:{first}", unfinished): "stale",
        by_user: "cancelled",
        cancel(service, started): "cancelled",
        cancel(service, await add(service, first, caller=BOB)): "other_owner",
        blocked: "blocked",
        cancel(service, await add(service, first, blocked)): "blocked",
        cancel(service, await add(service, first, f"failed:{handler}")): "blocked",
    }
    response = await retry(service, first)
    assert (response["retry_of"], reasons(response)) == ([first], expected)


async def test_dependent_that_needs_failure_of_skipped_step_is_blocked(service: FakeService) -> None:
    first = fail(service, await add(service))
    fallback = await add(service)
    service.change(fallback, TaskState.CANCELLED, reason_code="dependency", is_skipped=True)
    alarm = cancel(service, await add(service, first, f"failed:{fallback}"))
    response = await retry(service, first)
    assert (response["retry_of"], reasons(response)) == ([first], {alarm: "blocked"})


async def test_rerun_of_succeeded_task_includes_no_dependents(service: FakeService) -> None:
    first = await add(service)
    service.finish(first)
    handler = cancel(service, await add(service, f"failed:{first}"))
    response = await retry(service, first)
    assert (response["retry_of"], reasons(response)) == ([first], {handler: "cancelled"})


async def test_dependent_task_is_not_retried_while_its_cancellation_is_unconfirmed(service: FakeService) -> None:
    first = fail(service, await add(service))
    second = cancel(service, await add(service, first))
    service.provisional_leaders.add(TERM.node_id)
    response = await retry(service, first)
    assert (response["retry_of"], reasons(response)) == ([first], {second: "provisional"})


async def test_dependent_is_retried_only_once(service: FakeService) -> None:
    first = fail(service, await add(service))
    cancel(service, await add(service, first))
    new_first, new_second = (await retry(service, first))["ids"]
    service.finish(new_first)
    service.finish(new_second)
    response = await retry(service, new_first)
    assert (response["retry_of"], reasons(response)) == ([new_first], {new_second: "stale"})


async def test_retry_waits_for_pending_cancellation_of_dependent(service: FakeService) -> None:
    first = fail(service, await add(service))
    second = await add(service, first)
    async with asyncio.TaskGroup() as group:
        request = group.create_task(retry(service, first))
        await service.has_waiter.wait()
        cancel(service, second)
    assert request.result()["retry_of"] == [first, second]


async def test_retrying_one_array_task_reports_only_its_finished_dependents_as_stale(service: FakeService) -> None:
    sweep = await add(service, array={"numbers": "1-3"})
    one, two, _ = service.write(sweep, 1, 2, 3)
    service.finish(one)
    service.finish(two)
    await add(service, sweep)  # It also waits for the retry.
    after_one, after_two = await add(service, one), await add(service, two)
    service.finish(after_one)
    service.finish(after_two)
    assert reasons(await retry(service, one)) == {after_one: "stale"}


async def test_retry_by_admin_includes_only_dependent_tasks_of_same_owner(service: FakeService) -> None:
    first = fail(service, await add(service))
    second = cancel(service, await add(service, first))
    admin_task = cancel(service, await add(service, first, caller=ROOT))
    response = await retry(service, first, caller=ROOT)
    assert (response["retry_of"], reasons(response)) == ([first, second], {admin_task: "other_owner"})


async def test_retry_response_does_not_reveal_other_users_private_dependent_tasks(service: FakeService) -> None:
    service.reads_only_own_tasks = True
    first = fail(service, await add(service))
    cancel(service, await add(service, first, caller=BOB))
    assert reasons(await retry(service, first)) == {}


async def test_retry_includes_failed_prerequisites(service: FakeService) -> None:
    done = await add(service)
    service.finish(done)
    optional = fail(service, await add(service))
    first = fail(service, await add(service, done))
    second = cancel(service, await add(service, first, f"any:{optional}"))
    third = cancel(service, await add(service, second))
    response = await retry(service, third)
    assert (response["retry_of"], response["added"]) == ([first, second, third], response["ids"][:2])


async def test_retry_returns_409_if_failed_prerequisite_belongs_to_another_user(service: FakeService) -> None:
    first = fail(service, await add(service, caller=BOB))
    second = cancel(service, await add(service, first))
    status, response = await service.call("POST", f"/v1/tasks/{second}/retry")
    assert (status, len(service.stored)) == (409, 2)
    assert response["error"]["message"].endswith(f"bob must retry it first: taskd retry {first[-8:]}")
    await retry(service, first, caller=BOB)
    assert (await retry(service, second))["retry_of"] == [second]


@pytest.mark.parametrize("kept", [1, 2, 3, 4])
async def test_new_leader_completes_partial_retry_without_duplicates(service: FakeService, kept: int) -> None:
    first = fail(service, await add(service))
    second = cancel(service, await add(service, first, array={"numbers": "1-2"}))
    third = cancel(service, await add(service, second))
    cancel(service, await add(service, third))
    body = json.dumps({"ids": [first]}).encode()
    request = ApiRequest("POST", "/v1/tasks/retry", {}, ALICE, body, first_id=service.new_task_id())
    before = dict(service.stored)
    response = json.loads((await dispatch(request, service.api, is_relayed=True)).body)
    service.stored = before
    await service.submit(service.submissions[-1][:kept])
    again = json.loads((await dispatch(request, service.api, is_relayed=True)).body)
    assert len(service.stored) == 8
    assert (set(again["ids"]), set(again["added"])) == (set(response["ids"]), set(response["added"]))
    assert again["not_retried"] == []


async def test_retrying_many_tasks_finds_their_dependents_with_one_database_query(service: FakeService) -> None:
    count = 4 * dependents.PREFIXES_MAX
    failed = [fail(service, await add(service)) for _ in range(count)]
    cancelled = [cancel(service, await add(service, task)) for task in failed]
    response = await retry(service, *failed[::2])
    assert set(response["retry_of"]) == {*failed[::2], *cancelled[::2]}
    assert len([query for query in service.queries if query.after_prefixes]) == 1


async def test_retrying_long_dependency_chain_finds_dependents_with_one_database_query(service: FakeService) -> None:
    chain = [fail(service, await add(service))]
    for _ in range(20):
        chain.append(cancel(service, await add(service, chain[-1])))
    assert (await retry(service, chain[0]))["retry_of"] == chain
    assert len([query for query in service.queries if query.after_prefixes]) == 1


async def test_dependency_chain_submitted_over_several_days_is_retried_completely(service: FakeService) -> None:
    chain = [fail(service, await add(service))]
    for _ in range(3):
        service.now += 86_400
        chain.append(cancel(service, await add(service, chain[-1])))
    assert (await retry(service, chain[0]))["retry_of"] == chain


@pytest.mark.parametrize("order", [(0, 1), (1, 0), (0, 0)])
async def test_separate_retry_requests_for_dependency_chain_rerun_each_task_once(
    service: FakeService, order: tuple[int, int]
) -> None:
    first = fail(service, await add(service))
    steps = [first, cancel(service, await add(service, first))]
    new = (await retry(service, steps[order[0]]))["ids"]
    again = await retry(service, steps[order[1]])
    assert (len(new), again["ids"], again["ongoing"]) == (2, [], [new[order[1]]])


async def test_retry_with_changed_options_returns_409_while_earlier_retry_is_unfinished(service: FakeService) -> None:
    first = fail(service, await add(service))
    await retry(service, first)
    status, response = await service.call("POST", "/v1/tasks/retry", {"ids": [first], "timeout": 99})
    assert (status, "cancel that first" in response["error"]["message"]) == (409, True)


@pytest.mark.parametrize("is_provisional", [False, True])
async def test_cancelled_prerequisite_is_retried_only_if_explicitly_requested(
    service: FakeService, is_provisional: bool
) -> None:
    first = await add(service)
    if is_provisional:
        cancel(service, first)
        service.provisional_leaders.add(TERM.node_id)
    else:
        service.change(first, TaskState.CANCELLED)
    second = cancel(service, await add(service, first))
    status, response = await service.call("POST", f"/v1/tasks/{second}/retry")
    assert (status, response["error"]["message"].endswith(f"taskd retry {first[-8:]}")) == (409, True)
    assert (await retry(service, first, second))["retry_of"] == [first, second]


async def test_retry_via_scheduler_restores_trust_level_lowered_by_earlier_retry_via_worker(
    service: FakeService,
) -> None:
    first = fail(service, await add(service))
    body = json.dumps({"ids": [first]}).encode()
    request = ApiRequest("POST", "/v1/tasks/retry", {}, ALICE, body, first_id=service.new_task_id(), origin="worker")
    demoted = json.loads((await dispatch(request, service.api, is_relayed=True)).body)
    fail(service, demoted["ids"][0])
    restored = await retry(service, first)
    assert [spec.origin for spec in specs(service, demoted) + specs(service, restored)] == ["worker", "scheduler"]


async def test_retry_with_zero_timeout_disables_default_http_call_timeout(service: FakeService) -> None:
    call = fail(service, await service.add({"http": {"url": "http://localhost/"}}))
    unlimited = await retry(service, call, timeout=0)
    fail(service, unlimited["ids"][0])
    assert decode_spec(service.stored[raw_id(call)].spec).call_timeout_s() == 600
    again = await retry(service, call)
    assert [spec.call_timeout_s() for spec in specs(service, unlimited) + specs(service, again)] == [0, 0]


@pytest.mark.parametrize("by", ["path", "ids", "filter"])
async def test_concurrent_retry_requests_rerun_each_task_of_dependency_chain_once(
    service: FakeService, by: str
) -> None:
    first = fail(service, await add(service))
    second = cancel(service, await add(service, first))
    requests = {
        "path": [(f"/v1/tasks/{task}/retry", None) for task in (first, first, second)],
        "ids": [("/v1/tasks/retry", {"ids": [task]}) for task in (first, first, second)],
        "filter": [("/v1/tasks/retry", {"states": ["failed"]})] * 3,
    }
    responses = await asyncio.gather(*(service.call("POST", path, body) for path, body in requests[by]))
    assert [status for status, _ in responses] == [200] * 3
    assert [old for _, response in responses for old in response["retry_of"]] == [first, second]
