"""The client for asyncio: submits tasks and awaits their results."""

import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Generator, Iterable, Mapping, Sequence
from contextlib import aclosing, asynccontextmanager, suppress
from datetime import datetime
from typing import Any, Literal, Unpack

from msgspec import UNSET, UnsetType, to_builtins

from taskd.client import endpoints, responses, submission
from taskd.client.arrays import short_id
from taskd.client.async_streams import AsyncResultMultiplexer
from taskd.client.async_transport import AsyncTransport
from taskd.client.client import BaseClient, Client, Handle
from taskd.client.curves import PAUSE_S, is_still_scanning
from taskd.client.endpoints import Filters
from taskd.client.errors import TaskdError, TaskError
from taskd.client.files.cut_through import prefetch_results
from taskd.client.files.packer import references_files
from taskd.client.files.retry import retry_task
from taskd.client.ids import parse_full_id
from taskd.client.request import NO_DEADLINE, RESPONSE_S_MIN, Deadline, HttpRequest, Json
from taskd.client.responses import Result, decode_output, decode_schedule
from taskd.client.result_table import make_row
from taskd.client.results import DoneAndPending, MapWindow, TaskReference, cached_final_result
from taskd.client.schedules import Scheduled, Times
from taskd.client.submission import ArrayOptions, HttpOptions, Options, chunk_ids
from taskd.schema.cluster import ClusterView, HandlerView, NodeView, QueueRequest, QueueView
from taskd.schema.curves import TaskCurves
from taskd.schema.schedules import ScheduleView
from taskd.schema.services import ServiceList
from taskd.schema.tasks import Explanation, OutputPart, TaskDetail, TaskView
from taskd.schema.usage import UsageReport
from taskd.util.formats.values import parse_rate_per_s


class AsyncHandle(TaskReference["AsyncClient"]):
    """One submitted task. `await handle` is short for `await handle.result()`.

    The task continues if the handle is dropped, or if a wait for it is cancelled.

    Attributes:
        id: The task ID.
    """

    __slots__ = ()

    def __await__(self) -> Generator[Any, None, Any]:
        return self.result().__await__()

    async def result(self, timeout: float | None = None) -> Any:
        """See `Handle.result`."""
        return (await self.outcome(timeout)).value()

    async def exception(self, timeout: float | None = None) -> TaskError | None:
        """See `Handle.exception`."""
        return (await self.outcome(timeout)).exception()

    async def outcome(self, timeout: float | None = None) -> Result:
        """See `Handle.outcome`."""
        if not await self.wait(timeout):
            detail = ""
            if timeout:
                with suppress(TaskdError, TimeoutError):
                    request = endpoints.explain(self.id)
                    explanation = responses.decode_explanation(
                        await self._client.transport.request(request, Deadline(RESPONSE_S_MIN))
                    )
                    detail = f": it is {explanation.state}: {explanation.text}"
            raise TimeoutError(f"task {short_id(self.id)} did not finish in time{detail}")
        assert self.known_result is not None
        return self.known_result

    async def wait(self, timeout: float | None = None) -> bool:
        """See `Handle.wait`."""
        if cached_final_result(self) is None:
            try:
                async for _ in self._client.as_completed([self], timeout):
                    pass
            except TimeoutError:
                return False
        return True

    async def done(self) -> bool:
        """See `Handle.done`."""
        return cached_final_result(self) is not None or (await self.info()).is_finished

    async def state(self) -> str:
        """See `Handle.state`."""
        known = cached_final_result(self)
        return known.state if known is not None else (await self.info()).state

    async def info(self) -> TaskDetail:
        """See `Handle.info`."""
        return responses.decode_detail(await self._client.transport.request(endpoints.task(self.id)))

    async def cancel(self) -> bool:
        """See `Handle.cancel`."""
        return bool(await self._client.cancel([self]))

    async def retry(
        self,
        *,
        same_files: bool = False,
        memory: int | str | None = None,
        timeout: float | str | None = None,
        constraints: Sequence[str] | None = None,
        previous_snapshot: bool = False,
    ) -> AsyncHandle:
        """See `Handle.retry`."""
        options = {
            "memory": memory,
            "timeout": timeout,
            "constraints": constraints,
            "previous_snapshot": previous_snapshot,
        }
        new_id = await asyncio.to_thread(retry_task, self._client.files, self.id, same_files=same_files, **options)
        return AsyncHandle(self._client, new_id)

    async def leftover_files(self) -> dict[str, int]:
        """See `Handle.leftover_files`."""
        listing = responses.decode_listing(await self._client.transport.request(endpoints.directory(self.id)))
        return {file.name: file.bytes for file in listing.files}

    async def clean(self) -> bool:
        """See `Handle.clean`."""
        cleaned = responses.decode_cleaned(await self._client.transport.request(endpoints.clean({"ids": [self.id]})))
        return not (cleaned.in_use or cleaned.unreachable)

    async def explain(self) -> Explanation:
        """See `Handle.explain`."""
        return responses.decode_explanation(await self._client.transport.request(endpoints.explain(self.id)))

    async def output(self, stream: str = "stdout", *, attempt: int | None = None) -> bytes:
        """See `Handle.output`."""
        return await self._client.transport.request(endpoints.output(self.id, stream, attempt=attempt))

    async def follow(self) -> AsyncIterator[OutputPart]:
        """Read the output of the task from its beginning, and then live until the task finishes.

        Yields:
            Chunks of stdout and stderr, each with the name of its stream and the number of its attempt.

        Raises:
            ApiError: The daemon rejected the request.
            NoDaemon: No daemon is responding, or the connection broke during the iteration.
        """
        async for line in self._client.transport.lines(endpoints.output(self.id, "both", follow=True)):
            yield decode_output(line)

    async def results(self) -> AsyncIterator[Result]:
        """List the tasks of an array, without waiting for them.

        Yields:
            Each array task in index order, with its result, or with its current state if it has not finished.

        Raises:
            ApiError: The daemon rejected the request.
            NoDaemon: No daemon is responding.
        """
        async for line in self._client.transport.lines(endpoints.results(self.id)):
            yield responses.decode_result(line)

    async def table(self) -> list[dict[str, Any]]:
        """See `Handle.table`."""
        return [make_row(result) async for result in self.results()]

    async def curves(self) -> list[TaskCurves]:
        """See `Handle.curves`."""
        previous: list[TaskCurves] = []
        while True:
            lines = self._client.transport.lines(endpoints.curves(self.id))
            current = [responses.decode_curves(line) async for line in lines]
            if not is_still_scanning(previous, current):
                return current
            previous = current
            await asyncio.sleep(PAUSE_S)

    async def failed(self) -> AsyncIterator[Result]:
        """See `Handle.failed`."""
        await self.wait()
        async for array_task in self.results():
            if not array_task.is_success:
                yield array_task

    async def fetch(
        self, directory: str | os.PathLike[str] = ".", patterns: Sequence[str] = (), *, force: bool = False
    ) -> list[str]:
        """See `Handle.fetch`."""
        files = self._client.files

        def on_progress(_: str, progress: Json) -> None:
            asyncio.get_running_loop().run_in_executor(None, prefetch_results, files.api, progress)

        if cached_final_result(self) is None:
            window = MapWindow(chunk_ids([self.id], None if patterns else on_progress), is_ordered=False)
            results = AsyncResultMultiplexer(self._client.transport, window, NO_DEADLINE).results()
            (self.known_result,) = [result async for result in results]
        return await asyncio.to_thread(files.fetch, self.id, directory, patterns, force=force)


class AsyncClient(BaseClient[AsyncTransport]):
    """A client of a taskd daemon for asyncio, with the same methods as Client. Use it from one event loop.

    Example:
        async with AsyncClient() as client:
            handle = await client.submit("resize", path="a.jpg")
            print(await handle.result(timeout=10))
            async for size in client.map("resize", [{"path": path} for path in paths]):
                print(size)

    Args:
        socket: The path of the daemon's socket. The default is $TASKD_SOCKET, or the socket of this user's daemon or of
            the system's daemon. It is located on the first request.
        access: The path of an access file from `taskd token create`, for a daemon on another machine. Without `socket`,
            the default is $TASKD_ACCESS. If the file cannot be used, the first request raises ConfigError.
        retry_timeout: Seconds to retry a request while the daemon restarts or the cluster has no leader. A task
            is never submitted twice. 0 fails immediately, and `math.inf` retries forever.
        **options: Options for all tasks of this client. `help(taskd.client.Options)` explains each.

    Raises:
        TypeError: An option is unknown.
    """

    _transport_class = AsyncTransport

    async def close(self) -> None:
        """Close the connections. Tasks continue, and further requests of this client raise ValueError."""
        self.files.api.close()
        await self.transport.close()

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.close()

    # -- Submitting ----------------------------------------------------------------------------------------------------

    async def submit(self, task: object, /, *, after: Sequence[object] = (), **params: Any) -> AsyncHandle:
        """See `Client.submit`."""
        options = self.with_options(after=after)._options if after else self._options
        return await self._submit(submission.encode_head(submission.task_type(task), options), params)

    async def submit_command(self, command: Sequence[str] | str, /, **options: Unpack[Options]) -> AsyncHandle:
        """See `Client.submit_command`."""
        resolved = await self._resolve_files(submission.validate_options(options), command)
        return await self._submit(submission.command_head(command, resolved), has_files=references_files(resolved))

    async def submit_http(self, url: str, params: Any = None, /, **options: Unpack[HttpOptions]) -> AsyncHandle:
        """See `Client.submit_http`."""
        return await self._submit(submission.http_head(url, params, self._options, options))

    async def array(self, task: object, /, **options: Unpack[ArrayOptions]) -> AsyncHandle:
        """Submit a job array: one task with one handle, which runs a handler or a command many times.

        Example:
            sweep = await client.array("simulate", each=({"seed": n} for n in range(300)), max_concurrent=50)

        Args:
            task: A handler as for `submit`, or a program and its arguments as a list.
            **options: `each` or `numbers`, and `params`, `max_concurrent`, `max_failures` and `after`. See
                `taskd.client.ArrayOptions`. Use `with_options` for the array tasks' options.

        Returns:
            The handle of the array. Its methods `results` and `failed` list its tasks.

        Raises:
            TypeError: `task` is neither a handler nor a list, or an item has no JSON form.
            ValueError: `each` is empty, has more than 1,000,000 items or 8 MiB when compressed, or contains NaN or
                infinity.
            OSError: A file in `send` cannot be read.
            InvalidRequest: The files in `send` cannot be packed, for example because two have the same name.
            ApiError: The daemon rejected the request.
            NoDaemon: No daemon is responding.
        """
        command = task if isinstance(task, list | tuple) else ()
        fields = submission.array_fields(task, self._options, options)
        resolved = await self._resolve_files(fields, command, is_array=True)
        return await self._submit(submission.array_head(task, resolved), has_files=references_files(resolved))

    def schedule(self, name: str, **times: Unpack[Times]) -> Scheduled[Awaitable[ScheduleView]]:
        """Prepare a schedule, which submits a task periodically. This method sends no request.

        Example:
            await client.schedule("nightly", cron="30 2 * * *").submit("backup")

        Args:
            name: The name of the schedule. It replaces this user's schedule of the same name.
            **times: `cron` or `every`, and `zone`, `missed` and `overlap`. See `taskd.client.Times`.

        Returns:
            An object whose `submit` or `submit_command` creates the schedule.
        """

        async def submit(request: HttpRequest) -> ScheduleView:
            return decode_schedule(await asyncio.to_thread(self.files.submit, request))

        return Scheduled(name, times, self._options, self.files, submit)

    @asynccontextmanager
    async def batch(self) -> AsyncIterator[AsyncClient]:
        """Submit several tasks in one request, which is accepted atomically.

        The request is sent when the block ends. Nothing is sent if the block raises an exception.

        Example:
            async with client.batch() as batch:
                build = await batch.submit("build")
                await batch.submit("sign", after=[build])

        Yields:
            A client that collects the tasks. Within the block, use their handles only for `after`.

        Raises:
            ValueError: The tasks do not fit into one request of 16 MiB.
            ApiError: The daemon rejected the request.
            NoDaemon: No daemon is responding.
        """
        batch = self.with_options()
        batch._batch = submission.Batch(is_open=True)
        yield batch
        body = batch._batch.close()
        if batch._batch.tasks:
            batch._batch.on_accepted(await self._send_submission(body, self.files.packer.has_files))

    async def submit_many(self, task: object, params: Iterable[Mapping[str, Any]], /) -> list[AsyncHandle]:
        """See `Client.submit_many`."""
        head = submission.encode_head(submission.task_type(task), self._options)
        if self._batch.is_open:
            return [await self._submit(head, item) for item in params]
        handles = []
        for chunk in submission.make_chunks(head, params):
            assert chunk.body is not None
            responses.read_accepted(await self.transport.request(endpoints.submit(chunk.body)))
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
        """Run a handler once for each item of `params`, and iterate over the results.

        The first tasks are submitted when the iteration starts. Only a few thousand are in flight at a time, which
        limits memory. Submitted tasks continue if the iteration stops or fails.

        Args:
            task: The type of the handler, or a function declared with @task, or a TaskHandler class.
            params: The arguments of each call, by name. The iterable is read as tasks are submitted.
            chunk: The number of calls in one task. A value such as 100 is much faster for short calls. The calls of a
                task share 1 MiB for params and 1 MiB for results, and a retry repeats them all. The task gets the
                handler's timeout once per call. A timeout from `with_options` is for the whole task.
            ordered: True gives the results in the order of `params`, False in completion order.
            return_exceptions: Yield the error of a call that did not succeed, instead of raising it.
            timeout: Seconds for all results together, from the start of the iteration. None waits forever.

        Yields:
            The result of each call.

        Raises:
            TaskError: A call did not succeed: TaskFailed, TaskCancelled, TaskTimedOut or TaskExpired.
            TimeoutError: A result is still missing after `timeout`.
            TypeError: `task` is not a handler, or a param has no JSON form.
            ValueError: `chunk` is below 1, or JSON would change a param, for example NaN or infinity.
            ApiError: The daemon rejected the request.
            NoDaemon: No daemon is responding.
        """
        head = submission.map_head(task, self._options, chunk)
        window = MapWindow(submission.make_chunks(head, params, chunk), ordered)
        async with aclosing(AsyncResultMultiplexer(self.transport, window, Deadline(timeout)).results()) as results:
            async for result in results:
                yield (result.exception() or result.result) if return_exceptions else result.value()

    async def _submit(
        self, head: bytes, params: Mapping[str, Any] | None = None, *, has_files: bool = False
    ) -> AsyncHandle:
        """Submit one task, or add it to the open batch.

        `head` is its encoded JSON without ID and params, from `submission.encode_head`.
        """
        task_id, body = submission.encode_task(head, params)
        handle = AsyncHandle(self, task_id)
        if self._batch.is_open:
            self._batch.tasks[handle] = body
        else:
            response = await self._send_submission(body, has_files)
            (handle.id,) = responses.read_accepted(response).ids  # The leader assigns array IDs.
        return handle

    async def _resolve_files(
        self, options: Mapping[str, Any], command: Sequence[object] | str, *, is_array: bool = False
    ) -> Mapping[str, Any]:
        """Merge these options with the client's, and replace files and a large input with archive names."""
        options = {**self._options, **options}
        if options.keys().isdisjoint(("send", "data", "project", "input", "fetch")):
            return options
        return await asyncio.to_thread(self.files.named, options, command=command, is_array=is_array)

    async def _send_submission(self, body: bytes, has_files: bool) -> bytes:
        """Send encoded tasks and return the response. With files this runs in a thread, because uploads block."""
        request = endpoints.submit(body)
        if has_files:
            return await asyncio.to_thread(self.files.submit, request)
        return await self.transport.request(request)

    # -- Waiting -------------------------------------------------------------------------------------------------------

    async def wait(self, handles: Iterable[AsyncHandle], timeout: float | None = None) -> DoneAndPending[AsyncHandle]:
        """See `Client.wait`."""
        handles = list(handles)
        with suppress(TimeoutError):  # The others are still pending.
            async for _ in self.as_completed(handles, timeout):
                pass
        return DoneAndPending.partition(handles)

    async def as_completed(
        self, handles: Iterable[AsyncHandle], timeout: float | None = None
    ) -> AsyncIterator[AsyncHandle]:
        """Iterate over tasks as they finish.

        Args:
            handles: The tasks to wait for.
            timeout: Seconds for all tasks together, from the start of the iteration. None waits forever.

        Yields:
            Each handle when its task has finished, successfully or not.

        Raises:
            TimeoutError: A task did not finish within `timeout`.
            ApiError: The daemon rejected the request.
            NoDaemon: No daemon is responding.
        """
        by_id: dict[str, list[AsyncHandle]] = {}
        for handle in handles:
            if cached_final_result(handle) is not None:
                yield handle
            else:
                by_id.setdefault(handle.id, []).append(handle)
        window = MapWindow(chunk_ids(by_id), is_ordered=False)
        async with aclosing(AsyncResultMultiplexer(self.transport, window, Deadline(timeout)).results()) as results:
            async for result in results:
                for handle in by_id[result.id]:
                    handle.known_result = result
                    yield handle

    # -- Queries -------------------------------------------------------------------------------------------------------

    async def handle(self, task_id: str) -> AsyncHandle:
        """See `Client.handle`."""
        return await self.find(parse_full_id(task_id))

    async def find(self, reference: str) -> AsyncHandle:
        """See `Client.find`."""
        return AsyncHandle(self, (await AsyncHandle(self, reference).info()).id)

    async def tasks(self, **filters: Unpack[Filters]) -> AsyncIterator[TaskView]:
        """See `Client.tasks`."""
        cursor: str | None = ""
        while cursor is not None:
            page = responses.decode_page(await self.transport.request(endpoints.tasks(**filters, cursor=cursor)))
            for task in page.tasks:
                yield task
            cursor = page.cursor

    async def cancel(self, handles: Iterable[AsyncHandle | str]) -> int:
        """See `Client.cancel`."""
        cancelled = 0
        for group in chunk_ids(parse_full_id(handle) if isinstance(handle, str) else handle.id for handle in handles):
            response = await self.transport.request(endpoints.cancel({"ids": group.ids}))
            cancelled += len(responses.decode_affected(response).ids)
        return cancelled

    async def nodes(self) -> list[NodeView]:
        """See `Client.nodes`."""
        return responses.decode_nodes(await self.transport.request(endpoints.nodes())).nodes

    async def usage(
        self,
        since: float | str | datetime = "7d",
        until: float | str | datetime | None = None,
        *,
        by: Literal["user", "queue", "machine"] = "user",
    ) -> UsageReport:
        """See `Client.usage`."""
        return responses.decode_usage(await self.transport.request(endpoints.usage(since, until, by)))

    async def queues(self) -> list[QueueView]:
        """See `Client.queues`."""
        return responses.decode_queues(await self.transport.request(endpoints.queues())).queues

    async def set_queue(
        self,
        name: str,
        /,
        *,
        max_concurrent: int | UnsetType | None = UNSET,
        rate: float | str | UnsetType | None = UNSET,
        paused: bool | UnsetType = UNSET,
        priority: int | UnsetType = UNSET,
    ) -> QueueView:
        """See `Client.set_queue`."""
        changes = QueueRequest(
            max_concurrent, parse_rate_per_s(rate) if isinstance(rate, str) else rate, paused, priority
        )
        return responses.decode_queue(await self.transport.request(endpoints.set_queue(name, to_builtins(changes))))

    async def cluster(self) -> ClusterView:
        """See `Client.cluster`."""
        return responses.decode_cluster(await self.transport.request(endpoints.cluster()))

    async def handlers(self) -> list[HandlerView]:
        """See `Client.handlers`."""
        return responses.decode_handlers(await self.transport.request(endpoints.handlers())).handlers

    async def services(self) -> ServiceList:
        """See `Client.services`."""
        return responses.decode_services(await self.transport.request(endpoints.services()))


def _copy_docstrings(blocking: type, asynchronous: type) -> None:
    """Replace each "See ..." docstring with that of the blocking method that it references, for `help`."""
    for name, method in vars(asynchronous).items():
        if callable(method) and method.__doc__ == f"See `{blocking.__name__}.{name}`.":
            method.__doc__ = vars(blocking)[name].__doc__


_copy_docstrings(Handle, AsyncHandle)
_copy_docstrings(Client, AsyncClient)
