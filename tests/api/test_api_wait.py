"""Waiting for tasks: single responses, streamed lines, timeouts and daemon shutdown."""

import asyncio
from typing import Any
from unittest.mock import ANY

import msgspec
import pytest

from taskd.api.endpoints import wait
from taskd.api.task_views import SUCCEEDED_TWICE_WARNING
from taskd.core.tasks.spec import ErrorInfo, Outcome, Report, ResultFiles, TaskState
from taskd.schema.tasks import ProgressView
from tests.support.fake_service import ALICE, FakeService, raw_id


async def until_blocked(service: FakeService, request: asyncio.Task[Any]) -> None:
    """Return once the request is blocked waiting for a task."""
    await asyncio.wait({asyncio.ensure_future(service.has_waiter.wait()), request}, return_when=asyncio.FIRST_COMPLETED)
    assert not request.done(), request.result()


def expected_result(task: str, **fields: Any) -> dict[str, Any]:
    return {
        "id": task, "state": "succeeded", "result": None, "exit_code": None, "signal": None, "error": None,
        "reason": "", "attempts": 1, "provisional": False, "name": "", "index": None, "array": None,
        "files": None, "retried_as": None, "warnings": [], "parameters": {}, "seconds": ANY, "memory_peak": None,
        "reason_code": "", "leftover": None, "metrics": {}, "worker_name": "worker-a", "note": "", "origins": [],
        "snapshot": None, "hidden": False, **fields,
    }  # fmt: skip


# -- One result --------------------------------------------------------------------------------------------------------


async def test_result_of_finished_task_is_returned_immediately(service: FakeService) -> None:
    task = await service.add({"type": "resize"})
    service.finish(task, Report(result=b"[1,2]"))
    for target in ("result", "result?wait=30"):
        assert await service.call("GET", f"/v1/tasks/{task}/{target}") == (200, expected_result(task, result=[1, 2]))


async def test_result_of_failed_task_includes_error_and_reason(service: FakeService) -> None:
    task = await service.add({"type": "resize"})
    error = ErrorInfo("ValueError", "no such file", "Traceback …")
    service.finish(task, Report(error=error), Outcome.EXCEPTION, TaskState.FAILED, "it failed 1 time")
    _, payload = await service.call("GET", f"/v1/tasks/{task}/result")
    expected_error = {"type": "ValueError", "message": "no such file", "traceback": "Traceback …"}
    assert payload == expected_result(task, state="failed", error=expected_error, reason="it failed 1 time")


async def test_task_that_succeeded_on_both_sides_of_partition_has_warning(service: FakeService) -> None:
    task = await service.add({"argv": ["train"], "fetch": ["model"]})
    report = Report(files=ResultFiles("a" * 64, 1, 1))
    service.finish(task, report, state=TaskState.QUEUED)
    service.finish(task, report)
    _, payload = await service.call("GET", f"/v1/tasks/{task}/result")
    assert payload["warnings"] == [SUCCEEDED_TWICE_WARNING]


async def test_waiting_for_task_without_files_also_warns_that_it_succeeded_twice(service: FakeService) -> None:
    task = await service.add({"type": "resize"})
    service.finish(task, Report(result=b"1"), state=TaskState.QUEUED)
    service.finish(task, Report(result=b"2"))
    _, payload = await service.call("POST", "/v1/tasks/wait", {"ids": [task]})
    assert [result["warnings"] for result in payload["results"]] == [[SUCCEEDED_TWICE_WARNING]]


async def test_unfinished_task_returns_current_state(service: FakeService) -> None:
    task = await service.add()
    assert await service.call("GET", f"/v1/tasks/{task}/result") == (
        200,
        expected_result(task, state="queued", attempts=0, worker_name=None),
    )
    service.start(task)
    status, payload = await service.call("GET", f"/v1/tasks/{task}/result?wait=0.01")
    assert (status, payload) == (200, expected_result(task, state="running"))
    assert service.watches == []


@pytest.mark.parametrize("wait", ["30", "1h"])
async def test_result_wait_returns_when_task_finishes(service: FakeService, wait: str) -> None:
    task = await service.add()
    request = asyncio.create_task(service.call("GET", f"/v1/tasks/{task}/result?wait={wait}"))
    await until_blocked(service, request)
    service.finish(task, Report(exit_code=0))
    assert await request == (200, expected_result(task, exit_code=0))
    assert service.watches == []


async def test_long_poll_sends_response_headers_before_task_finishes(service: FakeService) -> None:
    task = await service.add()
    response = await service.response("GET", f"/v1/tasks/{task}/result?wait=1h")
    assert response.status == 200
    assert response.stream is not None
    assert len(service.watches) == 1
    await response.stream.aclose()  # type: ignore[attr-defined]


@pytest.mark.parametrize("wait", ["soon", "-1", "2d"])
async def test_invalid_wait_durations_are_rejected(service: FakeService, wait: str) -> None:
    task = await service.add()
    for method, target in (("GET", f"/v1/tasks/{task}/result"), ("POST", "/v1/tasks")):
        status, payload = await service.call(
            method, f"{target}?wait={wait}", {"argv": ["a"]} if method == "POST" else {}
        )
        assert (status, payload["error"]["field"]) == (400, "wait")
    assert len(service.stored) == 1


# -- Several results ---------------------------------------------------------------------------------------------------


async def test_wait_returns_all_results_in_request_order(service: FakeService) -> None:
    one, two, three = [await service.add() for _ in range(3)]
    service.finish(two)
    body = {"ids": [one, two, three, two], "timeout": 30}
    request = asyncio.create_task(service.call("POST", "/v1/tasks/wait", body))
    await until_blocked(service, request)
    service.finish(three)
    service.finish(one, Report(exit_code=1), Outcome.EXIT_NONZERO, TaskState.FAILED)
    status, payload = await request
    assert (status, payload["pending"]) == (200, 0)
    assert [(result["id"], result["state"]) for result in payload["results"]] == [
        (one, "failed"), (two, "succeeded"), (three, "succeeded"),
    ]  # fmt: skip
    assert service.watches == []


async def test_wait_returns_partial_results_on_timeout(service: FakeService) -> None:
    one, two = await service.add(), await service.add()
    service.finish(one)
    for timeout in (0, 0.01):
        status, payload = await service.call("POST", "/v1/tasks/wait", {"ids": [one, two], "timeout": timeout})
        assert (status, payload) == (200, {"results": [expected_result(one, exit_code=0)], "pending": 1})


async def test_wait_accepts_id_suffixes_and_last_keyword(service: FakeService) -> None:
    one = await service.add()
    service.finish(one)
    status, payload = await service.call("POST", "/v1/tasks/wait", {"ids": [one[-6:], "last"]})
    assert (status, len(payload["results"])) == (200, 1)


async def test_stream_yields_results_as_tasks_finish(service: FakeService) -> None:
    one, two, three = [await service.add() for _ in range(3)]
    service.finish(one)
    response = await service.response("POST", "/v1/tasks/wait", {"ids": [one, two, three], "stream": True})
    assert (response.status, response.content_type) == (200, "application/x-ndjson")
    assert response.stream is not None
    assert msgspec.json.decode(await anext(response.stream))["id"] == one
    for task in (three, two):
        line = asyncio.ensure_future(anext(response.stream))
        await asyncio.sleep(0)
        service.finish(task)
        assert msgspec.json.decode(await line)["id"] == task
    assert await anext(response.stream, None) is None
    assert service.watches == []


async def test_single_task_stream_includes_progress(service: FakeService) -> None:
    one = await service.add()
    service.reports[raw_id(one)] = ProgressView(0.4, "epoch 3")
    response = await service.response("POST", "/v1/tasks/wait", {"ids": [one], "stream": True})
    assert response.stream is not None
    line = msgspec.json.decode(await anext(response.stream) or await anext(response.stream))
    unset = {"phase": None, "idle_s": 0, "snapshot_problem": "", "origin": "", "archive": ""}
    assert line == {"id": one, "progress": {"fraction": 0.4, "text": "epoch 3", **unset}}
    assert (await service.call("GET", f"/v1/tasks/{one}"))[1]["progress"] == line["progress"]
    service.finish(one)
    assert [msgspec.json.decode(it)["state"] async for it in response.stream] == ["succeeded"]


async def test_stream_does_not_miss_tasks_that_finish_between_reads(service: FakeService) -> None:
    one, two = await service.add(), await service.add()
    response = await service.response("POST", "/v1/tasks/wait", {"ids": [one, two], "stream": True})
    assert response.stream is not None
    line = asyncio.ensure_future(anext(response.stream))
    await asyncio.sleep(0)
    service.finish(one)
    assert msgspec.json.decode(await line)["id"] == one
    service.finish(two)  # No read is pending: the client is still handling the first line.
    assert msgspec.json.decode(await anext(response.stream))["id"] == two
    assert await anext(response.stream, None) is None


async def test_stream_ends_on_timeout(service: FakeService) -> None:
    one, two = await service.add(), await service.add()
    service.finish(one)
    body = {"ids": [one, two], "stream": True, "timeout": 0.01}
    status, lines = await service.call("POST", "/v1/tasks/wait", body)
    assert (status, [line["id"] for line in lines]) == (200, [one])


async def test_cancelled_stream_reader_removes_watch(service: FakeService) -> None:
    one = await service.add()
    response = await service.response("POST", "/v1/tasks/wait", {"ids": [one], "stream": True})
    assert response.stream is not None
    reader = asyncio.create_task(anext(response.stream))  # type: ignore[arg-type]
    await until_blocked(service, reader)
    reader.cancel()
    with pytest.raises(asyncio.CancelledError):
        await reader
    assert service.watches == []


@pytest.mark.parametrize("stream", [False, True])
async def test_daemon_shutdown_fails_wait_with_unavailable(service: FakeService, stream: bool) -> None:
    one, two = await service.add(), await service.add()
    service.finish(one)
    request = asyncio.create_task(service.call("POST", "/v1/tasks/wait", {"ids": [one, two], "stream": stream}))
    await until_blocked(service, request)
    service.is_stopping = True
    service.watches[0].stop()
    status, payload = await request
    if stream:
        assert (status, payload[0]["id"], payload[1]["error"]["code"]) == (200, one, "unavailable")
    else:
        assert (status, payload["error"]["code"]) == (503, "unavailable")


@pytest.mark.parametrize(
    ("body", "status", "field"),
    [
        ({}, 400, "ids"),
        ({"ids": []}, 400, "ids"),
        ({"ids": ["last"]}, 404, "ids[0]"),
        ({"ids": ["xyz"]}, 404, "ids[0]"),
        ({"ids": ["0198f000-0000-7000-8000-000000000000"]}, 404, "ids[0]"),
        ({"ids": ["a"], "timeout": -1}, 400, "timeout"),
        ({"ids": ["a"], "timeout": 1e6}, 400, "timeout"),
    ],
)
@pytest.mark.parametrize("stream", [False, True])
async def test_invalid_wait_requests_are_rejected(
    service: FakeService, body: dict[str, Any], status: int, field: str, stream: bool
) -> None:
    actual_status, payload = await service.call("POST", "/v1/tasks/wait", {**body, "stream": stream})
    assert (actual_status, payload["error"]["field"]) == (status, field)
    assert service.watches == []


async def test_oversized_results_require_streaming(service: FakeService, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(wait, "RESULTS_BYTES_MAX", 100)
    task = await service.add()
    request = asyncio.create_task(service.call("POST", "/v1/tasks/wait", {"ids": [task]}))
    await until_blocked(service, request)
    service.finish(task, Report(result=b"[" + b"1," * 100 + b"1]"))
    status, payload = await request
    assert (status, payload["error"]["code"]) == (413, "too_large")
    status, lines = await service.call("POST", "/v1/tasks/wait", {"ids": [task], "stream": True})
    assert (status, len(lines)) == (200, 1)


# -- Waiting on submission ---------------------------------------------------------------------------------------------


async def test_submit_with_wait_returns_results_in_order(service: FakeService) -> None:
    request = asyncio.create_task(service.call("POST", "/v1/tasks?wait=30", [{"type": "a"}, {"type": "b"}]))
    await until_blocked(service, request)
    one, two = [task_id.hex() for task_id in service.stored]
    service.finish(two, Report(result=b'"b"'))
    service.finish(one, Report(result=b'"a"'))
    status, payload = await request
    assert (status, payload["pending"]) == (200, 0)
    assert [result["result"] for result in payload["results"]] == ["a", "b"]
    assert [result["id"] for result in payload["results"]] == payload["ids"]


async def test_submit_with_wait_reports_pending_tasks_on_timeout(service: FakeService) -> None:
    status, payload = await service.call("POST", "/v1/tasks?wait=10ms", {"type": "a"})
    assert (status, len(payload["ids"]), payload["pending"]) == (200, 1, 1)
    assert payload["results"] == []


async def test_submit_with_stream_yields_ids_then_results(service: FakeService) -> None:
    response = await service.response("POST", "/v1/tasks?stream=1", [{"type": "a"}, {"type": "b"}])
    assert response.content_type == "application/x-ndjson"
    assert response.stream is not None
    accepted = msgspec.json.decode(await anext(response.stream))
    assert len(accepted["ids"]) == 2
    for task in reversed(accepted["ids"]):
        line = asyncio.ensure_future(anext(response.stream))
        await asyncio.sleep(0)
        service.finish(task)
        assert msgspec.json.decode(await line)["id"] == task
    assert await anext(response.stream, None) is None


async def test_stream_preserves_order_across_result_batches(service: FakeService) -> None:
    ids = [await service.add({"type": "a"}) for _ in range(3 * wait.RESULTS_PER_CHUNK + 1)]
    for number, task in enumerate(ids):
        service.finish(task, Report(result=b"%d" % number))
    status, lines = await service.call("POST", "/v1/tasks/wait", {"ids": ids, "stream": True}, ALICE)
    assert status == 200
    assert [line["result"] for line in lines] == [*range(len(ids))]
