"""Storing schedules, and running them on request. The fake has no timers, so no run is ever due."""

from tests.conformance.api_client import column, pick

PATH = "/v1/schedules/nightly"


def schedule(api, *argv, **fields):
    return {"every": "24h", "tasks": api.task(*argv), **fields}


def test_schedule_is_stored_replaced_and_removed(api):
    assert api.error("GET", PATH) == (404, "not_found", None)
    added = api.ok("PUT", PATH, schedule(api, "true"))
    assert pick(added, "name", "every", "paused", "last", "last_state") == ("nightly", 86_400, False, None, "")
    assert api.get(PATH) == added
    replaced = api.ok("PUT", PATH, schedule(api, "exit", "1", paused=True))
    assert (replaced["tasks"]["argv"], replaced["paused"], replaced["next"]) == (["exit", "1"], True, None)
    assert api.ok("DELETE", PATH) == replaced
    assert api.error("POST", f"{PATH}/run") == (404, "not_found", None)


def test_schedules_are_listed_by_name_without_other_settings(api):
    api.ok("PUT", "/v1/queues/c", {"priority": 1})
    for name in "ba":
        api.ok("PUT", f"/v1/schedules/{name}", schedule(api, "true"))
    assert column(api.get("/v1/schedules")["schedules"], "name") == ["a", "b"]


def test_last_run_is_shown_until_the_schedule_is_removed(api):
    api.ok("PUT", PATH, schedule(api, "exit", "1"))
    (task_id,) = api.post(f"{PATH}/run")["ids"]
    assert api.wait(task_id)["exit_code"] == 1
    assert pick(api.get(PATH), "last_id", "last_state") == (task_id, "failed")
    changed = api.ok("PUT", PATH, schedule(api, "exit", "1", every="48h"))
    assert pick(changed, "last_id", "last_state") == (task_id, "failed")
    api.ok("DELETE", PATH)
    assert pick(api.ok("PUT", PATH, schedule(api, "true")), "last", "last_id") == (None, "")
    assert api.listed() == [task_id]
