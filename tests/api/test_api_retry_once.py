"""A manual retry never repeats finished work by accident, keeps its idempotency key, and needs its inputs."""

import asyncio
from typing import Any

import pytest

from taskd.api.service import Caller
from taskd.core.tasks.retry import idempotency_key
from taskd.core.tasks.spec import Outcome, TaskSpec, TaskState, decode_spec
from taskd.protocol.messages import id_text
from tests.support.fake_service import ALICE, ROOT, FakeService, raw_id

MONTH_S = 30 * 86_400.0


async def add_call(service: FakeService, *after: str, **fields: Any) -> str:
    return await service.add({"type": "charge", "after": after, **fields})


def fail(service: FakeService, task: str) -> str:
    service.finish(task, outcome=Outcome.EXCEPTION, state=TaskState.FAILED)
    return task


def succeed(service: FakeService, task: str) -> str:
    service.finish(task)
    return task


def cancel(service: FakeService, task: str) -> str:
    service.change(task, TaskState.CANCELLED, reason="its prerequisite failed", reason_code="dependency")
    return task


def purge(service: FakeService, task: str) -> None:
    service.now += MONTH_S
    del service.stored[raw_id(task)]


def spec_of(service: FakeService, task: str) -> TaskSpec:
    return decode_spec(service.stored[raw_id(task)].spec)


def key_of(service: FakeService, task: str) -> str:
    return id_text(idempotency_key(raw_id(task), spec_of(service, task)))


async def retry(service: FakeService, *ids: str, caller: Caller = ALICE, **filters: Any) -> Any:
    status, response = await service.call("POST", "/v1/tasks/retry", {"ids": ids} if ids else filters, caller)
    assert status == 200, response
    return response


async def retry_one(service: FakeService, task: str) -> str:
    new: str
    (new,) = (await retry(service, task))["ids"]
    return new


async def rejected(service: FakeService, *ids: str) -> Any:
    """Return the error of a retry that must change nothing."""
    before = dict(service.stored)
    status, response = await service.call("POST", "/v1/tasks/retry", {"ids": ids})
    assert (status, service.stored) == (409, before), response
    return response["error"]


def skipped(response: Any) -> dict[str, tuple[str, str | None]]:
    return {task["id"]: (task["reason"], task["retried_as"]) for task in response["skipped"]}


def finish_array(service: FakeService, array: str, *, failed: tuple[int, ...] = (), ok: tuple[int, ...] = ()) -> Any:
    """Run an array's tasks, and return their IDs by index."""
    tasks = dict(zip(failed + ok, service.write(array, *failed, *ok), strict=True))
    for index, task in tasks.items():
        (fail if index in failed else succeed)(service, task)
    service.change(array, TaskState.FAILED if failed else TaskState.SUCCEEDED, reason="its counts")
    return tasks


# -- Idempotency keys --------------------------------------------------------------------------------------------------


async def test_key_lasts_until_work_has_succeeded(service: FakeService) -> None:
    first = fail(service, await add_call(service))
    second = fail(service, await retry_one(service, first))
    third = succeed(service, await retry_one(service, first))
    rerun = fail(service, await retry_one(service, third))
    last = await retry_one(service, third)
    assert [key_of(service, task) for task in (second, third, rerun, last)] == [first, first, rerun, rerun]


async def test_prerequisites_and_dependents_keep_their_own_keys(service: FakeService) -> None:
    first = fail(service, await add_call(service))
    second = cancel(service, await add_call(service, first))
    third = cancel(service, await add_call(service, second))
    assert [key_of(service, task) for task in (await retry(service, second))["ids"]] == [first, second, third]


async def test_array_tasks_keep_keys_unless_they_have_succeeded(service: FakeService) -> None:
    sweep = await add_call(service, array={"numbers": "1-3"})
    original = finish_array(service, sweep, failed=(1, 2), ok=(3,))
    finish_array(service, await retry_one(service, f"{sweep}.1"), failed=(1,))
    retried, rerun = (await retry(service, f"{sweep}.1-3"))["ids"]
    assert [key_of(service, task) for task in service.write(retried, 1, 2)] == [original[1], original[2]]
    (three,) = service.write(rerun, 3)
    assert key_of(service, three) == three


# -- Retries that have succeeded ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("task", [{"type": "charge"}, {"argv": ["true"]}])
async def test_task_whose_retry_has_succeeded_is_rejected_by_id(service: FakeService, task: Any) -> None:
    first = fail(service, await service.add(task))
    second = fail(service, await retry_one(service, first))
    third = succeed(service, await retry_one(service, first))
    error = await rejected(service, first, second)
    assert skipped(error["details"]) == dict.fromkeys((first, second), ("retry_succeeded", third))
    assert (await service.call("POST", f"/v1/tasks/{first}/retry"))[0] == 409
    # The hint works, and the failure of that rerun does not reopen the first task.
    fail(service, await retry_one(service, error["message"].rpartition("taskd retry ")[2]))
    await rejected(service, first)


@pytest.mark.parametrize("reference", ["order-17", "last"])
async def test_repeated_retry_by_name_does_not_run_the_successful_retry_again(
    service: FakeService, reference: str
) -> None:
    fail(service, await add_call(service, name="order-17"))
    second = succeed(service, await retry_one(service, reference))
    assert second[-8:] in (await rejected(service, reference))["message"]
    succeed(service, await retry_one(service, second[-8:]))
    await retry_one(service, reference)  # This one repeats a success on purpose.


async def test_other_selected_tasks_are_still_retried(service: FakeService) -> None:
    done, other = [fail(service, await add_call(service, name=name)) for name in ("a", "b")]
    success = succeed(service, await retry_one(service, done))
    response = await retry(service, done, other)
    assert (response["retry_of"], skipped(response)) == ([other], {done: ("retry_succeeded", success)})
    assert (await retry(service, states=["failed"]))["ids"] == []


async def test_call_whose_retry_was_purged_is_not_retried_even_as_prerequisite(service: FakeService) -> None:
    first = fail(service, await add_call(service))
    dependent = await service.add({"argv": ["true"], "after": [first]})
    service.change(dependent, TaskState.CANCELLED)
    second = succeed(service, await retry_one(service, first))
    purge(service, second)
    assert skipped((await rejected(service, first))["details"]) == {first: ("retry_purged", second)}
    await rejected(service, dependent)


@pytest.mark.parametrize("reference", ["{failed}", "{sweep}.1", "{short}.1-2", "grid.1", "last.1"])
async def test_array_task_whose_retry_has_succeeded_is_rejected(service: FakeService, reference: str) -> None:
    sweep = await add_call(service, name="grid", array={"numbers": "1-3"})
    original = finish_array(service, sweep, failed=(1, 2), ok=(3,))
    retries = finish_array(service, await retry_one(service, sweep), ok=(1, 2))
    error = await rejected(service, reference.format(failed=original[1], sweep=sweep, short=sweep[-8:]))
    assert error["details"]["skipped"][0]["retried_as"] == retries[1]
    await retry_one(service, error["message"].rpartition("taskd retry ")[2])


async def test_repeated_retry_of_indexes_runs_only_those_that_failed_again(service: FakeService) -> None:
    sweep = await add_call(service, array={"numbers": "1-2"})
    finish_array(service, sweep, failed=(1, 2))
    retries = finish_array(service, await retry_one(service, f"{sweep}.1-2"), failed=(1,), ok=(2,))
    response = await retry(service, f"{sweep}.1-2")
    array = spec_of(service, response["ids"][0]).array
    assert array is not None
    assert (array.index_ranges, list(skipped(response))) == (((1, 1),), [retries[2]])


@pytest.mark.parametrize("first_failures", [(1,), (1, 2)])
async def test_hint_reruns_whole_sweep_after_its_retries_have_succeeded(
    service: FakeService, first_failures: tuple[int, ...]
) -> None:
    sweep = await add_call(service, array={"numbers": "1-2"})
    finish_array(service, sweep, failed=first_failures, ok=tuple({1, 2}.difference(first_failures)))
    finish_array(service, await retry_one(service, sweep), ok=first_failures)
    hint = (await rejected(service, sweep))["message"].rpartition("taskd retry ")[2]
    array = spec_of(service, await retry_one(service, hint)).array
    assert array is not None
    assert array.index_ranges == ((1, 2),)


async def test_owner_and_administrator_retrying_concurrently_create_one_retry(service: FakeService) -> None:
    task = fail(service, await add_call(service))
    responses = await asyncio.gather(retry(service, task), retry(service, task, caller=ROOT))
    assert [(len(response["ids"]), len(response["ongoing"])) for response in responses] == [(1, 0), (0, 1)]


# -- Purged upstream tasks ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("condition", ["", "any:"])
async def test_call_without_upstream_result_and_its_dependents_are_not_retried(
    service: FakeService, condition: str
) -> None:
    upstream = succeed(service, await add_call(service))
    call = fail(service, await add_call(service, condition + upstream))
    step = cancel(service, await add_call(service, call))
    command = cancel(service, await service.add({"argv": ["true"], "after": [step]}))
    other = fail(service, await add_call(service))
    purge(service, upstream)
    for task in (call, step, command):
        assert upstream[-8:] in (await rejected(service, task))["message"]
    another = fail(service, await add_call(service))
    response = await retry(service, call, another)
    assert (response["retry_of"], skipped(response)) == ([another], {call: ("upstream_purged", None)})
    response = await retry(service, states=["failed", "cancelled"])
    assert response["retry_of"] == [other]
    assert skipped(response) == dict.fromkeys((call, step, command), ("upstream_purged", None))


async def test_dependent_call_with_another_purged_upstream_is_reported(service: FakeService) -> None:
    upstream = succeed(service, await add_call(service))
    failed = fail(service, await add_call(service))
    dependent = cancel(service, await add_call(service, failed, f"any:{upstream}"))
    purge(service, upstream)
    response = await retry(service, failed)
    assert (response["retry_of"], [task["id"] for task in response["not_retried"]]) == ([failed], [dependent])


async def test_sweep_of_calls_without_upstream_result_is_rejected(service: FakeService) -> None:
    upstream = succeed(service, await add_call(service))
    sweep = await add_call(service, upstream, array={"numbers": "1-2"})
    purge(service, upstream)
    finish_array(service, sweep, failed=(1,), ok=(2,))
    for reference in (sweep, f"{sweep}.1"):
        await rejected(service, reference)


async def test_command_is_retried_without_upstream_result(service: FakeService) -> None:
    upstream = succeed(service, await add_call(service))
    command = fail(service, await service.add({"argv": ["true"], "after": [upstream]}))
    purge(service, upstream)
    assert (await retry(service, command))["without_upstream"] == 1


# -- Delays ------------------------------------------------------------------------------------------------------------


async def test_only_steps_that_never_ran_keep_their_delay(service: FakeService) -> None:
    first = succeed(service, await add_call(service))
    ran = fail(service, await add_call(service, first, delay=10))
    never_ran = cancel(service, await add_call(service, ran, delay=20))
    cancel(service, await add_call(service, never_ran, delay=30, array={"numbers": "1-2"}))
    new = [spec_of(service, task) for task in (await retry(service, never_ran))["ids"]]
    assert [(spec.delay_s, spec.not_before_utc) for spec in new] == [(0, 0), (20, 0), (30, 0)]


@pytest.mark.parametrize("is_finished", [False, True])
async def test_retry_of_array_that_ran_does_not_wait_again(service: FakeService, is_finished: bool) -> None:
    sweep = await add_call(service, succeed(service, await add_call(service)), delay=10, array={"numbers": "1-2"})
    finish_array(service, sweep, failed=(1,), ok=(2,))
    if not is_finished:
        service.change(sweep, TaskState.OPEN, reason="")
    assert spec_of(service, await retry_one(service, f"{sweep}.1")).delay_s == 0
