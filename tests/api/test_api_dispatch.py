"""Routing, permissions, relaying, and the error format."""

import json
import logging
from collections.abc import AsyncIterator
from hashlib import sha256
from typing import Any

import pytest

from taskd.api.dispatch import TARGET_CHARS_MAX
from taskd.api.routes import ROUTES, allowed_methods, find_route
from taskd.api.service import Caller
from taskd.errors import MethodNotAllowed, NotFound, TaskdError
from tests.support.fake_service import ALICE, BOB, ROOT, FakeService

READER = Caller("alice", False, may_change=False)

# -- Routes ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("route", ROUTES, ids=lambda route: f"{route.method} {route.path}")
def test_router_matches_every_route_and_url_decodes_its_id(route: Any) -> None:
    found, argument = find_route(route.method, route.path.replace("{id}", "a%20b"))
    assert found is route
    assert argument == ("a b" if "{id}" in route.path else "")


@pytest.mark.parametrize(
    "path",
    ["", "/v1", "/v1/", "/v1/tasks/", "/v2/tasks", "//v1/tasks", "/v1/tasks//cancel", "/v1/tasks/x/y",
     "/v1/tasks/x/cancel/z", "/v1/nodes/{id}/{id}", "/../v1/tasks", "/V1/tasks"],
)  # fmt: skip
def test_unknown_paths_are_not_found(path: str) -> None:
    with pytest.raises(NotFound, match=r"GET /openapi\.json lists"):
        find_route("GET", path)
    assert allowed_methods(path) == ()


def test_unsupported_method_error_lists_allowed_methods() -> None:
    with pytest.raises(MethodNotAllowed, match="/v1/tasks takes POST and GET, not PUT"):
        find_route("PUT", "/v1/tasks")
    assert allowed_methods("/v1/tasks") == ("POST", "GET")


@pytest.mark.parametrize("name", ["cancel", "clean", "retry", "wait"])
def test_task_can_have_the_name_of_a_bulk_operation(name: str) -> None:
    by_name, argument = find_route("GET", f"/v1/tasks/{name}")
    assert (by_name.path, argument) == ("/v1/tasks/{id}", name)
    assert find_route("POST", f"/v1/tasks/{name}")[0].path == f"/v1/tasks/{name}"


async def test_errors_share_one_format(service: FakeService) -> None:
    for method, target, status, code in [
        ("GET", "/nothing", 404, "not_found"),
        ("DELETE", "/v1/tasks", 405, "method_not_allowed"),
        ("GET", "/v1/tasks?colour=red", 400, "invalid"),
        ("GET", "/healthz?verbose=1", 400, "invalid"),
    ]:
        actual_status, payload = await service.call(method, target)
        assert (actual_status, payload["error"]["code"]) == (status, code)
        assert payload.keys() == {"error"}


# -- Relaying ----------------------------------------------------------------------------------------------------------

LEADER_ROUTES = [route for route in ROUTES if route.needs_leader]
LOCAL_ROUTES = [route for route in ROUTES if not route.needs_leader]
# The files route is excluded because it queries the leader.
FULLY_LOCAL_ROUTES = [route for route in LOCAL_ROUTES if route.path != "/v1/tasks/{id}/files"]


@pytest.mark.parametrize("route", LEADER_ROUTES, ids=lambda route: f"{route.method} {route.path}")
async def test_follower_relays_leader_only_requests_unchanged(route: Any) -> None:
    follower = FakeService(is_leader=False)
    path = route.path.replace("{id}", "last")
    status, payload = await follower.call(route.method, path, b"{}", ROOT)
    assert (status, payload["error"]["code"]) == (503, "no_leader")
    (request,) = follower.relayed
    assert (request.method, request.path, request.body, request.caller) == (route.method, path, b"{}", ROOT)


@pytest.mark.parametrize("route", FULLY_LOCAL_ROUTES, ids=lambda route: f"{route.method} {route.path}")
async def test_node_local_endpoints_are_not_relayed_to_leader(route: Any) -> None:
    follower = FakeService(is_leader=False)
    target = route.path + ("?own=1" if any(parameter.name == "own" for parameter in route.parameters) else "")
    is_registration = route.path.startswith("/v1/node/services/")
    caller = ROOT if route.needs_admin or is_registration else Caller("alice", False, may_pause=True)
    body = {"url": "http://127.0.0.1/"} if is_registration and route.method == "PUT" else None
    name = "shop"
    if route.path.startswith(("/v1/files/", "/v1/streams/")):
        name = sha256(b"tar").hexdigest()
        follower.archives[name] = b"tar"
    status, _ = await follower.call(route.method, target.replace("{id}", name), body, caller)
    assert status == 200
    assert follower.relayed == []


@pytest.mark.parametrize("route", LOCAL_ROUTES, ids=lambda route: f"{route.method} {route.path}")
async def test_node_local_endpoints_reject_requests_relayed_by_other_nodes(service: FakeService, route: Any) -> None:
    status, _ = await service.call(route.method, route.path, caller=ROOT, is_relayed=True)
    assert status == (200 if route.path == "/v1/cluster" else 403)


async def test_requests_through_follower_keep_caller_identity_and_get_leader_response(service: FakeService) -> None:
    follower = FakeService(is_leader=False)
    follower.leader = service
    _, accepted = await follower.call("POST", "/v1/tasks", {"argv": ["true"]}, BOB)
    (task,) = accepted["ids"]
    _, detail = await follower.call("GET", f"/v1/tasks/{task}", caller=ALICE)
    assert detail["owner"] == "bob"
    status, payload = await follower.call("POST", f"/v1/tasks/{task}/cancel", caller=ALICE)
    assert (status, payload["error"]["code"]) == (403, "forbidden")
    service.finish(task)
    status, lines = await follower.call("POST", "/v1/tasks/wait", {"ids": [task], "stream": True})
    assert (status, lines[0]["state"]) == (200, "succeeded")


async def test_invalid_requests_are_rejected_without_relaying() -> None:
    follower = FakeService(is_leader=False)
    assert (await follower.call("GET", "/nothing"))[0] == 404
    assert (await follower.call("GET", "/v1/tasks?colour=red"))[0] == 400
    assert (await follower.call("POST", "/v1/nodes/8/drain"))[0] == 403
    assert (await follower.call("GET", f"/v1/tasks?name={'ä' * (TARGET_CHARS_MAX // 6)}"))[0] == 413
    assert follower.relayed == []


async def test_request_is_relayed_at_most_once() -> None:
    one, other = FakeService(is_leader=False), FakeService(is_leader=False)
    one.leader, other.leader = other, one
    status, payload = await one.call("GET", "/v1/tasks")
    assert (status, payload["error"]["code"]) == (503, "no_leader")
    assert (len(one.relayed), len(other.relayed)) == (1, 0)


# -- Unexpected errors -------------------------------------------------------------------------------------------------


async def test_internal_error_is_logged_and_client_gets_only_log_reference_id(
    service: FakeService, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def boom() -> None:
        raise ZeroDivisionError("the secret")

    monkeypatch.setattr(service, "nodes", boom)
    with caplog.at_level(logging.ERROR, "taskd.api"):
        status, payload = await service.call("GET", "/v1/nodes")
    assert (status, payload["error"]["code"]) == (500, "internal")
    reference = payload["error"]["message"].split()[-1]
    assert "secret" not in payload["error"]["message"]
    assert f"reference={reference}" in caplog.text
    assert "ZeroDivisionError: the secret" in caplog.text


async def test_unexpected_error_in_stream_is_logged_and_closes_stream(
    service: FakeService, caplog: pytest.LogCaptureFixture
) -> None:
    async def failing_output(offset: int, follow: bool) -> AsyncIterator[bytes]:
        yield b"one"
        raise ZeroDivisionError("the secret")

    task = await service.add()
    service.start(task)
    service.outputs[1, "stdout"] = failing_output
    response = await service.response("GET", f"/v1/tasks/{task}/output")
    assert response.stream is not None
    assert await anext(response.stream) == b"one"
    with caplog.at_level(logging.ERROR, "taskd.api"), pytest.raises(TaskdError, match="under the reference"):
        await anext(response.stream)
    assert "ZeroDivisionError: the secret" in caplog.text
    assert service.open_streams == 0


async def test_relayed_submission_without_owner_is_forbidden(service: FakeService) -> None:
    status, _ = await service.call("POST", "/v1/tasks", {"argv": ["id"]}, Caller("", False), is_relayed=True)
    assert (status, service.submissions) == (403, [])


async def test_every_backup_request_is_audited(service: FakeService) -> None:
    await service.call("GET", "/v1/backup", caller=ROOT)
    await service.call("GET", "/v1/backup", caller=ALICE)
    await service.call("GET", "/v1/backup", caller=ROOT, is_relayed=True)
    assert [(request.caller, response.status, response.audit_note) for request, response in service.audited] == [
        (ROOT, 200, "downloaded a backup"), (ALICE, 403, ""), (ROOT, 403, ""),
    ]  # fmt: skip


async def test_audit_log_records_mutating_requests_but_not_reads(service: FakeService) -> None:
    await service.call("POST", "/v1/tasks", {"argv": ["a"]})
    await service.call("POST", "/v1/nodes/8/drain")
    await service.call("POST", "/v1/tasks/cancel", {"states": ["unfinished"]})
    await service.call("POST", "/v1/tasks/plan", {"argv": ["a"]})
    await service.call("GET", "/v1/tasks")
    assert [(request.path, response.status) for request, response in service.audited] == [
        ("/v1/tasks", 200), ("/v1/nodes/8/drain", 403), ("/v1/tasks/cancel", 200),
    ]  # fmt: skip
    task = json.loads(service.audited[0][1].body)["ids"][0]
    assert service.audited[0][1].audit_note == f"submitted {task}"
    assert service.audited[2][1].audit_note == f"cancelled {task}"


@pytest.mark.parametrize(
    ("path", "caller", "words"),
    [
        (
            "/v1/nodes/8/drain",
            READER,
            "this token may only read; `taskd token create NAME --role admin` creates a token",
        ),
        ("/v1/tasks/cancel", READER, "this token may only read; `taskd token create NAME --role user` creates a token"),
        ("/v1/nodes/8/drain", ALICE, "membership in the taskd-admin group, or a token with the admin role"),
    ],
)
async def test_forbidden_error_states_missing_permission(
    service: FakeService, path: str, caller: Caller, words: str
) -> None:
    status, payload = await service.call("POST", path, caller=caller)
    assert (status, words in payload["error"]["message"]) == (403, True)
