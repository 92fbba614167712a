"""Requests during leader changes: every leader derives the same tasks, and standbys serve some reads."""

import asyncio
import json
from typing import Any

import pytest
from msgspec.structs import replace

from taskd.api.dispatch import dispatch, error_response, is_no_leader_response
from taskd.api.endpoints import cluster
from taskd.api.service import ApiRequest, ApiResponse, Caller, LocalReads
from taskd.core.tasks.spec import decode_spec
from taskd.errors import Forbidden, NoLeader, Stopping, TaskdError, Unavailable
from tests.support.fake_service import ALICE, TERM, FakeService, raw_id

REQUEST = ApiRequest("POST", "/v1/tasks", {}, ALICE, b'[{"argv": ["a"]}, {"argv": ["b"]}]')


@pytest.fixture
def standby(service: FakeService) -> FakeService:
    """A standby that shares the leader's store."""
    standby = FakeService(is_leader=False)
    standby.leader, standby.stored = service, service.stored
    standby.now += 1  # So that it generates different IDs.
    return standby


# -- Resending ---------------------------------------------------------------------------------------------------------


async def test_resent_request_creates_same_task_ids_on_any_leader(service: FakeService, standby: FakeService) -> None:
    await dispatch(REQUEST, standby)
    (sent,) = standby.relayed
    assert len(sent.first_id) == 16
    again = await dispatch(sent, service, is_relayed=True)
    assert len(service.stored) == 2
    assert sorted(service.stored)[0] == sent.first_id
    assert b'"existing":0' in again.body, "the tasks are new to the client"
    assert (await dispatch(REQUEST, standby)).status == 200
    assert len(service.stored) == 4, "another request creates new tasks"


@pytest.mark.parametrize("error", [NoLeader(), Stopping()])
async def test_former_leader_relays_to_new_leader(service: FakeService, error: TaskdError) -> None:
    former = FakeService()
    former.submit_error = error
    relayed: list[ApiRequest] = []

    async def relay(request: ApiRequest) -> ApiResponse:
        relayed.append(request)
        return await dispatch(request, service, is_relayed=True)

    former.relay = relay  # type: ignore[method-assign]
    assert (await dispatch(REQUEST, former)).status == 200
    assert len(service.stored) == 2
    assert sorted(service.stored)[0] == relayed[0].first_id


@pytest.mark.parametrize("error", [NoLeader(), Stopping()])
async def test_former_leader_returns_no_leader_for_relayed_request(service: FakeService, error: Unavailable) -> None:
    service.submit_error = error
    first_id = service.new_task_id()
    response = await dispatch(replace(REQUEST, first_id=first_id), service, is_relayed=True)
    assert is_no_leader_response(response)


@pytest.mark.parametrize(
    ("response", "says"),
    [
        (error_response(NoLeader()), True),
        (error_response(Unavailable()), False),
        (error_response(Forbidden()), False),
        (ApiResponse(503, body=b"nonsense"), False),
        (ApiResponse(body=error_response(NoLeader()).body), False),
    ],
)
def test_no_leader_responses_are_recognized(response: ApiResponse, says: bool) -> None:
    assert is_no_leader_response(response) is says


async def test_task_retry_request_resent_to_leader_creates_no_duplicates(
    service: FakeService, standby: FakeService
) -> None:
    one, two = await service.add(), await service.add()
    service.finish(one)
    selection = b'{"states": ["finished"]}'
    await dispatch(ApiRequest("POST", "/v1/tasks/retry", {}, ALICE, selection), standby)
    (sent,) = standby.relayed
    service.finish(two)  # The selection has grown, so positions differ from the first pass.
    status, payload = await _dispatch_relayed(sent, service)
    assert status == 200
    again = [decode_spec(service.stored[raw_id(task)].spec).retry_of for task in payload["ids"]]
    assert sorted(again) == [raw_id(one), raw_id(two)]
    assert sum(1 for row in service.stored.values() if decode_spec(row.spec).retry_of == raw_id(one)) == 1

    standby.relayed.clear()
    await standby.call("POST", f"/v1/tasks/{one}/retry")
    count = len(service.stored)
    await _dispatch_relayed(standby.relayed[0], service)
    assert len(service.stored) == count


async def _dispatch_relayed(request: ApiRequest, service: FakeService) -> tuple[int, Any]:
    import msgspec

    response = await dispatch(request, service, is_relayed=True)
    return response.status, msgspec.json.decode(response.body)


@pytest.mark.parametrize("durability", ["local", "replicated"])
async def test_submit_response_reports_whether_tasks_are_replicated_or_only_local(
    service: FakeService, durability: Any
) -> None:
    service.durability = durability
    _, payload = await service.call("POST", "/v1/tasks", {"argv": ["true"]})
    assert payload["durability"] == durability
    task = payload["ids"][0]
    service.finish(task)
    _, payload = await service.call("POST", "/v1/tasks?wait=1", {"argv": ["true"], "id": task})
    assert (payload["durability"], payload["existing"]) == (durability, 1)


async def test_results_that_another_leader_could_override_are_marked_provisional(service: FakeService) -> None:
    task = await service.add()
    service.provisional_leaders.add(TERM.node_id)
    assert (await service.call("GET", f"/v1/tasks/{task}"))[1]["provisional"] is False, "it has not finished"
    service.finish(task)
    assert (await service.call("GET", f"/v1/tasks/{task}"))[1]["provisional"] is True
    assert (await service.call("GET", "/v1/tasks"))[1]["tasks"][0]["provisional"] is True
    assert (await service.call("GET", f"/v1/tasks/{task}/result"))[1]["provisional"] is True
    _, waited = await service.call("POST", "/v1/tasks/wait", {"ids": [task]})
    assert waited["results"][0]["provisional"] is True
    _, accepted = await service.call("POST", "/v1/tasks?wait=1", {"argv": ["true"], "id": task})
    assert accepted["results"][0]["provisional"] is True


# -- Reads on standbys -------------------------------------------------------------------------------------------------

READS = ["/v1/tasks/{}", "/v1/tasks/{}/attempts", "/v1/tasks/{}/result", "/v1/tasks/{}/result?wait=5"]


@pytest.mark.parametrize("target", READS)
async def test_in_sync_standby_serves_finished_tasks_locally(
    service: FakeService, standby: FakeService, target: str
) -> None:
    standby.allowed_reads = LocalReads.SETTLED
    done, waiting = await service.add(), await service.add()
    service.finish(done)
    assert (await standby.call("GET", target.format(done)))[0] == 200
    assert standby.relayed == []
    for name in (waiting, done[-6:], "last", "00000000-0000-7000-8000-000000000000"):
        pending = asyncio.ensure_future(standby.call("GET", target.format(name)))
        if name == waiting and "wait" in target:
            await service.has_waiter.wait()
            service.finish(waiting)
        await pending
        assert len(standby.relayed) == 1, name
        standby.relayed.clear()


async def test_standby_relays_read_to_leader_if_task_result_is_still_provisional(
    service: FakeService, standby: FakeService
) -> None:
    standby.allowed_reads = LocalReads.SETTLED
    standby.provisional_leaders.add(TERM.node_id)
    task = await service.add()
    service.finish(task)
    assert (await standby.call("GET", f"/v1/tasks/{task}"))[1]["provisional"] is False
    assert len(standby.relayed) == 1


async def test_in_sync_standby_serves_waits_for_finished_tasks(service: FakeService, standby: FakeService) -> None:
    standby.allowed_reads = LocalReads.SETTLED
    one, two = await service.add(), await service.add()
    service.finish(one)
    for is_stream in (False, True):
        assert (await standby.call("POST", "/v1/tasks/wait", {"ids": [one, one], "stream": is_stream}))[0] == 200
    assert standby.relayed == []
    await standby.call("POST", "/v1/tasks/wait", {"ids": [one, two], "timeout": 0})
    await standby.call("POST", "/v1/tasks/wait", {"ids": [one, two[-6:]], "timeout": 0})
    await standby.call("POST", "/v1/tasks/wait", b"nonsense")
    await standby.call("GET", "/v1/tasks")
    await standby.call("GET", f"/v1/tasks/{one}/explain")
    assert len(standby.relayed) == 5


async def test_leaderless_scheduler_serves_reads_from_its_store(service: FakeService, standby: FakeService) -> None:
    standby.allowed_reads, standby.leader = LocalReads.ALL, None
    task = await service.add()
    assert (await standby.call("GET", "/v1/tasks/last"))[1]["id"] == task
    assert (await standby.call("GET", f"/v1/tasks/{task[-6:]}/result"))[1]["state"] == "queued"
    assert [listed["id"] for listed in (await standby.call("GET", "/v1/tasks"))[1]["tasks"]] == [task]
    pending = asyncio.ensure_future(standby.call("POST", "/v1/tasks/wait", {"ids": [task]}))
    await asyncio.wait({asyncio.ensure_future(standby.has_waiter.wait()), pending}, return_when=asyncio.FIRST_COMPLETED)
    standby.finish(task)
    assert (await pending)[1]["results"][0]["state"] == "succeeded"
    assert standby.relayed == []


async def test_scheduler_without_known_leader_tries_to_relay_reads_of_tasks_not_in_its_store(
    service: FakeService, standby: FakeService
) -> None:
    standby.allowed_reads, standby.stored = LocalReads.ALL, {}
    task = await service.add()
    assert (await standby.call("GET", f"/v1/tasks/{task}"))[1]["id"] == task
    assert len(standby.relayed) == 1


async def test_only_leader_accepts_writes(service: FakeService, standby: FakeService) -> None:
    standby.allowed_reads, standby.leader = LocalReads.ALL, None
    task = await service.add()
    for target in ("/v1/tasks", f"/v1/tasks/{task}/cancel", "/v1/tasks/cancel"):
        status, payload = await standby.call("POST", target, {"argv": ["true"]} if target == "/v1/tasks" else {})
        assert (status, payload["error"]["code"]) == (503, "no_leader")


# -- The cluster -------------------------------------------------------------------------------------------------------


async def test_standby_returns_leaders_cluster_view(service: FakeService, standby: FakeService) -> None:
    service.durability = "replicated"
    _, payload = await standby.call("GET", "/v1/cluster")
    assert (payload["name"], payload["node_id"], payload["durability"]) == ("second", 9, "replicated")
    assert payload["replicas"][0]["replication"] == "leading"
    _, local_view = await standby.call("GET", "/v1/cluster?own=1")
    assert local_view["durability"] == "local"


async def test_node_reports_local_view_when_leader_is_unresponsive(
    standby: FakeService, monkeypatch: pytest.MonkeyPatch
) -> None:
    standby.leader = None
    expected = (False, "down", "the leader, head, is not responding")
    _, payload = await standby.call("GET", "/v1/cluster")
    assert payload["name"] == "second"
    assert (payload["by_leader"], payload["health"], payload["reason"]) == expected
    assert await standby.call("GET", "/readyz") == (503, {"ready": False, "reason": expected[2]})

    async def hang(request: ApiRequest) -> ApiResponse:
        await asyncio.Event().wait()
        raise AssertionError

    monkeypatch.setattr(cluster, "LEADER_TIMEOUT_S", 0.001)
    standby.relay = hang  # type: ignore[method-assign]
    _, payload = await standby.call("GET", "/v1/cluster", caller=Caller("x", False))
    assert (payload["by_leader"], payload["health"], payload["reason"]) == expected
    assert (await standby.call("GET", "/readyz"))[0] == 503


async def test_cluster_view_from_former_leader_is_ignored(service: FakeService, standby: FakeService) -> None:
    service.has_leadership = False
    assert (await standby.call("GET", "/v1/cluster"))[1]["name"] == "second"
    assert (await standby.call("GET", "/readyz"))[0] == 503


async def test_unknown_fields_from_a_newer_leader_are_ignored(standby: FakeService) -> None:
    original_relay = standby.relay

    async def relay(request: ApiRequest) -> ApiResponse:
        response = await original_relay(request)
        document = {**json.loads(response.body), "new": 1}
        document["replicas"][0]["new"] = 2
        return ApiResponse(body=json.dumps(document).encode())

    standby.relay = relay  # type: ignore[method-assign]
    _, payload = await standby.call("GET", "/v1/cluster")
    assert (payload["by_leader"], payload["name"], "new" in payload) == (True, "second", False)


async def test_node_that_becomes_leader_while_relaying_status_request_serves_it_locally(standby: FakeService) -> None:
    async def become_leader(request: ApiRequest) -> ApiResponse:
        standby.has_leadership = True
        raise NoLeader()

    standby.relay = become_leader  # type: ignore[method-assign]
    _, payload = await standby.call("GET", "/v1/cluster")
    assert (payload["by_leader"], payload["health"]) == (True, "ok")


async def test_node_is_ready_only_if_leader_accepts_tasks(service: FakeService, standby: FakeService) -> None:
    assert await standby.call("GET", "/readyz") == (200, {"ready": True, "reason": ""})
    service.rejection_reason = "the disk is full"
    for node in (service, standby):
        assert await node.call("GET", "/readyz") == (503, {"ready": False, "reason": "the disk is full"})
    standby.is_ready = False
    assert (await standby.call("GET", "/readyz"))[1]["reason"] == "no leader is known"
