"""The asyncio client, tested against the fake daemon."""

import asyncio
import gc
import math
from collections.abc import AsyncIterator, Iterator
from contextlib import aclosing
from pathlib import Path

import pytest

from taskd.client import ApiError, AsyncClient, AsyncHandle, ConnectionLost, NoDaemon, TaskFailed
from taskd.errors import ProtocolError
from tests.support.fake_daemon import FakeDaemon, no_descriptors, silent_daemon


@pytest.fixture
async def client(daemon: FakeDaemon) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(daemon.path) as client:
        yield client


async def test_awaiting_handle_returns_result_or_raises(client: AsyncClient, daemon: FakeDaemon) -> None:
    handle = await client.submit("echo", value=[1, "ü"])
    assert await handle == [1, "ü"]
    assert await handle.result() == [1, "ü"]
    assert await handle.state() == "succeeded"
    assert await handle.done()
    with pytest.raises(TaskFailed, match="no luck"):
        await (await client.with_options(priority=3).submit("fail"))
    assert [task.get("priority") for task in daemon.submitted] == [None, 3]


async def test_submit_command_and_http(client: AsyncClient) -> None:
    handle = await client.submit_command(["print", "hi", "oh"], name="greet")
    assert await handle.output() == b"hi\n"
    assert [(part.stream, part.data) async for part in handle.follow()] == [("stdout", b"hi\n"), ("stderr", b"oh\n")]
    assert (await handle.info()).name == "greet"
    error = await (await client.submit_command("exit 7")).exception()
    assert isinstance(error, TaskFailed)
    assert error.exit_code == 7
    called = await client.submit_http("http://localhost/sum", {"a": 1})
    assert (await called.info()).params == {"a": 1}
    assert (await called.explain()).reason == "Resources"


async def test_wait_times_out(client: AsyncClient, daemon: FakeDaemon) -> None:
    handle = await client.submit("hold")
    with pytest.raises(TimeoutError, match="did not finish in time: it is running: every worker that could run it is"):
        await handle.result(timeout=0.01)
    daemon.stub_error(f"/v1/tasks/{handle.id}/explain", 404, "not_found")
    with pytest.raises(TimeoutError, match=r"did not finish in time$"):
        await handle.result(timeout=0.01)
    assert not await handle.wait(timeout=0)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.01):
            await handle.result()
    assert await handle.cancel()
    assert (await handle.outcome()).state == "cancelled"
    assert (await (await handle.retry()).info()).state == "running"


@pytest.mark.parametrize("timeout", [0, 1e-6, -1])
async def test_zero_timeout_returns_finished_tasks(client: AsyncClient, timeout: float) -> None:
    assert await (await client.submit("echo", value=1)).result(timeout=timeout) == 1
    assert await (await client.submit("echo")).wait(timeout)
    finished, held = await client.submit("echo"), await client.submit("hold")
    assert await client.wait([held, finished], timeout) == ([finished], [held])
    with pytest.raises(TimeoutError):
        await held.result(timeout)


@pytest.mark.parametrize("timeout", [math.inf, 1e10, 1e300])
async def test_huge_timeouts_are_accepted(client: AsyncClient, daemon: FakeDaemon, timeout: float) -> None:
    held = await client.submit("hold")
    values = client.map("echo", [{"value": value} for value in range(5000)], timeout=timeout)
    assert [value async for value in values] == list(range(5000))
    await asyncio.to_thread(daemon.release, "late")
    assert await held.result(timeout=timeout) == "late"


async def test_nan_timeout_is_rejected(client: AsyncClient, daemon: FakeDaemon) -> None:
    held = await client.submit("hold")
    with pytest.raises(ValueError, match="not a number of seconds"):
        await held.result(math.nan)
    with pytest.raises(ValueError, match="not a number of seconds"):
        await anext(client.map("echo", [{}], timeout=math.nan))
    assert daemon.requests == ["POST /v1/tasks"]


async def test_wait_times_out_without_leader(client: AsyncClient, daemon: FakeDaemon) -> None:
    handle = await client.submit("hold")
    daemon.stub_error("/v1/tasks/wait", 503, "no_leader", times=1000)
    async with AsyncClient(daemon.path, retry_timeout=math.inf) as retrying_client:
        with pytest.raises(TimeoutError, match="in time"):
            await AsyncHandle(retrying_client, handle.id).result(timeout=0.1)


async def test_wait_times_out_if_daemon_is_unresponsive(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in ("request", "async_client"):
        monkeypatch.setattr(f"taskd.client.{module}.RESPONSE_S_MIN", 0.01)
    with silent_daemon(tmp_path / "silent.sock"):
        async with AsyncClient(tmp_path / "silent.sock") as client:
            with pytest.raises(TimeoutError, match=r"task 1 did not finish in time$"):
                await AsyncHandle(client, "1").result(timeout=0.05)


async def test_map_preserves_order_and_bounds_pending_tasks(client: AsyncClient, daemon: FakeDaemon) -> None:
    consumed = 0

    def params() -> Iterator[dict[str, int]]:
        nonlocal consumed
        for value in range(20_000):
            consumed += 1
            yield {"value": value}

    index = 0
    async for value in client.map("echo", params()):
        assert value == index
        assert consumed - index <= 22_001
        index += 1
    assert index == 20_000


async def test_unordered_map_yields_all_results_and_errors(client: AsyncClient, daemon: FakeDaemon) -> None:
    values = [value async for value in client.map("echo", [{"value": value} for value in range(5000)], ordered=False)]
    assert sorted(values) == list(range(5000))
    errors = [error async for error in client.map("fail", [{}], return_exceptions=True)]
    assert isinstance(errors[0], TaskFailed)
    with pytest.raises(TaskFailed):
        async for _ in client.map("fail", [{}]):
            pass


async def test_map_can_be_cancelled_and_resumes_broken_stream(client: AsyncClient, daemon: FakeDaemon) -> None:
    async with aclosing(client.map("hold", [{}, {}], ordered=False)) as results:
        reading = asyncio.ensure_future(anext(results))
        await asyncio.to_thread(daemon.wait_for, lambda: len(daemon.tasks) == 2)
        reading.cancel()
        with pytest.raises(asyncio.CancelledError):
            await reading
    daemon.break_stream(0, 3, 0)
    assert [value async for value in client.map("echo", [{"value": n} for n in range(10)])] == list(range(10))
    assert len(daemon.tasks) == 12


async def test_map_retries_when_daemon_is_overloaded(client: AsyncClient, daemon: FakeDaemon) -> None:
    daemon.stub_error("/v1/tasks", 429, "overloaded", times=2)
    assert len([value async for value in client.map("echo", [{}] * 5000)]) == 5000
    daemon.stub_error("/v1/tasks", 429, "overloaded")
    async with AsyncClient(daemon.path, retry_timeout=0) as no_retry_client:
        with pytest.raises(ApiError):
            async for _ in no_retry_client.map("echo", [{}]):
                pass


async def test_map_times_out(client: AsyncClient) -> None:
    with pytest.raises(TimeoutError):
        async for _ in client.map("hold", [{}], timeout=0.05):
            pass


async def test_wait_and_as_completed(client: AsyncClient, daemon: FakeDaemon) -> None:
    handles = await client.submit_many("echo", [{"value": value} for value in range(2500)])
    held = await client.submit("hold")
    assert await client.wait(handles) == (handles, [])
    done, pending = await client.wait([held, *handles], timeout=0.01)
    assert (done, pending) == (handles, [held])
    assert await client.cancel([held]) == 1
    assert [handle async for handle in client.as_completed([held, handles[0]])] == [handles[0], held]


async def test_task_cluster_and_queue_queries(client: AsyncClient) -> None:
    await client.submit_many("echo", [{}] * 1100)
    assert len([task async for task in client.tasks(states=["finished"])]) == 1100
    assert (await client.cluster()).leader_name == "head"
    assert [node.name for node in await client.nodes()] == ["head", "arm"]
    assert (await client.set_queue("ci", paused=True)).paused
    assert [queue.name for queue in await client.queues()] == ["ci"]
    assert (await client.handlers())[0].type == "resize"
    assert (await (await client.find("last")).info()).is_finished
    with pytest.raises(ApiError, match="no task ID ends in ffffffff"):
        await client.find("ffffffff")


async def test_waiting_for_missing_task_raises(client: AsyncClient, daemon: FakeDaemon) -> None:
    handle = await client.submit("hold")
    daemon.service.stored.clear()
    with pytest.raises(ApiError, match=r"task .* not found"):
        await handle.result()


async def test_sequential_calls_reuse_one_connection(client: AsyncClient, daemon: FakeDaemon) -> None:
    for value in range(20):
        assert await (await client.submit("echo", value=value)) == value
    assert daemon.connections == 1
    await asyncio.gather(*(client.submit("echo") for _ in range(20)))
    assert daemon.connections > 1


async def test_concurrent_calls_share_bounded_connection_pool(client: AsyncClient, daemon: FakeDaemon) -> None:
    handles = await asyncio.gather(*(client.submit("echo", value=value) for value in range(300)))
    assert len({handle.id for handle in handles}) == len(daemon.tasks) == 300
    assert daemon.connections <= 32


async def test_cancelled_calls_release_their_connections(client: AsyncClient, daemon: FakeDaemon) -> None:
    await client.cluster()
    calls = [asyncio.ensure_future(client.cluster()) for _ in range(100)]
    for _ in range(3):
        await asyncio.sleep(0)  # Some calls have started; the rest wait for a connection.
    for call in calls:
        call.cancel()
    await asyncio.gather(*calls, return_exceptions=True)
    await asyncio.gather(*(client.cluster() for _ in range(40)))


async def test_open_result_streams_do_not_block_other_requests(client: AsyncClient, daemon: FakeDaemon) -> None:
    held = [await client.submit("hold") for _ in range(40)]
    waits = [asyncio.ensure_future(handle.result()) for handle in held]
    await asyncio.to_thread(daemon.wait_for, lambda: daemon.requests.count("POST /v1/tasks/wait") == 40)
    assert (await client.cluster()).health == "ok"
    await asyncio.to_thread(daemon.release, 1)
    assert await asyncio.gather(*waits) == [1] * 40


async def test_fd_exhaustion_is_not_reported_as_missing_daemon(client: AsyncClient, daemon: FakeDaemon) -> None:
    waiting = asyncio.ensure_future((await client.submit("hold")).result())  # Reuses the pooled connection.
    await asyncio.to_thread(daemon.wait_for, lambda: "POST /v1/tasks/wait" in daemon.requests)
    with no_descriptors(), pytest.raises(OSError, match="too many files open to connect"):
        await client.cluster()
    await asyncio.to_thread(daemon.release, 1)
    assert await waiting == 1


async def test_daemon_restart_is_transparent(client: AsyncClient, daemon: FakeDaemon) -> None:
    handle = await client.submit("hold")
    waiting = asyncio.ensure_future(handle.result())
    await asyncio.to_thread(daemon.wait_for, lambda: "POST /v1/tasks/wait" in daemon.requests)
    await asyncio.to_thread(daemon.stop)
    submitting = asyncio.ensure_future(client.submit("echo", value=1))
    await asyncio.sleep(0)
    await asyncio.to_thread(daemon.start)
    assert await (await submitting) == 1
    daemon.release("kept")
    assert await waiting == "kept"


async def test_zero_retry_timeout_raises_connection_errors_without_retrying(daemon: FakeDaemon) -> None:
    async with AsyncClient(daemon.path, retry_timeout=0) as client:
        handle = await client.submit("hold")
        daemon.break_stream(0)
        with pytest.raises(ConnectionLost):
            await handle.result()
        await asyncio.to_thread(daemon.stop)
        with pytest.raises(NoDaemon):
            await client.submit("echo")
    with pytest.raises(ValueError, match="closed"):
        await client.submit("echo")


async def test_stale_pooled_connection_is_replaced_transparently(daemon: FakeDaemon) -> None:
    async with AsyncClient(daemon.path, retry_timeout=0) as client:
        failed = await client.submit("fail")
        await failed.wait()
        for call in (client.submit, lambda _: failed.retry()):  # One idempotent call and one non-idempotent call.
            await client.cluster()
            # Stopping and starting block the event loop, so it does not notice that its connections closed.
            daemon.stop()
            daemon.start()
            await call("echo")
    assert daemon.requests.count("POST /v1/tasks/retry") == 1


async def test_large_request_bodies_are_sent_and_rejected_above_16_mib(client: AsyncClient, daemon: FakeDaemon) -> None:
    text = "x" * 1_000_000
    assert [await handle for handle in await client.submit_many("echo", [{"value": text}] * 3)] == [text] * 3
    assert len(daemon.bodies[0]) == 3
    with pytest.raises(ApiError, match="a request body is limited to 16777216 bytes"):
        await client.submit("echo", value="x" * (17 << 20))
    # The connection still has part of that body to send, and only closes when the daemon stops.
    await client.close()
    await asyncio.to_thread(daemon.stop)


async def test_unclosed_client_logs_nothing(daemon: FakeDaemon) -> None:
    reports: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: reports.append(context))
    client = AsyncClient(daemon.path)
    await client.cluster()
    del client
    gc.collect()
    assert reports == []


async def test_non_http_server_raises_protocol_error(tmp_path: Path) -> None:
    async def greet(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"220 mail.example ESMTP\r\n\r\n")
        await reader.read()
        writer.close()

    path = tmp_path / "mail.sock"
    async with await asyncio.start_unix_server(greet, path), AsyncClient(path) as client:
        with pytest.raises(ProtocolError, match="does not speak HTTP"):
            await client.cluster()


async def test_closing_client_raises_in_pending_output_reader(client: AsyncClient, daemon: FakeDaemon) -> None:
    follow = (await client.submit_command("hold")).follow()
    await asyncio.to_thread(daemon.write, "one")
    assert (await anext(follow)).data == b"one"
    reading = asyncio.ensure_future(anext(follow))
    await asyncio.sleep(0)
    await client.close()
    with pytest.raises(ValueError, match="the client is closed"):
        await reading


async def test_missing_daemon_is_reported_immediately(tmp_path: Path) -> None:
    async with AsyncClient(tmp_path / "none.sock") as client:
        with pytest.raises(NoDaemon, match="taskd start"):
            await client.submit("echo")


async def test_creating_schedule_sends_its_task_definition(client: AsyncClient, daemon: FakeDaemon) -> None:
    nightly = await client.schedule("nightly", cron="30 2 * * *").submit("backup")
    assert nightly.name == "nightly"
    assert daemon.bodies[-1]["tasks"] == {"type": "backup", "params": {}, "name": "nightly"}
