"""Arrays, dependencies and batches in the sync and async clients."""

import json
import zlib
from base64 import b64decode
from contextlib import suppress

import pytest

from taskd.client import ApiError, AsyncClient, Client, TaskFailed
from taskd.client.arrays import array_task_id
from taskd.client.endpoints import BATCH_TASKS_MAX, batch_bodies
from tests.support.fake_daemon import FakeDaemon


def test_array_handle_gives_results_and_failures(daemon: FakeDaemon) -> None:
    with Client(daemon.path) as client:
        sweep = client.array("echo", each=({"value": n} for n in range(1500)), params={"more": 1}, max_concurrent=50)
        assert sweep.result(timeout=20) is None
        assert [array_task.result for array_task in sweep.results()] == list(range(1500))
        assert list(sweep.failed()) == []
        (body,) = (body for body in daemon.bodies if body and "array" in body)
        assert (body["params"], body["array"]["max_concurrent"], len(body["array"]["packed"])) == (
            {"more": 1},
            50,
            2,
        )

        client.submit("echo", after=[sweep, sweep.ended], value=2)
        assert daemon.bodies[-1]["after"] == [sweep.id, f"any:{sweep.id}"]
        assert daemon.bodies[-1]["params"] == {"value": 2}

        codes = client.array(["exit", "{}"], each=[0, 7, 0, 8], max_failures=3)
        assert [(array_task.index, array_task.exit_code, array_task.array) for array_task in codes.failed()] == [
            (2, 7, codes.id), (4, 8, codes.id)
        ]  # fmt: skip
        with pytest.raises(TaskFailed, match="2 succeeded, 2 failed"):
            codes.result()
        assert [task.index for task in client.tasks(array=codes.id, states=["failed"])] == [4, 2]
        client.array(["true", "{}"], numbers="3-5,9")
        assert daemon.bodies[-1]["array"] == {"numbers": "3-5,9"}
        with pytest.raises(ValueError, match="the sweep has no items"):
            client.array("echo", each=[])


def test_batch_is_sent_as_one_request(daemon: FakeDaemon) -> None:
    with Client(daemon.path) as client:
        with client.batch() as batch:
            build = batch.with_options(priority=5).submit("echo", value=1)
            scan = batch.array(["exit", "{}"], numbers="1-2", after=[build])
            provisional_id = scan.id
            more = batch.submit_many("echo", [{"value": 2}, {"value": 3}])
            batch.submit_command(["true"], after=[scan.ended])
            assert not daemon.requests
        (body,) = daemon.bodies
        assert [task.get("after") for task in body] == [None, [build.id], None, None, [f"any:{provisional_id}"]]
        assert [build.result(), *(handle.result() for handle in more)] == [1, 2, 3]
        assert scan.id != provisional_id, "the leader assigns array IDs"
        assert len(list(scan.failed())) == 2
        assert batch.submit("echo", value=4).result() == 4, "after the block it is an ordinary client"

        requests = len(daemon.requests)
        with client.batch():
            pass
        with suppress(RuntimeError), client.batch() as batch:
            batch.submit("echo")
            raise RuntimeError
        assert len(daemon.requests) == requests
        with pytest.raises(ApiError, match="not a size"), client.batch() as batch:  # noqa: PT012
            batch.submit("echo")
            batch.submit_command(["true"], memory="lots")


async def test_async_client_supports_arrays_and_batches(daemon: FakeDaemon) -> None:
    async with AsyncClient(daemon.path) as client:
        codes = await client.array(["exit", "{}"], each=[0, 7])
        assert [array_task.index async for array_task in codes.failed()] == [2]
        assert [array_task.state async for array_task in codes.results()] == ["succeeded", "failed"]
        async with client.batch() as batch:
            build = await batch.submit("echo", value=1)
            sign = await batch.submit("echo", after=[build, codes.ended], value=2)
        assert (await build, await sign) == (1, 2)
        assert daemon.bodies[-3][1]["after"] == [build.id, f"any:{codes.id}"]


def test_interdependent_tasks_are_never_split_across_requests() -> None:
    independent, linked = b'{"argv":["true"]}', b'{"argv":["true"],"after":["any:@a"]}'
    count = BATCH_TASKS_MAX + 1
    assert [length for length, _ in batch_bodies([independent] * count)] == [count - 1, 1]
    assert [length for length, _ in batch_bodies([linked, *[independent] * count], lambda: True)] == [count + 1]
    with pytest.raises(
        ValueError, match=f"task {count + 1}: tasks that depend on each other must fit into one request"
    ):
        list(batch_bodies([*[independent] * count, linked], iter([False] * count + [True]).__next__))


def test_array_items_are_compressed_in_blocks_of_1000(daemon: FakeDaemon) -> None:
    with Client(daemon.path) as client:
        client.array(["true", "{}"], each=(f"ü{n}" for n in range(1001)))
    first, last = (json.loads(zlib.decompress(b64decode(block))) for block in daemon.bodies[0]["array"]["packed"])
    assert (len(first), last) == (1000, ["ü1000"])


async def test_timeout_error_includes_full_array_task_id(daemon: FakeDaemon) -> None:
    with Client(daemon.path) as client:
        array_task = array_task_id(client.array(["hold", "{}"], numbers="1-2").id, 1)
        with pytest.raises(TimeoutError, match=array_task):
            client.handle(array_task).result(timeout=0)
    async with AsyncClient(daemon.path) as async_client:
        handle = await async_client.handle(array_task)
        with pytest.raises(TimeoutError, match=array_task):
            await handle.result(timeout=0)
