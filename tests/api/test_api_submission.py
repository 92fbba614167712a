"""Task submission: the spec that a request produces, and which field each rejection identifies."""

import json
import tracemalloc
from typing import Any

import msgspec
import pytest

from taskd.api.bodies import TASKS_MAX, reject_duplicate_keys, split_list
from taskd.api.ids import KEY_AGE_MS
from taskd.api.service import HandlerDefaults
from taskd.api.submit.idempotency import _NOT_COMPARED
from taskd.api.submit.validate import ARGUMENT_BYTES_MAX, ARGUMENTS_BYTES_MAX
from taskd.core.tasks.id_times import KEY_WINDOW_MS
from taskd.core.tasks.spec import PARAMS_BYTES_MAX, Backoff, HttpCall, TaskSpec
from taskd.errors import InvalidRequest, Overloaded, TooLarge
from taskd.protocol.messages import id_text
from taskd.scheduler.signing import Signer
from tests.api.submitting import submit_rejected, submit_spec
from tests.support.fake_service import ALICE, BOB, NOW_UTC, FakeService, raw_id

HOUR = 3600.0


# -- Valid submissions -------------------------------------------------------------------------------------------------


async def test_concurrency_limit_name_starting_with_own_slash_is_scoped_per_user(service: FakeService) -> None:
    for caller in (ALICE, BOB):
        await service.call("POST", "/v1/tasks", {"argv": ["a"], "limits": ["own/scan:1"]}, caller)
    assert [tasks[0].spec.limits for tasks in service.submissions] == [{"own/alice/scan": 1}, {"own/bob/scan": 1}]


async def test_parent_field_must_be_full_task_id(service: FakeService) -> None:
    parent = bytes(range(16))
    assert (await submit_spec(service, argv=["true"], parent=id_text(parent))).parent == parent
    status, response = await service.call("POST", "/v1/tasks", {"argv": ["true"], "parent": "last"})
    assert (status, response["error"]["field"]) == (400, "parent")


async def test_minimal_command_is_accepted(service: FakeService) -> None:
    status, response = await service.call("POST", "/v1/tasks", {"argv": ["echo", "hi"]})
    task = id_text(service.submissions[0][0].id)
    assert (status, response) == (200, {"ids": [task], "durability": "local", "existing": 0, "warnings": []})
    spec = service.submissions[0][0].spec
    assert spec == TaskSpec(type="command", owner="alice", submitted_s=NOW_UTC, argv=("echo", "hi"))


@pytest.mark.parametrize(
    ("given", "retries", "timeout_s"),
    [
        ({}, 3, 60.0),
        ({"retries": 1}, 1, 60.0),
        ({"timeout": "5m"}, 3, 300.0),
        ({"retries": 0, "timeout": 0}, 0, 0.0),
        ({"timeout": ""}, 3, 0.0),
    ],
)
async def test_handler_default_retries_and_timeout_apply_when_omitted_but_not_when_zero(
    service: FakeService, given: dict[str, Any], retries: int, timeout_s: float
) -> None:
    service.defaults["resize"] = HandlerDefaults(3, 60.0)
    spec = await submit_spec(service, type="resize", **given)
    assert (spec.retries, spec.timeout_s) == (retries, timeout_s)
    spec = await submit_spec(service, type="unknown", **given)
    assert (spec.retries, spec.timeout_s) == (given.get("retries", 0), 300.0 if given.get("timeout") else 0.0)


async def test_handler_defaults_do_not_apply_to_commands_and_http(service: FakeService) -> None:
    service.defaults["command"] = service.defaults["http"] = HandlerDefaults(3, 60.0)
    assert (await submit_spec(service, argv=["true"])).retries == 0
    assert (await submit_spec(service, type="http", http={"url": "http://x/"})).timeout_s == 0.0


async def test_long_initial_backoff_raises_default_maximum(service: FakeService) -> None:
    spec = await submit_spec(service, argv=["true"], retries=1, backoff={"initial": "1h"})
    assert spec.backoff == Backoff(initial_s=HOUR, max_s=HOUR)


async def test_all_command_fields_are_mapped_to_spec(service: FakeService) -> None:
    spec = await submit_spec(
        service, type="command", shell="make all", name="build", queue="ci", priority=-5, cpus=1.5, memory="2GiB",
        gpus=1, resources={"licence": 0.25}, constraints=["zone = a", "gpu", "disk in ssd, nvme"], delay="1h",
        deadline="2h", timeout="1m30s", grace=0, retries=3, backoff={"initial": "2s", "factor": 3, "max": 60},
        on_lost="fail", env={"CC": "gcc", "EMPTY": ""}, cwd="/src", labels={"team": "core"}, input="NQo=",
        software="torch", limits=["matlab:5", "db: main:1000000"],
    )  # fmt: skip
    assert spec == TaskSpec(
        type="command", shell="make all", name="build", queue="ci", priority=-5, owner="alice", submitted_s=NOW_UTC,
        env={"CC": "gcc", "EMPTY": ""}, cwd="/src",
        resources={"cpus": 1500, "memory": (2 << 30) * 1000, "gpus": 1000, "licence": 250},
        constraints=("zone=a", "gpu", "disk in nvme,ssd", "software.torch"),
        not_before_utc=NOW_UTC + HOUR, deadline_utc=NOW_UTC + 2 * HOUR,
        timeout_s=90, grace_s=0, retries=3, backoff=Backoff(2.0, 3.0, 60.0, 0.1), on_lost="fail",
        labels={"team": "core"}, input=b"5\n", software="torch", limits={"matlab": 5, "db: main": 1_000_000},
    )  # fmt: skip


@pytest.mark.parametrize(
    ("task", "starts_there"),
    [
        ({}, True),
        ({"cwd": "/src"}, False),
        ({"fetch": ["*"]}, False),
        ({"type": "resize", "argv": []}, False),
        ({"type": "python", "argv": [], "send": ["0" * 64]}, True),
    ],
)
async def test_submit_dir_is_ignored_for_handlers_and_commands_with_cwd_or_fetch(
    service: FakeService, task: dict[str, Any], starts_there: bool
) -> None:
    submit_dir = {"path": "/home/alice/sim", "inode": (1 << 64) - 1, "uid": 1000, "required": True}
    spec = await submit_spec(service, **{"argv": ["ls"], "submit_dir": submit_dir, **task})
    assert spec.submit_dir == (("/home/alice/sim", (1 << 64) - 1, 1000, True) if starts_there else None)


async def test_handler_params_are_stored_verbatim(service: FakeService) -> None:
    body = b'{"type":"resize","params": {"a" : 1.10, "b":[null,"\xc3\xa4"]} }'
    status, _ = await service.call("POST", "/v1/tasks", body)
    assert status == 200
    assert service.submissions[0][0].spec.params == b'{"a" : 1.10, "b":[null,"\xc3\xa4"]}'


async def test_params_accept_any_json_and_default_to_empty_object(service: FakeService) -> None:
    for value in (None, 0, "text", [1], {}, False):
        assert json.loads((await submit_spec(service, type="resize", params=value)).params) == value
    assert (await submit_spec(service, type="resize")).params == b"{}"


async def test_batched_handler_calls_multiply_default_timeout_by_call_count(service: FakeService) -> None:
    service.defaults["resize"] = HandlerDefaults(timeout_s=2.0)
    assert (await submit_spec(service, type="resize", params=[{}] * 8, many=True)).timeout_s == 16
    assert (await submit_spec(service, type="resize", params=[{}] * 8, many=True, timeout=5)).timeout_s == 5


async def test_batched_calls_option_requires_handler_task_with_list_of_params(service: FakeService) -> None:
    assert (await submit_spec(service, type="resize", params=[{}], many=True)).many
    service.submissions.clear()
    for task, field in (
        ({"type": "resize", "params": {}}, "params"), ({"argv": ["true"]}, "many"), ({"type": "python"}, "many"),
        ({"type": "resize", "params": [{}], "array": {"numbers": "1-3"}}, "many"),
    ):  # fmt: skip
        assert (await submit_rejected(service, {**task, "many": True}))[:2] == (400, field)


async def test_http_call_is_mapped_to_spec(service: FakeService) -> None:
    http = {"url": "http://php.lan/resize", "headers": {"X-Key": "a b"}, "expect_status": [200, 202]}
    spec = await submit_spec(service, type="http", http=http, params={"width": 5})
    assert spec.http == HttpCall("http://php.lan/resize", "POST", {"X-Key": "a b"}, (200, 202))
    assert json.loads(spec.params) == {"width": 5}
    spec = await submit_spec(service, type="http", http={"url": "https://[::1]:8443/x?y=z", "method": "GET"})
    assert spec.params == b""


@pytest.mark.parametrize(
    ("at", "not_before_utc"),
    [
        (NOW_UTC + 60, NOW_UTC + 60),
        ("2027-01-15T08:30:00Z", 1_800_001_800.0),
        ("2027-01-15T09:30:00+01:00", 1_800_001_800.0),
        ("2027-01-15 08:30Z", 1_800_001_800.0),
        ("+10m", NOW_UTC + 600),
        (0, 0.0),
    ],
)
async def test_at_field_sets_earliest_start_time(service: FakeService, at: Any, not_before_utc: float) -> None:
    assert (await submit_spec(service, argv=["true"], at=at)).not_before_utc == not_before_utc


async def test_zero_resources_delay_and_deadline_are_omitted_from_task_spec(service: FakeService) -> None:
    spec = await submit_spec(
        service,
        argv=["true"],
        cpus=0,
        memory="0B",
        gpus=0.0,
        resources={"tape": 0},
        delay="0s",
        deadline=0,
    )
    assert spec == TaskSpec(type="command", owner="alice", submitted_s=NOW_UTC, argv=("true",))


async def test_only_explicit_zero_disables_default_call_timeout(service: FakeService) -> None:
    assert (await submit_spec(service, type="resize")).call_timeout_s() == 600
    assert (await submit_spec(service, type="resize", timeout="1h")).call_timeout_s() == 3600
    assert (await submit_spec(service, type="resize", timeout="0")).call_timeout_s() == 0


async def test_large_batch_preserves_order(service: FakeService) -> None:
    tasks = [{"type": "count", "params": {"number": number}} for number in range(3000)]
    status, response = await service.call("POST", "/v1/tasks", tasks)
    assert status == 200
    assert len(set(response["ids"])) == 3000
    assert [task["number"] for task in map(json.loads, (new.spec.params for new in service.submissions[0]))] == [
        *range(3000)
    ]
    assert len(service.submissions) == 1, "all are accepted in one step"


# -- Idempotency -------------------------------------------------------------------------------------------------------


async def test_client_supplied_id_makes_submission_idempotent(service: FakeService) -> None:
    client_id = id_text(service.new_task_id())
    for existing in (0, 1):
        status, response = await service.call("POST", "/v1/tasks", {"argv": ["true"], "id": client_id})
        assert (status, response["ids"], response["existing"]) == (200, [client_id], existing)
    assert len(service.stored) == 1


async def test_idempotency_key_is_valid_for_one_day(service: FakeService) -> None:
    tasks = [{"argv": ["true"]}] * 3
    _, first = await service.call("POST", "/v1/tasks?idempotency_key=nightly", tasks)
    service.now += KEY_AGE_MS / 1000
    _, again = await service.call("POST", "/v1/tasks?idempotency_key=nightly", tasks)
    assert again["ids"] == first["ids"] == sorted(first["ids"])
    assert again["existing"] == 3
    service.now += 2 * KEY_WINDOW_MS / 1000
    _, later = await service.call("POST", "/v1/tasks?idempotency_key=nightly", tasks)
    assert not set(later["ids"]) & set(first["ids"])


async def test_idempotency_key_matches_ids_from_version_0_11(service: FakeService) -> None:
    ids = ["01a3185c-5000-7335-883b-4830c4aa0000", "01a3185c-5000-7335-883b-4830c4aa0001"]
    await service.call("POST", "/v1/tasks", [{"argv": ["true"], "id": task_id} for task_id in ids])
    service.now += 23 * 3600
    _, again = await service.call("POST", "/v1/tasks?idempotency_key=nightly", [{"argv": ["true"]}] * 2)
    assert (again["ids"], again["existing"]) == (ids, 2)


async def test_two_leaders_derive_same_ids_from_idempotency_key(service: FakeService) -> None:
    other = FakeService()
    other.now += 5
    target = "/v1/tasks?idempotency_key=nightly"
    (_, one), (_, two) = [await it.call("POST", target, {"argv": ["true"]}) for it in (service, other)]
    assert one["ids"] == two["ids"]


async def test_tasks_with_idempotency_keys_are_listed_in_submission_order_with_distinct_short_ids(
    service: FakeService,
) -> None:
    ids = []
    for number in range(600):
        service.now += 2.5
        query = f"?idempotency_key={number}" if number % 10 else ""
        ids += (await service.call("POST", f"/v1/tasks{query}", {"argv": ["true"], "name": "mail"}))[1]["ids"]
    assert len({task_id[-8:] for task_id in ids}) == len(ids)
    listed = []
    cursor = ""
    while cursor is not None:
        _, page = await service.call("GET", f"/v1/tasks?limit=70&cursor={cursor}")
        listed += [task["id"] for task in page["tasks"]]
        cursor = page["cursor"]
    assert listed == ids[::-1]
    assert (await service.call("GET", "/v1/tasks/mail"))[1]["id"] == ids[-1]


async def test_past_ids_of_idempotency_key_do_not_reveal_future_ids(service: FakeService) -> None:
    """Task IDs are public. If bob could predict tonight's ID, he could get alice's nightly build rejected."""
    build = {"argv": ["make"]}
    _, first = await service.call("POST", "/v1/tasks?idempotency_key=nightly", build)
    service.now += 2 * KEY_AGE_MS / 1000
    time_ms = int(service.now * 1000) // KEY_WINDOW_MS * KEY_WINDOW_MS
    guess = id_text(time_ms.to_bytes(6) + bytes.fromhex(first["ids"][0].replace("-", ""))[6:])
    await service.call("POST", "/v1/tasks", {"argv": ["true"], "id": guess}, BOB)
    status, response = await service.call("POST", "/v1/tasks?idempotency_key=nightly", build)
    assert (status, response.get("existing")) == (200, 0)


@pytest.mark.parametrize("behind_s", [1, 1200, 3500])
async def test_idempotency_key_survives_leader_with_slow_clock(service: FakeService, behind_s: float) -> None:
    _, first = await service.call("POST", "/v1/tasks?idempotency_key=nightly", {"argv": ["true"]})
    service.now -= behind_s
    _, again = await service.call("POST", "/v1/tasks?idempotency_key=nightly", {"argv": ["true"]})
    assert (again["ids"], again["existing"]) == (first["ids"], 1)


async def test_idempotency_key_survives_cluster_key_rotation(service: FakeService) -> None:
    _, first = await service.call("POST", "/v1/tasks?idempotency_key=nightly", {"argv": ["true"]})
    service.signer.set_secrets((b"new",), (b"secret",))
    _, again = await service.call("POST", "/v1/tasks?idempotency_key=nightly", {"argv": ["true"]})
    assert (again["ids"], again["existing"]) == (first["ids"], 1)


async def test_task_ids_derived_from_idempotency_key_depend_on_cluster_secret(service: FakeService) -> None:
    """Otherwise a user could claim the ID that another user's next idempotency key maps to."""
    other = FakeService()
    other.signer = Signer(b"of another cluster")
    target = "/v1/tasks?idempotency_key=nightly"
    (_, one), (_, two) = [await it.call("POST", target, {"argv": ["true"]}) for it in (service, other)]
    assert one["ids"] != two["ids"]


async def test_idempotency_key_reused_for_different_tasks_is_conflict(service: FakeService) -> None:
    target = "/v1/tasks?idempotency_key=nightly"
    tasks = [{"argv": ["echo", str(number)], "delay": 5} for number in range(3)]
    _, first = await service.call("POST", target, tasks)
    status, response = await service.call("POST", target, [*tasks[:2], {"argv": ["other"]}, {"argv": ["new"]}])
    assert (status, response["error"]["code"]) == (409, "conflict")
    assert first["ids"][2] in response["error"]["message"]
    task_with_id = {"argv": ["echo", "0"], "delay": 5, "id": first["ids"][0]}
    assert (await service.call("POST", "/v1/tasks", task_with_id, BOB))[0] == 409
    assert len(service.stored) == 3
    # Resending the same list after some of its tasks were purged is not a conflict.
    del service.stored[raw_id(first["ids"][1])]
    service.now += 60
    status, again = await service.call("POST", target, tasks)
    assert (status, again["ids"], again["existing"]) == (200, first["ids"], 2)


async def test_task_ids_derived_from_idempotency_key_differ_by_key_and_user(service: FakeService) -> None:
    responses = [
        await service.call("POST", "/v1/tasks?idempotency_key=a", {"argv": ["true"]}, ALICE),
        await service.call("POST", "/v1/tasks?idempotency_key=a", {"argv": ["true"]}, BOB),
        await service.call("POST", "/v1/tasks?idempotency_key=b", {"argv": ["true"]}, ALICE),
    ]
    assert len({response["ids"][0] for _, response in responses}) == 3


async def test_task_ids_derived_from_idempotency_key_are_uuid7_with_recent_timestamp(service: FakeService) -> None:
    _, response = await service.call("POST", "/v1/tasks?idempotency_key=x", {"argv": ["true"]})
    task_id = raw_id(response["ids"][0])
    assert task_id[6] >> 4 == 7
    assert task_id[8] >> 6 == 2
    created_utc = int.from_bytes(task_id[:6]) / 1000
    assert NOW_UTC - KEY_WINDOW_MS / 1000 < created_utc <= NOW_UTC


# -- Invalid submissions -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("task", "field", "words"),
    [
        ({}, "argv", "needs `argv`, `shell`"),
        ({"argv": []}, "argv", "needs `argv`, `shell`"),
        ({"argv": ["a"], "shell": "a"}, "shell", "not both"),
        ({"argv": ["", "a"]}, "argv[0]", "empty"),
        ({"argv": ["a\0b"]}, "argv", "NUL"),
        ({"shell": "a\0b"}, "shell", "NUL"),
        ({"argv": ["a"], "params": {}}, "params", "takes no params"),
        ({"argv": ["a"], "http": {"url": "http://a"}}, "http", "only a task of type `http`"),
        ({"argv": ["a", 1]}, "argv[1]", "must be text, not an integer"),
        ({"argv": "ls"}, "argv", "must be a list, not text"),
        ({"argv": ["a"], "colour": "red"}, "colour", "unknown field colour"),
        ({"argv": ["a"], "memory": 4000}, "memory", "for megabytes use 4000M"),
        ({"type": ""}, "argv", "or the `type`"),
        ({"type": "a,b"}, "type", "no commas"),
        ({"type": "resize\n"}, "type", "no commas"),
        ({"type": "resize", "argv": ["a"]}, "argv", "has no command"),
        ({"type": "resize", "shell": "a"}, "shell", "has no command"),
        ({"type": "resize", "http": {"url": "http://a"}}, "http", "only a task of type `http`"),
        ({"type": "http"}, "http", "requires this field"),
        ({"type": "http", "http": {}}, "http.url", "the field url is missing"),
        ({"type": "http", "http": {"url": "ftp://a"}}, "http.url", "must begin with http:// or https://"),
        ({"type": "http", "http": {"url": "http://"}}, "http.url", "not a valid HTTP URL"),
        ({"type": "http", "http": {"url": "http://a b/"}}, "http.url", "not a valid HTTP URL"),
        ({"type": "http", "http": {"url": "http://a:99999/"}}, "http.url", "not a valid HTTP URL"),
        ({"type": "http", "http": {"url": "http://[::1/"}}, "http.url", "not a valid HTTP URL"),
        (
            {"type": "http", "http": {"url": "http://a", "method": "HEAD"}},
            "http.method",
            "'HEAD' is not one of the allowed values",
        ),
        ({"type": "http", "http": {"url": "http://a", "method": "GET"}, "params": 1}, "params", "no body"),
        (
            {"type": "http", "http": {"url": "http://a", "headers": {"A B": "c"}}},
            "http.headers",
            "not a valid header name",
        ),
        ({"type": "http", "http": {"url": "http://a", "headers": {"TE": "c"}}}, "http.headers.TE", "itself"),
        (
            {"type": "http", "http": {"url": "http://a", "headers": {"x-taskd-attempt": "9"}}},
            "http.headers.x-taskd-attempt",
            "itself",
        ),
        ({"type": "http", "http": {"url": "http://a", "headers": {"X": "a", "x": "b"}}}, "http.headers.x", "duplicate"),
        (
            {"http": {"url": "http://a", "headers": {"content-type": "multipart/x"}}},
            "http.headers.content-type",
            "JSON",
        ),
        ({"type": "http", "http": {"url": "http://a", "headers": {"X": "a\r\nY: b"}}}, "http.headers.X", "one line"),
        ({"type": "http", "http": {"url": "http://a", "headers": {"X": "${KEY}"}}}, "http.headers.X", "--secret KEY="),
        (
            {"type": "http", "http": {"url": "http://a", "expect_status": [99]}},
            "http.expect_status[0]",
            "must be an integer of at least 100",
        ),
        ({"type": "http", "http": {"url": "http://a"}, "env": {"A": "b"}}, "env", "does not run a program"),
        ({"argv": ["a"], "env": {"": "b"}}, "env", "environment variable"),
        ({"argv": ["a"], "env": {"A=B": "c"}}, "env", "environment variable"),
        ({"argv": ["a"], "env": {"TASKD_RESOURCE_GPUS": "0"}}, "env.TASKD_RESOURCE_GPUS", "the worker sets"),
        ({"argv": ["a"], "env": {"TASKD_TASK_ID": "1"}}, "env.TASKD_TASK_ID", "the worker sets"),
        ({"argv": ["a"], "env": {"TASKD_INPUTS": "/etc/passwd"}}, "env.TASKD_INPUTS", "the worker sets"),
        ({"argv": ["a"], "env": {"A": "b\0"}}, "env.A", "NUL"),
        ({"argv": ["a"], "secrets": {"A=B": "key"}}, "secrets", "is not a valid variable"),
        ({"argv": ["a"], "secrets": {"TASKD_FENCE": "key"}}, "secrets", "is not a valid variable"),
        ({"argv": ["a"], "env": {"A": "b"}, "secrets": {"A": "key"}}, "secrets", "is set in `env` too"),
        ({"argv": ["a"], "secrets": {"A": "../key"}}, "secrets.A", "is not a valid secret name"),
        ({"argv": ["a"], "secrets": {"A": ""}}, "secrets.A", "is not a valid secret name"),
        (
            {"argv": ["a"], "secrets": {f"A{number}": "key" for number in range(33)}},
            "secrets",
            "must have at most 32 entries",
        ),
        ({"argv": ["a"], "cwd": "src"}, "cwd", "absolute"),
        ({"argv": ["a"], "cwd": "/\0"}, "cwd", "NUL"),
        ({"argv": ["a"], "submit_dir": {"path": "src", "inode": 1}}, "submit_dir.path", "must"),
        ({"argv": ["a"], "submit_dir": {"path": "/\0", "inode": 1}}, "submit_dir.path", "NUL"),
        ({"argv": ["a"], "submit_dir": {"path": "/src", "inode": 1 << 64}}, "submit_dir.inode", "64 bits"),
        ({"argv": ["a"], "queue": ""}, "queue", "must not be empty"),
        ({"argv": ["a"], "queue": " q"}, "queue", "printable"),
        ({"argv": ["a"], "name": "a\nb"}, "name", "one line"),
        ({"argv": ["a"], "name": "a" * 256}, "name", "must have at most 255 characters"),
        ({"argv": ["a"], "priority": 1_000_001}, "priority", "must be an integer of at most 1,000,000"),
        ({"argv": ["a"], "priority": 1.5}, "priority", "must be an integer, not a fraction"),
        ({"argv": ["a"], "limits": ["a:1"] * 9}, "limits", "at most 8"),
        ({"argv": ["a"], "limits": ["a:1", "matlab"]}, "limits[1]", "must look like matlab:2"),
        ({"argv": ["a"], "limits": ["matlab=5"]}, "limits[0]", "must look like matlab:2"),
        ({"argv": ["a"], "limits": ["a:0"]}, "limits[0]", "from 1 to 1,000,000"),
        ({"argv": ["a"], "limits": ["a:1000001"]}, "limits[0]", "from 1 to 1,000,000"),
        ({"argv": ["a"], "limits": [":5"]}, "limits[0]", "printable"),
        ({"argv": ["a"], "limits": ["a:1", "a:2"]}, "limits[1]", "twice"),
        ({"argv": ["a"], "limits": ["own/bob/scan:1"]}, "limits[0]", "only one slash"),
        ({"argv": ["a"], "cpus": -1}, "cpus", "must be a number of at least 0"),
        ({"argv": ["a"], "cpus": "2"}, "cpus", "must be a number, not text"),
        ({"argv": ["a"], "cpus": 0.0001}, "cpus", "0.001"),
        ({"argv": ["a"], "gpus": 1.5}, "gpus", "must be an integer, or a fraction below 1"),
        ({"argv": ["a"], "software": "py torch"}, "software", "is not a valid software name"),
        ({"type": "resize", "software": "torch"}, "software", "only a command"),
        ({"argv": ["a"], "input": "5"}, "input", "base64"),
        ({"argv": ["a"], "memory": "lots"}, "memory", "is not a size"),
        ({"argv": ["a"], "memory": 1.5}, "memory", "must be an integer or text, not a fraction"),
        ({"argv": ["a"], "resources": {"memory": 5}}, "resources.memory", "use the top-level"),
        ({"argv": ["a"], "resources": {"a b": 5}}, "resources", "not a valid resource name"),
        ({"argv": ["a"], "resources": {"a": -5}}, "resources[...]", "must be a number of at least 0"),
        ({"argv": ["a"], "constraints": ["zone=a", "zone>a"]}, "constraints[1]", "is not a constraint"),
        ({"argv": ["a"], "constraints": ["a"] * 33}, "constraints", "must have at most 32 items"),
        ({"argv": ["a"], "delay": "soon"}, "delay", "is not a duration"),
        ({"argv": ["a"], "delay": 1, "at": 5}, "at", "not both"),
        ({"argv": ["a"], "at": "soon"}, "at", "is not a valid time"),
        ({"argv": ["a"], "at": "2030-01-01T09:00"}, "at", "has no time zone"),
        ({"argv": ["a"], "at": "tomorrow 09:00"}, "at", "has no time zone"),
        ({"argv": ["a"], "at": 1e12}, "at", "must be a number of at most 100,000,000,000"),
        ({"argv": ["a"], "delay": "2h", "deadline": "1h"}, "deadline", "earliest start time"),
        ({"argv": ["a"], "timeout": -1}, "timeout", "must be a number of at least 0"),
        ({"argv": ["a"], "timeout": "20y"}, "timeout", "is not a duration"),
        ({"argv": ["a"], "grace": "3000d"}, "grace", "must be at most 1h"),
        ({"argv": ["a"], "grace": "x"}, "grace", "is not a duration"),
        ({"argv": ["a"], "retries": -1}, "retries", "must be an integer of at least 0"),
        ({"argv": ["a"], "backoff": {"factor": 0.5}}, "backoff.factor", "must be a number of at least 1"),
        ({"argv": ["a"], "backoff": {"initial": "x"}}, "backoff.initial", "is not a duration"),
        ({"argv": ["a"], "backoff": {"max": "x"}}, "backoff.max", "is not a duration"),
        ({"argv": ["a"], "backoff": {"initial": "1h", "max": "5m"}}, "backoff.max", "at least `initial`"),
        ({"argv": ["a"], "on_lost": "shrug"}, "on_lost", "'shrug' is not one of the allowed values"),
        ({"argv": ["a"], "labels": {"a b": "c"}}, "labels", "is not a valid label name"),
        ({"argv": ["a"], "labels": {"a": "\n"}}, "labels.a", "one line"),
        ({"argv": ["a"], "labels": {"a": 1}}, "labels[...]", "must be text, not an integer"),
        ({"argv": ["a"], "labels": {"a" * 256: "b"}}, "labels", "must have at most 255 characters (of its keys)"),
        ({"argv": ["a"], "id": "123"}, "id", "UUID (version 7)"),
        ({"argv": ["a"], "id": "6c6c2f5e-1f0a-4a3e-9d3c-0123456789ab"}, "id", "UUID (version 7)"),
        ({"argv": ["a"], "id": "0f000000-0000-7000-8000-000000000001"}, "id", "more than an hour ahead"),
    ],
)
async def test_validation_errors_identify_field(
    service: FakeService, task: dict[str, Any], field: str, words: str
) -> None:
    status, error_field, message = await submit_rejected(service, task)
    assert (status, error_field) == (400, field)
    assert words in message
    # In a batch, the field is prefixed with the task's index, and no task is accepted.
    status, error_field, _ = await submit_rejected(service, {"argv": ["true"]}, task)
    assert (status, error_field) == (400, f"[1].{field}")


async def test_oversized_submissions_are_rejected(service: FakeService) -> None:
    long = "x" * (ARGUMENT_BYTES_MAX + 1)
    many = ["x" * 1000] * (ARGUMENTS_BYTES_MAX // 1001)
    headers = {f"X-{number}": "v" * 8000 for number in range(600)}
    for task, field in [
        ({"argv": ["echo", long]}, "argv"),
        ({"shell": long}, "shell"),
        ({"argv": many}, None),
        ({"argv": [*many, *many]}, "argv"),
        ({"argv": many[:600], "env": {str(number): "x" * 1000 for number in range(600)}}, "argv"),
        ({"argv": ["a"], "env": {"A": long}}, "env.A"),
        ({"type": "resize", "params": "x" * PARAMS_BYTES_MAX}, "params"),
        ({"type": "http", "http": {"url": "http://a", "headers": headers}}, "[1]"),
    ]:
        if field is None:
            assert (await submit_spec(service, **task)).argv
            service.submissions.clear()
            continue
        status, error_field, _ = await submit_rejected(service, {"argv": ["true"]}, task)
        assert (status, error_field) == (413, field if field == "[1]" else f"[1].{field}")


async def test_too_many_tasks_in_one_request_are_rejected(service: FakeService) -> None:
    task = b'{"type":"a"}'
    status, response = await service.call("POST", "/v1/tasks", b"[" + b",".join([task] * (TASKS_MAX + 1)) + b"]")
    assert (status, response["error"]["code"]) == (413, "too_large")
    assert service.submissions == []


async def test_objects_in_params_do_not_count_toward_tasks_per_request_limit(service: FakeService) -> None:
    status, _ = await service.call("POST", "/v1/tasks", {"type": "a", "params": [{}] * (TASKS_MAX + 1)})
    assert status == 200
    status, _ = await service.call("POST", "/v1/tasks", [{"type": "a", "params": [{}] * (TASKS_MAX + 1)}])
    assert status == 200


@pytest.mark.parametrize(
    ("body", "field", "words"),
    [
        (b"", None, "needs a body"),
        (b"hello", None, "is not JSON"),
        (b"[]", None, "the list of tasks is empty"),
        (b'{"argv": ["a"]', None, "is not JSON"),
        (b'{"argv": ["a"]} x', None, "is not JSON"),
        (b'"argv"', None, "must be an object, not text"),
        (b"[1]", "[0]", "must be an object, not an integer"),
        (b'{"type": "a", "params": {bad}}', None, "is not JSON"),
        (b'{"type": "a", "params": "\xff"}', None, "is not UTF-8: invalid byte at offset 25"),
        (b'{"type": "a", "params": ' + b"[" * 513 + b"]" * 513 + b"}", "params", "at most 512 levels"),
        pytest.param(b'{"type": "a", "params": ' + b"[" * 2_000_000, None, "nested too deeply", id="stack overflow"),
        (b'{"type": "a", "params": "\\ud800"}', None, "is not JSON"),
        (b' {"argv": ["a"], "argv": ["b"]}', None, "has the key 'argv' twice"),
        (b'{"argv": ["a"], "env": {"A": "1", "\\u0041": "2"}}', None, "has the key 'A' twice"),
    ],
)
async def test_malformed_bodies_are_rejected(service: FakeService, body: bytes, field: str | None, words: str) -> None:
    status, response = await service.call("POST", "/v1/tasks", body)
    assert status == 400
    assert response["error"].get("field") == field
    assert words in response["error"]["message"]


@pytest.mark.parametrize(("item", "words"), [(b"0", "must be an object"), (b"{}", "at most 100000 tasks")])
def test_huge_list_of_tiny_items_is_rejected_with_little_memory(item: bytes, words: str) -> None:
    """Regression test: a 16 MiB body once took 700 MiB."""
    body = b"[" + b",".join([item] * 4 * TASKS_MAX) + b"]"
    tracemalloc.start()
    try:
        with pytest.raises((InvalidRequest, TooLarge), match=words):
            split_list(body)
        assert tracemalloc.get_traced_memory()[1] < 10 << 20
    finally:
        tracemalloc.stop()


def test_duplicate_json_key_detection_takes_linear_time() -> None:
    """Regression test: a request can hold 8,000 keys, which once blocked the leader for a second."""
    compared = 0

    class Key(str):
        __slots__ = ()
        __hash__ = str.__hash__

        def __eq__(self, other: object) -> bool:
            nonlocal compared
            compared += 1
            return str.__eq__(self, other)

    names = [*map(str, range(1000)), "999"]
    with pytest.raises(InvalidRequest, match="'999' twice"):
        reject_duplicate_keys([(Key(name), None) for name in names])
    assert compared < 2 * len(names)


async def test_params_invalid_for_handler_are_rejected(service: FakeService) -> None:
    service.wrong_params["resize"] = "width is missing"
    status, field, message = await submit_rejected(service, {"argv": ["true"]}, {"type": "resize"})
    assert (status, field, message) == (400, "[1].params.width", "width is missing")


async def test_duplicate_id_in_one_request_is_rejected(service: FakeService) -> None:
    client_id = id_text(service.new_task_id())
    status, field, message = await submit_rejected(
        service, {"argv": ["a"], "id": client_id}, {"argv": ["b"], "id": client_id.upper()}
    )
    assert (status, field) == (400, "[1].id")
    assert "[0] has the same ID" in message


async def test_overload_error_is_returned_to_client(service: FakeService) -> None:
    service.submit_error = Overloaded()
    status, response = await service.call("POST", "/v1/tasks", {"argv": ["true"]})
    assert (status, response["error"]["code"]) == (429, "overloaded")


# -- Plans -------------------------------------------------------------------------------------------------------------


async def test_dry_run_endpoint_returns_normalized_tasks_without_submitting(service: FakeService) -> None:
    task = {"shell": "make", "memory": "1GiB", "delay": "1h", "timeout": "90s", "constraints": ["zone == a"]}
    status, response = await service.call("POST", "/v1/tasks/plan", [task, {"type": "resize", "params": {"a": 1}}])
    assert status == 200
    first, second = response["tasks"]
    assert (first["id"], first["state"], first["due"]) == ("", "scheduled", NOW_UTC + HOUR)
    assert (first["resources"], first["timeout"], first["constraints"]) == ({"memory": 1 << 30}, 90, ["zone=a"])
    assert (second["state"], second["params"], second["command"]) == ("queued", {"a": 1}, 'resize {"a":1}')
    assert service.submissions == []


async def test_dry_run_endpoint_rejects_invalid_and_oversized_requests(service: FakeService) -> None:
    status, response = await service.call(
        "POST", "/v1/tasks/plan", [{"argv": ["a"]}, {"memory": "lots", "argv": ["a"]}]
    )
    assert (status, response["error"]["field"]) == (400, "[1].memory")
    status, _ = await service.call("POST", "/v1/tasks/plan", [{"argv": ["a"]}] * 1001)
    assert status == 413


async def test_encoded_spec_omits_default_fields(service: FakeService) -> None:
    await service.add({"type": "resize", "params": {"a": 1}})
    fields = msgspec.msgpack.decode(service.submissions[0][0].spec_bytes)
    assert fields.keys() == {"type", "owner", "submitted_s", "params"}


async def test_responses_redact_password_in_url(service: FakeService) -> None:
    task_id = await service.add({"type": "http", "http": {"url": "https://ann:hunter2@shop:8443/to/a@b"}})
    for path, userinfo in (("/v1/tasks", "***"), (f"/v1/tasks/{task_id}", "ann:***")):
        response = str(await service.call("GET", path))
        assert (f"https://{userinfo}@shop:8443/to/a@b" in response, "hunter2" in response) == (True, False)
    mistyped = str(
        await service.call("POST", "/v1/tasks", {"type": "http", "http": {"url": "https://ann:hunter2/@shop"}})
    )
    assert "'https://ann:***@shop' is not a valid HTTP URL" in mistyped


@pytest.mark.parametrize("body", [b'{"command": "ls"}', b'[{"cmd": ["ls"]}]'])
async def test_error_for_unknown_command_or_cmd_field_suggests_argv_and_shell(
    service: FakeService, body: bytes
) -> None:
    status, response = await service.call("POST", "/v1/tasks", body)
    assert status == 400
    assert "`argv`, or as one line in `shell`" in response["error"]["advice"]


def test_idempotency_comparison_ignores_only_fields_that_exist() -> None:
    assert _NOT_COMPARED.issubset(TaskSpec.__struct_fields__)
