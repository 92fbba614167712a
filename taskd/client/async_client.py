"""The client for asyncio: submits tasks and awaits their results."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Generator, Iterable, Mapping, Sequence
from contextlib import aclosing, asynccontextmanager, suppress
from typing import Any, Unpack

from taskd.client import endpoints, models, submission
from taskd.client.async_streams import AsyncResultMultiplexer
from taskd.client.async_transport import AsyncTransport
from taskd.client.client import AnyClient
from taskd.client.endpoints import Filters
from taskd.client.errors import TaskdError, TaskError
from taskd.client.models import (
    Cluster,
    Explanation,
    Handler,
    Node,
    OutputChunk,
    Queue,
    Result,
    Schedule,
    Task,
    TaskDetail,
    decode_output,
    decode_schedule,
)
from taskd.client.request import ANSWER_S, Deadline, HttpRequest
from taskd.client.results import DoneAndPending, MapWindow, TaskReference
from taskd.client.schedules import Scheduled, Times
from taskd.client.submission import ArrayOptions, HttpOptions, Options, groups_of


class AsyncHandle(TaskReference["AsyncClient"]):
    """One submitted task. `await handle` is short for `await handle.result()`. Raises the same errors as Handle."""

    __slots__ = ()

    def __await__(self) -> Generator[Any, None, Any]:
        return self.result().__await__()

    async def result(self, timeout: float | None = None) -> Any:
        """Wait for the end of the task and return its result; None for a command.

        Raises TaskFailed, TaskCancelled, TaskTimedOut or TaskExpired if the task did not succeed, and TimeoutError if
        it has not ended within `timeout` seconds. With a timeout of 0 the daemon is asked once.
        """
        return (await self.outcome(timeout)).value()

    async def exception(self, timeout: float | None = None) -> TaskError | None:
        """Wait for the end of the task and return the error that `result` raises; None if it succeeded."""
        return (await self.outcome(timeout)).exception()

    async def outcome(self, timeout: float | None = None) -> Result:
        """Wait for the end of the task and return its state, result, exit code and error. A TimeoutError says why the
        task is still waiting."""
        if not await self.wait(timeout):
            why = ""
            if timeout:
                with suppress(TaskdError, TimeoutError):
                    call = endpoints.explain(self.id)
                    found = models.decode_explanation(await self._client.transport.request(call, Deadline(ANSWER_S)))
                    why = f": it is {found.state}: {found.text}"
            raise TimeoutError(f"task {self.id[-8:]} has not ended in time{why}")
        assert self.known_result is not None
        return self.known_result

    async def wait(self, timeout: float | None = None) -> bool:
        """Wait for the end of the task. Returns whether it has ended within `timeout` seconds."""
        if self.known_result is None:
            try:
                async for _ in self._client.as_completed([self], timeout):
                    pass
            except TimeoutError:
                return False
        return True

    async def done(self) -> bool:
        """Whether the task has ended."""
        return self.known_result is not None or (await self.info()).is_finished

    async def state(self) -> str:
        """The state of the task: "queued", "running", "succeeded" and so on."""
        return self.known_result.state if self.known_result is not None else (await self.info()).state

    async def info(self) -> TaskDetail:
        """Everything about the task, including its attempts."""
        return models.decode_detail(await self._client.transport.request(endpoints.task(self.id)))

    async def cancel(self) -> bool:
        """Cancel the task, waiting or running. Returns false if it has already ended."""
        return bool(await self._client.cancel([self]))

    async def retry(self) -> AsyncHandle:
        """Run a task that did not succeed again, as a new task."""
        answer = await self._client.transport.request(endpoints.retry({"ids": [self.id]}))
        (task_id,) = models.decode_acted(answer).ids
        return AsyncHandle(self._client, task_id)

    async def explain(self) -> Explanation:
        """Why the task is waiting, for each node."""
        return models.decode_explanation(await self._client.transport.request(endpoints.explain(self.id)))

    async def output(self, stream: str = "stdout", *, attempt: int | None = None) -> bytes:
        """The output so far to `stdout` or `stderr`, of the newest attempt or of `attempt`."""
        return await self._client.transport.request(endpoints.output(self.id, stream, attempt=attempt))

    async def follow(self) -> AsyncIterator[OutputChunk]:
        """The output of the newest attempt, from its beginning, live until the task has ended."""
        async for line in self._client.transport.lines(endpoints.output(self.id, "both", follow=True)):
            yield decode_output(line)

    async def results(self) -> AsyncIterator[Result]:
        """The entries of an array in the order of their numbers, each with its result, or with its state so far."""
        async for line in self._client.transport.lines(endpoints.results(self.id)):
            yield models.decode_result(line)

    async def failed(self) -> AsyncIterator[Result]:
        """Wait for the end of an array, and yield the entries that did not succeed."""
        await self.wait()
        async for entry in self.results():
            if not entry.is_success:
                yield entry

    async def fetch(
        self, directory: str | os.PathLike[str] = ".", patterns: Sequence[str] = (), *, force: bool = False
    ) -> list[str]:
        """Wait for the end of the task, write the files that it returns, and return their paths. See Handle.fetch."""
        await self.wait()
        return await asyncio.to_thread(self._client.files.fetch, self.id, directory, patterns, force=force)


class AsyncClient(AnyClient[AsyncTransport]):
    """Talks to a taskd daemon, over its Unix socket or HTTPS, from one event loop. The same as Client, to be awaited.

    async with AsyncClient() as client:
        handle = await client.submit("resize", path="a.jpg")
        print(await handle.result(timeout=10))
        async for size in client.map("resize", [{"path": path} for path in paths]):
            print(size)
    """

    _transport_class = AsyncTransport

    async def close(self) -> None:
        """Close the connections. Tasks continue."""
        self.files.api.close()
        await self.transport.close()

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.close()

    # -- Submitting ----------------------------------------------------------------------------------------------------

    async def submit(self, task: object, /, *, after: Sequence[object] = (), **params: Any) -> AsyncHandle:
        """Run a handler. `task` is its type, or the function declared with @task; the rest are its params."""
        options = self.with_options(after=after)._options if after else self._options
        return await self._submit(submission.head(submission.task_type(task), options), params)

    async def submit_command(self, command: Sequence[str] | str, /, **options: Unpack[Options]) -> AsyncHandle:
        """Run a command: a program with its arguments as a list, or a line for the shell as text."""
        return await self._submit(submission.command(command, await self._named(submission.checked(options))))

    async def submit_http(self, url: str, params: Any = None, /, **options: Unpack[HttpOptions]) -> AsyncHandle:
        """Call an HTTP service. `params` is sent as JSON, and the JSON of the response is the result."""
        return await self._submit(submission.http(url, params, self._options, options))

    async def array(self, task: object, /, **options: Unpack[ArrayOptions]) -> AsyncHandle:
        """Run a handler, or a command given as a list, many times as one task. See Client.array."""
        return await self._submit(submission.array(task, await self._named({}, is_array=True), options))

    def schedule(self, name: str, **times: Unpack[Times]) -> Scheduled[Awaitable[Schedule]]:
        """Run a task again and again: await client.schedule("nightly", cron="30 2 * * *").submit("backup")"""

        async def submit(call: HttpRequest) -> Schedule:
            return decode_schedule(await asyncio.to_thread(self.files.submit, call))

        return Scheduled(name, times, self._options, self.files, submit)

    @asynccontextmanager
    async def batch(self) -> AsyncIterator[AsyncClient]:
        """Submit several tasks in one request, which is sent when the block ends and accepted as a whole or not at all.

        async with client.batch() as batch:
            build = await batch.submit("build")
            await batch.submit("sign", after=[build])
        """
        batch = self.with_options()
        batch._batch = submission.Batch(is_open=True)
        yield batch
        body = batch._batch.close()
        if batch._batch.tasks:
            batch._batch.on_accepted(await self._accept(body))

    async def submit_many(self, task: object, params: Iterable[Mapping[str, Any]], /) -> list[AsyncHandle]:
        """Run a handler once for each item of `params`, with as few requests as possible."""
        head = submission.head(submission.task_type(task), self._options)
        if self._batch.is_open:
            return [await self._submit(head, item) for item in params]
        handles = []
        for chunk in submission.chunks(head, params):
            assert chunk.body is not None
            await self.transport.request(endpoints.submit(chunk.body))
            handles += [AsyncHandle(self, task_id) for task_id in chunk.ids]
        return handles

    async def map(
        self,
        task: object,
        params: Iterable[Mapping[str, Any]],
        /,
        *,
        chunk: int = 1,
        ordered: bool = True,
        return_exceptions: bool = False,
        timeout: float | None = None,
    ) -> AsyncIterator[Any]:
        """Run a handler once for each item of `params`, and yield the results as they arrive. See Client.map. Here the
        first tasks are submitted when the iteration starts."""
        head = submission.map_head(task, self._options, chunk)
        window = MapWindow(submission.chunks(head, params, chunk), ordered)
        async with aclosing(AsyncResultMultiplexer(self.transport, window, Deadline(timeout)).results()) as results:
            async for result in results:
                yield result.exception() or result.result if return_exceptions else result.value()

    async def _submit(self, head: bytes, params: Mapping[str, Any] | None = None) -> AsyncHandle:
        task_id, body = submission.one(head, params)
        handle = AsyncHandle(self, task_id)
        if self._batch.is_open:
            self._batch.tasks[handle] = body
        else:
            answer = await self._accept(body)
            (handle.id,) = models.decode_acted(answer).ids  # Arrays get ids from the leader.
        return handle

    async def _named(self, options: Mapping[str, Any], *, is_array: bool = False) -> Mapping[str, Any]:
        """Options of the client and these, with the names of archives instead of files and of a large input."""
        options = {**self._options, **options}
        has_files = options.keys() & {"send", "input"}
        return await asyncio.to_thread(self.files.named, options, is_array=is_array) if has_files else options

    async def _accept(self, body: bytes) -> bytes:
        call = endpoints.submit(body)
        if b'"send":["' in body or b'"input_file":"' in body or b'"fetch":["' in body:
            return await asyncio.to_thread(self.files.submit, call)
        return await self.transport.request(call)

    # -- Waiting -------------------------------------------------------------------------------------------------------

    async def wait(self, handles: Iterable[AsyncHandle], timeout: float | None = None) -> DoneAndPending[AsyncHandle]:
        """Wait until these tasks have ended, for at most `timeout` seconds."""
        handles = list(handles)
        with suppress(TimeoutError):  # The others are still pending.
            async for _ in self.as_completed(handles, timeout):
                pass
        return DoneAndPending.of(handles)

    async def as_completed(
        self, handles: Iterable[AsyncHandle], timeout: float | None = None
    ) -> AsyncIterator[AsyncHandle]:
        """Yield these tasks as they end. Raises TimeoutError if not all have ended within `timeout` seconds."""
        by_id: dict[str, list[AsyncHandle]] = {}
        for handle in handles:
            if handle.known_result is not None:
                yield handle
            else:
                by_id.setdefault(handle.id, []).append(handle)
        window = MapWindow(groups_of(by_id), is_ordered=False)
        async with aclosing(AsyncResultMultiplexer(self.transport, window, Deadline(timeout)).results()) as results:
            async for result in results:
                for handle in by_id[result.id]:
                    handle.known_result = result
                    yield handle

    # -- Looking -------------------------------------------------------------------------------------------------------

    async def handle(self, task_id: str) -> AsyncHandle:
        """The handle of any submitted task. Raises ApiError if there is no such task."""
        return AsyncHandle(self, (await AsyncHandle(self, task_id).info()).id)

    async def tasks(self, **filters: Unpack[Filters]) -> AsyncIterator[Task]:
        """All matching tasks, newest first, page by page. See Client.tasks."""
        cursor: str | None = ""
        while cursor is not None:
            page = models.decode_page(await self.transport.request(endpoints.tasks(**filters, cursor=cursor)))
            for task in page.tasks:
                yield task
            cursor = page.cursor

    async def cancel(self, handles: Iterable[AsyncHandle | str]) -> int:
        """Cancel tasks, given by handles or ids. Returns how many had not ended yet."""
        cancelled = 0
        for group in groups_of(handle if isinstance(handle, str) else handle.id for handle in handles):
            answer = await self.transport.request(endpoints.cancel({"ids": group.ids}))
            cancelled += len(models.decode_acted(answer).ids)
        return cancelled

    async def nodes(self) -> list[Node]:
        """All nodes of the cluster, including those that are away."""
        return models.decode_nodes(await self.transport.request(endpoints.nodes())).nodes

    async def queues(self) -> list[Queue]:
        """All queues that have settings or unfinished tasks."""
        return models.decode_queues(await self.transport.request(endpoints.queues())).queues

    async def set_queue(
        self, name: str, /, *, at_once: int | None = None, paused: bool = False, priority: int = 0
    ) -> Queue:
        """Give a queue exactly these settings. Only for administrators."""
        settings = {"at_once": at_once, "paused": paused, "priority": priority}
        return models.decode_queue(await self.transport.request(endpoints.set_queue(name, settings)))

    async def cluster(self) -> Cluster:
        """The state of the cluster."""
        return models.decode_cluster(await self.transport.request(endpoints.cluster()))

    async def handlers(self) -> list[Handler]:
        """All types of tasks that have a handler."""
        return models.decode_handlers(await self.transport.request(endpoints.handlers())).handlers
