"""Queue settings and task counts."""

from tests.conformance.api_client import SCHEDULED, UNHANDLED, column, pick
from tests.support.cluster import eventually

SETTINGS = ("max_concurrent", "paused", "priority", "rate")


def test_settings_are_stored_updated_and_removed(api):
    path = f"/v1/queues/{api.queue}"
    assert api.error("GET", path) == (404, "not_found", "id")
    assert pick(api.ok("PUT", path, {"max_concurrent": 8, "rate": 0.5}), *SETTINGS) == (8, False, 0, 0.5)
    assert pick(api.ok("PUT", path, {"paused": True, "priority": 2, "rate": None}), *SETTINGS) == (8, True, 2, None)
    assert pick(api.ok("DELETE", path), *SETTINGS) == (8, True, 2, None)
    assert api.error("DELETE", path) == (404, "not_found", "id")


def test_unused_queues_with_settings_are_listed_by_name(api):
    for name in "bca":
        api.ok("PUT", f"/v1/queues/{name}", {"priority": 1})
    queues = api.get("/v1/queues")["queues"]
    assert [pick(queue, "name", "running", "waiting") for queue in queues] == [("a", 0, 0), ("b", 0, 0), ("c", 0, 0)]


def test_queue_without_settings_is_listed_while_it_has_unfinished_tasks(api):
    api.run("true", queue="finished")
    api.start("hold")
    api.submit(**SCHEDULED)
    api.submit(**UNHANDLED)
    queues = api.get("/v1/queues")["queues"]
    assert column(queues, "name") == [api.queue]
    assert pick(queues[0], "running", "waiting", *SETTINGS) == (1, 2, None, False, 0, None)


def test_open_array_counts_as_its_tasks_and_scheduled_array_as_one(api):
    array = api.submit(**UNHANDLED, array={"numbers": "1-3"})
    eventually(lambda: api.show(array)["count"]["queued"] == 3)
    assert pick(api.get(f"/v1/queues/{api.queue}"), "running", "waiting") == (0, 3)
    api.submit(**SCHEDULED, array={"numbers": "1-3"})
    assert pick(api.get(f"/v1/queues/{api.queue}"), "running", "waiting") == (0, 4)
