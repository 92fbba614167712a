"""Nodes, the cluster, events, and the health routes of a node."""

import asyncio
import re
from pathlib import Path
from uuid import UUID

import msgspec
import pytest
from msgspec.structs import replace

from taskd.api.service import Caller
from taskd.schema.cluster import EVENT_KINDS, EventView, PauseRequest
from taskd.schema.problems import ProblemView
from taskd.version import VERSION
from tests.support.fake_service import ALICE, BOB, NOW_UTC, ROOT, FakeService, node_view


async def test_nodes_are_listed_and_found_by_id_or_name(service: FakeService) -> None:
    status, payload = await service.call("GET", "/v1/nodes")
    assert (status, [node["name"] for node in payload["nodes"]]) == (200, ["head", "worker-a"])
    for name in ("8", "worker-a"):
        status, node = await service.call("GET", f"/v1/nodes/{name}")
        assert (status, node["node_id"], node["capacity"]) == (200, 8, {"cpus": 2.0})
    status, payload = await service.call("GET", "/v1/nodes/9")
    assert (status, payload["error"]["code"]) == (404, "not_found")


async def test_duplicate_node_name_is_ambiguous(service: FakeService) -> None:
    service.nodes_by_id[12] = node_view(12, "worker-a")
    status, payload = await service.call("GET", "/v1/nodes/worker-a")
    assert (status, payload["error"]["code"]) == (409, "ambiguous")
    assert "8 (worker), 12 (worker)" in payload["error"]["message"]
    assert (await service.call("GET", "/v1/nodes/12"))[0] == 200
    service.nodes_by_id[12] = node_view(12, "worker-a", ["scheduler"])
    status, node = await service.call("POST", "/v1/nodes/worker-a/drain", None, ROOT)
    assert (status, node["node_id"]) == (200, 8), "only a worker can be drained"


@pytest.mark.parametrize(("body", "reason"), [(None, ""), ({}, ""), ({"reason": "kernel update"}, "kernel update")])
async def test_admin_can_drain_and_resume_worker(service: FakeService, body: object, reason: str) -> None:
    status, node = await service.call("POST", "/v1/nodes/worker-a/drain", body, ROOT)
    assert (status, node["state"], node["drain_reason"]) == (200, "drained", reason)
    status, node = await service.call("POST", "/v1/nodes/8/resume", None, ROOT)
    assert (status, node["state"], node["drain_reason"]) == (200, "up", "")


async def test_invalid_drain_and_resume_requests_are_rejected(service: FakeService) -> None:
    for action in ("drain", "resume"):
        assert (await service.call("POST", f"/v1/nodes/8/{action}", {}, ALICE))[0] == 403
        assert (await service.call("POST", f"/v1/nodes/9/{action}", {}, ROOT))[0] == 404
        assert (await service.call("POST", f"/v1/nodes/7/{action}", {}, ROOT))[0] == 404
    assert (await service.call("POST", "/v1/nodes/8/drain", {"why": "x"}, ROOT))[0] == 400
    assert service.nodes_by_id[8].state == "up"


async def test_only_admins_can_reload_node_or_set_handler_environment(service: FakeService) -> None:
    assert (await service.call("POST", "/v1/node/reload", None, ALICE))[0] == 403
    assert await service.call("POST", "/v1/node/reload", None, ROOT) == (200, {"errors": [], "needs_restart": []})
    for option in ({"env": {"BASH_ENV": "x"}}, {"cwd": "/tmp"}):
        assert (await service.call("POST", "/v1/tasks", {"type": "resize", **option}, ALICE))[0] == 400
        assert (await service.call("POST", "/v1/tasks", {"type": "resize", **option}, ROOT))[0] < 300


async def test_pausing_node_requires_admin_or_pause_group_membership(service: FakeService) -> None:
    assert (await service.call("POST", "/v1/node/pause", None, ALICE))[0] == 403, "any task could send this request"
    pause_user = replace(ALICE, may_pause=True)
    status, payload = await service.call("POST", "/v1/node/pause", {"duration": 60}, pause_user)
    assert (status, payload["unavailable_reason"], service.pause) == (200, "paused by alice", PauseRequest(60))
    assert (await service.call("POST", "/v1/node/resume", None, ALICE))[0] == 403
    assert service.pause is not None
    assert (await service.call("POST", "/v1/node/resume", None, replace(ROOT, is_remote=True)))[0] == 200
    assert service.pause is None
    assert (await service.call("POST", "/v1/node/pause", None, pause_user))[0] == 200
    assert service.pause == PauseRequest(8 * 3600)


async def test_forget_endpoint_removes_node_only_if_its_state_is_lost(service: FakeService) -> None:
    assert (await service.call("POST", "/v1/nodes/worker-a/forget", None, ALICE))[0] == 403
    status, payload = await service.call("POST", "/v1/nodes/worker-a/forget", None, ROOT)
    assert (status, payload["error"]["code"]) == (409, "conflict")
    service.nodes_by_id[8] = msgspec.structs.replace(service.nodes_by_id[8], state="lost")
    status, node = await service.call("POST", "/v1/nodes/worker-a/forget", None, ROOT)
    assert (status, node["name"]) == (200, "worker-a")
    assert (await service.call("POST", "/v1/nodes/worker-a/forget", None, ROOT))[0] == 404


async def test_forget_endpoint_removes_both_scheduler_and_worker_with_given_name(service: FakeService) -> None:
    for node_id, roles in ((21, ["scheduler"]), (22, ["worker"])):
        view = msgspec.structs.replace(service.nodes_by_id[8], node_id=node_id, name="old", roles=roles, state="lost")
        service.nodes_by_id[node_id] = view
    assert (await service.call("POST", "/v1/nodes/old/forget", None, ROOT))[0] == 200
    assert service.audited[-1][1].audit_note == "forgot old: 22 (worker), 21 (scheduler)"
    assert "old" not in [view.name for view in service.nodes_by_id.values()]


async def test_queue_update_preserves_unspecified_settings(service: FakeService) -> None:
    gpu = "/v1/queues/gpu%2Fbig"
    assert (await service.call("GET", gpu))[0] == 404
    assert (await service.call("PUT", gpu, {"max_concurrent": 8}, ALICE))[0] == 403
    status, payload = await service.call("PUT", gpu, {"max_concurrent": 8, "priority": 1}, ROOT)
    assert (status, payload["name"], payload["max_concurrent"], payload["priority"]) == (200, "gpu/big", 8, 1)
    assert service.audited[-1][1].audit_note == 'set queue gpu/big {"max_concurrent":8,"priority":1}'
    status, payload = await service.call("PUT", gpu, {"paused": True}, ROOT)
    assert (payload["max_concurrent"], payload["paused"], payload["priority"]) == (8, True, 1)
    status, payload = await service.call("PUT", gpu, {"max_concurrent": None, "paused": False}, ROOT)
    assert (payload["max_concurrent"], payload["paused"], payload["priority"]) == (None, False, 1)
    assert (await service.call("GET", "/v1/queues"))[1]["queues"] == [payload]
    assert (await service.call("DELETE", gpu, None, ALICE))[0] == 403
    assert await service.call("DELETE", gpu, None, ROOT) == (200, payload)
    assert (await service.call("DELETE", gpu, None, ROOT))[0] == 404


@pytest.mark.parametrize(
    "body", [{"max_concurrent": 0}, {"max_concurrent": "8"}, {"pause": True}, {"priority": 1e9}, []]
)
async def test_invalid_queue_settings_are_rejected(service: FakeService, body: object) -> None:
    assert (await service.call("PUT", "/v1/queues/gpu", body, ROOT))[0] == 400
    assert (await service.call("PUT", "/v1/queues/a,b", {}, ROOT))[0] == 400
    assert (await service.call("PUT", "/v1/queues/" + "x" * 256, {}, ROOT))[0] == 400
    assert service.settings == {}


@pytest.mark.parametrize(
    ("caller", "details"), [(ROOT, ["password 1234", "nightly"]), (ALICE, ["", "nightly"]), (BOB, ["", ""])]
)
async def test_cluster_health_problem_details_are_visible_only_to_admins_and_owner(
    service: FakeService, monkeypatch: pytest.MonkeyPatch, caller: Caller, details: list[str]
) -> None:
    module = ProblemView("handlers", 8, "worker-a", 1.0, "module shop", "", "password 1234")
    schedule = ProblemView("schedule", None, "", 1.0, "a schedule", "", "nightly", ALICE.user)
    view = service.status().with_problems([module, schedule])
    monkeypatch.setattr(service, "status", lambda: view)
    _, accepted = await service.call("POST", "/v1/tasks", {"argv": ["true"]}, caller=caller)
    for path in ("/v1/cluster", f"/v1/tasks/{accepted['ids'][0]}/explain"):
        _, payload = await service.call("GET", path, caller=caller)
        assert [problem["detail"] for problem in payload["problems"]] == details
    assert (view.health, view.reason) == ("degraded", "worker-a: module shop; a schedule")


async def test_cluster_and_handlers_endpoints_return_leader_health_and_handler_list(service: FakeService) -> None:
    status, payload = await service.call("GET", "/v1/cluster")
    assert (status, payload["leader_name"], payload["health"]) == (200, "head", "ok")
    status, payload = await service.call("GET", "/v1/handlers")
    assert status == 200
    assert payload["handlers"] == [
        {
            "type": "resize",
            "summary": "Resize an image.",
            "version": "1",
            "schema": {"type": "object"},
            "nodes": [8],
            "retries": 0,
            "timeout": 0.0,
            "concurrency": 1,
        }
    ]


async def test_health_readiness_and_metrics_routes(service: FakeService) -> None:
    assert await service.call("GET", "/healthz") == (200, {"status": "ok"})
    assert await service.call("GET", "/readyz") == (200, {"ready": True, "reason": ""})
    service.is_ready = False
    assert await service.call("GET", "/readyz") == (503, {"ready": False, "reason": "no leader is known"})
    assert await service.call("GET", "/metrics") == (200, "taskd_is_leader 1\n")
    status, payload = await service.call("GET", "/")
    assert (status, payload["version"], payload["openapi"]) == (200, VERSION, "/openapi.json")


# -- Events ------------------------------------------------------------------------------------------------------------


async def stream_events(service: FakeService, target: str, *sent: EventView) -> list[tuple[str, EventView]]:
    """Publish events, and return the (name, event) pairs that the stream at `target` delivers."""
    response = await service.response("GET", target)
    assert (response.status, response.content_type) == (200, "text/event-stream")
    assert response.stream is not None
    for event in (*sent, None):
        service.event_queue.put_nowait(event)
    text = b"".join([part async for part in response.stream]).decode()
    blocks = text.removesuffix("\n\n").split("\n\n")
    assert blocks[0].startswith("retry: ")
    events = []
    for block in blocks[1:]:
        name, data = block.splitlines()
        events.append((name.removeprefix("event: "), msgspec.json.decode(data.removeprefix("data: "), type=EventView)))
    assert service.open_streams == 0
    return events


async def test_events_are_streamed_as_server_sent_events(service: FakeService) -> None:
    queued = EventView("task.queued", NOW_UTC, str(UUID(int=1)))
    lost = EventView("node.lost", NOW_UTC, node_id=8, detail="two\nlines")
    assert await stream_events(service, "/v1/events", queued, lost) == [("task.queued", queued), ("node.lost", lost)]


async def test_events_can_be_filtered_by_kind_and_task(service: FakeService) -> None:
    one, two = await service.add(), await service.add()
    sent = [
        EventView("task.running", NOW_UTC, one), EventView("task.failed", NOW_UTC, two), EventView("node.up", NOW_UTC),
        EventView("leader.changed", NOW_UTC),
    ]  # fmt: skip
    for query, expected in [
        ("kind=task", sent[:2]),
        ("kind=task.failed,node", sent[1:3]),
        (f"task={one[-6:]}", sent[:1]),
        (f"task={one},{two}&kind=task.failed", sent[1:2]),
    ]:
        assert [event for _, event in await stream_events(service, f"/v1/events?{query}", *sent)] == expected
    assert (await service.call("GET", "/v1/events?task=ffff"))[0] == 404


async def test_unknown_event_kinds_are_rejected(service: FakeService) -> None:
    for kind in ("bogus", "task.lost", "TASK", "node.up.x"):
        status, payload = await service.call("GET", f"/v1/events?kind=node,{kind}")
        assert (status, payload["error"]["field"]) == (400, "kind")
        assert payload["error"]["message"].startswith(
            f"{kind!r} is not an event kind or a prefix of one: task.scheduled, "
        )


def test_event_kinds_match_documentation() -> None:
    document = (Path(__file__).parents[2] / "docs" / "reference/http-api.md").read_text()
    metadata = set(
        re.findall(r"`((?:task|node|leader|standby|schedule|setting|durability|problem)\.[a-z_]+|gap)`", document)
    )
    assert metadata <= {*EVENT_KINDS}
    assert {kind for kind in EVENT_KINDS if not kind.startswith("task.")} <= metadata


async def test_event_stream_subscribes_before_responding(service: FakeService) -> None:
    response = await service.response("GET", "/v1/events")
    assert service.open_streams == 1
    await response.stream.aclose()  # type: ignore[union-attr]
    assert service.open_streams == 0


async def test_closing_event_stream_between_events_unsubscribes(service: FakeService) -> None:
    response = await service.response("GET", "/v1/events")
    assert response.stream is not None
    await anext(response.stream)
    service.event_queue.put_nowait(EventView("node.up", NOW_UTC))
    await anext(response.stream)
    await response.stream.aclose()  # type: ignore[attr-defined]
    assert service.open_streams == 0


async def test_cancelling_blocked_event_reader_unsubscribes(service: FakeService) -> None:
    response = await service.response("GET", "/v1/events")
    assert response.stream is not None
    assert (await anext(response.stream)).startswith(b"retry")
    service.event_queue.put_nowait(EventView("node.up", NOW_UTC))
    assert b"node.up" in await anext(response.stream)
    reader = asyncio.create_task(anext(response.stream))  # type: ignore[arg-type]
    await asyncio.sleep(0)
    reader.cancel()
    with pytest.raises(asyncio.CancelledError):
        await reader
    assert service.open_streams == 0
