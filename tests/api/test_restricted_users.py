"""[api.restricted_users] denies by default. The cases are generated from all routes and all fields of a submission."""

import os
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from yarl import URL

from taskd.api.restrictions import _RestrictedTasks, check_registration
from taskd.api.route import Route
from taskd.api.routes import ROUTES
from taskd.api.service import Caller, TaskService
from taskd.config.services import ServiceDeclaration
from taskd.core.tasks.spec import Outcome, Report, TaskState
from taskd.errors import Forbidden
from taskd.schema.services import InstanceView, ServiceList, TypeView
from taskd.schema.tasks import RetryRequest, Selection, Submission
from taskd.util.formats.limits import BUILT_IN_TYPES
from tests.support.fake_service import ALICE, ROOT, FakeService

WWW = Caller("www-data", is_admin=False)
RESTRICTIONS = {"www-data": ("shop.*",)}
MAIL = {"type": "shop.mail"}
ARCHIVE = "a" * 64

# These two sets repeat the allowlists on purpose. Before you add to them, consider what a hostile user could do.
ALLOWED_ROUTES = {
    "POST /v1/tasks", "GET /v1/tasks", "POST /v1/tasks/wait",
    "POST /v1/tasks/cancel", "POST /v1/tasks/retry", "POST /v1/tasks/retry-plan",
    "GET /v1/tasks/{id}", "GET /v1/tasks/{id}/attempts", "GET /v1/tasks/{id}/output",
    "GET /v1/tasks/{id}/result", "GET /v1/tasks/{id}/results",
    "POST /v1/tasks/{id}/cancel", "POST /v1/tasks/{id}/retry",
    "PUT /v1/node/services/{id}", "DELETE /v1/node/services/{id}", "GET /v1/services",
    "GET /v1/me", "GET /healthz", "GET /openapi.json",
}  # fmt: skip
ALLOWED_FIELDS = {
    "type", "params", "many", "array", "id", "name", "labels", "after", "queue", "priority", "limits", "constraints",
    "delay", "at", "deadline", "timeout", "grace", "retries", "backoff", "on_lost", "submit_dir", "umask",
}  # fmt: skip
# A well-formed value, other than the default, for every field that is not allowed.
VALUES: dict[str, Any] = {
    "argv": ["id"], "shell": "id", "http": {"url": "http://other/"}, "notify": "json://other/", "notify_on": "failure",
    "cpus": 1, "memory": "1GiB", "gpus": 1, "resources": {"licence": 1}, "exclusive": True,
    "terminal": True, "port": True, "env": {"BASH_ENV": "/tmp/x"}, "secrets": {"KEY": "key"}, "cwd": "/tmp",
    "send": [ARCHIVE], "fetch": ["*"], "data": {"data": ARCHIVE}, "project": {}, "resume": True, "send_each": ["{x}"],
    "per_task_archives": {ARCHIVE: {"x": 0}}, "after_files": True, "input": "aWQ=", "input_file": ARCHIVE,
    "software": "sh", "parent": "0198c6a0-6f3c-7d2e-8a55-0f6f4f0e2b11",
    "files": [{"ids": ["x"]}], "previous_snapshot": True,
}  # fmt: skip


def route_name(route: Route) -> str:
    return f"{route.method} {route.path}"


@pytest.fixture(params=["leader", "receiving node", "leader behind a node"])
def node(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> FakeService:
    """The node that receives the requests. The parameter selects which node has the restrictions."""
    leader = FakeService()
    leader.leader = leader
    receiver = leader if request.param == "leader" else FakeService(is_leader=False)
    receiver.leader = leader
    monkeypatch.setattr(receiver, "new_task_id", leader.new_task_id)
    (receiver if request.param == "receiving node" else leader).restricted_users = RESTRICTIONS
    return receiver


def leader_of(node: FakeService) -> FakeService:
    assert node.leader is not None
    return node.leader


async def add_before_restriction(node: FakeService, task: dict[str, Any], caller: Caller = WWW) -> str:
    leader = leader_of(node)
    table, leader.restricted_users = leader.restricted_users, {}
    task_id = await leader.add(task, caller)
    leader.restricted_users = table
    return task_id


@pytest.mark.parametrize(
    "route", [route for route in ROUTES if route_name(route) not in ALLOWED_ROUTES], ids=route_name
)
async def test_routes_outside_allowlist_are_denied_to_restricted_user_even_if_admin(route: Route) -> None:
    leader = FakeService()
    task_id = await leader.add(MAIL, WWW)
    leader.restricted_users = RESTRICTIONS
    for caller in (WWW, Caller("www-data", is_admin=True, may_pause=True)):
        for is_relayed in (False, True):
            status, _ = await leader.call(route.method, route.path.format(id=task_id), None, caller, is_relayed)
            assert status == 403


@pytest.mark.parametrize("field", sorted(set(Submission.__struct_fields__) - ALLOWED_FIELDS))
async def test_submission_fields_outside_allowlist_are_denied(node: FakeService, field: str) -> None:
    for body, path in ((MAIL | {field: VALUES[field]}, field), ([MAIL, MAIL | {field: VALUES[field]}], f"[1].{field}")):
        status, response = await node.call("POST", "/v1/tasks", body, WWW)
        assert (status, response["error"]["field"]) == (403, path)
    assert not leader_of(node).stored


@pytest.mark.parametrize(
    "field", sorted(set(RetryRequest.__struct_fields__) - {*Selection.__struct_fields__, "timeout", "constraints"})
)
async def test_retry_options_outside_allowlist_are_denied(node: FakeService, field: str) -> None:
    assert (await node.call("POST", "/v1/tasks/retry", {"states": ["failed"], field: VALUES[field]}, WWW))[0] == 403


@pytest.mark.parametrize("type", [*BUILT_IN_TYPES, ""])
async def test_wildcard_in_allowed_task_types_does_not_match_built_in_task_types(type: str) -> None:
    leader = FakeService()
    leader.restricted_users = {"www-data": ("*",)}
    assert (await leader.call("POST", "/v1/tasks", {"type": type}, WWW))[0] == 403


@pytest.mark.parametrize("type", ["bank.pay", "shop", "Shop.mail", "x.shop.mail"])
async def test_task_types_not_matching_allowed_pattern_are_denied(node: FakeService, type: str) -> None:
    assert (await node.call("POST", "/v1/tasks", {"type": type}, WWW))[0] == 403


async def test_restrictions_of_receiving_node_and_leader_both_apply() -> None:
    receiver = FakeService(is_leader=False)
    receiver.leader = FakeService()
    receiver.restricted_users = {"www-data": ("shop.*", "bank.*")}
    receiver.leader.restricted_users = {"www-data": ("*.mail",)}
    types = ("shop.mail", "shop.invoice", "news.mail")
    assert [(await receiver.call("POST", "/v1/tasks", {"type": type}, WWW))[0] for type in types] == [200, 403, 403]


@pytest.mark.parametrize("owner", [WWW, ALICE], ids=["own", "of another user"])
@pytest.mark.parametrize("task", [{"argv": ["id"]}, {"type": "bank.pay"}], ids=["command", "other type"])
async def test_no_route_exposes_task_whose_task_type_is_not_allowed(
    node: FakeService, task: dict[str, Any], owner: Caller
) -> None:
    leader = leader_of(node)
    task_id = await add_before_restriction(node, task, owner)
    leader.finish(task_id, Report(result=b'"secret"'), Outcome.EXCEPTION, TaskState.FAILED)
    requests: list[tuple[str, str, Any]] = [
        (route.method, route.path.format(id=task_id), None) for route in ROUTES if "/tasks/{id}" in route.path
    ]
    requests += [("POST", f"/v1/tasks/{it}", {"ids": [task_id]}) for it in ("wait", "cancel", "retry", "retry-plan")]
    requests += [
        ("POST", "/v1/tasks/wait", {"ids": [task_id], "stream": True}),
        ("POST", "/v1/tasks?wait=1", MAIL | {"id": task_id}),
        ("POST", "/v1/tasks", MAIL | {"after": [f"any:{task_id}"]}),
    ]
    for method, target, body in requests:
        assert (await node.call(method, target, body, WWW))[0] == 403, (method, target)
    assert (await node.call("GET", "/v1/tasks", None, WWW))[1]["tasks"] == []
    assert (await node.call("POST", "/v1/tasks/retry", {"states": ["failed"]}, WWW))[1]["ids"] == []
    assert len(leader.stored) == 1


async def test_retry_of_task_with_now_forbidden_option_is_denied(node: FakeService) -> None:
    task_id = await add_before_restriction(node, MAIL | {"secrets": {"KEY": "key"}})
    leader_of(node).finish(task_id, outcome=Outcome.EXCEPTION, state=TaskState.FAILED)
    assert (await node.call("POST", f"/v1/tasks/{task_id}/retry", None, WWW))[0] == 403


async def test_restricted_user_can_read_but_not_modify_others_tasks_of_allowed_task_types(node: FakeService) -> None:
    leader = leader_of(node)
    own_task = await node.add(MAIL | {"params": {"to": "anna"}, "retries": 2, "labels": {"a": "b"}}, WWW)
    other = await node.add(MAIL, ALICE)
    await node.add(MAIL | {"after": [own_task, other]}, WWW)
    for task_id in (own_task, other):
        leader.finish(task_id, Report(result=b"17"), Outcome.EXCEPTION, TaskState.FAILED)
        assert (await node.call("GET", f"/v1/tasks/{task_id}/result", None, WWW))[1]["result"] == 17
    assert len((await node.call("GET", "/v1/tasks", None, WWW))[1]["tasks"]) == 3
    assert (await node.call("POST", f"/v1/tasks/{own_task}/retry", None, WWW))[0] == 200
    for action in ("retry", "cancel"):
        assert (await node.call("POST", f"/v1/tasks/{other}/{action}", None, WWW))[0] == 403


async def test_cached_task_list_is_not_shared_with_restricted_user() -> None:
    leader = FakeService()
    leader.restricted_users = RESTRICTIONS
    await leader.add()
    assert (await leader.call("GET", "/v1/tasks?tick=1"))[1]["tasks"]
    assert not (await leader.call("GET", "/v1/tasks?tick=1", None, WWW))[1]["tasks"]


async def test_pagination_cursor_does_not_leak_id_of_hidden_task() -> None:
    leader = FakeService()
    own_task = await leader.add(MAIL | {"name": "acme"}, WWW)
    hidden = [await leader.add({"argv": ["true"], "name": "acme"}) for _ in range(4)]
    leader.restricted_users = RESTRICTIONS
    _, page = await leader.call("GET", "/v1/tasks?limit=1&search_time=0&name=acme", None, WWW)
    assert page["cursor"] not in hidden
    assert [task["id"] for task in page["tasks"]] == [own_task]


@pytest.mark.parametrize("is_admin", [False, True], ids=["member", "in taskd-admin"])
async def test_uid_without_user_name_cannot_bypass_restrictions(node: FakeService, is_admin: bool) -> None:
    assert (await node.call("POST", "/v1/tasks", {"argv": ["id"]}, Caller("100001", is_admin)))[0] == 403


async def test_daemon_uid_is_not_restricted_even_without_user_name(node: FakeService) -> None:
    own_user = Caller(str(os.geteuid()), is_admin=True)
    assert (await node.call("POST", "/v1/tasks", {"argv": ["id"]}, own_user))[0] == 200


async def test_scheduler_checks_user_restrictions_before_forwarding_service_registration() -> None:
    scheduler = FakeService()
    scheduler.restricted_users = RESTRICTIONS
    assert (await scheduler.call("PUT", "/v1/node/services/payroll", {"url": "http://127.0.0.1/"}, WWW))[0] == 403


async def test_schedule_cannot_run_command_for_restricted_user() -> None:
    leader = FakeService()
    schedule = {"cron": "0 3 * * *", "zone": "UTC", "tasks": [{"argv": ["id"]}]}
    assert (await leader.call("PUT", "/v1/schedules/nightly", schedule, WWW))[0] == 200
    leader.restricted_users = RESTRICTIONS
    assert (await leader.call("POST", "/v1/schedules/nightly/run?owner=www-data", None, ROOT))[0] == 403


async def test_service_list_shows_only_allowed_task_types_and_no_urls(node: FakeService) -> None:
    types = ["shop.mail", "bank.pay"]
    instance = InstanceView("both", "service", "lab1", 8, "http://host/secret", types, "up", 0, 2, 2, 1.0, 0, None)
    views = [TypeView(type, "up", 1, 1, 0, 2, 0, None) for type in types]
    leader_of(node).service_list = ServiceList(views, [instance], 0.0, 0.0, 30.0)
    _, response_body = await node.call("GET", "/v1/services", None, WWW)
    assert [view["type"] for view in response_body["types"]] == response_body["instances"][0]["types"] == ["shop.mail"]
    assert response_body["instances"][0]["url"] == ""


@pytest.mark.parametrize("method", ["PUT", "DELETE"])
@pytest.mark.parametrize(
    ("caller", "query", "owner"),
    [
        (ROOT, "", ""),
        (WWW, "", "www-data"),
        (WWW, "?owner=", "www-data"),
        (WWW, "?owner=root", None),
        (ALICE, "", None),
        (Caller("root", is_admin=True, is_remote=True), "", None),
        (Caller("www-data", is_admin=False, is_task=True), "", None),
    ],
)
async def test_only_local_admins_and_restricted_users_can_register_services(
    method: str, caller: Caller, query: str, owner: str | None
) -> None:
    scheduler = FakeService()
    scheduler.restricted_users = RESTRICTIONS
    body = {"url": "http://127.0.0.1/", "types": ["shop.mail"]} if method == "PUT" else None
    status, response = await scheduler.call(method, f"/v1/node/services/shop{query}", body, caller)
    assert (status, response.get("forwarded")) == ((403, None) if owner is None else (200, {"owner": owner}))
    assert (await scheduler.call(method, "/v1/node/services/shop", body, caller, is_relayed=True))[0] == 403


def may_register(url: str, type: str = "shop.mail") -> bool:
    try:
        check_registration("www-data", ServiceDeclaration(url, (type,)), RESTRICTIONS)
    except Forbidden:
        return False
    return True


@pytest.mark.parametrize("host", ["127.0.0.1", "127.8.0.255:80", "[::1]:8080", "localhost", "shop:p%40ss@localhost"])
def test_restricted_user_can_register_loopback_service_for_allowed_task_types(host: str) -> None:
    assert may_register(f"http://{host}/run?a=b@c")
    assert not may_register(f"http://{host}/", "bank.pay")


@pytest.mark.parametrize("host", ["10.0.0.1", "0.0.0.0", "127.0.0.999", "127.1", "localhost.example.org", "[::]"])
def test_restricted_user_cannot_register_service_on_non_loopback_host(host: str) -> None:
    assert not may_register(f"http://{host}/")


@given(
    st.lists(st.sampled_from(["127.0.0.1", "[::1]", "localhost", "evil", ":80", *"@/\\?#:.;[]%\t", "%2f", "\uff20"]))
)
def test_every_accepted_service_url_parses_to_loopback_host(parts: list[str]) -> None:
    url = "http://" + "".join(parts)
    if may_register(url):
        assert URL(url).host in ("127.0.0.1", "::1", "localhost")


def test_task_service_proxy_forwards_only_methods_that_exist() -> None:
    """The proxy is cast to TaskService, so mypy would not notice a renamed method."""
    proxy = _RestrictedTasks(WWW, FakeService())
    assert {name for name in dir(proxy) if not name.startswith("_")} <= set(dir(TaskService))
