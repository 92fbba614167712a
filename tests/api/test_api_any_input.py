"""Fuzzes the API: no input may cause a 500 or store an unvalidated task."""

import asyncio
from typing import Any

import msgspec
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from taskd.api.bodies import encode
from taskd.api.endpoints.wait import WAIT_PATH
from taskd.api.routes import ROUTES
from taskd.api.service import Caller
from taskd.core.tasks.constraints import parse
from taskd.core.tasks.spec import decode_spec
from taskd.schema.tasks import Submission
from tests.support.fake_service import ALICE, BOB, ROOT, FakeService

EXPECTED_STATUSES = {200, 400, 404, 405, 409, 413}

texts = st.text(max_size=12)
values = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(10**20), 10**20)
    | st.floats(allow_nan=False, allow_infinity=False)
    | texts,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(texts, inner, max_size=3),
    max_leaves=5,
)
plausible = {
    "type": st.sampled_from(["command", "http", "resize"]),
    "argv": st.lists(texts, max_size=3),
    "shell": texts,
    "params": values,
    "env": st.dictionaries(texts, texts, max_size=2),
    "secrets": st.dictionaries(texts, texts, max_size=2),
    "constraints": st.lists(texts, max_size=2),
    "labels": st.dictionaries(texts, texts, max_size=2),
    "at": texts | st.floats(0, 1e12),
    **dict.fromkeys(("delay", "timeout", "deadline", "grace"), texts | st.floats(0, 1e6)),
    "after": st.lists(texts | st.sampled_from(["last", "@a", "any:last.1", "last.1-2"]), max_size=2),
    "array": st.fixed_dictionaries(
        {},
        optional={
            "numbers": texts | st.just("1-9"),
            "items": values,
            "packed": st.lists(texts),
            "max_concurrent": st.integers(),
        },
    ),
    "memory": texts | st.integers(0, 1 << 60),
    "http": st.fixed_dictionaries({"url": st.just("http://") | texts.map("http://{}".format)}),
}
fields = st.sampled_from(sorted({*Submission.__struct_fields__, "unknown"}))
tasks = st.dictionaries(fields, values, max_size=4) | st.fixed_dictionaries({}, optional=plausible)
fuzz_settings = settings(max_examples=150, suppress_health_check=[HealthCheck.too_slow])


def request_status(
    service: FakeService, method: str, path: str, query: dict[str, str], body: bytes, caller: Caller = ROOT
) -> int:
    async def send() -> int:
        target = path + ("?" if query else "") + "&".join(f"{name}={value}" for name, value in query.items())
        response = await service.response(method, target, body, caller)
        if response.stream is not None:
            await response.stream.aclose()  # type: ignore[attr-defined]
        return response.status

    return asyncio.run(send())


@fuzz_settings
@given(st.lists(tasks, min_size=1, max_size=3), st.booleans())
def test_arbitrary_submission_is_validated_or_rejected(submissions: list[dict[str, Any]], is_list: bool) -> None:
    service = FakeService()
    body = encode(submissions if is_list else submissions[0])
    status = request_status(service, "POST", "/v1/tasks", {}, body)
    assert status in EXPECTED_STATUSES
    assert (status == 200) == bool(service.stored)
    for row in service.stored.values():
        spec = decode_spec(row.spec)
        assert (spec.type == "command") == bool(spec.argv or spec.shell)
        assert not (spec.argv and spec.shell)
        assert "\0" not in "".join((*spec.argv, spec.shell, spec.cwd, *spec.env, *spec.env.values()))
        assert all(amount > 0 for amount in spec.resources.values())
        assert all(parse(text).text == text for text in spec.constraints)
        if spec.params:
            msgspec.json.decode(spec.params)


@fuzz_settings
@given(st.binary(max_size=60))
def test_arbitrary_body_causes_no_server_error(body: bytes) -> None:
    assert request_status(FakeService(), "POST", "/v1/tasks", {}, body) in EXPECTED_STATUSES


queries = st.dictionaries(
    st.sampled_from(
        sorted({parameter.name for route in ROUTES for parameter in route.parameters} - {"wait", "follow"})
    ),
    st.text("0123456789abcdef,=last-", max_size=8),
    max_size=2,
)


@fuzz_settings
@given(st.sampled_from(ROUTES), st.text("0123456789abcdef-lst", max_size=36), queries, values)
def test_arbitrary_request_causes_no_server_error(route: Any, name: str, query: dict[str, str], body: Any) -> None:
    service = FakeService()
    if isinstance(body, dict):
        body.pop("timeout", None)
    assert (
        request_status(service, route.method, route.path.replace("{id}", name), query, encode(body))
        in EXPECTED_STATUSES
    )


READER = Caller("alice", False, may_change=False)
bodies = st.one_of(
    tasks,
    st.lists(tasks, max_size=2),
    values,
    st.fixed_dictionaries({"ids": st.just(["@TASK@"])}),
    st.fixed_dictionaries({"ids": st.lists(st.sampled_from(["last.1-2", "@TASK@.3", "last"])), "in": texts}),
    st.fixed_dictionaries({"states": st.just(["queued"])}),
    st.fixed_dictionaries({"reason": texts}),
)


@fuzz_settings
@given(st.sampled_from(ROUTES), st.sampled_from(["@TASK@", "last", "7", "head"]), queries, bodies,
       st.sampled_from([ALICE, BOB, READER, ROOT]))  # fmt: skip
def test_arbitrary_request_cannot_exceed_permissions_of_caller(
    route: Any, name: str, query: dict[str, str], body: Any, caller: Caller
) -> None:
    service = FakeService()
    if isinstance(body, dict):
        body.pop("timeout", None)
        if route.path == WAIT_PATH:
            body["timeout"] = 0  # The task never finishes.
    task_id = asyncio.run(service.add({"argv": ["true"]}, ALICE))
    service.audited.clear()
    before, nodes = dict(service.stored), dict(service.nodes_by_id)
    path = route.path.replace("{id}", name.replace("@TASK@", task_id))
    status = request_status(
        service, route.method, path, query, encode(body).replace(b"@TASK@", task_id.encode()), caller
    )
    assert status in {*EXPECTED_STATUSES, 403}
    if not route.is_mutating or not caller.may_change:
        assert service.stored == before
        assert status == 403 or not route.is_mutating
    if not caller.is_admin:
        assert service.nodes_by_id == nodes
        assert status == 403 or not route.needs_admin
        assert all(
            decode_spec(row.spec).owner == caller.user for row in service.stored.values() if row.id not in before
        )
    if caller == BOB:
        assert all(service.stored[stored_id] == row for stored_id, row in before.items())
    assert bool(service.audited) == (route.is_mutating or route.exposes_all_data)
