"""Schedules over HTTP: permissions, validation, and the tasks that a run creates."""

import asyncio
from itertools import pairwise
from typing import Any

import pytest
from msgspec.structs import replace

from taskd.api.dispatch import dispatch
from taskd.api.endpoints.schedules import start_run
from taskd.api.server import unix_auth
from taskd.api.service import ApiRequest, Caller
from taskd.core.events import RunNotStarted
from taskd.core.tasks.schedule import ScheduledRun, watermark_name
from taskd.core.tasks.spec import Outcome, TaskState, decode_spec
from taskd.errors import FilesMissing, Overloaded
from taskd.protocol.messages import MetadataRow, Role, id_text
from taskd.util.system.user_pool import Lease, Leases
from tests.support.fake_service import ALICE, BOB, NOW_UTC, ROOT, FakeService

TASK = {"argv": ["true"]}
NIGHTLY = {"tasks": TASK, "cron": "30 2 * * *", "zone": "Europe/Berlin"}
PATH = "/v1/schedules/nightly"


def scheduled_run(service: FakeService, at_utc: float, last_utc: float = 0.0) -> ScheduledRun:
    row = service.get("schedule", "alice", "nightly")
    assert row is not None
    return ScheduledRun("alice", "nightly", row.commit_id, at_utc, last_utc)


async def test_users_can_access_only_their_schedules_and_admins_can_access_all(service: FakeService) -> None:
    for caller in (ALICE, BOB):
        status, schedule = await service.call("PUT", PATH, NIGHTLY, caller)
        assert (status, schedule["owner"], schedule["tasks"]) == (200, caller.user, TASK)
    assert schedule["next"] == 1_800_063_000.0  # 02:30 in Berlin, in winter
    listed = {
        caller: (await service.call("GET", "/v1/schedules", caller=caller))[1]["schedules"] for caller in (BOB, ROOT)
    }
    assert [[one["owner"] for one in schedules] for schedules in listed.values()] == [["bob"], ["alice", "bob"]]
    assert (await service.call("GET", f"{PATH}?owner=alice", caller=BOB))[0] == 403
    status, response = await service.call("DELETE", PATH, caller=ROOT)
    message = "you have no schedule nightly; alice and bob have one: add --owner alice"
    assert (status, response["error"]["message"]) == (404, message)
    assert (await service.call("DELETE", f"{PATH}?owner=alice", caller=ROOT))[0] == 200
    assert (await service.call("POST", f"{PATH}/run", caller=ROOT))[0] == 404
    assert (await service.call("POST", f"{PATH}/run?owner=bob", caller=ROOT))[0] == 200
    assert [row.owner for row in service.stored.values()] == ["bob"]


@pytest.mark.parametrize("is_list", [False, True])
async def test_schedule_stored_with_legacy_field_name_keeps_its_max_concurrent_limit(
    service: FakeService, is_list: bool
) -> None:
    sweep = {"argv": ["echo", "{}"], "env": {"at_once": "1"}, "array": {"numbers": "1-9", "max_concurrent": 2}}
    tasks = [TASK, sweep] if is_list else sweep
    await service.call("PUT", PATH, {**NIGHTLY, "tasks": tasks})
    stored = service.get("schedule", "alice", "nightly").value.replace(b"max_concurrent", b"at_once")
    await service.set_metadata("schedule", "alice", "nightly", stored)

    assert (await service.call("GET", PATH))[1]["tasks"] == tasks
    assert await start_run(scheduled_run(service, NOW_UTC), service) is None
    (row,) = (row for row in service.stored.values() if decode_spec(row.spec).array)
    assert decode_spec(row.spec).array.max_concurrent == 2
    assert b"\xa7at_once\x02" in bytes(row.spec), "task rows keep the key under which 0.11 stored the limit"


async def test_schedule_stored_with_legacy_field_name_keeps_its_per_task_files(service: FakeService) -> None:
    sweep = {
        "argv": ["cat", "{}"],
        "array": {"items": ["a.txt"]},
        "send_each": ["{}"],
        "per_task_archives": {"a" * 64: {"a.txt": 0}},
    }
    await service.call("PUT", PATH, {**NIGHTLY, "tasks": sweep})
    stored = service.get("schedule", "alice", "nightly").value.replace(b"per_task_archives", b"entry_archives")
    await service.set_metadata("schedule", "alice", "nightly", stored)

    assert (await service.call("GET", PATH))[1]["tasks"] == sweep
    assert await start_run(scheduled_run(service, NOW_UTC), service) is None


async def test_schedule_stored_with_empty_legacy_field_and_no_array_still_runs(service: FakeService) -> None:
    await service.call("PUT", PATH, {**NIGHTLY, "tasks": {**TASK, "per_task_archives": {}}})
    stored = service.get("schedule", "alice", "nightly").value.replace(b"per_task_archives", b"entry_archives")
    await service.set_metadata("schedule", "alice", "nightly", stored)

    assert await start_run(scheduled_run(service, NOW_UTC), service) is None


async def test_repeated_put_is_idempotent_and_preserves_pause(service: FakeService) -> None:
    hourly = {"tasks": TASK, "every": "1h"}
    first = await service.call("PUT", PATH, hourly)
    service.now += 600.0
    assert await service.call("PUT", PATH, hourly) == first
    assert (await service.call("PUT", PATH, {**hourly, "paused": True}))[1]["next"] is None
    assert (await service.call("PUT", PATH, hourly))[1]["paused"], (
        "redeclaring a schedule at application startup must not resume it"
    )
    assert (await service.call("PUT", PATH, {**hourly, "paused": False}))[1]["next"] == first[1]["next"] + 600.0


@pytest.mark.parametrize(
    ("change", "field"),
    [
        ({"cron": "0 0 30 2 *"}, "cron"), ({"every": 60}, "cron"), ({"cron": ""}, "cron"), ({"zone": "Berlin"}, "zone"),
        ({"tasks": {}}, "argv"), ({"tasks": [TASK, {"queue": "a,b", **TASK}]}, "[1].queue"),
        ({"tasks": {**TASK, "at": "03:00"}}, "at"), ({"missed": "all"}, "missed"),
    ],
)  # fmt: skip
async def test_invalid_schedule_is_rejected(service: FakeService, change: dict[str, Any], field: str) -> None:
    status, response = await service.call("PUT", PATH, {**NIGHTLY, **change})
    assert (status, response["error"]["field"]) == (400, field)


async def test_scheduled_run_has_deterministic_task_ids_and_overlapping_run_is_skipped(service: FakeService) -> None:
    await service.call("PUT", PATH, {**NIGHTLY, "tasks": [TASK, {**TASK, "array": {"numbers": "1-3"}}]})
    first, second = scheduled_run(service, NOW_UTC + 10), scheduled_run(service, NOW_UTC + 20, NOW_UTC + 10)
    assert await start_run(first, service) is None
    task_ids = sorted(service.stored)
    assert await start_run(first, service) is None
    assert sorted(service.stored) == task_ids, "another leader creates the same tasks"
    assert len(task_ids) == 2
    assert int.from_bytes(task_ids[0][:6]) == (NOW_UTC + 10) * 1000
    assert {decode_spec(row.spec).owner for row in service.stored.values()} == {"alice"}
    assert await start_run(second, service) == RunNotStarted(second, "skipped", "the previous run had not ended")


async def test_lost_task_in_deferred_state_does_not_block_next_scheduled_run(service: FakeService) -> None:
    await service.call("PUT", PATH, NIGHTLY)
    await start_run(scheduled_run(service, NOW_UTC + 10), service)
    service.finish(id_text(*service.stored), b"", Outcome.LOST, TaskState.DEFERRED)
    assert await start_run(scheduled_run(service, NOW_UTC + 20, NOW_UTC + 10), service) is None
    assert len(service.stored) == 2


async def test_schedule_shows_skipped_run_and_reason_until_next_run_starts(service: FakeService) -> None:
    await service.call("PUT", PATH, NIGHTLY)
    run = scheduled_run(service, NOW_UTC)
    mark = MetadataRow(
        "mark", "alice", watermark_name("dealt", run), b"too late", NOW_UTC, NOW_UTC, run.commit_id, run.commit_id
    )
    service.named_rows[mark.key] = mark
    for last_utc, shown in ((NOW_UTC - 1, [NOW_UTC, "too late"]), (NOW_UTC + 1, [None, ""])):
        service.marks["alice", watermark_name("ran", run)] = last_utc
        view = (await service.call("GET", PATH))[1]
        assert [view["skipped"], view["skipped_reason"]] == shown


async def test_scheduled_run_is_marked_failed_only_on_permanent_submission_error(service: FakeService) -> None:
    await service.call("PUT", PATH, NIGHTLY)
    run = scheduled_run(service, NOW_UTC + 10)
    service.submit_error = Overloaded()
    assert await start_run(run, service) is None
    service.submit_error = FilesMissing(["0" * 64])
    assert await start_run(run, service) == RunNotStarted(run, "failed", service.submit_error.message)


async def request_via_worker(service: FakeService, method: str, target: str, body: Any, caller: Caller = ALICE) -> None:
    request = replace(service.request(method, target, body, caller), origin="worker", first_id=service.new_task_id())
    assert (await dispatch(request, service, is_relayed=True)).status == 200


async def pause_and_resume_as_root(service: FakeService) -> None:
    for is_paused in (True, False):
        assert (await service.call("PUT", f"{PATH}?owner=alice", {**NIGHTLY, "paused": is_paused}, ROOT))[0] == 200


def origins(service: FakeService) -> list[str]:
    return [decode_spec(row.spec).origin for row in service.stored.values()]


async def test_admin_cannot_change_tasks_of_another_users_schedule(service: FakeService) -> None:
    alice_path = f"{PATH}?owner=alice"
    assert (await service.call("PUT", alice_path, NIGHTLY, ROOT))[0] == 403
    task = {"type": "sim", "params": {"count": 1}}
    await service.call("PUT", PATH, {**NIGHTLY, "tasks": task})
    for other in (TASK, {**task, "env": {"BASH_ENV": "/tmp/x"}}, {**task, "params": {"count": 2}}, [task, TASK]):
        assert (await service.call("PUT", alice_path, {**NIGHTLY, "tasks": other}, ROOT))[0] in (400, 403)
    changed = {"tasks": {**task, "params": {"count": True}}, "every": "1h", "paused": True}
    _, response = await service.call("PUT", alice_path, changed, ROOT)
    assert (response["every"], response["paused"], repr(response["tasks"])) == (3600, True, repr(task))


async def test_admin_edit_does_not_raise_trust_level_of_schedule_created_via_worker(service: FakeService) -> None:
    await request_via_worker(service, "PUT", PATH, NIGHTLY)
    await pause_and_resume_as_root(service)
    await start_run(scheduled_run(service, NOW_UTC + 10), service)
    assert origins(service) == ["worker"]
    assert (await service.call("GET", PATH))[1]["origin"] == "worker"
    await service.call("DELETE", PATH)
    assert (await service.call("PUT", PATH, NIGHTLY))[1]["origin"] == "scheduler"


async def test_schedule_triggered_manually_via_worker_gets_only_worker_trust_level(service: FakeService) -> None:
    await service.call("PUT", PATH, {**NIGHTLY, "paused": True})
    await request_via_worker(service, "POST", f"{PATH}/run", None)
    assert origins(service) == ["worker"]


async def test_schedule_is_paused_when_owner_loses_access(service: FakeService) -> None:
    await service.call("PUT", PATH, NIGHTLY)
    await pause_and_resume_as_root(service)
    service.revoked.add("alice")
    await start_run(scheduled_run(service, NOW_UTC + 10), service)
    view = (await service.call("GET", PATH))[1]
    assert (view["paused"], view["paused_reason"]) == (True, "the user alice may no longer use taskd on head")
    assert not service.stored
    await pause_and_resume_as_root(service)
    await start_run(scheduled_run(service, NOW_UTC + 20), service)
    assert len(service.stored) == 1, "the administrator has reauthorized the schedule"
    assert (await service.call("GET", PATH))[1]["paused_reason"] == ""


@pytest.mark.parametrize("keys", [(b"old",), (b"new", b"old")], ids=["before the rotation", "during the grace period"])
async def test_schedule_created_via_worker_is_paused_after_cluster_key_rotation(
    service: FakeService, keys: tuple[bytes, ...]
) -> None:
    service.signer.set_secrets(keys)
    await service.call("PUT", PATH, NIGHTLY)
    await request_via_worker(service, "PUT", f"{PATH}?owner=alice", {**NIGHTLY, "cron": "* * * * *"}, ROOT)
    service.signer.set_secrets((b"new",), (b"old",))
    await pause_and_resume_as_root(service)
    await start_run(scheduled_run(service, NOW_UTC + 10), service)
    assert not service.stored
    assert "that key was replaced" in (await service.call("GET", PATH))[1]["paused_reason"]


async def test_schedule_created_via_worker_cannot_be_triggered_after_cluster_key_rotation(service: FakeService) -> None:
    await request_via_worker(service, "PUT", PATH, NIGHTLY)
    service.signer.set_secrets((b"new",))
    for _ in ("before the schedule is paused", "after that"):
        status, response = await service.call("POST", f"{PATH}/run")
        assert status == 409
        assert "that key was replaced" in response["error"]["message"]
    assert not service.stored
    await service.call("PUT", PATH, {**NIGHTLY, "paused": False})  # The owner resumes it.
    assert (await service.call("POST", f"{PATH}/run"))[0] == 200


@pytest.mark.parametrize("stolen", ["key", "token"])
@pytest.mark.parametrize(("argv", "is_paused"), [(["steal"], True), (["mine"], False)])
async def test_schedule_made_with_revoked_credentials_runs_only_after_owner_changes_its_tasks(
    service: FakeService, stolen: str, argv: list[str], is_paused: bool
) -> None:
    # The CLI sends the same tasks back with different whitespace.
    malicious = b'{"cron": "0 0 * * *", "tasks": {  "argv":  ["\\u0073teal"]}}'
    if stolen == "key":
        await request_via_worker(service, "PUT", PATH, malicious)
    else:
        assert (await service.call("PUT", PATH, malicious, replace(ALICE, token="laptop")))[0] == 200
    service.signer.set_secrets((b"new",))
    service.revoked.add("laptop")
    for paused in (True, False):
        assert (await service.call("PUT", PATH, {**NIGHTLY, "tasks": {"argv": argv}, "paused": paused}))[0] == 200
    await start_run(scheduled_run(service, NOW_UTC + 10), service)
    assert (await service.call("GET", PATH))[1]["paused"] == is_paused
    assert len(service.stored) == (0 if is_paused else 1)


async def test_request_from_inside_running_task_cannot_create_change_or_resume_schedule(
    service: FakeService, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A stolen token may have submitted the task, and the schedule would outlive that token."""
    monkeypatch.setattr(Leases, "get", lambda _self, _user: Lease("alice", "scheduler"))
    task = unix_auth._caller_for_pool_user("taskd-task-01")
    assert (await service.call("PUT", PATH, {**NIGHTLY, "paused": True}))[0] == 200
    for path in (PATH, "/v1/schedules/new"):
        status, response = await service.call("PUT", path, NIGHTLY, task)
        assert status == 403
        assert "a task may not" in response["error"]["message"]
    schedules = (await service.call("GET", "/v1/schedules", caller=task))[1]["schedules"]
    assert [(schedule["name"], schedule["paused"]) for schedule in schedules] == [("nightly", True)]


async def test_other_requests_are_served_while_schedules_are_listed(
    service: FakeService, monkeypatch: pytest.MonkeyPatch
) -> None:
    for number in range(10):
        await service.call("PUT", f"{PATH}{number}", NIGHTLY)
    calls: list[object] = []
    monkeypatch.setattr("taskd.api.endpoints.schedules.next_after", lambda *arguments: calls.append(arguments))
    listings = asyncio.gather(*(service.call("GET", "/v1/schedules") for _ in range(3)))
    counts = [0]
    while not listings.done():
        await asyncio.sleep(0)
        counts.append(len(calls))
    assert counts[-1] == 30
    assert max(later - earlier for earlier, later in pairwise(counts)) == 1


@pytest.mark.parametrize(
    ("caller", "origin", "may"), [(ROOT, "scheduler", True), (ROOT, "worker", False), (ALICE, "scheduler", False)]
)
def test_reserved_capacity_requires_admin_request_from_scheduler_node_not_worker_node(
    caller: Caller, origin: Role, may: bool
) -> None:
    assert ApiRequest("PUT", PATH, {}, caller, origin=origin).may_use_reserve == may


async def test_stored_schedule_with_an_ambiguous_name_still_runs_and_can_be_paused(
    service: FakeService, monkeypatch: pytest.MonkeyPatch
) -> None:
    part = TASK | {"name": "part"}
    schedule = NIGHTLY | {"tasks": [part, part, TASK | {"after": ["@part"]}]}
    assert (await service.call("PUT", PATH, schedule))[0] == 400
    with monkeypatch.context() as patch:
        patch.setattr("taskd.api.submit.validate.check_shared_names", lambda *_: asyncio.sleep(0))
        assert (await service.call("PUT", PATH, schedule))[0] == 200
    assert (await service.call("POST", f"{PATH}/run"))[0] == 200
    status, paused = await service.call("PUT", PATH, schedule | {"paused": True})
    assert (status, paused["paused"]) == (200, True)
