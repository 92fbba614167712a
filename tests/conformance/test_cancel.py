"""Cancelling tasks in each state."""

import pytest

from tests.conformance.api_client import SCHEDULED, UNHANDLED, UNKNOWN_ID, column, pick


@pytest.mark.parametrize("task", [SCHEDULED, UNHANDLED], ids=["scheduled", "queued"])
def test_task_without_attempt_is_cancelled_immediately(api, task):
    task_id = api.submit(**task)
    assert api.cancel(task_id) == [task_id]
    assert pick(api.show(task_id), "state", "attempts", "cancelled_by") == ("cancelled", [], None)
    assert api.cancel(task_id) == []


def test_running_command_is_terminated(api, backend):
    task_id = api.start("hold")
    backend.wait_until_held()
    assert api.cancel(task_id) == [task_id]
    assert pick(api.wait(task_id), "state", "signal", "exit_code") == ("cancelled", 15, None)
    assert column(api.show(task_id)["attempts"], "outcome") == ["signal"]


def test_running_handler_is_terminated(api, backend):
    task_id = api.start(**backend.held_call)
    backend.wait_until_held()
    assert api.cancel(task_id) == [task_id]
    assert pick(api.wait(task_id), "state", "signal", "result") == ("cancelled", 15, None)


def test_command_that_ignores_sigterm_is_cancelling_until_it_exits(api, backend):
    task_id = api.start("stubborn", grace="1h")
    backend.wait_until_held()
    assert api.cancel(task_id) == [task_id]
    assert pick(api.show(task_id), "state", "finished") == ("cancelling", None)
    backend.wait_until_signalled()
    backend.release()
    assert pick(api.wait(task_id), "state", "exit_code") == ("cancelled", 0)
    assert column(api.show(task_id)["attempts"], "outcome") == ["preempted"]


def test_finished_or_unknown_task_cannot_be_cancelled(api):
    task_id = api.run("true")
    assert api.error("POST", f"/v1/tasks/{task_id}/cancel") == (409, "conflict", None)
    assert api.state(task_id) == "succeeded"
    assert api.error("POST", f"/v1/tasks/{UNKNOWN_ID}/cancel") == (404, "not_found", "id")


def test_selection_cancels_only_matching_unfinished_tasks(api):
    finished = api.run("true", name="a")
    first, other, second = (api.submit(**SCHEDULED, name=name) for name in "aba")
    cancelled = api.post("/v1/tasks/cancel", {"queues": [api.queue], "names": ["a"]})
    assert pick(cancelled, "ids", "cursor") == ([second, first], None)
    states = [api.state(task_id) for task_id in (finished, first, other, second)]
    assert states == ["succeeded", "cancelled", "scheduled", "cancelled"]
