"""The reasons that follow from a task's state. The fake has no placement, so its reason for a queued task is canned."""

from tests.conformance.api_client import SCHEDULED, UNHANDLED, pick
from tests.support.cluster import eventually


def explain(api, task_id):
    explanation = api.get(f"/v1/tasks/{task_id}/explain")
    assert explanation["id"] == task_id
    return pick(explanation, "state", "reason", "until")


def test_scheduled_task_waits_for_its_start_time(api):
    assert explain(api, api.submit("true", at=4e9)) == ("scheduled", "BeginTime", 4e9)


def test_dependent_waits_for_its_dependency(api):
    assert explain(api, api.submit("true", after=[api.submit(**SCHEDULED)])) == ("waiting", "Dependency", None)


def test_queued_task_is_explained_as_queued(api):
    assert explain(api, api.submit(**UNHANDLED))[0] == "queued"


def test_started_task_is_running_and_then_cancelling(api, backend):
    task_id = api.start("stubborn", grace="1h")
    backend.wait_until_held()
    eventually(lambda: explain(api, task_id) == ("running", "Running", None))  # The end of its setup is reported late.
    api.cancel(task_id)
    assert explain(api, task_id) == ("cancelling", "Cancelling", None)


def test_finished_task_has_ended(api):
    assert explain(api, api.run("exit", "1")) == ("failed", "Ended", None)
