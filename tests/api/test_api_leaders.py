"""Requests during leader changes: every leader derives the same tasks, and standbys serve some reads."""

from __future__ import annotations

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
    standby = FakeService(leads=False)
    standby.leader, standby.stored = service, service.stored
    standby.now += 1  # So that it generates different IDs.
    return standby


# -- Resending ---------------------------------------------------------------------------------------------------------


async def test_a_request_makes_the_same_task_ids_on_any_leader(service: FakeService, standby: FakeService) -> None:
    await dispatch(REQUEST, standby)
    (sent,) = standby.relayed
    assert len(sent.first_id) == 16
    again = await dispatch(sent, service, is_relayed=True)
    assert len(service.stored) == 2
    assert sorted(service.stored)[0] == sent.first_id
    assert b'"existing":0' in again.body, "to the client they are new"
    assert (await dispatch(REQUEST, standby)).status == 200
    assert len(service.stored) == 4, "another request creates new tasks"


@pytest.mark.parametrize("error", [NoLeader(), Stopping()])
async def test_a_former_leader_relays_to_the_next_leader(service: FakeService, error: TaskdError) -> None:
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
async def test_a_former_leader_answers_no_leader_to_a_relayed_request(service: FakeService, error: Unavailable) -> None:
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
def test_no_leader_responses_are_recognised(response: ApiResponse, says: bool) -> None:
    assert is_no_leader_response(response) is says


async def test_a_retry_that_is_answered_twice_retries_once(service: FakeService, standby: FakeService) -> None:
    one, two = await service.add(), await service.add()
    service.end(one)
    selection = b'{"states": ["finished"]}'
    await dispatch(ApiRequest("POST", "/v1/tasks/retry", {}, ALICE, selection), standby)
    (sent,) = standby.relayed
    service.end(two)  # The selection has grown, so positions differ from the first pass.
    status, answer = await _ask(sent, service)
    assert status == 200
    again = [decode_spec(service.stored[raw_id(task)].spec).retry_of for task in answer["ids"]]
    assert sorted(again) == [raw_id(one), raw_id(two)]
    assert sum(1 for row in service.stored.values() if decode_spec(row.spec).retry_of == raw_id(one)) == 1

    standby.relayed.clear()
    await standby.ask("POST", f"/v1/tasks/{one}/retry")
    count = len(service.stored)
    await _ask(standby.relayed[0], service)
    assert len(service.stored) == count


async def _ask(request: ApiRequest, service: FakeService) -> tuple[int, Any]:
    import msgspec

    response = await dispatch(request, service, is_relayed=True)
    return response.status, msgspec.json.decode(response.body)


@pytest.mark.parametrize("durability", ["local", "replicated"])
async def test_the_answer_reports_the_durability(service: FakeService, durability: Any) -> None:
    service.durability = durability
    _, answer = await service.ask("POST", "/v1/tasks", {"argv": ["true"]})
    assert answer["durability"] == durability
    task = answer["ids"][0]
    service.end(task)
    _, answer = await service.ask("POST", "/v1/tasks?wait=1", {"argv": ["true"], "id": task})
    assert (answer["durability"], answer["existing"]) == (durability, 1)


async def test_results_that_may_be_superseded_are_marked(service: FakeService) -> None:
    task = await service.add()
    service.doubted.add(TERM.node_id)
    assert (await service.ask("GET", f"/v1/tasks/{task}"))[1]["provisional"] is False, "it has not finished"
    service.end(task)
    assert (await service.ask("GET", f"/v1/tasks/{task}"))[1]["provisional"] is True
    assert (await service.ask("GET", "/v1/tasks"))[1]["tasks"][0]["provisional"] is True
    assert (await service.ask("GET", f"/v1/tasks/{task}/result"))[1]["provisional"] is True
    _, waited = await service.ask("POST", "/v1/tasks/wait", {"ids": [task]})
    assert waited["results"][0]["provisional"] is True
    _, accepted = await service.ask("POST", "/v1/tasks?wait=1", {"argv": ["true"], "id": task})
    assert accepted["results"][0]["provisional"] is True


# -- Reads on standbys -------------------------------------------------------------------------------------------------

READS = ["/v1/tasks/{}", "/v1/tasks/{}/attempts", "/v1/tasks/{}/result", "/v1/tasks/{}/result?wait=5"]


@pytest.mark.parametrize("target", READS)
async def test_a_standby_in_sync_answers_for_ended_tasks(
    service: FakeService, standby: FakeService, target: str
) -> None:
    standby.allowed_reads = LocalReads.SETTLED
    done, waiting = await service.add(), await service.add()
    service.end(done)
    assert (await standby.ask("GET", target.format(done)))[0] == 200
    assert standby.relayed == []
    for name in (waiting, done[-6:], "last", "00000000-0000-7000-8000-000000000000"):
        asking = asyncio.ensure_future(standby.ask("GET", target.format(name)))
        if name == waiting and "wait" in target:
            await service.looked.wait()
            service.end(waiting)
        await asking
        assert len(standby.relayed) == 1, name
        standby.relayed.clear()


async def test_a_standby_asks_the_leader_about_a_result_that_may_be_provisional(
    service: FakeService, standby: FakeService
) -> None:
    standby.allowed_reads = LocalReads.SETTLED
    standby.doubted.add(TERM.node_id)
    task = await service.add()
    service.end(task)
    assert (await standby.ask("GET", f"/v1/tasks/{task}"))[1]["provisional"] is False
    assert len(standby.relayed) == 1


async def test_a_standby_in_sync_answers_waits_for_ended_tasks(service: FakeService, standby: FakeService) -> None:
    standby.allowed_reads = LocalReads.SETTLED
    one, two = await service.add(), await service.add()
    service.end(one)
    for is_stream in (False, True):
        assert (await standby.ask("POST", "/v1/tasks/wait", {"ids": [one, one], "stream": is_stream}))[0] == 200
    assert standby.relayed == []
    await standby.ask("POST", "/v1/tasks/wait", {"ids": [one, two], "timeout": 0})
    await standby.ask("POST", "/v1/tasks/wait", {"ids": [one, two[-6:]], "timeout": 0})
    await standby.ask("POST", "/v1/tasks/wait", b"nonsense")
    await standby.ask("GET", "/v1/tasks")
    await standby.ask("GET", f"/v1/tasks/{one}/explain")
    assert len(standby.relayed) == 5


async def test_a_scheduler_without_a_leader_answers_from_its_store(service: FakeService, standby: FakeService) -> None:
    standby.allowed_reads, standby.leader = LocalReads.ALL, None
    task = await service.add()
    assert (await standby.ask("GET", "/v1/tasks/last"))[1]["id"] == task
    assert (await standby.ask("GET", f"/v1/tasks/{task[-6:]}/result"))[1]["state"] == "queued"
    assert [found["id"] for found in (await standby.ask("GET", "/v1/tasks"))[1]["tasks"]] == [task]
    asking = asyncio.ensure_future(standby.ask("POST", "/v1/tasks/wait", {"ids": [task]}))
    await asyncio.wait({asyncio.ensure_future(standby.looked.wait()), asking}, return_when=asyncio.FIRST_COMPLETED)
    standby.end(task)
    assert (await asking)[1]["results"][0]["state"] == "succeeded"
    assert standby.relayed == []


async def test_without_a_leader_an_unknown_task_is_asked_of_another_scheduler(
    service: FakeService, standby: FakeService
) -> None:
    standby.allowed_reads, standby.stored = LocalReads.ALL, {}
    task = await service.add()
    assert (await standby.ask("GET", f"/v1/tasks/{task}"))[1]["id"] == task
    assert len(standby.relayed) == 1


async def test_only_the_leader_accepts_writes(service: FakeService, standby: FakeService) -> None:
    standby.allowed_reads, standby.leader = LocalReads.ALL, None
    task = await service.add()
    for target in ("/v1/tasks", f"/v1/tasks/{task}/cancel", "/v1/tasks/cancel"):
        status, answer = await standby.ask("POST", target, {"argv": ["true"]} if target == "/v1/tasks" else {})
        assert (status, answer["error"]["code"]) == (503, "no_leader")


# -- The cluster -------------------------------------------------------------------------------------------------------


async def test_the_cluster_is_shown_as_the_leader_sees_it(service: FakeService, standby: FakeService) -> None:
    service.durability = "replicated"
    _, answer = await standby.ask("GET", "/v1/cluster")
    assert (answer["name"], answer["node_id"], answer["durability"]) == ("second", 9, "replicated")
    assert answer["replicas"][0]["replication"] == "leading"
    _, own = await standby.ask("GET", "/v1/cluster?own=1")
    assert own["durability"] == "local"


async def test_a_node_reports_its_own_view_if_the_leader_does_not_answer(
    standby: FakeService, monkeypatch: pytest.MonkeyPatch
) -> None:
    standby.leader = None
    silent = (False, "down", "the leader, head, is not responding")
    _, answer = await standby.ask("GET", "/v1/cluster")
    assert answer["name"] == "second"
    assert (answer["by_leader"], answer["health"], answer["reason"]) == silent
    assert await standby.ask("GET", "/readyz") == (503, {"ready": False, "reason": silent[2]})

    async def never(request: ApiRequest) -> ApiResponse:
        await asyncio.Event().wait()
        raise AssertionError

    monkeypatch.setattr(cluster, "LEADER_TIMEOUT_S", 0.001)
    standby.relay = never  # type: ignore[method-assign]
    _, answer = await standby.ask("GET", "/v1/cluster", caller=Caller("x", False))
    assert (answer["by_leader"], answer["health"], answer["reason"]) == silent
    assert (await standby.ask("GET", "/readyz"))[0] == 503


async def test_the_cluster_view_of_a_former_leader_is_ignored(service: FakeService, standby: FakeService) -> None:
    service.is_leader = False
    assert (await standby.ask("GET", "/v1/cluster"))[1]["name"] == "second"
    assert (await standby.ask("GET", "/readyz"))[0] == 503


async def test_unknown_fields_from_a_newer_leader_are_ignored(standby: FakeService) -> None:
    ask_leader = standby.relay

    async def relay(request: ApiRequest) -> ApiResponse:
        response = await ask_leader(request)
        document = {**json.loads(response.body), "new": 1}
        document["replicas"][0]["new"] = 2
        return ApiResponse(body=json.dumps(document).encode())

    standby.relay = relay  # type: ignore[method-assign]
    _, answer = await standby.ask("GET", "/v1/cluster")
    assert (answer["by_leader"], answer["name"], "new" in answer) == (True, "second", False)


async def test_a_node_that_became_leader_meanwhile_answers_itself(standby: FakeService) -> None:
    async def lose(request: ApiRequest) -> ApiResponse:
        standby.is_leader = True
        raise NoLeader()

    standby.relay = lose  # type: ignore[method-assign]
    _, answer = await standby.ask("GET", "/v1/cluster")
    assert (answer["by_leader"], answer["health"]) == (True, "ok")


async def test_a_node_is_ready_where_its_leader_takes_tasks(service: FakeService, standby: FakeService) -> None:
    assert await standby.ask("GET", "/readyz") == (200, {"ready": True, "reason": ""})
    service.refuses = "the disk is full"
    for node in (service, standby):
        assert await node.ask("GET", "/readyz") == (503, {"ready": False, "reason": "the disk is full"})
    standby.is_ready = False
    assert (await standby.ask("GET", "/readyz"))[1]["reason"] == "no leader is known"
