"""No request may stall the leader.

Each route gets hostile values in each field, from authorized and unauthorized callers. The tests measure the CPU time
of the longest event loop iteration.
"""

import asyncio
import time
from collections.abc import Iterator
from typing import Any

import msgspec
import pytest
from msgspec import inspect

from taskd.api.route import Route
from taskd.api.routes import ROUTES
from taskd.api.service import Caller
from taskd.api.streams import close_stream
from tests.support.fake_service import BOB, ROOT, FakeService

BODY_BYTES = 4_000_000
TARGET_CHARS = 8000
ITERATION_S_MAX = 1.0  # Decoding such a body takes up to 0.2 s.
READER = Caller("carol", False, may_change=False)
REPEATED = ("{", "{a,b}", "a/", "1,", " ", " a=((", ".1")


def hostile_values(kind: inspect.Type, size_bytes: int) -> Iterator[Any]:
    """Yield the largest values that a type's constraints allow, up to about `size_bytes` of JSON."""
    length_max = min(getattr(kind, "max_length", None) or size_bytes, size_bytes)
    match kind:
        case inspect.Metadata():
            yield from hostile_values(kind.type, size_bytes)
        case inspect.UnionType():
            for member in kind.types:
                yield from hostile_values(member, size_bytes)
        case inspect.StrType():
            yield from ((text * length_max)[: length_max - 1] + "a" for text in REPEATED)
        case inspect.RawType():
            yield [{}] * (size_bytes // 3)
        case inspect.VarTupleType():
            for item in ("a", 100_000_000, {"ids": []}, *hostile_values(kind.item_type, 4096)):
                yield [item] * min(length_max, size_bytes // (len(msgspec.json.encode(item)) + 1))
        case inspect.DictType():
            for value in ("", 1):
                yield {f"a{number}": value for number in range(min(length_max, size_bytes // 12))}
        case inspect.StructType():
            yield {"a" * size_bytes: 1}
            for field in kind.fields:
                yield from ({field.encode_name: value} for value in hostile_values(field.type, size_bytes))


def hostile_requests(route: Route, task_id: str) -> Iterator[tuple[str, bytes]]:
    """Yield (target, body) pairs that are as valid as possible apart from one hostile part."""
    path = route.path.replace("{id}", task_id)
    for text in hostile_values(inspect.StrType(), TARGET_CHARS):
        yield route.path.replace("{id}", task_id + text), b""
        for parameter in route.parameters:
            yield f"{path}?{parameter.name}={text}", b""
    if route.body is not None:
        kind = inspect.type_info(route.body)
        struct = kind.types[0] if isinstance(kind, inspect.UnionType) else kind
        assert isinstance(struct, inspect.StructType)
        valid_values = {"argv": ["sh"], "ids": [task_id], "tasks": {"argv": ["sh"]}, "signal": 1}
        base = {field.name: valid_values[field.name] for field in struct.fields if field.name in valid_values}
        for fields in hostile_values(struct, BODY_BYTES):
            yield path, msgspec.json.encode(base | fields)


async def assert_no_stall(service: FakeService, method: str, target: str, body: bytes, caller: Caller) -> None:
    request = asyncio.create_task(service.response(method, target, body, caller))
    longest_s = 0.0
    while not request.done():
        started_s = time.thread_time()
        await asyncio.sleep(0)
        longest_s = max(longest_s, time.thread_time() - started_s)
    if (stream := request.result().stream) is not None:
        await close_stream(stream)
    assert longest_s < ITERATION_S_MAX, f"{caller.user}: {method} {target:.100} {body!r:.200}"


@pytest.mark.slow
@pytest.mark.parametrize("route", ROUTES, ids=lambda route: f"{route.method} {route.path}")
async def test_huge_value_in_any_request_field_does_not_block_leader_event_loop(
    service: FakeService, route: Route
) -> None:
    task_id = await service.add(caller=ROOT)
    service.start(task_id)
    service.finish(task_id)
    for target, body in hostile_requests(route, task_id):
        for caller in (READER, ROOT):
            await assert_no_stall(service, route.method, target, body, caller)


def is_restricted(route: Route) -> bool:
    """Whether the route alone shows that another regular user is not authorized."""
    return route.needs_admin or route.path.startswith(("/v1/tasks/{id}", "/v1/node/"))


async def test_permissions_are_checked_before_body_is_decoded(service: FakeService) -> None:
    task_id = await service.add()
    for route in ROUTES:
        if route.body is not None and (is_restricted(route) or route.is_mutating):
            caller = BOB if is_restricted(route) else READER
            status, _ = await service.call(route.method, route.path.replace("{id}", task_id), b"not JSON", caller)
            assert status == 403, route.path


COSTLY_SUBMISSIONS = {
    "many braces in fetch patterns": [{"argv": ["a"], "fetch": ["{" * 255] * 100}] * 50,
    "a deep directory": {
        "argv": ["a"],
        "fetch": ["{1..1000}"],
        "project": {"directory": "a/" * 2000 + "a"},
    },
    "sweep with many arguments": {"argv": ["a"] * 500_000, "array": {"items": ["a"]}},
    "calls": {"type": "resize", "many": True, "params": [{}] * 300_000},
}


@pytest.mark.slow
@pytest.mark.parametrize("name", COSTLY_SUBMISSIONS)
async def test_expensive_dry_run_submissions_do_not_block_leader_event_loop(service: FakeService, name: str) -> None:
    await assert_no_stall(service, "POST", "/v1/tasks/plan", msgspec.json.encode(COSTLY_SUBMISSIONS[name]), READER)
