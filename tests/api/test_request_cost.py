"""Requests are validated on the leader's event loop, so validation must be linear in their size."""

import time
from collections.abc import Iterator
from typing import Any

import msgspec
import pytest

from taskd.schema.tasks import Selection, Submission
from tests.support.fake_service import FakeService

LENGTH = 100_000
# Linear work takes some milliseconds at this length, and quadratic work ten seconds or more.
CPU_S_MAX = 1.0
# A prefix, and the string that is repeated after it.
TEXTS = [
    ("-", "c"), ("", "a"), ("", "1"), ("", " "), ("", "/"), ("", "{"), ("", "{a"), ("", "$"), ("", "1,"), ("", "a."),
    ("", "a:"), ("", " - at `"), ("http:", "/"), ("ntfy://", "?"), ("ntfy://a?", " "),
]  # fmt: skip
BASES: list[dict[str, Any]] = [
    {"argv": ["sh"]},
    {"argv": ["sh"], "array": {"items": ["a"]}},
    {"argv": ["sh"], "array": {"items": [["a"]], "names": ["a"]}},
    {"array": {"items": [["a"]], "names": ["a"]}},
]


def fields_with(text: str, kind: type[msgspec.Struct]) -> Iterator[dict[str, Any]]:
    """Yield request bodies with `text` in each field, in each possible shape, and as a field name."""
    yield {text: 1}
    for field in msgspec.structs.fields(kind):
        for value in (text, ["sh", text], {"A": text}, {text: "a"}):
            yield {field.encode_name: value}


async def assert_cheap(service: FakeService, path: str, body: dict[str, Any]) -> None:
    started = time.thread_time()
    status, _ = await service.call("POST", path, body)
    assert time.thread_time() - started < CPU_S_MAX, f"{body!r:.200}"
    assert status < 500, f"{body!r:.200}"


@pytest.mark.sampled
@pytest.mark.parametrize(("start", "repeated"), TEXTS)
async def test_long_string_in_any_field_is_validated_in_linear_time(
    service: FakeService, start: str, repeated: str
) -> None:
    text = start + repeated * (LENGTH // len(repeated)) + "!"
    for fields in fields_with(text, Submission):
        for base in BASES:
            await assert_cheap(service, "/v1/tasks/plan", base | fields)
    await assert_cheap(service, "/v1/tasks/plan", {"argv": ["sh"], "array": {"numbers": text}})
    for fields in fields_with(text, Selection):
        await assert_cheap(service, "/v1/tasks/cancel", fields)


def dict_of_size(count: int) -> dict[str, str]:
    return dict.fromkeys(map(str, range(count)), "")


@pytest.mark.parametrize(
    ("task", "field"),
    [
        ({"argv": ["a"], "env": dict_of_size(100_001)}, "env"),
        ({"type": "http", "http": {"url": "http://a", "headers": dict_of_size(1001)}}, "http.headers"),
    ],
    ids=["env", "headers"],
)
async def test_env_and_headers_with_too_many_keys_are_rejected_before_each_key_is_validated(
    service: FakeService, task: Any, field: str
) -> None:
    status, response = await service.call("POST", "/v1/tasks", task)
    assert (status, response["error"]["field"]) == (400, field)
