"""Waiting for tasks to finish."""

from taskd.core.tasks.arrays import array_task_id
from taskd.protocol.messages import id_text
from tests.conformance.api_client import SCHEDULED, UNKNOWN_ID, column, pick
from tests.support.fake_service import raw_id


def test_wait_returns_finished_tasks_in_request_order_and_counts_the_rest(api):
    first, pending, second = api.run("true"), api.submit(**SCHEDULED), api.run("exit", "1")
    waited = api.post("/v1/tasks/wait", {"ids": [second, pending, first], "timeout": 0.01})
    assert (column(waited["results"], "id"), waited["pending"]) == ([second, first], 1)


def test_result_of_unfinished_task_has_its_state_after_the_timeout(api):
    result = api.get(f"/v1/tasks/{api.submit(**SCHEDULED)}/result?wait=0.01")
    assert pick(result, "state", "attempts", "result") == ("scheduled", 0, None)


def test_submission_can_wait_for_its_results(api):
    accepted = api.post("/v1/tasks?wait=60", [api.task(type="echo", params={"value": value}) for value in (1, 2)])
    assert (column(accepted["results"], "result"), accepted["pending"]) == ([1, 2], 0)


def test_streamed_wait_reports_each_task_as_it_finishes(api, backend):
    held, finished = api.start("hold"), api.run("true")
    array = api.submit("true", array={"numbers": "1-2"}, after=[held])
    unmaterialized = api.show(f"{array}.2")["id"]
    with api.stream_wait(held, finished, unmaterialized) as lines:
        results = (pick(line, "id", "state") for line in lines if "attempts" in line)
        assert next(results) == (finished, "succeeded")
        backend.release()
        assert dict(results) == {held: "succeeded", unmaterialized: "succeeded"}


def test_wait_for_unknown_task_is_rejected(api):
    array = api.run("true", array={"numbers": "1"})
    for task_id in (UNKNOWN_ID, id_text(array_task_id(raw_id(array), 2))):
        assert api.error("POST", "/v1/tasks/wait", {"ids": [array, task_id]}) == (404, "not_found", "ids[1]")
