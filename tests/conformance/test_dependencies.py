"""Tasks that wait for other tasks."""

import pytest

from tests.conformance.api_client import SCHEDULED, column, pick


def test_dependent_waits_until_all_dependencies_have_finished(api, backend):
    dependent = api.submit("true", after=[api.run("true"), api.start("hold")])
    assert pick(api.show(dependent), "state", "attempts") == ("waiting", [])
    backend.release()
    assert api.wait(dependent)["state"] == "succeeded"


@pytest.mark.parametrize(
    ("exit_code", "states"),
    [("0", ["succeeded", "succeeded", "cancelled"]), ("1", ["cancelled", "succeeded", "succeeded"])],
)
def test_dependent_runs_only_if_its_condition_is_met(api, exit_code, states):
    upstream = api.submit("exit", exit_code)
    results = [api.wait(api.submit("true", after=[prefix + upstream])) for prefix in ("", "any:", "failed:")]
    assert column(results, "state") == states
    assert column(results, "reason_code") == ["dependency" if state == "cancelled" else "" for state in states]


def test_cancellation_propagates_along_a_chain(api):
    first = api.submit(**SCHEDULED)
    third = api.submit("true", after=[api.submit("true", after=[first])])
    api.cancel(first)
    assert pick(api.wait(third), "state", "reason_code", "attempts") == ("cancelled", "dependency", 0)


def test_skipped_task_does_not_count_as_a_failure(api):
    skipped = api.submit("true", after=[f"failed:{api.run('true')}"])
    assert api.wait(api.submit("true", after=[f"failed:{skipped}"]))["state"] == "cancelled"
    assert api.wait(api.submit("true", after=[f"any:{skipped}"]))["state"] == "succeeded"


def test_dependency_takes_precedence_over_start_time(api):
    task = api.show(api.submit("true", at=4e9, after=[api.submit(**SCHEDULED)]))
    assert pick(task, "state", "due") == ("waiting", None)


@pytest.mark.parametrize("start", [{"at": 4e9}, {"delay": "1h"}], ids=["at", "delay"])
def test_released_dependent_still_waits_for_its_start_time(api, start):
    dependent = api.submit("true", after=[api.run("true")], **start)
    api.wait_for_state(dependent, "scheduled")
    assert api.show(dependent)["due"] is not None


def test_dependent_of_array_runs_after_its_tasks_succeed(api, backend):
    array = api.submit("hold", array={"numbers": "1-2"})
    dependent = api.submit("true", after=[array])
    assert api.state(dependent) == "waiting"
    backend.release()
    assert api.wait(dependent)["state"] == "succeeded"


def test_dependent_of_array_still_waits_after_one_task_has_finished(api, backend):
    array = api.submit("hold", array={"numbers": "1-2"})
    dependent = api.submit("true", after=[f"any:{array}"])
    (cancelled,) = api.cancel(f"{array}.1")
    api.wait(cancelled)
    assert api.state(dependent) == "waiting"
    backend.release()
    assert api.wait(dependent)["state"] == "succeeded"
