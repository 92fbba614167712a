"""`[api] read = "own"`: Bob calls every route, and no response reveals what Alice's tasks do."""

from typing import Any

import msgspec
import pytest

from taskd.api.route import Route
from taskd.api.routes import ROUTES
from taskd.api.service import Caller, LocalReads
from taskd.api.visibility import redact_row
from taskd.core.tasks.spec import ErrorInfo, Outcome, Record, Report, ResultFiles, TaskState, decode_record, encode
from taskd.protocol.messages import AttemptOrigin
from taskd.schema.cluster import EventView
from taskd.schema.tasks import ProgressView
from tests.support.fake_service import ALICE, BOB, NOW_UTC, ROOT, FakeService, raw_id, written

CANARY = "hush"
ARCHIVE = "5ec7e7" * 10 + "5ec7"  # A digest grants access to files. Being hex, it cannot contain the canary.
COMMAND: dict[str, Any] = {
    "argv": [CANARY, "{}"], "name": CANARY, "labels": {CANARY: CANARY}, "env": {CANARY: CANARY}, "cwd": CANARY,
    "constraints": [CANARY], "software": CANARY, "secrets": {CANARY.upper(): CANARY}, "fetch": [CANARY],
    "send": [ARCHIVE],
    "input_file": ARCHIVE,
}  # fmt: skip
TASKS: tuple[dict[str, Any], ...] = (
    COMMAND,
    {"shell": CANARY, "submit_dir": {"path": f"/{CANARY}", "inode": 1}},
    {"type": CANARY, "params": {CANARY: CANARY}},
    {"type": "http", "http": {"url": f"http://{CANARY}/", "headers": {CANARY: CANARY}}, "params": CANARY},
    COMMAND | {"array": {"items": [CANARY] * 4}},
    {"type": CANARY, "array": {"items": [{CANARY: CANARY}]}},
)
REPORT = Report(
    1, None, f'"{CANARY}"'.encode(), ErrorInfo(CANARY, CANARY, CANARY), f"{CANARY}=1\n".encode() * 4,
    CANARY.encode(), 10, 10, metrics={CANARY: 1},
    files=ResultFiles(ARCHIVE, 1, 1),
)  # fmt: skip
# Extra queries per route. A route that needs a body must be in BODIES, so a new one fails until it is added.
QUERIES = {
    "GET /v1/tasks": (
        f"name={CANARY}",
        f"label={CANARY}={CANARY}",
        f"type={CANARY}",
        f"name={CANARY}&owner=alice",
        "in={id}",
    ),
    "GET /v1/tasks/{id}/output": ("stream=stderr", "stream=both", "attempt=1"),
    "GET /v1/tasks/{id}/result": ("wait=0.01",),
    "POST /v1/tasks": ("wait=0.01", "stream=1&wait=0.01"),
}
BODIES: dict[str, tuple[Any, ...]] = {
    "POST /v1/tasks": ({"argv": ["true"], "id": "{id}"}, {"argv": ["true"], "after": ["{id}"]}),
    "POST /v1/tasks/plan": ({"argv": ["true"], "after": ["{id}"]},),
    "POST /v1/jobs/list": ({}, {"ended_within": 0}),
    "POST /v1/jobs/signal": ({"attempts": {"{id}": 1}, "signal": 10},),
    "POST /v1/jobs/requeue": ({"attempts": {"{id}": 1}},),
    "POST /v1/tasks/wait": ({"ids": ["{id}"], "timeout": 0.01}, {"ids": ["{id}"], "timeout": 0.01, "stream": True}),
    "POST /v1/tasks/cancel": ({"ids": ["{id}"]}, {"states": ["unfinished"]}),
    "POST /v1/tasks/retry": ({"ids": ["{id}"]}, {"states": ["finished"]}),
    "POST /v1/tasks/retry-plan": ({"ids": ["{id}"]}, {"states": ["finished"]}),
    "POST /v1/tasks/clean": ({"ids": ["{id}"]}, {"states": ["finished"]}),
    "POST /v1/tasks/directories": ({"ids": ["{id}"]},),
    "POST /v1/tasks/{id}/directory/archive": ({"patterns": ["."]},),
    "POST /v1/tasks/{id}/exec": ({"argv": ["true"]},),
    "PUT /v1/schedules/{id}": ({"every": 60, "tasks": {"argv": ["true"], "after": ["{id}"]}},),
    "PUT /v1/node/services/{id}": ({"url": "http://127.0.0.1/"},),
    "PUT /v1/queues/{id}": ({"paused": True},),
}
# Routes on which Alice must see the canary. Without this check, the test could pass vacuously.
ROUTES_WITH_CANARY = {
    "GET /v1/tasks", "POST /v1/tasks/wait", "GET /v1/tasks/{id}", "GET /v1/tasks/{id}/attempts",
    "GET /v1/tasks/{id}/output", "GET /v1/tasks/{id}/result", "GET /v1/tasks/{id}/results",
    "GET /v1/tasks/{id}/curves",
    "GET /v1/tasks/{id}/explain", "GET /v1/events", "GET /v1/schedules", "GET /v1/schedules/{id}",
}  # fmt: skip


async def set_up_service() -> tuple[FakeService, list[str]]:
    """Create queued, running, failed, lost and unmaterialized tasks of Alice.

    Return the service and every value that can fill `{id}` in a path.
    """
    service = FakeService()
    service.reads_only_own_tasks, service.wait_reason = True, CANARY
    ids = [await service.add(task) for task in TASKS for _ in range(4)]
    array_tasks = service.write(ids[16], 1, 2, 3)
    for running, failed, lost in (ids[1:4], ids[5:8], ids[9:12], ids[13:16], array_tasks):
        service.start(running)
        service.reports[bytes.fromhex(running.replace("-", ""))] = ProgressView(0.5, CANARY)
        service.finish(failed, REPORT, Outcome.EXIT_NONZERO, TaskState.FAILED)
        service.finish(lost, Report(), Outcome.LOST, TaskState.FAILED, reason=CANARY)
    service.outputs = {(1, stream): written(CANARY.encode()) for stream in ("stdout", "stderr")}
    await service.call("PUT", "/v1/schedules/nightly", {"every": 60, "tasks": COMMAND})
    return service, [*ids, *array_tasks, f"{ids[16]}.4", "nightly", "head", "default"]


async def collect_responses(route: Route, service: FakeService, names: list[str], caller: Caller) -> str:
    """Call a route as `caller` with every ID, body and query, and return all responses as lowercase text."""
    key, chunks = f"{route.method} {route.path}", []
    bodies = BODIES[key] if route.body is not None and not route.body_may_be_empty else (None,)
    for name in names:
        for body in bodies:
            raw = msgspec.json.encode(body).replace(b"{id}", name.encode()) if body is not None else b""
            for query in ("", *QUERIES.get(key, ())):
                for kind in ("task.failed", "schedule.failed"):
                    service.event_queue.put_nowait(EventView(kind, NOW_UTC, detail=CANARY, owner="alice"))
                service.event_queue.put_nowait(None)
                target = f"{route.path}?{query}".replace("{id}", name)
                response = await service.response(route.method, target, raw, caller)
                chunks.append(response.body)
                if response.stream is not None:
                    chunks += [part async for part in response.stream]
        if "{id}" not in f"{route.path}{bodies}{QUERIES.get(key)}":
            break
    return b"\n".join(chunks).decode().lower()


@pytest.mark.parametrize("route", ROUTES, ids=lambda route: f"{route.method} {route.path}")
async def test_no_endpoint_leaks_private_task_contents_to_other_users(route: Route) -> None:
    service, names = await set_up_service()
    assert f"{route.method} {route.path}" not in ROUTES_WITH_CANARY or CANARY in await collect_responses(
        route, service, names, ALICE
    )
    service, names = await set_up_service()
    output = await collect_responses(route, service, names, BOB)
    assert CANARY not in output
    assert ARCHIVE not in output
    assert "something went wrong inside taskd; its log" not in output
    if route.reads is not None:  # A standby serves this route too.
        service.has_leadership, service.allowed_reads = False, LocalReads.ALL
        assert CANARY not in await collect_responses(route, service, names, BOB)


async def test_other_users_see_state_and_worker_but_cannot_filter_hidden_fields() -> None:
    service, _ = await set_up_service()
    _, page = await service.call("GET", "/v1/tasks?limit=1000", caller=BOB)
    assert {(task["type"], task["command"], task["owner"]) for task in page["tasks"]} == {("", "(hidden)", "alice")}
    assert {"queued", "running", "failed"} <= {task["state"] for task in page["tasks"]}
    assert {task["worker_name"] for task in page["tasks"] if task["attempt"]} == {"worker-a"}
    _, admin_page = await service.call("GET", "/v1/tasks?limit=1000", caller=ROOT)
    assert [task["id"] for task in admin_page["tasks"]] == [task["id"] for task in page["tasks"]]
    assert CANARY in {task["name"] for task in admin_page["tasks"]}
    for query in (f"name={CANARY}", f"label={CANARY}={CANARY}", f"type={CANARY}", f"type={CANARY}&owner=alice"):
        _, filtered = await service.call("GET", f"/v1/tasks?{query}", caller=BOB)
        assert filtered["tasks"] == [], query  # Otherwise Bob could probe for hidden values.
    _, alice_page = await service.call("GET", f"/v1/tasks?name={CANARY}&limit=1000")
    assert {task["name"] for task in alice_page["tasks"]} == {CANARY}


async def test_finish_reason_is_hidden_from_other_users() -> None:
    service = FakeService()
    row = service.stored[raw_id(await service.add())]
    row = msgspec.structs.replace(row, record=encode(Record([], reason=CANARY, reason_code="dependency")))
    record = decode_record(redact_row(row, BOB.user).record)
    assert (record.reason, record.reason_code) == ("", "")


async def test_snapshot_an_attempt_resumed_from_is_hidden_from_other_users() -> None:
    service = FakeService()
    service.reads_only_own_tasks = True
    task = await service.add()
    service.start(task)
    row = service.stored[raw_id(task)]
    record = decode_record(row.record)
    record.attempts[-1].origin = AttemptOrigin("copy", ARCHIVE, f"restored {CANARY}.ckpt")
    service.stored[row.id] = msgspec.structs.replace(row, record=encode(record))
    for caller, origin in ((ALICE, f"restored {CANARY}.ckpt"), (BOB, "")):
        _, detail = await service.call("GET", f"/v1/tasks/{task}", caller=caller)
        assert [attempt["origin"] for attempt in detail["attempts"]] == [origin]


async def test_reading_output_of_another_users_private_task_is_forbidden_even_before_it_starts() -> None:
    service = FakeService()
    service.reads_only_own_tasks = True
    task = await service.add()
    for suffix in ("output?follow=1", "explain"):
        status, rejection = await service.call("GET", f"/v1/tasks/{task}/{suffix}", caller=BOB)
        assert (status, "belongs to alice" in rejection["error"]["message"]) == (403, True)


async def test_cluster_status_lists_both_task_visibility_settings_if_node_and_leader_differ() -> None:
    service, leader = FakeService(is_leader=False), FakeService()
    service.leader = leader
    assert (await service.call("GET", "/v1/cluster"))[1]["read"] == ["all"]
    service.reads_only_own_tasks = True
    assert (await service.call("GET", "/v1/cluster"))[1]["read"] == ["all", "own"]


async def test_hidden_result_is_an_error_or_omitted_but_never_null() -> None:
    service = FakeService()
    service.reads_only_own_tasks = True
    task = await service.add({"type": "resize"})
    array = await service.add({"argv": ["true"], "array": {"items": ["a", "b"]}})
    service.finish(task, Report(result=b"17"))
    for target in (
        f"{task}/result",
        f"{task}/result?wait=1",
        f"{task}/results",
        f"{array}/results",
        f"{array}.1/results",
    ):
        status, rejection = await service.call("GET", f"/v1/tasks/{target}", caller=BOB)
        assert (status, "belongs to alice" in rejection["error"]["message"]) == (403, True), target
    _, waited = await service.call("POST", "/v1/tasks/wait", {"ids": [task]}, BOB)
    lines = waited["results"]
    for hidden in (task, array):
        lines += (await service.call("GET", f"/v1/tasks/{hidden}/results?with_hidden=1", caller=BOB))[1]
    assert [(line["state"], line["hidden"], "result" in line) for line in lines] == [
        (state, True, False) for state in ("succeeded", "succeeded", "queued", "queued")
    ]
    for caller in (ALICE, ROOT):
        _, result = await service.call("GET", f"/v1/tasks/{task}/result", caller=caller)
        assert (result["result"], result["hidden"]) == (17, False)


@pytest.mark.parametrize("target", ["/v1/tasks", "/v1/tasks?wait=0.01", "/v1/tasks/plan"])
@pytest.mark.parametrize(
    ("is_private", "caller", "count"), [(True, BOB, 1), (True, ROOT, 1), (True, ALICE, 0), (False, BOB, 0)]
)
async def test_dependency_on_hidden_task_warns(target: str, is_private: bool, caller: Caller, count: int) -> None:
    service = FakeService()
    service.reads_only_own_tasks = is_private
    upstream = await service.add()
    tasks = [{"argv": ["true"], "name": "first", "after": [upstream]}, {"argv": ["true"], "after": ["@first"]}]
    status, response = await service.call("POST", target, tasks, caller)
    assert status == 200
    assert [warning.endswith(f"{upstream[-8:]} of alice") for warning in response["warnings"]] == [True] * count


async def test_http_headers_and_query_are_masked_even_if_all_tasks_are_readable() -> None:
    service = FakeService()
    http = {"url": f"http://{CANARY}@shop/mail?key={CANARY}", "headers": {"Authorization": CANARY}}
    task = await service.add({"http": http})
    service.finish(task, Report(), Outcome.EXCEPTION, TaskState.FAILED)
    for route in ROUTES:
        if route.resumes != "events":  # `collect_responses` puts the canary into the events.
            assert CANARY not in await collect_responses(route, service, [task], BOB), route.path
    _, detail = await service.call("GET", f"/v1/tasks/{task}", caller=BOB)
    assert (detail["http"]["url"], detail["http"]["headers"]) == (
        "http://***@shop/mail?***",
        {"Authorization": "(hidden)"},
    )
    for caller in (ALICE, ROOT):
        _, detail = await service.call("GET", f"/v1/tasks/{task}", caller=caller)
        assert detail["http"].items() >= http.items()
