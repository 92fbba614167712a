"""Minimal clients for benchmarks, so that client overhead does not distort the results."""

import asyncio
import http.client
import json
import threading
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

from tests.support.cluster import Daemon, UnixConnection

BATCH = 1000  # Tasks per request.
CONNECTIONS = 3  # Per client, so that the next request overlaps with the previous response.
Task = dict[str, Any]


class Client:
    """A persistent connection to a daemon's socket."""

    def __init__(self, path: Path) -> None:
        self._connection: http.client.HTTPConnection = UnixConnection(path, 600)

    def post(self, path: str, body: bytes) -> bytes:
        """POST a request and return the response body."""
        self._connection.request("POST", path, body)
        response = self._connection.getresponse()
        raw = response.read()
        assert response.status == 200, raw
        return raw

    def count_streamed_lines(self, path: str, body: bytes) -> int:
        """POST a request, consume the streamed response and return its number of lines."""
        self._connection.request("POST", path, body)
        response = self._connection.getresponse()
        assert response.status == 200, response.read()
        count = 0
        while chunk := response.read1(1 << 20):
            count += chunk.count(b"\n")
        return count

    def close(self) -> None:
        self._connection.close()


def batch_of(task: Task, count: int) -> bytes:
    """Return a request body that submits `task` `count` times."""
    return json.dumps([task] * count).encode()


def throughput(head: Daemon, task: Task, count: int) -> float:
    """Return tasks per second, from the first submission until the client has every result.

    Each connection submits a batch and streams its results.
    """
    batch = min(BATCH, count)
    body = batch_of(task, batch)
    batches_left = count // batch
    result_counts: list[int] = []
    lock = threading.Lock()

    def work() -> None:
        nonlocal batches_left
        client = Client(head.socket)
        while True:
            with lock:
                if not batches_left:
                    break
                batches_left -= 1
            # The first line lists the accepted tasks.
            result_counts.append(client.count_streamed_lines("/v1/tasks?stream=1", body) - 1)
        client.close()

    threads = [threading.Thread(target=work) for _ in range(CONNECTIONS)]
    started_at = time.perf_counter()
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    seconds = time.perf_counter() - started_at
    assert sum(result_counts) == count // batch * batch, (sum(result_counts), count)
    return sum(result_counts) / seconds


def submissions_per_s(head: Daemon, count: int) -> float:
    """Return durable bulk submissions per second. The tasks are delayed, and cancelled afterwards."""
    body = batch_of({"type": "noop", "params": {}, "delay": 3600, "queue": "later"}, BATCH)
    rounds = count // BATCH // CONNECTIONS

    def work() -> None:
        client = Client(head.socket)
        for _ in range(rounds):
            client.post("/v1/tasks", body)
        client.close()

    threads = [threading.Thread(target=work) for _ in range(CONNECTIONS)]
    started_at = time.perf_counter()
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    seconds = time.perf_counter() - started_at
    client = Client(head.socket)
    client.post("/v1/tasks/cancel", json.dumps({"queues": ["later"]}).encode())
    client.close()
    return rounds * CONNECTIONS * BATCH / seconds


def fill_paused_queue(head: Daemon, task: Task, count: int) -> None:
    """Submit `count` tasks to a paused queue."""
    head.ok("PUT", "/v1/queues/later", {"paused": True})
    for _ in range(count // BATCH):
        head.submit(*[{**task, "queue": "later"}] * BATCH)


def latencies_s(head: Daemon, task: Task, count: int) -> list[float]:
    """Return the submit-to-result latency of each of `count` sequential tasks on one connection."""
    client = Client(head.socket)
    body = json.dumps(task).encode()
    samples = []
    for _ in range(count):
        started_at = time.perf_counter()
        response = client.post("/v1/tasks?wait=30", body)
        samples.append(time.perf_counter() - started_at)
        assert b'"succeeded"' in response, response
    client.close()
    return samples


# -- Concurrent single-task requests -----------------------------------------------------------------------------------


class _TaskConnection:
    """An asyncio connection that sends the same request repeatedly."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, body: bytes) -> None:
        self._reader, self._writer = reader, writer
        head = f"POST /v1/tasks?wait=30 HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(body)}\r\n\r\n"
        self._request = head.encode() + body

    async def run_task(self) -> None:
        """Submit the task and wait for its result."""
        self._writer.write(self._request)
        head = await self._reader.readuntil(b"\r\n\r\n")
        assert b" 200 " in head, head
        fields = dict(line.lower().split(b": ", 1) for line in head.split(b"\r\n")[1:] if line)
        response = await self._reader.readexactly(int(fields[b"content-length"]))
        assert b'"succeeded"' in response, response

    def close(self) -> None:
        self._writer.close()


async def _with_connections(
    head: Daemon, task: Task, count: int, measure: Callable[[list[_TaskConnection]], Awaitable[Any]]
) -> Any:
    body = json.dumps(task).encode()
    pool = [_TaskConnection(*await asyncio.open_unix_connection(str(head.socket)), body) for _ in range(count)]
    try:
        return await measure(pool)
    finally:
        for connection in pool:
            connection.close()


async def closed_loop_per_s(head: Daemon, task: Task, connections: int, seconds: float) -> float:
    """Return tasks per second when each connection submits its next task as soon as it has a result."""

    async def measure(pool: list[_TaskConnection]) -> float:
        deadline = time.perf_counter() + seconds
        done = 0

        async def work(connection: _TaskConnection) -> None:
            nonlocal done
            while time.perf_counter() < deadline:
                await connection.run_task()
                done += 1

        await asyncio.gather(*map(work, pool))
        return done / seconds

    return float(await _with_connections(head, task, connections, measure))


async def open_loop_s(head: Daemon, task: Task, per_s: float, connections: int, count: int) -> list[float]:
    """Send requests at a constant rate, and return each latency measured from the scheduled send time.

    Requests do not wait for earlier responses, so a stall counts against every request that was due during it.
    """

    async def measure(pool: list[_TaskConnection]) -> list[float]:
        free: asyncio.LifoQueue[_TaskConnection] = asyncio.LifoQueue()
        for connection in pool:
            free.put_nowait(connection)
        samples: list[float] = []

        async def send_request(due: float) -> None:
            connection = await free.get()
            await connection.run_task()
            samples.append(time.perf_counter() - due)
            free.put_nowait(connection)

        started_at = time.perf_counter()
        async with asyncio.TaskGroup() as group:
            for number in range(count):
                due = started_at + number / per_s
                wait_s = due - time.perf_counter()
                if wait_s > 0:
                    await asyncio.sleep(wait_s)
                group.create_task(send_request(due))
        return samples

    return list(await _with_connections(head, task, connections, measure))
