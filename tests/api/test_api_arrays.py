"""Arrays and task dependencies: submission, validation, array task views, and retries."""

import asyncio
import json
import zlib
from base64 import b64encode
from typing import Any
from urllib.parse import quote

import pytest
from msgspec.structs import replace

from taskd.api.dispatch import dispatch
from taskd.api.endpoints import wait
from taskd.api.submit.dependencies import ATOMIC_TASKS_MAX
from taskd.core.tasks.arrays import BLOCK_ITEMS, ArrayTaskBuilder, array_task_id, is_array
from taskd.core.tasks.spec import ArraySpec, Condition, Outcome, Report, TaskSpec, TaskState, decode_spec
from taskd.protocol.messages import id_text
from tests.api.submitting import submit_rejected, submit_spec
from tests.support.fake_service import FakeService, raw_id

COUNT = {"total": 16, "unmaterialized": 12, "queued": 0, "running": 1, "succeeded": 2, "failed": 1, "cancelled": 0}
UNKNOWN_ID = "0198c6a0-6f3c-7d2e-8a55-0f6f4f0e2b11"


def pack_block(*items: Any) -> str:
    return b64encode(zlib.compress(json.dumps(items).encode())).decode()


async def submit_array_specs(service: FakeService, *numbers: int, **task: Any) -> list[TaskSpec]:
    """Submit an array, and return the specs of its tasks at these indexes."""
    spec = await submit_spec(service, **task)
    array_tasks = ArrayTaskBuilder(service.submissions[-1][0].id, spec)
    return [array_tasks.spec(number) for number in numbers]


# -- Arrays ------------------------------------------------------------------------------------------------------------


async def test_array_index_ranges_max_concurrent_and_max_failures_are_parsed(service: FakeService) -> None:
    spec = await submit_spec(
        service, argv=["sim", "{}"], array={"numbers": "7, 1-5", "max_concurrent": 2, "max_failures": 0}
    )
    assert spec.array == ArraySpec(((1, 5), (7, 7)), 2, 0)
    assert is_array(service.submissions[0][0].id)


@pytest.mark.parametrize("name", ["BASH", "BASHPID", "EPOCHSECONDS", "RANDOM", "SHLVL", "SRANDOM"])
async def test_parameter_that_bash_overwrites_is_rejected(service: FakeService, name: str) -> None:
    status, field, _ = await submit_rejected(service, {"shell": "true", "array": {"names": [name], "items": [["7"]]}})
    assert (status, field) == (400, "array.names")


@pytest.mark.parametrize(
    "before",
    ["sh -c", "/bin/bash -lc", "bash -ec", "bash -o pipefail -c", "bash -c -e", "env A=1 bash -c", "timeout 9 zsh -c"],
)
async def test_array_item_is_never_substituted_into_shell_code(service: FakeService, before: str) -> None:
    shell = before.split()
    _, _, message = await submit_rejected(service, {"argv": [*shell, "echo {}"], "array": {"items": ["a; id"]}})
    assert "could run as code" in message
    (array_task,) = await submit_array_specs(
        service, 1, argv=[*shell, 'echo "$1" {#}', "-", "{}"], array={"items": ["a; id"]}
    )
    assert array_task.argv[-3:] == ('echo "$1" 1', "-", "a; id")


async def test_doubled_braces_escape_placeholders_in_array_command(service: FakeService) -> None:
    argv = ["run", '{"options":{{}}}', "{{#}}", "{}{#}"]
    (array_task,) = await submit_array_specs(service, 1, argv=argv, array={"items": ["{#}"]})
    assert array_task.argv == ("run", '{"options":{}}', "{#}", "{#}1")
    (array_task,) = await submit_array_specs(service, 1, shell="find {} -exec wc {{}} + ${#}", array={"numbers": "1"})
    assert array_task.shell == "find 1 -exec wc {} + ${#}"


async def test_array_items_fill_command_placeholders_and_handler_params(service: FakeService) -> None:
    names = [f"{number}.png" for number in range(1, 1502)]
    plain = await submit_array_specs(service, 1, 1501, argv=["show", "{}"], name="{#}", array={"items": names})
    packed = {"packed": [pack_block(*names[:BLOCK_ITEMS]), pack_block(*names[BLOCK_ITEMS:])]}
    assert [spec.argv for spec in plain] == [("show", "1.png"), ("show", "1501.png")]
    same = await submit_array_specs(service, 1, 1501, argv=["show", "{}"], name="{#}", array=packed)
    assert [spec.argv for spec in same] == [spec.argv for spec in plain]
    (spec,) = await submit_array_specs(service, 2, type="sim", params={"a": 1, "b": 1}, array={"items": [{}, {"b": 2}]})
    assert json.loads(spec.params) == {"a": 1, "b": 2}


async def test_array_submission_is_idempotent(service: FakeService) -> None:
    client_id = id_text(service.new_task_id())
    task = {"id": client_id, "argv": ["a"], "array": {"items": ["b", "c"]}}
    first = await service.call("POST", "/v1/tasks", task)
    service.signer.set_secrets((b"new key", b"secret"))
    second = await service.call("POST", "/v1/tasks", task)
    assert (first[1]["ids"], first[1]["existing"]) == (second[1]["ids"], 0)
    assert (second[1]["existing"], len(service.stored)) == (1, 1)
    assert (await service.call("GET", f"/v1/tasks/{client_id}"))[0] == 404, (
        "only the ID in the response identifies the array"
    )
    for _ in range(2):
        assert (await service.call("POST", "/v1/tasks?idempotency_key=k", {"argv": ["a"], "array": {"numbers": "1"}}))[
            0
        ] == 200
    assert len(service.stored) == 2
    status, _ = await service.call("POST", "/v1/tasks?idempotency_key=k", {"argv": ["a"], "array": {"numbers": "2"}})
    assert status == 409


NOT_UTF8 = b64encode(zlib.compress(b'["\xff"]')).decode()
BOMB = b64encode(zlib.compress(b"[" + b"0," * (8 << 20) + b"0]")).decode()


@pytest.mark.parametrize(
    ("task", "field", "words"),
    [
        ({"array": {}}, "array", "one of `numbers`, `items` and `packed`"),
        ({"array": {"numbers": "1", "items": ["a"]}}, "array", "one of"),
        ({"array": {"numbers": "5-1"}}, "array.numbers", "not a range"),
        ({"array": {"numbers": "1,,2"}}, "array.numbers", "not a range"),
        ({"array": {"numbers": "1-16777216"}}, "array.numbers", "the maximum is 16777215"),
        ({"array": {"numbers": "9" * 5000}}, "array.numbers", "not a range"),
        ({"array": {"numbers": "0-1000000"}}, "array.numbers", "at most 1000000 tasks"),
        ({"array": {"numbers": "1," * 1_000_000}}, "array.numbers", "at most 30000 ranges"),
        ({"array": {"numbers": "1", "max_concurrent": 10_001}}, "array.max_concurrent", "at most 10,000"),
        ({"array": {"items": []}}, "array.items", "no items"),
        ({"array": {"items": {"a": 1}}}, None, "must be a list"),
        ({"array": {"numbers": "1-5,3"}}, "array.numbers", "appears twice"),
        ({"array": {"items": ["a", 1]}}, "array.items", "item 2 must be text"),
        ({"array": {"items": ["a\0"]}}, "array.items", "item 1 must be text"),
        ({"array": {"items": ["a" * 70_000]}}, "array.items", "item 1 must be text of at most 65"),
        ({"array": {"items": ["a" * 2000] * BLOCK_ITEMS}}, "array.items", "1000 items is limited to"),
        ({"array": {"items": [0] * 100_002}}, "array.items", "as `packed`"),
        ({"argv": ["{}"] * 100, "array": {"items": ["a" * 1000]}}, "array.items", "text of at most 6"),
        ({"array": {"packed": ["AAAA"]}}, "array.packed[0]", "cannot be read"),
        ({"array": {"packed": [pack_block(*"a" * 1000), NOT_UTF8]}}, "array.packed", "item 1001 cannot be read"),
        ({"array": {"packed": [BOMB]}}, "array.packed[0]", "exceeds 1048576 bytes"),
        ({"array": {"packed": [pack_block("a"), pack_block("b")]}}, "array.packed", "only the last may have fewer"),
        ({"array": {"packed": [pack_block()]}}, "array.packed", "only the last may have fewer"),
        ({"array": {"packed": [pack_block(*"a" * 1000)] * 1001}}, "array.packed", "several sweeps"),
        ({"array": {"numbers": "1"}, "deadline": "1h"}, "deadline", "no deadline"),
        ({"array": {"items": ["a"]}, "argv": [], "shell": "rm {}"}, "shell", '"$TASKD_ITEM"'),
        ({"array": {"numbers": "1"}, "env": {"A": "a" * 70_000}}, None, "into a file"),
        ({"type": "sim", "argv": [], "params": [1], "array": {"items": [{}]}}, "params", "cannot be merged"),
        ({"type": "sim", "argv": [], "array": {"items": ["a"]}}, "array.items", "item 1 must be an object"),
    ],
)  # fmt: skip
async def test_invalid_arrays_are_rejected(service: FakeService, task: dict[str, Any], field: str, words: str) -> None:
    status, error_field, message = await submit_rejected(service, {"argv": ["a"], **task})
    assert status in (400, 413)
    assert (error_field, words in message) == (field, True), message


async def test_too_deeply_nested_items_are_rejected(service: FakeService) -> None:
    deep = b64encode(zlib.compress(b"[" * 100_000 + b"]" * 100_000)).decode()
    assert (await submit_rejected(service, {"type": "sim", "array": {"packed": [deep]}}))[0] == 400
    deep = b64encode(zlib.compress(b'[{"a":' + b"[" * 100_000 + b"]" * 100_000 + b"}]")).decode()
    assert (await submit_rejected(service, {"type": "sim", "array": {"packed": [deep]}}))[0] == 400


async def test_depth_of_every_item_is_limited(service: FakeService) -> None:
    deep = b64encode(zlib.compress(b'[{},{"a":' + b"[" * 512 + b"]" * 512 + b"},{}]")).decode()
    status, _, message = await submit_rejected(service, {"type": "sim", "array": {"packed": [deep]}})
    assert (status, message) == (400, "item 2 may have at most 512 levels of lists and objects")


async def test_array_items_are_validated_as_handler_params(service: FakeService) -> None:
    service.wrong_params["resize"] = "width is missing"
    task = {"type": "resize", "array": {"items": [{}]}}
    assert (await submit_rejected(service, {"argv": ["true"]}, task)) == (400, "[1].params.width", "width is missing")


# -- Conditions --------------------------------------------------------------------------------------------------------


async def test_batch_tasks_can_depend_on_earlier_tasks(service: FakeService) -> None:
    old, client_id = await service.add(), id_text(service.new_task_id())
    tasks = [
        {"argv": ["a"], "name": "fetch", "id": client_id},
        {"argv": ["a"], "name": "scan", "array": {"numbers": "1-4"}, "after": ["@fetch", "any:@fetch"]},
        {"argv": ["a"], "after": ["any:@scan", client_id.upper(), old[-6:], f"any:{old}", "any:last"]},
    ]
    status, payload = await service.call("POST", "/v1/tasks", tasks)
    assert status == 200, payload
    fetch, scan, _ = map(raw_id, payload["ids"])
    assert service.submissions[-1][1].spec.after == (Condition(fetch),)
    after = (Condition(scan, True), Condition(fetch), Condition(raw_id(old)))
    assert service.submissions[-1][2].spec.after == after
    assert (await service.call("POST", "/v1/tasks/plan", tasks[:2]))[1]["tasks"][1]["state"] == "waiting"


@pytest.mark.parametrize(
    ("after", "status", "words"),
    [
        (["@nobody"], 400, "no earlier task of this list has the name"),
        (["@later"], 400, "no earlier task"),
        (["@self"], 400, "no earlier task"),
        ([UNKNOWN_ID], 404, "not found"),
        (["any:any:last"], 404, "no task with the name"),
        (["any:"], 404, "no task with the name"),
        ([""], 404, "no task with the name"),
        (["last"], 404, "you have no tasks yet"),
        ([UNKNOWN_ID + ".5"], 400, "is not a sweep"),
        ([UNKNOWN_ID + ".x"], 404, "no task with the name"),
        ([UNKNOWN_ID] * 1001, 400, "at most 1,000 items"),
    ],
)
async def test_invalid_dependencies_are_rejected(
    service: FakeService, after: list[str], status: int, words: str
) -> None:
    names = ["twice", "twice", "self", "later"]
    tasks = [{"argv": ["a"], "name": name, "after": after if name == "self" else []} for name in names]
    actual_status, error_field, message = await submit_rejected(service, *tasks)
    assert (actual_status, words in message) == (status, True), message
    assert error_field in ("[2].after[0]", "[2].after")


async def test_batch_with_internal_dependencies_is_rejected_above_atomic_write_limit(service: FakeService) -> None:
    tasks: list[dict[str, Any]] = [{"argv": ["a"], "name": "first"}, *[{"argv": ["a"]}] * (ATOMIC_TASKS_MAX - 1)]
    tasks[-1] = {"argv": ["a"], "after": ["@first"]}
    status, error_field, message = await submit_rejected(service, {"argv": ["a"]}, *tasks)
    assert (status, error_field) == (413, f"[{ATOMIC_TASKS_MAX}].after[0]")
    assert f"at most {ATOMIC_TASKS_MAX} tasks" in message
    assert (await service.call("POST", "/v1/tasks", tasks))[0] == 200


# -- Array tasks -------------------------------------------------------------------------------------------------------


async def test_results_have_one_line_per_array_task(service: FakeService) -> None:
    array = await service.add({"argv": ["a"], "name": "no {#}", "array": {"numbers": "3-60,100"}})
    third, fourth, _ = service.write(array, 3, 4, 5)
    service.finish(third, Report(exit_code=0, result=b'{"a":\n1}'))
    service.finish(fourth, Report(exit_code=2, stderr_tail=b"bad"), Outcome.EXIT_NONZERO, TaskState.FAILED)
    status, lines = await service.call("GET", f"/v1/tasks/{array}/results")
    assert (status, [line["index"] for line in lines]) == (200, [*range(3, 61), 100])
    assert {line["array"] for line in lines} == {array}
    assert [line["state"] for line in lines] == ["succeeded", "failed", *["queued"] * 57]
    assert (lines[0]["result"], lines[0]["name"], lines[1]["reason"]) == ({"a": 1}, "no 3", "bad")
    assert lines[57]["id"] == id_text(array_task_id(raw_id(array), 60))
    assert [line["index"] for line in (await service.call("GET", f"/v1/tasks/{array[-6:]}.4/results"))[1]] == [4]
    assert [line["array"] for line in (await service.call("GET", f"/v1/tasks/{await service.add()}/results"))[1]] == [
        None
    ]


async def test_array_task_can_be_queried_before_it_has_a_database_row(service: FakeService) -> None:
    array = await service.add({"argv": ["sim", "{}"], "array": {"items": ["a", "b"]}})
    status, payload = await service.call("GET", f"/v1/tasks/{array}.2")
    assert (status, payload["state"], payload["argv"]) == (200, "queued", ["sim", "b"])
    assert (await service.call("GET", f"/v1/tasks/{payload['id']}/result"))[1]["index"] == 2
    assert (await service.call("GET", f"/v1/tasks/{array}.3"))[0] == 404
    plain = await service.add()
    assert (await service.call("GET", "/v1/tasks/last.2"))[1]["id"] == payload["id"], (
        "`last` resolves to the newest array"
    )
    assert (await service.call("GET", f"/v1/tasks?in={plain}"))[1]["error"]["message"] == f"{plain} is not a sweep"
    missing = (await service.call("POST", "/v1/tasks/cancel", {"ids": ["last.3"]}))[1]
    assert missing["error"]["message"] == "task 3 not found in this sweep"
    service.finish(array, state=TaskState.CANCELLED)
    assert (await service.call("GET", f"/v1/tasks/{array}.2"))[1]["state"] == "cancelled"


@pytest.mark.parametrize("state", [TaskState.SUCCEEDED, TaskState.FAILED, TaskState.CANCELLED])
async def test_purged_array_task_is_not_found_rather_than_cancelled(service: FakeService, state: TaskState) -> None:
    array = await service.add({"argv": ["a"], "array": {"numbers": "1-2"}})
    first, second = service.write(array, 1, 2)
    for task_id in (first, second):
        service.finish(task_id)
    service.finish(array, state=state, reason="2 succeeded")
    service.now += service.finished_age_max_s() + 60.0
    assert (await service.call("GET", f"/v1/tasks/{array}/results"))[0] == 200
    del service.stored[raw_id(first)]
    status, payload = await service.call("GET", f"/v1/tasks/{array}/results")
    assert (status, payload["error"]["message"].endswith("is offline")) == (404, True)
    assert (await service.call("GET", f"/v1/tasks/{array}.1"))[0] == 404
    assert (await service.call("GET", f"/v1/tasks/{array}.2"))[0] == 404, "a sweep expires as a whole"
    assert (await service.call("GET", "/v1/tasks"))[1]["tasks"] == []


async def test_explain_shows_how_many_array_tasks_are_ahead_of_queued_one(service: FakeService) -> None:
    array = await service.add({"argv": ["a"], "array": {"numbers": "5-9,20-30", "max_concurrent": 2}})
    service.counts[raw_id(array)] = COUNT
    status, payload = await service.call("GET", f"/v1/tasks/{array}.21/explain")
    text = "3 tasks of its sweep are ahead of it; at most 2 run at the same time"
    assert (status, payload["state"], payload["text"]) == (200, "queued", text)


async def test_array_tasks_are_selected_by_array_and_index(service: FakeService) -> None:
    array, plain = await service.add({"argv": ["a"], "array": {"numbers": "1-5"}}), await service.add()
    ids = service.write(array, 1, 2, 3)
    listed = (await service.call("GET", "/v1/tasks"))[1]["tasks"]
    assert {task["id"] for task in listed} == {array, plain}
    listed = (await service.call("GET", f"/v1/tasks?in={array[-6:]}"))[1]["tasks"]
    assert [(task["id"], task["array"], task["index"]) for task in listed] == [
        (ids[n], array, n + 1) for n in (2, 1, 0)
    ]
    assert (await service.call("POST", "/v1/tasks/cancel", {"ids": [f"{array}.2-3"]}))[1]["ids"] == [ids[2], ids[1]]
    service.counts[raw_id(array)] = COUNT
    queued = {"in": array, "states": ["queued"]}
    assert (await service.call("POST", "/v1/tasks/cancel", queued))[0] == 409, "the unmaterialized tasks would run"
    service.counts[raw_id(array)] = {**COUNT, "unmaterialized": 0}
    assert (await service.call("POST", "/v1/tasks/cancel", {"in": array}))[1]["ids"] == [ids[0]]
    for invalid_id, status in ((f"{array}.6-9", 404), (f"{array}.2-1", 400)):
        assert (await service.call("POST", "/v1/tasks/cancel", {"ids": [invalid_id]}))[0] == status
    service.counts[raw_id(array)] = COUNT
    assert (await service.call("POST", "/v1/tasks/cancel", {"in": array}))[1]["ids"] == [array]


@pytest.mark.parametrize(
    ("choice", "found"),
    [
        ("lr=0.1", [1, 2]),
        ("seed=2-9 lr=0.1,a b", [2, 3]),
        ("lr=0.10", "no task of this sweep has lr=0.10: the values are 0.1, a b"),
        ("lr=0.1,0.2", "no task of this sweep has lr=0.2: the values are 0.1, a b"),
        ("rate=0.1", "this sweep has no parameter rate: it has lr, seed"),
        ("lr=a b seed=1", "no task of this sweep has all these values"),
    ],
)
async def test_array_tasks_are_selected_by_parameter_values(service: FakeService, choice: str, found: object) -> None:
    items = [["0.1", "1"], ["0.1", "2"], ["a b", "2"]]
    await service.add({"argv": ["a"], "name": "my grid", "array": {"names": ["lr", "seed"], "items": items}})
    status, payload = await service.call("GET", f"/v1/tasks/{quote(f'my grid {choice}')}/results")
    assert ([line["index"] for line in payload] if status == 200 else payload["error"]["message"]) == found


async def test_array_whose_name_contains_key_equals_value_is_found_by_name(service: FakeService) -> None:
    sweep = {"argv": ["a"], "array": {"names": ["model", "seed"], "items": [["a", "1"], ["a", "2"]]}}
    array = await service.add({**sweep, "name": "train model=a"})
    await service.add({**sweep, "name": "train"})
    for text in ("train model=a.2", "train model=a seed=2"):
        _, task = await service.call("GET", f"/v1/tasks/{quote(text)}")
        assert (task["array"], task["index"]) == (array, 2)


async def test_wait_for_array_also_waits_for_retry_submitted_meanwhile(service: FakeService) -> None:
    array = await service.add({"argv": ["a"], "array": {"numbers": "1-2"}})
    first, second = service.write(array, 1, 2)
    waiting = asyncio.create_task(service.call("POST", "/v1/tasks/wait", {"ids": [array]}))
    await service.has_waiter.wait()
    service.finish(first, state=TaskState.FAILED)
    retry = await retry_ids(service, array)
    service.finish(second)
    service.has_waiter.clear()
    service.finish(array, state=TaskState.FAILED)
    await service.has_waiter.wait()
    service.finish(service.write(retry, 1)[0])
    service.finish(retry)
    assert [(result["id"], result["state"]) for result in (await waiting)[1]["results"]] == [(array, "succeeded")]


async def test_prefer_succeeded_option_returns_previous_result_while_rerun_is_pending(service: FakeService) -> None:
    array = await service.add({"argv": ["a"], "array": {"numbers": "1-2"}})
    array_tasks = service.write(array, 1, 2)
    for task_id in (*array_tasks, array):
        service.finish(task_id)
    await retry_ids(service, f"{array}.2")
    _, lines = await service.call("GET", f"/v1/tasks/{array}/results?prefer=succeeded")
    assert [line["id"] for line in lines] == array_tasks


async def test_wait_accepts_array_tasks_that_have_no_database_row_yet(service: FakeService) -> None:
    array = await service.add({"argv": ["a"], "array": {"numbers": "1-3"}})
    waiting = asyncio.create_task(service.call("POST", "/v1/tasks/wait", {"ids": [f"{array}.1-2"]}))
    await service.has_waiter.wait()
    (first,) = service.write(array, 1)
    service.finish(first)
    service.finish(array, state=TaskState.CANCELLED)
    status, payload = await waiting
    states = {result["index"]: result["state"] for result in payload["results"]}
    assert (status, states, payload["pending"]) == (200, {1: "succeeded", 2: "cancelled"}, 0)
    assert (await service.call("POST", "/v1/tasks/wait", {"ids": [f"{array}.4"]}))[0] == 404


async def test_wait_stream_reports_array_progress(service: FakeService, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(wait, "PROGRESS_INTERVAL_S", 0.001)
    array = await service.add({"argv": ["a"], "array": {"numbers": "1-3"}})
    service.counts[raw_id(array)] = COUNT
    response = await service.response("POST", "/v1/tasks/wait", {"ids": [array], "stream": True})
    assert response.stream is not None
    assert json.loads(await anext(response.stream)) == {"id": array, "count": COUNT}
    service.finish(array)
    (last,) = [part async for part in response.stream]
    assert json.loads(last)["state"] == "succeeded"


# -- Retrying ----------------------------------------------------------------------------------------------------------


async def test_array_retry_contains_only_unsuccessful_tasks(service: FakeService) -> None:
    items = [str(number) for number in range(1, 3001)]
    array = await service.add({"argv": ["a", "{}"], "array": {"items": items, "max_concurrent": 7}})
    array_tasks = service.write(array, *range(1, 2999))
    for position, array_task in enumerate(array_tasks):
        service.finish(array_task, state=TaskState.FAILED if position in (4, 5, 8) else TaskState.SUCCEEDED)
    service.finish(array, state=TaskState.CANCELLED)
    one = await retry_ids(service, f"{array}.9")
    service.finish(service.write(one, 9)[0])
    service.finish(one)
    rest = await retry_ids(service, array)
    spec = decode_spec(service.stored[raw_id(rest)].spec)
    assert spec.array is not None
    assert (spec.array.index_ranges, spec.array.max_concurrent, spec.retry_of) == (
        ((5, 6), (2999, 3000)),
        7,
        raw_id(one),
    )
    assert [bool(pack_block) for pack_block in spec.array.items] == [True, False, True]
    assert ArrayTaskBuilder(raw_id(rest), spec).spec(3000).argv == ("a", "3000")


async def retry_ids(service: FakeService, *ids: str) -> str:
    """Retry these tasks, and return the ID of the one new task or array."""
    status, payload = await service.call("POST", "/v1/tasks/retry", {"ids": ids})
    assert status == 200, payload
    (new_id,) = payload["ids"]
    return str(new_id)


async def retry_error(service: FakeService, *ids: str) -> str:
    status, payload = await service.call("POST", "/v1/tasks/retry", {"ids": ids})
    assert status == 409, payload
    return str(payload["error"]["message"])


async def resolve_after(service: FakeService, *upstreams: str) -> tuple[Condition, ...]:
    task = await service.add({"argv": ["report"], "after": upstreams})
    return decode_spec(service.stored[raw_id(task)].spec).after


async def test_retried_array_has_one_latest_result_per_index(service: FakeService) -> None:
    array = await service.add({"argv": ["a"], "array": {"numbers": "1-10"}})
    for number, array_task in enumerate(service.write(array, *range(1, 11)), 1):
        service.finish(array_task, state=TaskState.FAILED if number < 4 else TaskState.SUCCEEDED)
    service.finish(array, state=TaskState.FAILED)
    one, rest = await retry_ids(service, f"{array}.1"), await retry_ids(service, array)
    assert await resolve_after(service, array) == (Condition(raw_id(rest)),)
    # A task whose retry is pending is not retried again, however it is selected.
    assert "the remaining tasks have not finished yet" in await retry_error(service, array)
    assert (await service.call("POST", "/v1/tasks/retry", {"ids": [f"{array}.1-3"]}))[1]["ids"] == []
    failed = {"states": ["failed"], "in": array}
    assert (await service.call("POST", "/v1/tasks/retry", failed))[1]["ids"] == []
    for repeated, *numbers in ((one, 1), (rest, 2, 3)):
        for array_task in service.write(repeated, *numbers):
            service.finish(array_task, state=TaskState.SUCCEEDED)
        service.finish(repeated)
    assert (await service.call("POST", "/v1/tasks/retry", failed))[1]["ids"] == []
    advice = f"To run tasks again, specify their indexes, as in: taskd retry {one[-8:]}.1-10"
    assert await retry_error(service, rest) == f"all 10 have succeeded. {advice}"
    for any_of_them in (array, one, rest):
        assert await resolve_after(service, any_of_them, f"{array}.1") == (
            Condition(raw_id(rest)),
            Condition(array_task_id(raw_id(one), 1)),
        )
        lines = (await service.call("GET", f"/v1/tasks/{any_of_them}/results"))[1]
        assert [(line["index"], line["state"]) for line in lines] == [(number, "succeeded") for number in range(1, 11)]
        assert [line["array"] for line in lines] == [one, rest, rest, *[array] * 7]
    # An explicit index also reruns a task that succeeded, but only once for two concurrent requests.
    again = decode_spec(service.stored[raw_id(await retry_ids(service, f"{array}.5", f"{one}.1"))].spec)
    assert again.array is not None
    assert (again.array.index_ranges, again.retry_of) == (((1, 1), (5, 5)), raw_id(rest))
    both = [service.call("POST", "/v1/tasks/retry", {"ids": [f"{array}.7"]}) for _ in range(2)]
    assert [len(payload["ids"]) for _, payload in await asyncio.gather(*both)] == [1, 0]


async def test_retried_task_depends_on_retries_of_its_dependencies(service: FakeService) -> None:
    tasks = [
        {"argv": ["a"], "name": "fetch"},
        {"argv": ["a"], "name": "scan", "array": {"numbers": "1-4"}, "after": ["@fetch"]},
        {"argv": ["a"], "name": "report", "after": ["@scan", "any:@fetch"]},
    ]
    fetch, scan, report = (await service.call("POST", "/v1/tasks", tasks))[1]["ids"]
    service.finish(fetch)
    service.finish(scan, state=TaskState.CANCELLED)
    service.finish(report, state=TaskState.CANCELLED)
    # The rest of the array runs first, although one of its tasks succeeded in a separate retry.
    one = await retry_ids(service, f"{scan}.1")
    service.finish(service.write(one, 1)[0])
    service.finish(one)
    request = replace(service.request("POST", "/v1/tasks/retry", {"names": ["report"]}), first_id=service.new_task_id())
    for _ in range(2):  # The second pass simulates a resend to a new leader.
        response = await dispatch(request, service, is_relayed=True)
        new_scan, new_report = sorted(map(raw_id, json.loads(response.body)["ids"]), key=is_array, reverse=True)
        spec = decode_spec(service.stored[new_scan].spec)
        assert (spec.array, spec.after) == (ArraySpec(((2, 4),), sweep=raw_id(scan)), (Condition(raw_id(fetch)),))
        after = (Condition(new_scan), Condition(raw_id(fetch), allows_failure=True))
        assert decode_spec(service.stored[new_report].spec).after == after
        assert len(service.stored) == 7
    # With nothing left to retry, the task depends on the array that succeeded.
    for array_task in service.write(id_text(new_scan), 2, 3, 4):
        service.finish(array_task)
    service.finish(id_text(new_scan))
    service.finish(id_text(new_report), state=TaskState.FAILED)
    again = await retry_ids(service, report)
    assert decode_spec(service.stored[raw_id(again)].spec).after == after


async def test_results_can_be_filtered_by_index() -> None:
    service = FakeService()
    array = await service.add({"argv": ["true"], "array": {"numbers": "3-6,20-23"}})
    _, lines = await service.call("GET", f"/v1/tasks/{array}/results?numbers=22-99,0-3,6")
    assert [line["index"] for line in lines] == [3, 6, 22, 23]
    too_many = ",".join(map(str, range(101)))
    for task, numbers in ((array, "1-5,5"), (array, "five"), (array, too_many), (await service.add(), "1")):
        status, rejection = await service.call("GET", f"/v1/tasks/{task}/results?numbers={numbers}")
        assert (status, rejection["error"]["field"]) == (400, "numbers")
