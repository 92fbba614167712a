"""Which differences make a repeated submission a conflict, and how references in a list are resolved."""

from typing import Any

import pytest

from taskd.api.service import HandlerDefaults
from taskd.core.tasks.spec import Outcome, TaskState, decode_spec
from taskd.protocol.messages import id_text
from tests.support.fake_service import FakeService, raw_id

AT = "2033-05-01T09:00:00Z"
TRACE = {"traceparent": "00-1-1-01", "tracestate": "a=1"}


async def submit(service: FakeService, body: Any) -> int | str:
    """Submit with one key, a minute after the previous request. Return `existing`, or the error code."""
    service.now += 60
    status, response = await service.call("POST", "/v1/tasks?idempotency_key=k", body)
    outcome: int | str = response["existing"] if status == 200 else response["error"]["code"]
    return outcome


async def fail_and_retry(service: FakeService, task: str) -> str:
    service.finish(task, outcome=Outcome.EXIT_NONZERO, state=TaskState.FAILED)
    retry: str = (await service.call("POST", f"/v1/tasks/{task}/retry"))[1]["ids"][0]
    return retry


@pytest.mark.parametrize("as_list", [False, True])
@pytest.mark.parametrize(
    ("first", "second", "is_same"),
    [
        ({"at": AT}, {"at": "2033-05-02T09:00:00Z"}, False),
        ({"at": 2e9}, {"at": 2e9 + 1}, False),
        ({"delay": 5}, {"at": AT}, False),
        ({"at": AT}, {"at": "2033-05-01T11:00:00+02:00"}, True),
        ({"at": "+1h"}, {"at": "+1h"}, True),
        ({"at": "now"}, {"at": "now"}, True),
        ({"delay": 5, "deadline": 50}, {"delay": 6}, True),
        ({"params": {"a": 1, "b": {"c": 2, "d": 3}}}, {"params": {"b": {"d": 3, "c": 2}, "a": 1}}, True),
        ({"params": {"a": 1}}, {"params": {"a": True}}, False),
        ({"params": {"a": 1.5}}, {"params": {"a": "1.5"}}, False),
        ({"params": {"a": [1, 2]}}, {"params": {"a": [2, 1]}}, False),
        ({"array": {"items": [{"a": 1, "b": 2}]}}, {"array": {"items": [{"b": 2, "a": 1}]}}, True),
        ({"array": {"items": [{"a": 1}]}}, {"array": {"items": [{"a": 2}]}}, False),
        ({"labels": TRACE}, {"labels": {"traceparent": "00-2-2-01"}}, True),
        ({"labels": TRACE | {"shop": "a"}}, {"labels": TRACE | {"shop": "b"}}, False),
        ({"queue": "a"}, {"queue": "b"}, False),
    ],
)
async def test_compared_fields(service: FakeService, first: Any, second: Any, is_same: bool, as_list: bool) -> None:
    def body(fields: Any) -> Any:
        return [{"type": "other"}, {"type": "mail", **fields}] if as_list else {"type": "mail", **fields}

    assert await submit(service, body(first)) == 0
    assert await submit(service, body(second)) == (1 + as_list if is_same else "conflict")


async def test_changed_handler_defaults_are_no_conflict(service: FakeService) -> None:
    await submit(service, {"type": "mail"})
    service.defaults["mail"] = HandlerDefaults(retries=3, timeout_s=5, queue="mail")
    assert await submit(service, {"type": "mail"}) == 1


@pytest.mark.parametrize(
    ("first", "second", "is_same"),
    [
        (["{a}"], ["{b}"], False),
        (["{a}"], ["{short_b}"], False),
        (["{a}"], ["{a}", "{b}"], False),
        (["{a}", "{b}"], ["{a}"], False),
        (["{a}"], ["failed:{a}"], False),
        (["{a}"], [], False),
        ([], ["{a}"], False),
        (["{a}", "last"], ["{b}", "last"], False),
        (["{sweep}.1"], ["{sweep}.2"], False),
        (["{a}", "{b}"], ["{b}", "{a}"], True),
        (["{a}"], ["{short_a}"], True),
        (["{sweep}.1"], ["{sweep}.1"], True),
        (["last"], ["last"], True),
        (["step"], ["step"], True),
    ],
)
async def test_compared_dependencies(service: FakeService, first: Any, second: Any, is_same: bool) -> None:
    a, b = [await service.add({"argv": ["true"], "name": "step"}) for _ in range(2)]
    service.now += 1  # Among simultaneous submissions, `last` prefers a task to an array.
    sweep = await service.add({"argv": ["true"], "array": {"numbers": "1-2"}})

    def body(after: list[str]) -> Any:
        texts = [text.format(a=a, b=b, short_a=a[-8:], short_b=b[-8:], sweep=sweep) for text in after]
        return {"argv": ["true"], "name": "step", "after": texts, "notify": "json://localhost/"}

    assert await submit(service, body(first)) == 0
    assert await submit(service, body(second)) == (1 if is_same else "conflict")


@pytest.mark.parametrize("earlier_retries", [0, 1, 2])
async def test_identical_request_survives_retry_and_purge_of_upstream(
    service: FakeService, earlier_retries: int
) -> None:
    runs = [await service.add()]
    other = await service.add()
    for _ in range(earlier_retries):
        runs.append(await fail_and_retry(service, runs[-1]))
    body = {"argv": ["true"], "after": [f"any:{runs[0]}"]}
    await submit(service, body)
    runs.append(await fail_and_retry(service, runs[-1]))
    assert await submit(service, body) == 1
    assert await submit(service, body | {"after": [f"any:{runs[-1]}"]}) == "conflict", "it waits for an earlier run"
    for run in runs:
        del service.stored[raw_id(run)]
        assert await submit(service, body) == 1
        assert await submit(service, body | {"after": [f"any:{other}"]}) == "conflict"


async def test_identical_list_with_references_by_name_and_id_is_no_conflict(service: FakeService) -> None:
    array = id_text(service.new_task_id())
    steps = [
        {"argv": ["a"], "id": array, "array": {"numbers": "1-2"}},
        {"argv": ["b"], "name": "x", "after": [array]},
        {"argv": ["c"], "name": "x", "after": ["@x"]},
        {"argv": ["d"], "after": ["@x"]},
    ]
    assert [await submit(service, steps), await submit(service, steps)] == [0, 4]
    assert await submit(service, [*steps[:3], {"argv": ["d"], "after": ["@x", array]}]) == "conflict"


@pytest.mark.parametrize(
    ("steps", "field"),
    [
        ([("part",), ("part",), ("end", "@part")], "[2].after[0]"),
        ([("a",), ("part", "@a"), ("part", "@a"), ("end", "@a", "any:@part")], "[3].after[1]"),
        ([("job",), ("job", "@job"), ("job", "@job")], None),
        ([("get",), ("use", "@get"), ("get",), ("use", "@get")], None),
        ([("part",), ("end", "@part"), ("part",)], None),
        ([("part",), ("part",), ("a",), ("end", "@a")], None),
    ],
)
async def test_name_must_not_pass_over_task_that_nothing_waits_for(
    service: FakeService, steps: list[tuple[str, ...]], field: str | None
) -> None:
    body = [{"argv": ["true"], "name": name, "after": after} for name, *after in steps]
    status, response = await service.call("POST", "/v1/tasks", body)
    assert (status, response.get("error", {}).get("field")) == (400 if field else 200, field)


async def test_older_task_of_same_name_can_be_referred_to_by_id(service: FakeService) -> None:
    first = id_text(service.new_task_id())
    part = {"argv": ["true"], "name": "part"}
    status, _ = await service.call(
        "POST", "/v1/tasks", [part | {"id": first}, part, {"argv": ["true"], "after": ["@part", first]}]
    )
    assert status == 200


async def test_delay_of_dependent_task_is_stored_as_duration(service: FakeService) -> None:
    step = {"argv": ["true"], "after": [await service.add()]}
    specs = [
        decode_spec(service.stored[raw_id(await service.add(step | fields))].spec)
        for fields in ({"delay": "1m", "deadline": 90}, {"at": 2e9})
    ]
    times = [(spec.delay_s, spec.not_before_utc, spec.deadline_utc) for spec in specs]
    assert times == [(60, 0, service.now + 90), (0, 2e9, 0)]
    status, response = await service.call("POST", "/v1/tasks", step | {"delay": 60, "deadline": 30})
    assert (status, response["error"]["field"]) == (400, "deadline")


async def test_dry_run_reports_an_ambiguous_name(service: FakeService) -> None:
    part = {"argv": ["true"], "name": "part"}
    status, response = await service.call(
        "POST", "/v1/tasks/plan", [part, part, {"argv": ["true"], "after": ["@part"]}]
    )
    assert (status, response["error"]["field"]) == (400, "[2].after[0]")
