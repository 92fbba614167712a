"""Finding a task by ID, ID suffix, name or `last`."""

import socket
from uuid import uuid4

import pytest

from taskd.client.ids import new_id
from tests.conformance.api_client import SCHEDULED, UNKNOWN_ID, earlier_id


@pytest.mark.parametrize("resource", ["", "/result", "/results", "/attempts", "/output", "/explain"])
def test_unknown_id_is_not_found(api, resource):
    assert api.error("GET", f"/v1/tasks/{UNKNOWN_ID}{resource}") == (404, "not_found", "id")


def test_id_suffix_must_match_exactly_one_task(api):
    suffix = f"a1{uuid4().hex[:8]}"
    assert api.error("GET", f"/v1/tasks/{suffix}") == (404, "not_found", "id")
    first = api.submit(**SCHEDULED, id=f"{new_id()[:-12]}00{suffix}")
    assert api.show(suffix)["id"] == first
    second = api.submit(**SCHEDULED, id=f"{new_id()[:-12]}01{suffix}")
    assert api.error("GET", f"/v1/tasks/{suffix}") == (409, "ambiguous", "id")
    assert api.show(f"01{suffix}")["id"] == second


def test_id_suffix_does_not_find_array_tasks(api):
    array = api.run("true", array={"numbers": "1"})
    array_task = api.show(f"{array}.1")["id"]
    assert api.error("GET", f"/v1/tasks/{array_task[-17:]}") == (404, "not_found", "id")


def test_name_finds_the_newest_task_and_with_an_index_the_newest_array(api):
    name = api.queue
    api.submit(**SCHEDULED, name=name, id=earlier_id(60))
    array = api.submit(**SCHEDULED, name=name, array={"numbers": "1"}, id=earlier_id(1))
    newest = api.submit(**SCHEDULED, name=name)
    assert api.show(name)["id"] == newest
    assert api.show(f"{name}.1")["array"] == array


def test_last_is_the_newest_submission_and_with_an_index_the_newest_array(api):
    array = api.run("true", array={"numbers": "1"})
    assert api.show("last")["id"] == array
    newest = api.submit(**SCHEDULED)
    assert api.show("last")["id"] == newest
    assert api.show("last.1")["array"] == array


def test_last_can_be_a_task_with_an_idempotency_key(api):
    api.run("true")
    (keyed,) = api.post(f"/v1/tasks?idempotency_key={api.queue}", api.task(**SCHEDULED))["ids"]
    assert api.show("last")["id"] == keyed


def test_last_is_never_a_notification(api):
    with socket.socket() as receiver:
        receiver.bind(("127.0.0.1", 0))
        task_id = api.submit(**SCHEDULED, notify=f"json://127.0.0.1:{receiver.getsockname()[1]}")
        notification = api.show(task_id)["notify_task"]
        assert api.cancel(notification) == [notification]
    assert api.show("last")["id"] == task_id
