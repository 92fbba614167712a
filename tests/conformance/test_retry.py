"""Retrying finished tasks as new tasks."""

from tests.conformance.api_client import SCHEDULED, column, pick


def test_retry_is_a_new_task_that_is_linked_to_the_original(api):
    original = api.run("exit", "1")
    retried = api.post(f"/v1/tasks/{original}/retry")
    (retry,) = retried["ids"]
    assert retried["retry_of"] == [original]
    assert pick(api.wait(retry), "state", "attempts") == ("failed", 1)
    assert pick(api.show(original), "state", "retried_as", "retry_of") == ("failed", retry, None)
    assert pick(api.show(retry), "retried_as", "retry_of") == (None, original)


def test_original_leads_to_the_newest_of_a_chain_of_retries(api):
    original = newest = api.run("exit", "1")
    for _ in range(2):
        (newest,) = api.post(f"/v1/tasks/{newest}/retry")["ids"]
        api.wait(newest)
    assert api.show(original)["newest_retry"] == newest


def test_search_by_state_omits_retried_tasks(api):
    original = api.run("exit", "1")
    (retry,) = api.post("/v1/tasks/retry", {"queues": [api.queue], "states": ["failed"]})["ids"]
    api.wait(retry)
    assert api.listed(state="failed") == [retry]
    assert api.listed() == [retry, original]


def test_unfinished_task_cannot_be_retried(api):
    assert api.error("POST", f"/v1/tasks/{api.submit(**SCHEDULED)}/retry") == (409, "conflict", None)


def test_retried_call_is_no_longer_retained(api):
    original = api.run(type="fail")
    (retry,) = api.post(f"/v1/tasks/{original}/retry")["ids"]
    api.wait(retry)
    assert (api.show(original)["retained"], api.show(retry)["retained"]) == (False, True)


def test_retry_includes_dependents_that_the_failure_cancelled(api):
    failed = api.run("exit", "1")
    dependent = api.run("true", after=[failed])
    api.run("true", after=[api.run("exit", "2")])
    retried = api.post(f"/v1/tasks/{failed}/retry")
    retry_by_original = dict(zip(retried["retry_of"], retried["ids"], strict=True))
    assert retry_by_original.keys() == {failed, dependent}
    assert retried["added"] == [retry_by_original[dependent]]
    assert api.show(retry_by_original[dependent])["after"] == [retry_by_original[failed]]


def test_retry_of_array_repeats_only_its_failed_tasks(api):
    array = api.run("exit", "{}", array={"items": ["0", "1", "0"]})
    before = column(api.get(f"/v1/tasks/{array}/results"), "id")
    (retry,) = api.post(f"/v1/tasks/{array}/retry")["ids"]
    api.wait(retry)
    after = api.get(f"/v1/tasks/{array}/results")
    assert column(after, "state") == ["succeeded", "failed", "succeeded"]
    assert [result["id"] in before for result in after] == [True, False, True]
    assert pick(api.show(array)["count"], "total", "succeeded", "failed") == (3, 2, 1)
    assert api.listed(state="failed") == [array]


def test_array_is_still_listed_as_failed_after_a_successful_partial_retry(api):
    array = api.run("exit", "{}", array={"items": ["0", "1"]})
    (retry,) = api.post(f"/v1/tasks/{array}.1/retry")["ids"]
    api.wait(retry)
    assert api.wait(array)["state"] == "failed"
    assert api.listed(state="failed") == [array]
