"""Task output: from the record or the worker, for one attempt or across retries, for one stream or both."""

from __future__ import annotations

import asyncio
import base64
from collections.abc import AsyncIterator
from typing import Any

import pytest

from taskd.core.tasks.spec import OUTPUT_TAIL_BYTES, Outcome, Report, TaskState
from taskd.errors import NotFound, Unavailable
from tests.api.growing import Growing
from tests.support.fake_service import AsyncBytes, FakeService, written

LONG = bytes(range(256)) * (OUTPUT_TAIL_BYTES // 128)  # Twice as long as the recorded tail.


def report_of(stdout: bytes = b"", stderr: bytes = b"") -> Report:
    return Report(
        exit_code=0, stdout_tail=stdout[-OUTPUT_TAIL_BYTES:], stdout_bytes=len(stdout),
        stderr_tail=stderr[-OUTPUT_TAIL_BYTES:], stderr_bytes=len(stderr),
    )  # fmt: skip


def failing(error: Exception) -> AsyncBytes:
    async def read(offset: int, follow: bool) -> AsyncIterator[bytes]:
        raise error
        yield b""

    return read


async def raw(service: FakeService, target: str) -> tuple[int, bytes]:
    response = await service.response("GET", target)
    assert response.stream is not None
    return response.status, b"".join([part async for part in response.stream])


async def following(service: FakeService, target: str) -> AsyncIterator[bytes]:
    response = await service.response("GET", target)
    assert (response.status, response.content_type.split(";")[0]) in {
        (200, "text/plain"), (200, "application/x-ndjson"),
    }  # fmt: skip
    assert response.stream is not None
    return response.stream


# -- Existing output ---------------------------------------------------------------------------------------------------


async def test_a_short_output_comes_from_the_record(service: FakeService) -> None:
    task = await service.add()
    service.end(task, report_of(b"hello\n", b"oh\n"))
    for target, data in [
        ("output", b"hello\n"),
        ("output?stream=stdout", b"hello\n"),
        ("output?stream=stderr", b"oh\n"),
        ("output?offset=4", b"o\n"),
        ("output?offset=100", b""),
        ("output?follow=1", b"hello\n"),
        ("output?attempt=1", b"hello\n"),
    ]:
        assert await raw(service, f"/v1/tasks/{task}/{target}") == (200, data), target
    assert service.output_calls == [], "no worker is queried"


async def test_a_long_output_comes_from_the_worker(service: FakeService) -> None:
    task = await service.add()
    service.outputs[1, "stdout"] = written(LONG)
    service.end(task, report_of(LONG))
    assert await raw(service, f"/v1/tasks/{task}/output") == (200, LONG)
    assert await raw(service, f"/v1/tasks/{task}/output?offset=1000") == (200, LONG[1000:])
    assert service.output_calls == [(1, "stdout", 0, False), (1, "stdout", 1000, False)]
    assert await raw(service, f"/v1/tasks/{task}/output?offset={len(LONG) - 10}") == (200, LONG[-10:])
    assert len(service.output_calls) == 2, "the tail is in the record"


@pytest.mark.parametrize("worker", [None, failing(Unavailable()), failing(NotFound())])
async def test_the_recorded_tail_replaces_lost_output(service: FakeService, worker: AsyncBytes | None) -> None:
    task = await service.add()
    if worker is not None:
        service.outputs[1, "stdout"] = worker
    service.end(task, report_of(LONG))
    status, data = await raw(service, f"/v1/tasks/{task}/output")
    note, tail = data.split(b"\n", 1)
    assert status == 200
    assert note == b"[taskd: %d bytes are missing here: the worker did not keep them]" % (len(LONG) - OUTPUT_TAIL_BYTES)
    assert tail == LONG[-OUTPUT_TAIL_BYTES:]


async def test_output_of_a_running_task_up_to_now(service: FakeService) -> None:
    task = await service.add()
    assert await service.ask("GET", f"/v1/tasks/{task}/output") == (200, "")
    service.start(task)
    service.outputs[1, "stdout"] = written(b"so far")
    assert await service.ask("GET", f"/v1/tasks/{task}/output?offset=3") == (200, "far")


async def test_a_worker_that_does_not_answer(service: FakeService) -> None:
    task = await service.add()
    service.start(task)
    service.outputs[1, "stdout"] = failing(Unavailable("the connection to node 8 is gone"))
    status, answer = await service.ask("GET", f"/v1/tasks/{task}/output")
    assert (status, answer["error"]["code"]) == (503, "unavailable")


async def test_each_attempt_has_its_own(service: FakeService) -> None:
    task = await service.add()
    service.end(task, report_of(b"first"), Outcome.EXIT_NONZERO, TaskState.RETRYING)
    service.end(task, report_of(b"second"))
    assert await raw(service, f"/v1/tasks/{task}/output") == (200, b"second")
    assert await raw(service, f"/v1/tasks/{task}/output?attempt=1") == (200, b"first")
    for number in (3, 0, "x"):
        status, answer = await service.ask("GET", f"/v1/tasks/{task}/output?attempt={number}")
        assert (status, answer["error"]["field"]) == (404 if number == 3 else 400, "attempt")


async def test_both_streams(service: FakeService) -> None:
    task = await service.add()
    service.end(task, report_of(b"out\xff", b"err"))
    lines = [
        {"stream": "stdout", "data": base64.b64encode(b"out\xff").decode(), "attempt": 1, "missing": 0},
        {"stream": "stderr", "data": base64.b64encode(b"err").decode(), "attempt": 1, "missing": 0},
    ]
    assert await service.ask("GET", f"/v1/tasks/{task}/output?stream=both") == (200, lines)
    assert (await service.ask("GET", f"/v1/tasks/{task}/output?stream=both&follow=1"))[0] == 200


@pytest.mark.parametrize(
    ("query", "field"),
    [
        ("stream=stdin", "stream"),
        ("follow=maybe", "follow"),
        ("offset=--1", "offset"),
        ("stream=both&offset=5", "offset"),
    ],
)
async def test_invalid_output_queries_are_refused(service: FakeService, query: str, field: str) -> None:
    task = await service.add()
    status, answer = await service.ask("GET", f"/v1/tasks/{task}/output?{query}")
    assert (status, answer["error"]["field"]) == (400, field)


async def test_with_an_unreadable_report_output_comes_from_the_worker(service: FakeService) -> None:
    task = await service.add()
    service.end(task, b"\xc1")
    service.outputs[1, "stdout"] = written(b"hello")
    assert await service.ask("GET", f"/v1/tasks/{task}/output") == (200, "hello")


# -- Following ---------------------------------------------------------------------------------------------------------


async def test_follow_waits_until_the_task_begins_and_ends_with_it(service: FakeService) -> None:
    task = await service.add()
    output = service.outputs[1, "stdout"] = Growing()
    stream = await following(service, f"/v1/tasks/{task}/output?follow=1")
    part = asyncio.ensure_future(anext(stream))
    await service.looked.wait()
    service.start(task)
    output.write(b"one")
    assert await part == b"one"
    output.write(b"two")
    assert await anext(stream) == b"two"
    output.end()
    service.end(task, report_of(b"onetwo"))
    assert await anext(stream, None) is None
    assert (service.watches, service.open_streams) == ([], 0)


async def test_follow_of_a_task_that_ends_at_once(service: FakeService) -> None:
    task = await service.add()
    stream = await following(service, f"/v1/tasks/{task}/output?follow=1")
    part = asyncio.ensure_future(anext(stream))
    await service.looked.wait()
    service.end(task, report_of(b"quick"))
    assert await part == b"quick"
    assert await anext(stream, None) is None
    assert service.output_calls == []


async def test_follow_passes_on_to_the_next_attempt(service: FakeService) -> None:
    task = await service.add()
    first = service.outputs[1, "stdout"] = Growing()
    second = service.outputs[2, "stdout"] = Growing()
    service.start(task)
    stream = await following(service, f"/v1/tasks/{task}/output?follow=1&offset=2")
    first.write(b"one")
    assert await anext(stream) == b"one"
    part = asyncio.ensure_future(anext(stream))
    first.end()
    service.end(task, report_of(b"..one"), Outcome.EXIT_NONZERO, TaskState.RETRYING)
    service.start(task)
    second.write(b"two")
    assert await part == b"two"
    second.end()
    service.end(task, report_of(b"two"))
    assert await anext(stream, None) is None
    assert (first.read_from, second.read_from) == ([2], [0])


async def test_follow_of_one_attempt_ends_with_it(service: FakeService) -> None:
    task = await service.add()
    service.end(task, report_of(b"one"), Outcome.EXIT_NONZERO, TaskState.RETRYING)
    service.start(task)
    assert await raw(service, f"/v1/tasks/{task}/output?follow=1&attempt=1") == (200, b"one")


async def test_follow_survives_a_worker_that_is_away_for_a_moment(service: FakeService) -> None:
    task = await service.add()
    output = service.outputs[1, "stdout"] = Growing()
    service.start(task)
    stream = await following(service, f"/v1/tasks/{task}/output?follow=1")
    output.write(b"one")
    assert await anext(stream) == b"one"
    output.write(Unavailable())
    output.write(b"two")
    assert await anext(stream) == b"two"
    output.end()
    service.end(task, report_of(b"onetwo"))
    assert await anext(stream, None) is None
    assert output.read_from == [0, 3]


async def test_follow_from_near_the_end_goes_on_where_it_broke_off(service: FakeService) -> None:
    task = await service.add()
    service.start(task)
    written, asked = bytearray(b"0123456789"), []

    async def read(offset: int, follow: bool) -> AsyncIterator[bytes]:
        asked.append(offset)
        if offset < 0:
            offset += len(written)
            yield offset
        yield bytes(written[offset:])
        if len(asked) == 1:
            written.extend(b"abc")
            raise Unavailable()
        service.end(task, report_of(bytes(written)))

    service.outputs[1, "stdout"] = read
    assert await raw(service, f"/v1/tasks/{task}/output?follow=1&offset=-4") == (200, b"6789abc")
    assert asked == [-4, 10]


async def test_the_tail_of_both_streams_comes_from_the_record(service: FakeService) -> None:
    task = await service.add()
    service.end(task, report_of(b"12345", b"6"))
    for follow in (0, 1):
        _, lines = await raw(service, f"/v1/tasks/{task}/output?stream=both&offset=-2&follow={follow}")
        assert sorted(base64.b64decode(line.split(b'"')[7]) for line in lines.splitlines()) == [b"45", b"6"]


async def test_follow_passes_over_an_attempt_that_was_lost(service: FakeService) -> None:
    task = await service.add()
    service.start(task)
    service.outputs[1, "stdout"] = failing(Unavailable())
    stream = await following(service, f"/v1/tasks/{task}/output?follow=1")
    part = asyncio.ensure_future(anext(stream))
    await service.looked.wait()
    service.end(task, b"", Outcome.LOST, TaskState.QUEUED, "its worker is gone")
    service.end(task, report_of(b"again"))
    assert await part == b"again"
    assert await anext(stream, None) is None


async def test_follow_of_an_attempt_that_has_not_begun_at_its_worker(service: FakeService) -> None:
    task = await service.add()
    service.start(task)  # Only the leader considers it started: the worker has no output yet.
    stream = await following(service, f"/v1/tasks/{task}/output?follow=1")
    part = asyncio.ensure_future(anext(stream))
    await service.looked.wait()
    output = service.outputs[1, "stdout"] = Growing()
    output.write(b"now")
    assert await part == b"now"
    output.end()
    service.end(task, report_of(b"now"))
    assert await anext(stream, None) is None


async def test_dropped_bytes_are_counted_and_nothing_is_repeated_after_them(service: FakeService) -> None:
    task = await service.add()
    service.start(task)
    output = service.outputs[1, "stdout"] = Growing()
    stream = await following(service, f"/v1/tasks/{task}/output?follow=1&lines=1")
    output.write(99)
    output.write(b"x")
    assert await anext(stream) == b'{"stream":"stdout","data":"eA==","attempt":1,"missing":99}\n'
    output.write(Unavailable())
    output.write(b"y")
    output.end()
    assert await anext(stream) == b'{"stream":"stdout","data":"eQ==","attempt":1,"missing":0}\n'
    service.end(task, report_of(bytes(99) + b"xy"))
    assert [line async for line in stream if line] == []
    assert output.read_from == [0, 100]


async def test_output_not_sent_before_the_end_comes_from_the_record(service: FakeService) -> None:
    task = await service.add()
    service.start(task)
    output = service.outputs[1, "stdout"] = Growing()
    stream = await following(service, f"/v1/tasks/{task}/output?follow=1")
    output.write(b"one")
    output.end()
    assert await anext(stream) == b"one"
    service.end(task, report_of(b"onetwo"))
    assert [part async for part in stream] == [b"two"]


async def test_follow_both(service: FakeService) -> None:
    task = await service.add()
    out = service.outputs[1, "stdout"] = Growing()
    err = service.outputs[1, "stderr"] = Growing()
    service.start(task)
    stream = await following(service, f"/v1/tasks/{task}/output?stream=both&follow=1")
    for output, name in ((err, b"stderr"), (out, b"stdout"), (err, b"stderr")):
        output.write(b"x")
        assert await anext(stream) == b'{"stream":"%b","data":"eA==","attempt":1,"missing":0}\n' % name
    out.end()
    err.end()
    service.end(task, report_of(b"x", b"xx"))
    assert await anext(stream, None) is None
    assert (service.watches, service.open_streams) == ([], 0)


@pytest.mark.parametrize("stream_name", ["stdout", "both"])
async def test_a_reader_that_disconnects_leaves_no_watch_or_stream(service: FakeService, stream_name: str) -> None:
    task = await service.add()
    for name in ("stdout", "stderr"):
        service.outputs[1, name] = Growing()
    service.start(task)
    stream: Any = await following(service, f"/v1/tasks/{task}/output?follow=1&stream={stream_name}")
    reader = asyncio.create_task(anext(stream))
    while not service.open_streams:  # noqa: ASYNC110 (yields to the loop, does not sleep)
        await asyncio.sleep(0)
    reader.cancel()
    with pytest.raises(asyncio.CancelledError):
        await reader
    await stream.aclose()
    assert (service.watches, service.open_streams) == ([], 0)


async def test_a_daemon_that_stops_breaks_the_stream_off(service: FakeService) -> None:
    task = await service.add()
    response = await service.response("GET", f"/v1/tasks/{task}/output?follow=1")
    assert response.stream is not None
    part = asyncio.ensure_future(anext(response.stream))
    await service.looked.wait()
    service.watches[0].stop()
    with pytest.raises(Unavailable, match="is stopping"):
        await part


async def test_a_daemon_that_stops_ends_the_lines_with_an_error(service: FakeService) -> None:
    task = await service.add()
    request = asyncio.create_task(service.ask("GET", f"/v1/tasks/{task}/output?follow=1&stream=both"))
    await service.looked.wait()
    for watch in service.watches:
        watch.stop()
    status, lines = await request
    assert (status, [line["error"]["code"] for line in lines]) == (200, ["unavailable"])


async def test_a_task_that_is_purged_while_it_is_followed(service: FakeService) -> None:
    task = await service.add()
    response = await service.response("GET", f"/v1/tasks/{task}/output?follow=1")
    assert response.stream is not None
    service.stored.clear()
    with pytest.raises(NotFound, match="no longer exists"):
        await anext(response.stream)
