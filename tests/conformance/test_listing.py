"""Filters, order and paging of the task list."""

import pytest

from tests.conformance.api_client import SCHEDULED, UNHANDLED, column, earlier_id


def test_tasks_are_listed_newest_first_even_with_an_idempotency_key(api):
    first = api.submit(**SCHEDULED, id=earlier_id(1))
    (keyed,) = api.post(f"/v1/tasks?idempotency_key={api.queue}", api.task(**SCHEDULED))["ids"]
    assert api.listed() == [keyed, first]
    assert api.listed(cursor=api.page(limit=1)["cursor"]) == [first]


@pytest.mark.parametrize(("limit", "sizes"), [(55, [55, 55, 10]), (40, [40, 40, 40]), (120, [120])])
def test_pages_cover_every_task_once(api, limit, sizes):
    ids = api.post("/v1/tasks", [api.task(**SCHEDULED)] * 120)["ids"]
    pages = [api.page(limit=limit)]
    while cursor := pages[-1]["cursor"]:
        pages.append(api.page(limit=limit, cursor=cursor))
    assert [len(page["tasks"]) for page in pages] == sizes
    assert [task["id"] for page in pages for task in page["tasks"]] == ids[::-1]


def test_state_filter_accepts_states_and_groups(api):
    succeeded, failed = api.run("true"), api.run("exit", "1")
    scheduled, queued, running = api.submit(**SCHEDULED), api.submit(**UNHANDLED), api.start("hold")
    assert api.listed(state="failed") == [failed]
    assert api.listed(state="running,succeeded") == [running, succeeded]
    assert api.listed(state="unfinished") == [running, queued, scheduled]
    assert api.listed(state="finished") == [failed, succeeded]
    assert api.listed(state="expired") == []


def test_values_of_one_filter_are_alternatives_and_all_filters_must_match(api):
    other_queue = f"{api.queue}-other"
    command = api.submit(**SCHEDULED, name="a")
    call = api.submit(**UNHANDLED, name="b")
    elsewhere = api.submit(**SCHEDULED, name="a", queue=other_queue)
    assert api.listed(queue=other_queue) == [elsewhere]
    assert api.listed(queue=f"{api.queue},{other_queue}", name="a") == [elsewhere, command]
    assert api.listed(name="a,b") == [call, command]
    assert api.listed(type="command") == [command]
    assert api.listed(type="command", name="b") == []
    assert api.listed(owner="me") == [call, command]
    assert api.listed(owner="somebody-else") == []


def test_all_labels_must_match(api):
    both = api.submit(**SCHEDULED, labels={"stage": "a", "team": "x"})
    one = api.submit(**SCHEDULED, labels={"stage": "a", "team": "y"})
    api.submit(**SCHEDULED)
    assert api.listed(label="stage=a") == [one, both]
    assert api.listed(label="stage=a,team=x") == [both]
    assert api.listed(label="stage=b") == []


def test_ended_within_omits_only_tasks_that_finished_earlier(api):
    finished, unfinished = api.run("true"), api.submit(**SCHEDULED)
    assert api.listed(ended_within="1h") == [unfinished, finished]
    assert api.listed(ended_within=0) == [unfinished]


def test_array_tasks_are_listed_only_within_their_array(api):
    array, other = api.run("true", array={"numbers": "1-3"}), api.run("true", array={"numbers": "7"})
    assert set(api.listed()) == {array, other}
    assert column(api.page(**{"in": array})["tasks"], "index") == [3, 2, 1]


def test_arrays_filter_omits_single_tasks(api):
    array = api.submit(**SCHEDULED, array={"numbers": "1-3"})
    api.submit(**SCHEDULED)
    assert api.listed(arrays=1) == [array]
