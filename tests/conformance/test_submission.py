"""The state of a new task, and idempotent submission."""

import pytest

from taskd.client.ids import new_id
from tests.conformance.api_client import SCHEDULED, UNHANDLED, UNKNOWN_ID, pick


def test_new_task_has_its_submitted_fields_and_no_attempt(api):
    task = api.show(api.submit(**UNHANDLED, name="first", priority=3, labels={"stage": "a"}))
    assert pick(task, "state", "type", "name", "priority") == ("queued", "nobody-runs-this", "first", 3)
    assert pick(task, "queue", "owner", "labels") == (api.queue, api.get("/v1/me")["user"], {"stage": "a"})
    assert pick(task, "attempt", "attempts", "worker_name", "started", "finished") == (0, [], None, None, None)
    assert pick(task, "changed", "due", "safe_until") == (task["submitted"], None, None)


def test_task_with_future_start_time_stays_scheduled(api):
    task = api.show(api.submit("true", at=4e9))
    assert pick(task, "state", "due", "attempts") == ("scheduled", 4e9, [])


def test_task_with_past_start_time_is_queued(api):
    task = api.show(api.submit(**UNHANDLED, at=1e9))
    assert pick(task, "state", "due") == ("queued", None)


def test_list_is_accepted_in_request_order(api):
    accepted = api.post("/v1/tasks", [api.task(**SCHEDULED, name=name) for name in "abc"])
    assert accepted["existing"] == 0
    assert [api.show(task_id)["name"] for task_id in accepted["ids"]] == ["a", "b", "c"]


def test_list_with_unknown_dependency_is_rejected_entirely(api):
    tasks = [api.task("true"), api.task("true", after=[UNKNOWN_ID])]
    assert api.error("POST", "/v1/tasks", tasks) == (404, "not_found", "[1].after[0]")
    assert api.listed() == []


def test_resubmitted_id_does_not_run_again(api):
    task_id = api.run("true", id=new_id())
    accepted = api.post("/v1/tasks", api.task("true", id=task_id))
    assert pick(accepted, "ids", "existing") == ([task_id], 1)
    assert pick(api.show(task_id), "state", "attempt") == ("succeeded", 1)


def test_list_can_mix_existing_and_new_ids(api):
    old, new = api.submit(**SCHEDULED, id=new_id()), new_id()
    accepted = api.post("/v1/tasks", [api.task(**SCHEDULED, id=task_id) for task_id in (old, new)])
    assert pick(accepted, "ids", "existing") == ([old, new], 1)
    assert api.listed() == [new, old]


@pytest.mark.parametrize("others", [0, 1])
def test_existing_id_with_different_content_is_a_conflict(api, others):
    task_id = api.submit(**SCHEDULED, id=new_id(), name="original")
    tasks = [api.task(**SCHEDULED, id=task_id, name="changed"), *[api.task("true")] * others]
    assert api.error("POST", "/v1/tasks", tasks)[:2] == (409, "conflict")
    assert (api.listed(), api.show(task_id)["name"]) == ([task_id], "original")


@pytest.mark.parametrize("fields", [{}, {"array": {"numbers": "1-2"}}], ids=["task", "array"])
def test_idempotency_key_returns_the_same_task(api, fields):
    path = f"/v1/tasks?idempotency_key={api.queue}"
    first, second = (api.post(path, api.task(**SCHEDULED, **fields)) for _ in range(2))
    assert (first["existing"], second["existing"]) == (0, 1)
    assert first["ids"] == second["ids"] == api.listed()


def test_idempotency_key_with_different_content_is_a_conflict(api):
    path = f"/v1/tasks?idempotency_key={api.queue}"
    ids = api.post(path, api.task(**SCHEDULED))["ids"]
    assert api.error("POST", path, api.task(**SCHEDULED, name="changed"))[:2] == (409, "conflict")
    assert api.listed() == ids
