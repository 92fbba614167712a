"""The tasks, counts and final state of arrays."""

from tests.conformance.api_client import SCHEDULED, UNHANDLED, column, pick
from tests.support.cluster import eventually


def counts(api, array):
    """Return the array's task counts, without those that are zero."""
    return {name: count for name, count in api.show(array)["count"].items() if count}


def test_array_succeeds_if_all_its_tasks_do(api):
    array = api.run(type="echo", array={"items": [{"value": "a"}, {"value": "b"}]})
    assert pick(api.show(array), "state", "attempts") == ("succeeded", [])
    assert counts(api, array) == {"total": 2, "succeeded": 2}
    results = api.get(f"/v1/tasks/{array}/results")
    assert [pick(result, "array", "index", "result") for result in results] == [(array, 1, "a"), (array, 2, "b")]


def test_array_fails_if_one_task_does(api):
    array = api.run("exit", "{}", array={"items": ["0", "5", "0"]})
    assert (api.state(array), counts(api, array)) == ("failed", {"total": 3, "succeeded": 2, "failed": 1})
    assert column(api.get(f"/v1/tasks/{array}/results"), "exit_code") == [0, 5, 0]


def test_array_has_only_the_requested_indexes(api):
    array = api.run("true", array={"numbers": "0-4:2,9"})
    assert column(api.get(f"/v1/tasks/{array}/results"), "index") == [0, 2, 4, 9]
    assert api.error("GET", f"/v1/tasks/{array}.3") == (404, "not_found", "id")


def test_scheduled_array_has_no_materialized_tasks(api):
    array = api.submit(**SCHEDULED, array={"numbers": "1-3"})
    assert (api.state(array), counts(api, array)) == ("scheduled", {"total": 3, "unmaterialized": 3})
    assert api.error("POST", f"/v1/tasks/{array}.1/cancel") == (409, "conflict", None)
    assert api.cancel(array) == [array]
    assert (api.state(array), api.state(f"{array}.1")) == ("cancelled", "cancelled")


def test_tasks_of_released_array_do_not_wait_for_its_dependencies_again(api):
    array = api.submit(**UNHANDLED, array={"numbers": "1-2"}, after=[api.run("true")])
    eventually(lambda: counts(api, array) == {"total": 2, "queued": 2})
    assert column(api.get(f"/v1/tasks/{array}/results"), "state") == ["queued", "queued"]


def test_streamed_wait_reports_the_counts_of_a_running_array(api):
    array = api.submit("hold", array={"numbers": "1-2"})
    eventually(lambda: counts(api, array) == {"total": 2, "running": 2})
    with api.stream_wait(array) as lines:
        assert pick(next(lines)["count"], "total", "running", "succeeded") == (2, 2, 0)


def test_cancelling_array_cancels_its_tasks(api):
    array = api.submit("hold", array={"numbers": "1-2"})
    eventually(lambda: counts(api, array) == {"total": 2, "running": 2})
    assert api.cancel(array) == [array]
    assert api.wait(array)["state"] == "cancelled"
    assert counts(api, array) == {"total": 2, "cancelled": 2}


def test_array_fails_if_one_task_is_cancelled(api, backend):
    array = api.submit("hold", array={"numbers": "1-2"})
    (cancelled,) = api.cancel(f"{array}.1")
    api.wait(cancelled)
    backend.release()
    assert api.wait(array)["state"] == "failed"
    assert counts(api, array) == {"total": 2, "succeeded": 1, "cancelled": 1}
