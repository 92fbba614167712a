"""The result and the attempts of each way in which a task can finish."""

import pytest

from tests.conformance.api_client import column, pick

WEEK_S = 7 * 86_400


@pytest.mark.parametrize(
    ("task", "expected"),
    [
        ({"argv": ["true"]}, ("succeeded", "ok", 0, None, None)),
        ({"shell": "exit 3"}, ("failed", "exit_nonzero", 3, None, None)),
        ({"argv": ["exit", "7"]}, ("failed", "exit_nonzero", 7, None, None)),
        ({"argv": ["signal", "9"]}, ("failed", "signal", None, 9, None)),
        ({"argv": ["timeout"], "timeout": 0.1}, ("timed_out", "timeout", None, 15, None)),
        ({"type": "echo", "params": {"value": {"a": [1]}}}, ("succeeded", "ok", None, None, {"a": [1]})),
        ({"type": "fail"}, ("failed", "exception", None, None, None)),
    ],
    ids=["true", "shell", "exit", "signal", "timeout", "echo", "fail"],
)
def test_result_and_attempt_show_how_the_task_finished(api, task, expected):
    state, outcome, exit_code, signal, value = expected
    task_id = api.submit(**task)
    for result in (api.wait(task_id), api.get(f"/v1/tasks/{task_id}/result")):
        assert pick(result, "state", "exit_code", "signal", "result") == (state, exit_code, signal, value)
        assert pick(result, "attempts", "reason_code", "provisional") == (1, "", False)
    (attempt,) = api.get(f"/v1/tasks/{task_id}/attempts")["attempts"]
    assert pick(attempt, "number", "worker_name") == (1, "arm")
    assert pick(attempt, "outcome", "exit_code", "signal") == (outcome, exit_code, signal)


def test_exception_of_handler_is_in_the_result(api):
    error = api.wait(api.submit(type="fail"))["error"]
    assert pick(error, "type", "message") == ("ValueError", "no luck")
    assert error["traceback"].splitlines()[-1] == "ValueError: no luck"


def test_reason_of_failed_command_is_its_last_line_on_stderr(api):
    assert api.wait(api.submit("exit", "1", "first", "last"))["reason"] == "last"


def test_expired_task_has_a_reason_and_no_attempt(api):
    result = api.wait(api.submit("expire", deadline=0.1, constraints=["zone=nowhere"]))
    assert pick(result, "state", "attempts", "exit_code") == ("expired", 0, None)
    assert result["reason"]


def test_attempt_is_open_until_the_task_finishes(api, backend):
    task_id = api.start("hold")
    task = api.show(task_id)
    assert pick(task, "attempt", "worker_name", "finished") == (1, "arm", None)
    assert pick(task["attempts"][0], "outcome", "ended", "started") == (None, None, task["started"])
    assert task["started"] is not None
    backend.release()
    assert pick(api.wait(task_id), "state", "exit_code", "attempts") == ("succeeded", 0, 1)
    task = api.show(task_id)
    assert task["attempts"][0]["ended"] is not None
    assert task["finished"] == task["attempts"][0]["ended"]


def test_failing_task_uses_all_its_retries(api):
    task = api.show(api.run("exit", "2", "oops", retries=2, backoff={"initial": 0.001}))
    assert task["state"] == "failed"
    assert column(task["attempts"], "number") == [1, 2, 3]
    assert column(task["attempts"], "outcome") == ["exit_nonzero"] * 3
    assert column(task["attempts"], "stderr_tail") == ["oops\n"] * 3


@pytest.mark.parametrize(
    ("task", "is_retained"), [({"argv": ["exit", "1"]}, False), ({"type": "echo"}, False), ({"type": "fail"}, True)]
)
def test_finished_task_is_kept_for_a_week_and_failed_call_for_longer(api, task, is_retained):
    shown = api.show(api.run(**task))
    assert pick(shown, "safe_until", "retained") == (shown["changed"] + WEEK_S, is_retained)


def test_handler_has_no_result_until_it_returns(api, backend):
    task_id = api.start(**backend.held_call)
    assert pick(api.show(task_id), "state", "finished") == ("running", None)
    backend.release()
    assert pick(api.wait(task_id), "state", "exit_code", "result") == ("succeeded", None, "released")
