"""Task output: from the record or the worker, for one attempt or across retries, for one stream or both."""

import asyncio
import base64
from collections.abc import AsyncIterator
from typing import Any

import pytest

from taskd.core.tasks.spec import OUTPUT_TAIL_BYTES, Outcome, Report, TaskState
from taskd.errors import NotFound, Unavailable
from tests.api.growing import GrowingOutput
from tests.support.fake_service import AsyncBytes, FakeService, written

LONG = bytes(range(256)) * (OUTPUT_TAIL_BYTES // 128)  # Twice as long as the recorded tail.


def make_report(stdout: bytes = b"", stderr: bytes = b"") -> Report:
    return Report(
        exit_code=0, stdout_tail=stdout[-OUTPUT_TAIL_BYTES:], stdout_bytes=len(stdout),
        stderr_tail=stderr[-OUTPUT_TAIL_BYTES:], stderr_bytes=len(stderr),
    )  # fmt: skip


def failing_output(error: Exception) -> AsyncBytes:
    async def read(offset: int, follow: bool) -> AsyncIterator[bytes]:
        raise error
        yield b""

    return read


async def read_stream(service: FakeService, target: str) -> tuple[int, bytes]:
    response = await service.response("GET", target)
    assert response.stream is not None
    return response.status, b"".join([chunk async for chunk in response.stream])


async def open_stream(service: FakeService, target: str) -> AsyncIterator[bytes]:
    response = await service.response("GET", target)
    assert (response.status, response.content_type.split(";")[0]) in {
        (200, "text/plain"), (200, "application/x-ndjson"),
    }  # fmt: skip
    assert response.stream is not None
    return response.stream


# -- Existing output ---------------------------------------------------------------------------------------------------


async def test_short_output_is_served_from_task_record_without_querying_worker(service: FakeService) -> None:
    task = await service.add()
    service.finish(task, make_report(b"hello\n", b"oh\n"))
    for target, data in [
        ("output", b"hello\n"),
        ("output?stream=stdout", b"hello\n"),
        ("output?stream=stderr", b"oh\n"),
        ("output?offset=4", b"o\n"),
        ("output?offset=100", b""),
        ("output?follow=1", b"hello\n"),
        ("output?attempt=1", b"hello\n"),
    ]:
        assert await read_stream(service, f"/v1/tasks/{task}/{target}") == (200, data), target
    assert service.output_calls == [], "no worker is queried"


async def test_output_longer_than_stored_tail_is_fetched_from_worker(service: FakeService) -> None:
    task = await service.add()
    service.outputs[1, "stdout"] = written(LONG)
    service.finish(task, make_report(LONG))
    assert await read_stream(service, f"/v1/tasks/{task}/output") == (200, LONG)
    assert await read_stream(service, f"/v1/tasks/{task}/output?offset=1000") == (200, LONG[1000:])
    assert service.output_calls == [(1, "stdout", 0, False), (1, "stdout", 1000, False)]
    assert await read_stream(service, f"/v1/tasks/{task}/output?offset={len(LONG) - 10}") == (200, LONG[-10:])
    assert len(service.output_calls) == 2, "the tail is in the record"


@pytest.mark.parametrize("worker", [None, failing_output(Unavailable()), failing_output(NotFound())])
async def test_stored_output_tail_is_served_when_worker_cannot_provide_full_output(
    service: FakeService, worker: AsyncBytes | None
) -> None:
    task = await service.add()
    if worker is not None:
        service.outputs[1, "stdout"] = worker
    service.finish(task, make_report(LONG))
    status, data = await read_stream(service, f"/v1/tasks/{task}/output")
    gap_message, tail = data.split(b"\n", 1)
    assert status == 200
    assert gap_message == b"[taskd: %d bytes are missing here: the worker did not keep them]" % (
        len(LONG) - OUTPUT_TAIL_BYTES
    )
    assert tail == LONG[-OUTPUT_TAIL_BYTES:]


async def test_running_task_returns_output_so_far(service: FakeService) -> None:
    task = await service.add()
    assert await service.call("GET", f"/v1/tasks/{task}/output") == (200, "")
    service.start(task)
    service.outputs[1, "stdout"] = written(b"so far")
    assert await service.call("GET", f"/v1/tasks/{task}/output?offset=3") == (200, "far")


async def test_unresponsive_worker_returns_503(service: FakeService) -> None:
    task = await service.add()
    service.start(task)
    service.outputs[1, "stdout"] = failing_output(Unavailable("the connection to node 8 is gone"))
    status, payload = await service.call("GET", f"/v1/tasks/{task}/output")
    assert (status, payload["error"]["code"]) == (503, "unavailable")


async def test_each_attempt_has_separate_output(service: FakeService) -> None:
    task = await service.add()
    service.finish(task, make_report(b"first"), Outcome.EXIT_NONZERO, TaskState.RETRYING)
    service.finish(task, make_report(b"second"))
    assert await read_stream(service, f"/v1/tasks/{task}/output") == (200, b"second")
    assert await read_stream(service, f"/v1/tasks/{task}/output?attempt=1") == (200, b"first")
    for number in (3, 0, "x"):
        status, payload = await service.call("GET", f"/v1/tasks/{task}/output?attempt={number}")
        assert (status, payload["error"]["field"]) == (404 if number == 3 else 400, "attempt")


async def test_stdout_and_stderr_together_are_returned_as_json_lines(service: FakeService) -> None:
    task = await service.add()
    service.finish(task, make_report(b"out\xff", b"err"))
    lines = [
        {"stream": "stdout", "data": base64.b64encode(b"out\xff").decode(), "attempt": 1, "missing": 0},
        {"stream": "stderr", "data": base64.b64encode(b"err").decode(), "attempt": 1, "missing": 0},
    ]
    assert await service.call("GET", f"/v1/tasks/{task}/output?stream=both") == (200, lines)
    assert (await service.call("GET", f"/v1/tasks/{task}/output?stream=both&follow=1"))[0] == 200


@pytest.mark.parametrize(
    ("query", "field"),
    [
        ("stream=stdin", "stream"),
        ("follow=maybe", "follow"),
        ("offset=--1", "offset"),
        ("stream=both&offset=5", "offset"),
    ],
)
async def test_invalid_output_queries_are_rejected(service: FakeService, query: str, field: str) -> None:
    task = await service.add()
    status, payload = await service.call("GET", f"/v1/tasks/{task}/output?{query}")
    assert (status, payload["error"]["field"]) == (400, field)


async def test_output_is_fetched_from_worker_if_stored_attempt_report_is_corrupt(service: FakeService) -> None:
    task = await service.add()
    service.finish(task, b"\xc1")
    service.outputs[1, "stdout"] = written(b"hello")
    assert await service.call("GET", f"/v1/tasks/{task}/output") == (200, "hello")


# -- Following ---------------------------------------------------------------------------------------------------------


async def test_follow_waits_for_start_and_ends_when_task_finishes(service: FakeService) -> None:
    task = await service.add()
    output = service.outputs[1, "stdout"] = GrowingOutput()
    stream = await open_stream(service, f"/v1/tasks/{task}/output?follow=1")
    chunk = asyncio.ensure_future(anext(stream))
    await service.has_waiter.wait()
    service.start(task)
    output.write(b"one")
    assert await chunk == b"one"
    output.write(b"two")
    assert await anext(stream) == b"two"
    output.close()
    service.finish(task, make_report(b"onetwo"))
    assert await anext(stream, None) is None
    assert (service.watches, service.open_streams) == ([], 0)


async def test_following_output_uses_stored_tail_if_task_finishes_immediately(service: FakeService) -> None:
    task = await service.add()
    stream = await open_stream(service, f"/v1/tasks/{task}/output?follow=1")
    chunk = asyncio.ensure_future(anext(stream))
    await service.has_waiter.wait()
    service.finish(task, make_report(b"quick"))
    assert await chunk == b"quick"
    assert await anext(stream, None) is None
    assert service.output_calls == []


async def test_following_output_continues_with_next_attempt_after_retry(service: FakeService) -> None:
    task = await service.add()
    first = service.outputs[1, "stdout"] = GrowingOutput()
    second = service.outputs[2, "stdout"] = GrowingOutput()
    service.start(task)
    stream = await open_stream(service, f"/v1/tasks/{task}/output?follow=1&offset=2")
    first.write(b"one")
    assert await anext(stream) == b"one"
    chunk = asyncio.ensure_future(anext(stream))
    first.close()
    service.finish(task, make_report(b"..one"), Outcome.EXIT_NONZERO, TaskState.RETRYING)
    service.start(task)
    second.write(b"two")
    assert await chunk == b"two"
    second.close()
    service.finish(task, make_report(b"two"))
    assert await anext(stream, None) is None
    assert (first.read_from, second.read_from) == ([2], [0])


async def test_follow_of_specific_attempt_ends_with_that_attempt(service: FakeService) -> None:
    task = await service.add()
    service.finish(task, make_report(b"one"), Outcome.EXIT_NONZERO, TaskState.RETRYING)
    service.start(task)
    assert await read_stream(service, f"/v1/tasks/{task}/output?follow=1&attempt=1") == (200, b"one")


async def test_follow_survives_brief_worker_outage(service: FakeService) -> None:
    task = await service.add()
    output = service.outputs[1, "stdout"] = GrowingOutput()
    service.start(task)
    stream = await open_stream(service, f"/v1/tasks/{task}/output?follow=1")
    output.write(b"one")
    assert await anext(stream) == b"one"
    output.write(Unavailable())
    output.write(b"two")
    assert await anext(stream) == b"two"
    output.close()
    service.finish(task, make_report(b"onetwo"))
    assert await anext(stream, None) is None
    assert output.read_from == [0, 3]


async def test_following_output_from_negative_offset_resumes_at_absolute_offset_after_outage(
    service: FakeService,
) -> None:
    task = await service.add()
    service.start(task)
    written, offsets = bytearray(b"0123456789"), []

    async def read(offset: int, follow: bool) -> AsyncIterator[bytes]:
        offsets.append(offset)
        if offset < 0:
            offset += len(written)
            yield offset
        yield bytes(written[offset:])
        if len(offsets) == 1:
            written.extend(b"abc")
            raise Unavailable()
        service.finish(task, make_report(bytes(written)))

    service.outputs[1, "stdout"] = read
    assert await read_stream(service, f"/v1/tasks/{task}/output?follow=1&offset=-4") == (200, b"6789abc")
    assert offsets == [-4, 10]


async def test_negative_offset_returns_stdout_and_stderr_tails_from_task_record(service: FakeService) -> None:
    task = await service.add()
    service.finish(task, make_report(b"12345", b"6"))
    for follow in (0, 1):
        _, lines = await read_stream(service, f"/v1/tasks/{task}/output?stream=both&offset=-2&follow={follow}")
        assert sorted(base64.b64decode(line.split(b'"')[7]) for line in lines.splitlines()) == [b"45", b"6"]


async def test_following_output_moves_to_next_attempt_when_worker_is_lost(service: FakeService) -> None:
    task = await service.add()
    service.start(task)
    service.outputs[1, "stdout"] = failing_output(Unavailable())
    stream = await open_stream(service, f"/v1/tasks/{task}/output?follow=1")
    chunk = asyncio.ensure_future(anext(stream))
    await service.has_waiter.wait()
    service.finish(task, b"", Outcome.LOST, TaskState.QUEUED, "its worker is gone")
    service.finish(task, make_report(b"again"))
    assert await chunk == b"again"
    assert await anext(stream, None) is None


async def test_follow_waits_for_attempt_not_yet_started_on_worker(service: FakeService) -> None:
    task = await service.add()
    service.start(task)  # Only the leader considers it started: the worker has no output yet.
    stream = await open_stream(service, f"/v1/tasks/{task}/output?follow=1")
    chunk = asyncio.ensure_future(anext(stream))
    await service.has_waiter.wait()
    output = service.outputs[1, "stdout"] = GrowingOutput()
    output.write(b"now")
    assert await chunk == b"now"
    output.close()
    service.finish(task, make_report(b"now"))
    assert await anext(stream, None) is None


async def test_output_bytes_dropped_by_worker_are_reported_and_included_in_resume_offset(service: FakeService) -> None:
    task = await service.add()
    service.start(task)
    output = service.outputs[1, "stdout"] = GrowingOutput()
    stream = await open_stream(service, f"/v1/tasks/{task}/output?follow=1&lines=1")
    output.write(99)
    output.write(b"x")
    assert await anext(stream) == b'{"stream":"stdout","data":"eA==","attempt":1,"missing":99}\n'
    output.write(Unavailable())
    output.write(b"y")
    output.close()
    assert await anext(stream) == b'{"stream":"stdout","data":"eQ==","attempt":1,"missing":0}\n'
    service.finish(task, make_report(bytes(99) + b"xy"))
    assert [line async for line in stream if line] == []
    assert output.read_from == [0, 100]


async def test_following_output_reads_remainder_from_task_record_after_task_finishes(service: FakeService) -> None:
    task = await service.add()
    service.start(task)
    output = service.outputs[1, "stdout"] = GrowingOutput()
    stream = await open_stream(service, f"/v1/tasks/{task}/output?follow=1")
    output.write(b"one")
    output.close()
    assert await anext(stream) == b"one"
    service.finish(task, make_report(b"onetwo"))
    assert [chunk async for chunk in stream] == [b"two"]


async def test_following_output_interleaves_stdout_and_stderr(service: FakeService) -> None:
    task = await service.add()
    out = service.outputs[1, "stdout"] = GrowingOutput()
    err = service.outputs[1, "stderr"] = GrowingOutput()
    service.start(task)
    stream = await open_stream(service, f"/v1/tasks/{task}/output?stream=both&follow=1")
    for output, name in ((err, b"stderr"), (out, b"stdout"), (err, b"stderr")):
        output.write(b"x")
        assert await anext(stream) == b'{"stream":"%b","data":"eA==","attempt":1,"missing":0}\n' % name
    out.close()
    err.close()
    service.finish(task, make_report(b"x", b"xx"))
    assert await anext(stream, None) is None
    assert (service.watches, service.open_streams) == ([], 0)


@pytest.mark.parametrize("stream_name", ["stdout", "both"])
async def test_client_disconnect_releases_task_watchers_and_output_streams(
    service: FakeService, stream_name: str
) -> None:
    task = await service.add()
    for name in ("stdout", "stderr"):
        service.outputs[1, name] = GrowingOutput()
    service.start(task)
    stream: Any = await open_stream(service, f"/v1/tasks/{task}/output?follow=1&stream={stream_name}")
    reader = asyncio.create_task(anext(stream))
    while not service.open_streams:  # noqa: ASYNC110 (yields to the loop, does not sleep)
        await asyncio.sleep(0)
    reader.cancel()
    with pytest.raises(asyncio.CancelledError):
        await reader
    await stream.aclose()
    assert (service.watches, service.open_streams) == ([], 0)


async def test_daemon_shutdown_aborts_raw_stream(service: FakeService) -> None:
    task = await service.add()
    response = await service.response("GET", f"/v1/tasks/{task}/output?follow=1")
    assert response.stream is not None
    chunk = asyncio.ensure_future(anext(response.stream))
    await service.has_waiter.wait()
    service.watches[0].stop()
    with pytest.raises(Unavailable, match="is stopping"):
        await chunk


async def test_daemon_shutdown_ends_json_lines_output_stream_with_error_line(service: FakeService) -> None:
    task = await service.add()
    request = asyncio.create_task(service.call("GET", f"/v1/tasks/{task}/output?follow=1&stream=both"))
    await service.has_waiter.wait()
    for watch in service.watches:
        watch.stop()
    status, lines = await request
    assert (status, [line["error"]["code"] for line in lines]) == (200, ["unavailable"])


async def test_follow_raises_not_found_if_task_is_purged(service: FakeService) -> None:
    task = await service.add()
    response = await service.response("GET", f"/v1/tasks/{task}/output?follow=1")
    assert response.stream is not None
    service.stored.clear()
    with pytest.raises(NotFound, match="no longer exists"):
        await anext(response.stream)
