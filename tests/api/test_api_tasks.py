"""Listing, showing, explaining, cancelling and retrying tasks, including permissions and task selection."""

import tracemalloc
from typing import Any

import pytest
from msgspec.structs import replace

from taskd.api import selection
from taskd.api.dispatch import dispatch
from taskd.api.endpoints import retry
from taskd.api.service import ApiRequest
from taskd.api.task_views import COMMAND_CHARS_MAX, command_text, last_line
from taskd.core.tasks.spec import (
    OUTPUT_TAIL_BYTES,
    ErrorInfo,
    HttpCall,
    Outcome,
    Report,
    TaskSpec,
    TaskState,
    decode_spec,
    encode,
)
from taskd.errors import Unavailable
from taskd.protocol.messages import Role, id_text
from tests.support.fake_service import ALICE, BOB, NOW_UTC, ROOT, FakeService, raw_id


def error_code_and_field(payload: Any) -> tuple[str, str | None]:
    return payload["error"]["code"], payload["error"].get("field")


# -- Lists -------------------------------------------------------------------------------------------------------------


async def test_list_is_newest_first_with_summary_fields(service: FakeService) -> None:
    first = await service.add({"argv": ["echo", "a b"], "name": "one", "labels": {"team": "x"}, "priority": 4})
    second = await service.add({"type": "resize", "params": {"width": 5}})
    service.finish(first, Report(exit_code=3), Outcome.EXIT_NONZERO, TaskState.FAILED, reason="it broke")
    status, payload = await service.call("GET", "/v1/tasks")
    assert status == 200
    assert [task["id"] for task in payload["tasks"]] == [second, first]
    assert payload["cursor"] is None
    assert payload["tasks"][1] == {
        "id": first, "type": "command", "name": "one", "state": "failed", "queue": "default", "priority": 4,
        "owner": "alice", "submitted": NOW_UTC, "changed": NOW_UTC, "finished": NOW_UTC, "attempt": 1, "worker": 8,
        "worker_name": "worker-a", "started": NOW_UTC, "exit_code": 3, "reason": "it broke", "labels": {"team": "x"},
        "command": "echo 'a b'", "provisional": False, "retried_as": None, "count": None, "array": None, "index": None,
        "retry_of": None, "cancelled_by": None,
        "snapshotted": None, "earlier_seconds": 0.0, "attempts_begun": 1, "sweep": None,
        "progress": None, "job_number": None, "array_job_number": None,
    }  # fmt: skip
    waiting = payload["tasks"][0]
    assert (waiting["state"], waiting["attempt"], waiting["worker"], waiting["finished"]) == ("queued", 0, None, None)


async def test_finish_time_is_earlier_of_attempt_end_and_leader_time(service: FakeService) -> None:
    task = await service.add()
    service.finish(task, Report(exit_code=0), Outcome.OK, TaskState.SUCCEEDED)
    service.stored[raw_id(task)] = replace(service.stored[raw_id(task)], finished_s=NOW_UTC + 600)
    _, payload = await service.call("GET", f"/v1/tasks/{task}")
    assert payload["finished"] == payload["attempts"][0]["ended"]
    service.stored[raw_id(task)] = replace(service.stored[raw_id(task)], finished_s=NOW_UTC - 600)
    _, payload = await service.call("GET", f"/v1/tasks/{task}")
    assert payload["finished"] == NOW_UTC - 600, "a worker whose clock is ahead is not trusted"


@pytest.mark.parametrize(
    ("report", "outcome", "reason"),
    [
        (Report(signal=9), Outcome.SIGNAL, "killed by signal 9"),
        (Report(error=ErrorInfo("OSError", "no program x")), Outcome.SPAWN_FAILED, "OSError: no program x"),
        (Report(error=ErrorInfo("SecretRefused", "no x")), Outcome.SPAWN_FAILED, "SecretRefused: no x"),
        (Report(exit_code=3, stderr_tail=b"Traceback\nValueError: no\n\n"), Outcome.EXIT_NONZERO, "ValueError: no"),
    ],
)  # fmt: skip
async def test_list_shows_failure_reason(service: FakeService, report: Report, outcome: Outcome, reason: str) -> None:
    task = await service.add()
    service.finish(task, report, outcome, TaskState.FAILED)
    _, payload = await service.call("GET", "/v1/tasks")
    assert payload["tasks"][0]["reason"] == reason
    _, result = await service.call("GET", f"/v1/tasks/{task}/result")
    assert result["reason"] == (reason if report.exit_code else ""), "signals and errors have separate result fields"


async def test_pagination_returns_each_task_once(service: FakeService) -> None:
    ids = [await service.add() for _ in range(5)]
    seen, cursor, pages = [], "", 0
    while cursor is not None:
        _, payload = await service.call("GET", "/v1/tasks?limit=2" + (f"&cursor={cursor}" if cursor else ""))
        seen += [task["id"] for task in payload["tasks"]]
        cursor, pages = payload["cursor"], pages + 1
    assert seen == ids[::-1]
    assert pages == 3


async def test_full_last_page_has_no_cursor(service: FakeService) -> None:
    for _ in range(4):
        await service.add()
    _, payload = await service.call("GET", "/v1/tasks?limit=2")
    _, payload = await service.call("GET", f"/v1/tasks?limit=2&cursor={payload['cursor']}")
    assert (len(payload["tasks"]), payload["cursor"]) == (2, None)


@pytest.mark.parametrize(
    ("query", "count"),
    [
        ("state=queued", 2),
        ("state=succeeded", 1),
        ("state=queued,succeeded", 3),
        ("state=unfinished", 2),
        ("state=finished", 1),
        ("queue=ci", 1),
        ("type=resize", 1),
        ("type=resize,command", 3),
        ("owner=bob", 1),
        ("owner=me", 2),
        ("name=build", 1),
        ("label=team=x", 2),
        ("label=team=x,stage=dev", 1),
        ("label=team=y", 0),
        ("queue=ci&owner=bob", 0),
    ],
)
async def test_list_filters_select_matching_tasks(service: FakeService, query: str, count: int) -> None:
    done = await service.add({"argv": ["a"], "queue": "ci", "labels": {"team": "x", "stage": "dev"}})
    await service.add({"type": "resize", "name": "build"})
    await service.add({"argv": ["a"], "labels": {"team": "x"}}, BOB)
    service.finish(done)
    status, payload = await service.call("GET", f"/v1/tasks?{query}")
    assert (status, len(payload["tasks"])) == (200, count)


@pytest.mark.parametrize(
    ("query", "field"),
    [
        ("state=done", "state"),
        ("limit=0", "limit"),
        ("limit=1001", "limit"),
        ("limit=ten", "limit"),
        ("limit=+5", "limit"),
        ("limit=", "limit"),
        ("cursor=xyz", "cursor"),
        ("label=team", "label"),
        ("label==x", "label"),
        ("stat=queued", "stat"),
    ],
)
async def test_invalid_list_queries_are_rejected(service: FakeService, query: str, field: str) -> None:
    status, payload = await service.call("GET", f"/v1/tasks?{query}")
    assert (status, error_code_and_field(payload)) == (400, ("invalid", field))


# -- One task ----------------------------------------------------------------------------------------------------------


async def test_env_values_are_visible_only_to_owner_and_admins(service: FakeService) -> None:
    """Values may be passwords. Other users still see the variable names."""
    task = await service.add({"argv": ["a"], "env": {"PASSWORD": "hunter2"}})
    for caller, shown in ((ALICE, "hunter2"), (ROOT, "hunter2"), (BOB, "(hidden)")):
        _, payload = await service.call("GET", f"/v1/tasks/{task}", caller=caller)
        assert payload["env"] == {"PASSWORD": shown}


async def test_task_detail_includes_spec_and_attempts(service: FakeService) -> None:
    task = await service.add({
        "argv": ["make"], "env": {"A": "b"}, "cwd": "/src", "cpus": 2, "memory": "1MiB", "constraints": ["gpu"],
        "timeout": 60, "retries": 2, "deadline": 60, "on_lost": "fail", "secrets": {"TOKEN": "api"},
    })  # fmt: skip
    report = Report(
        exit_code=2, result=b'{"a": 1.0}', error=ErrorInfo("ExitStatus", "2"), stdout_tail=b"caf\xc3\xa9 \xff",
        stdout_bytes=7, stderr_bytes=0, memory_peak_bytes=1 << 20, cpu_s=0.5,
    )  # fmt: skip
    service.finish(task, report, Outcome.EXIT_NONZERO, TaskState.RETRYING)
    status, payload = await service.call("GET", f"/v1/tasks/{task}")
    assert status == 200
    assert payload["resources"] == {"cpus": 2.0, "memory": 1 << 20}
    assert (payload["argv"], payload["env"], payload["cwd"], payload["params"]) == (["make"], {"A": "b"}, "/src", None)
    assert payload["secrets"] == {"TOKEN": "api"}
    assert (payload["deadline"], payload["timeout"], payload["retries"]) == (NOW_UTC + 60, 60, 2)
    assert payload["backoff"] == {"initial": 1, "factor": 2, "max": 300, "jitter": 0.1}
    assert (payload["result"], payload["error"]) == (
        {"a": 1.0},
        {"type": "ExitStatus", "message": "2", "traceback": ""},
    )
    (attempt,) = payload["attempts"]
    assert attempt == {
        "number": 1, "worker": 8, "worker_name": "worker-a", "dispatched": NOW_UTC, "started": NOW_UTC,
        "ended": NOW_UTC, "outcome": "exit_nonzero",
        "fence": f"3.7.99.5.1.{task.replace('-', '')}", "exit_code": 2, "signal": None,
        "error": {"type": "ExitStatus", "message": "2", "traceback": ""},
        "reason": "", "stdout_tail": "café \ufffd", "stderr_tail": "",
        "stdout_bytes": 7, "stderr_bytes": 0, "memory_peak_bytes": 1 << 20, "cpu_s": 0.5,
        "missed_submit_dir": False, "warnings": [], "leftover": None, "origin": "",
    }  # fmt: skip
    assert await service.call("GET", f"/v1/tasks/{task}/attempts") == (200, {"attempts": [attempt]})


async def test_result_json_is_returned_verbatim(service: FakeService) -> None:
    task = await service.add({"type": "resize"})
    service.finish(task, Report(result=b'{"price": 1.10, "big": 12345678901234567890123}'))
    response = await service.response("GET", f"/v1/tasks/{task}")
    assert b'"result":{"price": 1.10, "big": 12345678901234567890123}' in response.body


@pytest.mark.parametrize(
    ("report", "key", "value"),
    [
        (encode(Report(result=b"{not json")), "result", "{not json"),
        (encode(Report(result=b'"\xff"')), "result", '"\ufffd"'),
        (b"\xc1garbage", "error", {"type": "UnreadableReport"}),
    ],
)
async def test_corrupt_worker_report_does_not_break_result_endpoint(
    service: FakeService, report: bytes, key: str, value: Any
) -> None:
    task = await service.add({"type": "resize"})
    service.finish(task, report)
    status, payload = await service.call("GET", f"/v1/tasks/{task}/result")
    actual = payload[key]
    assert status == 200
    assert actual == value or actual["type"] == value["type"]


async def test_corrupt_worker_report_does_not_break_task_list(service: FakeService) -> None:
    service.finish(await service.add(), b"\xc1garbage")
    status, payload = await service.call("GET", "/v1/tasks")
    assert (status, payload["tasks"][0]["exit_code"]) == (200, None)


async def test_delayed_task_shows_due_time(service: FakeService) -> None:
    task = await service.add({"argv": ["a"], "delay": 60})
    _, payload = await service.call("GET", f"/v1/tasks/{task}")
    assert (payload["state"], payload["due"], payload["not_before"]) == ("scheduled", NOW_UTC + 60, NOW_UTC + 60)


@pytest.mark.parametrize(
    ("spec", "text"),
    [
        (TaskSpec("command", argv=("echo", "it's", "")), """echo 'it'"'"'s' ''"""),
        (TaskSpec("command", shell="a |\n  b"), "a | b"),
        (TaskSpec("http", http=HttpCall("http://a/b", "GET")), "GET http://a/b"),
        (TaskSpec("resize", params=b"{}"), "resize"),
        (TaskSpec("resize", params=b'{"a": 1}'), 'resize {"a": 1}'),
        (TaskSpec("resize", params='{"ä": 1}'.encode() * 1000), None),
        (TaskSpec("command", argv=("x" * 100_000,) * 3), None),
    ],
)
def test_commands_are_formatted_for_display(spec: TaskSpec, text: str | None) -> None:
    shown = command_text(spec)
    if text is None:
        assert len(shown) == COMMAND_CHARS_MAX
        assert shown.endswith("…")
    else:
        assert shown == text


# -- Task references ---------------------------------------------------------------------------------------------------


async def test_task_is_found_by_id_suffix_or_by_last_keyword(service: FakeService) -> None:
    task = await service.add()
    await service.add(caller=BOB)
    for name in (task, task.upper(), task.replace("-", ""), task[-4:], task[-15:], task[-4:].upper(), "last"):
        status, payload = await service.call("GET", f"/v1/tasks/{name}")
        assert (status, payload["id"]) == (200, task), name


async def test_ambiguous_id_suffix_is_conflict(service: FakeService) -> None:
    task = await service.add()
    other = raw_id(task)[:8] + b"\x81" + raw_id(task)[9:]
    service.stored[other] = service.stored[raw_id(task)]
    status, payload = await service.call("GET", f"/v1/tasks/{task[-6:]}")
    assert (status, error_code_and_field(payload)) == (409, ("ambiguous", "id"))
    assert f"{task} (yours)" in payload["error"]["message"]
    assert (await service.call("GET", f"/v1/tasks/{task}"))[0] == 200


@pytest.mark.parametrize("name", ["abc", "xyzw", "----", "a b c d", "%2e%2e", "1" * 33, "{id}"])
async def test_task_reference_that_is_not_an_id_is_looked_up_as_task_name(service: FakeService, name: str) -> None:
    status, payload = await service.call("GET", f"/v1/tasks/{name}")
    assert (status, error_code_and_field(payload)) == (404, ("not_found", "id"))


@pytest.mark.parametrize("name", ["ffff", "0198f000-0000-7000-8000-000000000000", "last"])
async def test_unknown_tasks_are_not_found(service: FakeService, name: str) -> None:
    for suffix in ("", "/attempts", "/output", "/result", "/explain"):
        status, payload = await service.call("GET", f"/v1/tasks/{name}{suffix}")
        assert (status, error_code_and_field(payload)) == (404, ("not_found", "id"))
    for suffix in ("/cancel", "/retry"):
        assert (await service.call("POST", f"/v1/tasks/{name}{suffix}"))[0] == 404


# -- Explain -----------------------------------------------------------------------------------------------------------


async def test_explain_endpoint_describes_both_queued_and_finished_tasks(service: FakeService) -> None:
    task = await service.add()
    status, payload = await service.call("GET", f"/v1/tasks/{task}/explain")
    assert (status, payload["reason"], payload["nodes"][0]["ever"]) == (200, "Resources", True)
    service.finish(task, outcome=Outcome.TIMEOUT, state=TaskState.TIMED_OUT)
    status, payload = await service.call("GET", f"/v1/tasks/{task}/explain")
    assert (status, payload["reason"], payload["text"]) == (200, "Ended", "it has finished: timed out")


@pytest.mark.parametrize(
    ("report", "cause"),
    [
        (Report(exit_code=7), " (exit code 7)"),
        (Report(signal=9), " (signal 9)"),
        (Report(error=ErrorInfo("ValueError", "no luck")), " (ValueError: no luck)"),
        (Report(error=ErrorInfo("ValueError", "")), " (ValueError)"),
        (Report(), ""),
    ],
)
async def test_explain_gives_cause_of_failure(service: FakeService, report: Report, cause: str) -> None:
    task = await service.add()
    service.finish(task, report, outcome=Outcome.EXCEPTION, state=TaskState.FAILED)
    _, payload = await service.call("GET", f"/v1/tasks/{task}/explain")
    assert payload["text"] == f"it has finished: failed{cause}"


# -- Cancel ------------------------------------------------------------------------------------------------------------


async def test_cancel_is_idempotent(service: FakeService) -> None:
    task = await service.add()
    assert await service.call("POST", f"/v1/tasks/{task}/cancel") == (200, {"ids": [task], "cursor": None})
    # A second cancel is a no-op, not an error.
    assert await service.call("POST", f"/v1/tasks/{task}/cancel") == (200, {"ids": [], "cursor": None})


async def test_cancel_of_finished_task_is_conflict(service: FakeService) -> None:
    task = await service.add()
    service.finish(task)
    status, payload = await service.call("POST", f"/v1/tasks/{task}/cancel")
    assert (status, error_code_and_field(payload)) == (409, ("conflict", None))
    assert "succeeded" in payload["error"]["message"]


async def test_only_owner_and_admins_can_cancel_and_retry(service: FakeService) -> None:
    task = await service.add(caller=ALICE)
    for action in ("cancel", "retry"):
        status, payload = await service.call("POST", f"/v1/tasks/{task}/{action}", caller=BOB)
        assert (status, error_code_and_field(payload)) == (403, ("forbidden", None))
        status, payload = await service.call("POST", f"/v1/tasks/{action}", {"ids": [task]}, BOB)
        assert (status, error_code_and_field(payload)) == (403, ("forbidden", None))
    assert (await service.call("GET", f"/v1/tasks/{task}", caller=BOB))[0] == 200, "any user may read"
    assert (await service.call("POST", f"/v1/tasks/{task}/cancel", caller=ROOT))[0] == 200
    assert (await service.call("POST", f"/v1/tasks/{task}/retry", caller=ROOT))[0] == 200


async def test_cancel_by_filter_affects_matching_unfinished_tasks(service: FakeService) -> None:
    mine = [await service.add({"argv": ["a"], "queue": "ci"}) for _ in range(3)]
    service.finish(mine[0])
    await service.add({"argv": ["a"], "queue": "other"})
    theirs = await service.add({"argv": ["a"], "queue": "ci"}, BOB)
    status, payload = await service.call("POST", "/v1/tasks/cancel", {"queues": ["ci"]})
    assert (status, sorted(payload["ids"]), payload["cursor"]) == (200, mine[1:], None)
    status, payload = await service.call("POST", "/v1/tasks/cancel", {"queues": ["ci"], "owners": ["bob"]}, ROOT)
    assert (status, payload["ids"]) == (200, [theirs])


@pytest.mark.parametrize("action", ["cancel", "retry"])
@pytest.mark.parametrize(
    ("owners", "changed"),
    [([], ["root"]), (["me"], ["root"]), (["bob"], ["bob"]), (["all"], ["alice", "bob", "root"])],
)
async def test_cancel_or_retry_by_filter_affects_other_users_tasks_only_with_owners_field(
    service: FakeService, action: str, owners: list[str], changed: list[str]
) -> None:
    tasks = {await service.add({"argv": ["a"], "name": "train"}, caller): caller.user for caller in (ALICE, BOB, ROOT)}
    for task in tasks if action == "retry" else ():
        service.finish(task)
    selection = {"names": ["train"]} | ({"owners": owners} if owners else {})
    if owners not in ([], ["me"]):
        assert (await service.call("POST", f"/v1/tasks/{action}", selection, ALICE))[0] == 403
    _, payload = await service.call("POST", f"/v1/tasks/{action}", selection, ROOT)
    assert sorted(tasks[task] for task in payload.get("retry_of", payload["ids"])) == changed


async def test_retry_of_another_users_array_returns_error_instead_of_silently_matching_nothing(
    service: FakeService,
) -> None:
    array = await service.add({"argv": ["a"], "array": {"numbers": "1-2"}}, ALICE)
    assert (await service.call("POST", "/v1/tasks/retry", {"in": array}, BOB))[0] == 403
    _, payload = await service.call("POST", "/v1/tasks/retry", {"in": array}, ROOT)
    assert payload["error"]["message"] == "the sweep belongs to alice: add --owner alice"
    assert (await service.call("POST", "/v1/tasks/retry", {"in": array, "owners": ["alice"]}, ROOT))[0] == 200


async def test_cancel_by_ids_is_narrowed_by_filters(service: FakeService) -> None:
    one = await service.add({"argv": ["a"], "labels": {"k": "v"}})
    two = await service.add({"argv": ["a"]})
    for narrower in ({"labels": {"k": "v"}}, {"queues": ["x"]}, {"types": ["x"]}, {"names": ["x"]}, {"owners": ["x"]}):
        expected = [one] if "labels" in narrower else []
        status, payload = await service.call("POST", "/v1/tasks/cancel", {"ids": [one[-6:], two], **narrower})
        assert (status, payload["ids"]) == (200, expected)
    status, payload = await service.call("POST", "/v1/tasks/cancel", {"ids": [one, two, "last"], "states": ["running"]})
    assert (status, payload["ids"]) == (200, [])


async def test_unknown_id_rejects_whole_cancel_request(service: FakeService) -> None:
    task = await service.add()
    unknown_id = "0198f000-0000-7000-8000-000000000000"
    status, payload = await service.call("POST", "/v1/tasks/cancel", {"ids": [task, unknown_id]})
    assert (status, error_code_and_field(payload)) == (404, ("not_found", "ids"))
    assert unknown_id in payload["error"]["message"]
    assert service.stored[raw_id(task)].state == TaskState.QUEUED


@pytest.mark.parametrize(
    ("body", "status", "field"),
    [
        ({}, 400, None),
        ({"states": ["done"]}, 400, "states"),
        ({"ids": ["last"]}, 404, "ids[0]"),
        ({"ids": ["ffff"]}, 404, "ids[0]"),
        ({"ids": [5]}, 400, "ids[0]"),
        ({"queue": "ci"}, 400, "queue"),
        ({"queues": ["ci"], "cursor": "x"}, 400, "cursor"),
        ({"owners": ["bob"]}, 403, None),
        (None, 400, None),
    ],
)
@pytest.mark.parametrize("what", ["cancel", "retry"])
async def test_invalid_task_filters_for_cancel_and_retry_are_rejected(
    service: FakeService, what: str, body: Any, status: int, field: str | None
) -> None:
    actual_status, payload = await service.call("POST", f"/v1/tasks/{what}", body)
    assert (actual_status, error_code_and_field(payload)[1]) == (status, field)


async def test_too_many_ids_or_id_suffixes_are_rejected(service: FakeService, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(selection, "IDS_MAX", 3)
    ids = [await service.add() for _ in range(4)]
    assert (await service.call("POST", "/v1/tasks/cancel", {"ids": ids}))[0] == 413
    array = await service.add({"argv": ["a"], "array": {"numbers": "1-4"}})
    assert (await service.call("POST", "/v1/tasks/cancel", {"ids": [f"{array}.1-4"]}))[0] == 413
    monkeypatch.setattr(selection, "SHORT_IDS_MAX", 1)
    status, payload = await service.call("POST", "/v1/tasks/cancel", {"ids": [ids[0][-6:], ids[1][-6:]]})
    assert (status, error_code_and_field(payload)) == (413, ("too_large", "ids[1]"))


async def test_bulk_retry_over_per_request_limit_continues_from_cursor(
    service: FakeService, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(selection, "ROW_BATCH_SIZE", 2)
    monkeypatch.setattr(retry, "SELECTED_MAX", 4)
    ids = [await service.add() for _ in range(7)]
    for task in ids:
        service.finish(task)
    new: list[str] = []
    body: dict[str, Any] = {"states": ["succeeded"]}
    calls = 0
    while True:
        status, payload = await service.call("POST", "/v1/tasks/retry", body)
        assert status == 200
        new += payload["ids"]
        calls += 1
        if payload["cursor"] is None:
            break
        body["cursor"] = payload["cursor"]
    assert (len(set(new)), calls) == (7, 2)
    assert {decode_spec(service.stored[raw_id(task)].spec).retry_of for task in new} == set(map(raw_id, ids))


@pytest.mark.parametrize("action", ["cancel", "retry"])
async def test_empty_cancel_or_retry_filter_is_rejected_instead_of_matching_everything(
    service: FakeService, action: str
) -> None:
    await service.add()
    lists: dict[str, object] = {name: [] for name in ("ids", "states", "queues", "types", "owners", "names")}
    for field, empty in (lists | {"labels": {}, "in": ""}).items():
        body = {"states": ["queued"], "queues": ["default"], field: empty}
        status, payload = await service.call("POST", f"/v1/tasks/{action}", body)
        assert (status, error_code_and_field(payload)) == (400, ("invalid", field))


async def test_single_task_cancel_and_retry_reject_non_empty_request_body(service: FakeService) -> None:
    task = await service.add()
    assert (await service.call("POST", f"/v1/tasks/{task}/cancel", {"grace": 0}))[0] == 400
    assert (await service.call("POST", f"/v1/tasks/{task}/cancel", {}))[0] == 200
    assert (await service.call("POST", f"/v1/tasks/{task}/retry", {"timeout": 77}))[0] == 400


async def test_bulk_cancel_that_fails_midway_returns_cancelled_ids_and_cursor(
    service: FakeService, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(selection, "ROW_BATCH_SIZE", 2)
    ids = [await service.add() for _ in range(3)]
    cancel = service.cancel

    async def cancel_once(batch: list[bytes], user: str, *, is_by_id: bool) -> list[bytes]:
        done = await cancel(batch, user, is_by_id=is_by_id)
        service.cancel_error = Unavailable("the disk is gone")
        return done

    monkeypatch.setattr(service, "cancel", cancel_once)
    status, payload = await service.call("POST", "/v1/tasks/cancel", {"states": ["queued"]})
    assert (status, payload) == (200, {"ids": [ids[2], ids[1]], "cursor": ids[1]})
    status, payload = await service.call("POST", "/v1/tasks/cancel", {"states": ["queued"], "cursor": ids[1]})
    assert (status, error_code_and_field(payload)) == (503, ("unavailable", None))


# -- Retry -------------------------------------------------------------------------------------------------------------


async def test_retry_creates_new_task(service: FakeService) -> None:
    task = await service.add({"argv": ["make"], "delay": 10, "deadline": 60, "labels": {"a": "b"}, "retries": 2})
    service.finish(task, Report(exit_code=1), Outcome.EXIT_NONZERO, TaskState.FAILED)
    service.now += 1000
    status, payload = await service.call("POST", f"/v1/tasks/{task}/retry", caller=ROOT)
    assert status == 200
    (new,) = payload["ids"]
    assert new != task
    _, detail = await service.call("GET", f"/v1/tasks/{new}")
    assert (detail["retry_of"], detail["state"], detail["attempts"]) == (task, "queued", [])
    assert (detail["owner"], detail["labels"], detail["retries"]) == ("alice", {"a": "b"}, 2)
    assert (detail["submitted"], detail["not_before"], detail["deadline"]) == (NOW_UTC + 1000, None, NOW_UTC + 1060)
    assert (await service.call("GET", f"/v1/tasks/{task}"))[1]["state"] == "failed"


@pytest.mark.parametrize("first", ["scheduler", "worker"])
@pytest.mark.parametrize("again", ["scheduler", "worker"])
async def test_retry_keeps_scheduler_trust_level_only_if_neither_request_came_via_worker(
    service: FakeService, first: Role, again: Role
) -> None:
    request = ApiRequest("POST", "/v1/tasks", {}, ALICE, b'{"argv": ["a"]}', origin=first)
    await dispatch(request, service)
    ((task,),) = service.submissions
    assert task.spec.origin == decode_spec(task.spec_bytes).origin == first
    service.finish(id_text(task.id))
    request = ApiRequest("POST", f"/v1/tasks/{id_text(task.id)}/retry", {}, ALICE, origin=again)
    assert (await dispatch(request, service)).status == 200
    assert service.submissions[1][0].spec.origin == ("worker" if "worker" in (first, again) else "scheduler")


async def test_unfinished_task_is_not_retried(service: FakeService) -> None:
    task = await service.add()
    service.start(task)
    status, payload = await service.call("POST", f"/v1/tasks/{task}/retry")
    assert (status, error_code_and_field(payload)) == (409, ("conflict", None))
    status, payload = await service.call("POST", "/v1/tasks/retry", {"ids": [task]})
    assert (status, payload["ids"]) == (200, [])


async def test_retries_preserve_submission_order(service: FakeService) -> None:
    ids = [await service.add() for _ in range(3)]
    for task in ids:
        service.finish(task)
    _, payload = await service.call("POST", "/v1/tasks/retry", {"states": ["finished"]})
    again = [decode_spec(service.stored[raw_id(task)].spec).retry_of for task in sorted(payload["ids"])]
    assert again == [raw_id(task) for task in ids]


def test_extracting_last_output_line_does_not_decode_whole_output() -> None:
    """Regression test: a page of 1,000 tasks with 64 KiB of binary output each took the leader 0.7 s."""
    output = b"\xff" * OUTPUT_TAIL_BYTES
    tracemalloc.start()
    try:
        assert last_line(output) == "\N{REPLACEMENT CHARACTER}" * (COMMAND_CHARS_MAX - 1) + "…"
        assert tracemalloc.get_traced_memory()[1] < OUTPUT_TAIL_BYTES
    finally:
        tracemalloc.stop()
    assert last_line(b"first\n  the end  \n\n") == "the end"


async def test_list_truncates_exception_messages(service: FakeService) -> None:
    """A message can have 16,000 characters, and a page can have 1,000 tasks."""
    task = await service.add()
    service.finish(task, Report(error=ErrorInfo("ValueError", "x" * 16_000)), Outcome.EXCEPTION, TaskState.FAILED)
    _, page = await service.call("GET", "/v1/tasks")
    assert len(page["tasks"][0]["reason"]) == COMMAND_CHARS_MAX


async def test_large_task_list_page_is_read_from_database_in_small_batches(service: FakeService) -> None:
    """Regression test: 1,000 tasks with 1 MiB of params each took a gigabyte."""
    ids = [await service.add() for _ in range(130)]
    _, first = await service.call("GET", "/v1/tasks?limit=120")
    assert [task["id"] for task in first["tasks"]] == ids[:9:-1]
    assert max(query.limit for query in service.queries) <= 50
    await service.call("POST", "/v1/tasks/cancel", {"owners": ["me"]})
    assert max(query.limit for query in service.queries) <= 200
    _, rest = await service.call("GET", f"/v1/tasks?limit=120&cursor={first['cursor']}")
    assert [task["id"] for task in rest["tasks"]] == ids[9::-1]
    assert rest["cursor"] is None


@pytest.mark.parametrize("name", ["2026-12-26", "1234567890", "train", "sweep.2", "a b"])
async def test_name_resolves_to_callers_newest_task(service: FakeService, name: str) -> None:
    await service.add({"argv": ["true"], "name": "sweep", "array": {"numbers": "1-3"}})
    await service.add({"argv": ["true"], "name": name})
    newest = await service.add({"argv": ["true"], "name": name})
    await service.call("POST", "/v1/tasks", {"argv": ["evil"], "name": name, "id": newest[:-12] + "000020261226"}, BOB)
    assert (await service.call("GET", f"/v1/tasks/{name.replace(' ', '%20')}"))[1]["id"] == newest
