"""The blocking client: submits tasks and gets their results."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from copy import copy
from typing import Any, Generic, Self, TypeVar, Unpack

from taskd.client import endpoints, models, submission
from taskd.client.endpoints import Filters
from taskd.client.errors import TaskdError, TaskError
from taskd.client.files import TaskFiles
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
from taskd.client.request import ANSWER_S, RETRY_TIMEOUT_S, Deadline, HttpRequest
from taskd.client.results import DoneAndPending, MapWindow, TaskReference
from taskd.client.schedules import Scheduled, Times
from taskd.client.streams import ResultMultiplexer
from taskd.client.submission import ArrayOptions, HttpOptions, Options, groups_of
from taskd.client.transport import Transport

_Transport = TypeVar("_Transport")


class Handle(TaskReference["Client"]):
    """One submitted task. The task continues if the handle is dropped.

    Every method can raise NoDaemon, and ApiError if the daemon rejects the request.
    """

    __slots__ = ()

    def result(self, timeout: float | None = None) -> Any:
        """Wait for the end of the task and return its result; None for a command.

        Raises TaskFailed, TaskCancelled, TaskTimedOut or TaskExpired if the task did not succeed, and TimeoutError if
        it has not ended within `timeout` seconds. With a timeout of 0 the daemon is asked once.
        """
        return self.outcome(timeout).value()

    def exception(self, timeout: float | None = None) -> TaskError | None:
        """Wait for the end of the task and return the error that `result` raises; None if it succeeded."""
        return self.outcome(timeout).exception()

    def outcome(self, timeout: float | None = None) -> Result:
        """Wait for the end of the task and return its state, result, exit code and error. A TimeoutError says why the
        task is still waiting."""
        if not self.wait(timeout):
            why = ""
            if timeout:
                with suppress(TaskdError, TimeoutError):
                    call = endpoints.explain(self.id)
                    found = models.decode_explanation(self._client.transport.request(call, Deadline(ANSWER_S)))
                    why = f": it is {found.state}: {found.text}"
            raise TimeoutError(f"task {self.id[-8:]} has not ended in time{why}")
        assert self.known_result is not None
        return self.known_result

    def wait(self, timeout: float | None = None) -> bool:
        """Wait for the end of the task. Returns whether it has ended within `timeout` seconds."""
        if self.known_result is None:
            try:
                for _ in self._client.as_completed([self], timeout):
                    pass
            except TimeoutError:
                return False
        return True

    def done(self) -> bool:
        """Whether the task has ended."""
        return self.known_result is not None or self.info().is_finished

    @property
    def state(self) -> str:
        """The state of the task: "queued", "running", "succeeded" and so on."""
        return self.known_result.state if self.known_result is not None else self.info().state

    def info(self) -> TaskDetail:
        """Everything about the task, including its attempts."""
        return models.decode_detail(self._client.transport.request(endpoints.task(self.id)))

    def cancel(self) -> bool:
        """Cancel the task, waiting or running. Returns false if it has already ended."""
        return bool(models.decode_acted(self._client.transport.request(endpoints.cancel({"ids": [self.id]}))).ids)

    def retry(self) -> Handle:
        """Run a task that did not succeed again, as a new task."""
        (task_id,) = models.decode_acted(self._client.transport.request(endpoints.retry({"ids": [self.id]}))).ids
        return Handle(self._client, task_id)

    def explain(self) -> Explanation:
        """Why the task is waiting, for each node."""
        return models.decode_explanation(self._client.transport.request(endpoints.explain(self.id)))

    def output(self, stream: str = "stdout", *, attempt: int | None = None) -> bytes:
        """The output so far to `stdout` or `stderr`, of the newest attempt or of `attempt`."""
        return self._client.transport.request(endpoints.output(self.id, stream, attempt=attempt))

    def follow(self) -> Iterator[OutputChunk]:
        """The output of the newest attempt, from its beginning, live until the task has ended."""
        call = endpoints.output(self.id, "both", follow=True)
        return map(decode_output, self._client.transport.lines(call))

    def results(self) -> Iterator[Result]:
        """The entries of an array in the order of their numbers, each with its result, or with its state so far."""
        return map(models.decode_result, self._client.transport.lines(endpoints.results(self.id)))

    def failed(self) -> Iterator[Result]:
        """Wait for the end of an array, and yield the entries that did not succeed."""
        self.wait()
        for entry in self.results():
            if not entry.is_success:
                yield entry

    def fetch(
        self, directory: str | os.PathLike[str] = ".", patterns: Sequence[str] = (), *, force: bool = False
    ) -> list[str]:
        """Wait for the end of the task, write the files that it has returned, and return their paths.

        For an array, the directory "runs/{#}" gives each entry its own. `patterns` selects some of the files. Existing
        files are overwritten, and dot files are written, only if you give `patterns` or `force`, or have submitted the
        task on this machine. Raises Conflict, after writing the other files, if one was not written.
        """
        self.wait()
        return self._client.files.fetch(self.id, directory, patterns, force=force)


class AnyClient(Generic[_Transport]):
    """What Client and AsyncClient have in common: connections, and options for all tasks."""

    _transport_class: Callable[..., _Transport]

    def __init__(
        self,
        socket: str | os.PathLike[str] | None = None,
        *,
        access: str | os.PathLike[str] | None = None,
        retry_timeout: float = RETRY_TIMEOUT_S,
        **options: Unpack[Options],
    ) -> None:
        self._options = submission.checked(options)
        self._batch = submission.Batch()
        path, access = (None if told is None else os.fspath(told) for told in (socket, access))
        self.transport = own = self._transport_class(path, access=access, retry_timeout_s=retry_timeout)
        blocking = own if isinstance(own, Transport) else Transport(path, access=access, retry_timeout_s=retry_timeout)
        self.files = TaskFiles(blocking)

    def with_options(self, **options: Unpack[Options]) -> Self:
        """A client with the same connections and more options for its tasks:

        client.with_options(priority=5, timeout="10m").submit("resize", path="a.jpg")
        """
        other = copy(self)
        other._options = {**self._options, **submission.checked(options)}
        return other


class Client(AnyClient[Transport]):
    """A client of a taskd daemon, over its Unix socket or HTTPS. Threads can share one client.

        with Client() as client:
            print(client.submit("resize", path="a.jpg").result(timeout=10))
            for size in client.map("resize", [{"path": path} for path in paths]):
                print(size)

    `socket` is the path of the daemon's socket. By default it is $TASKD_SOCKET, or the socket of this user's or of the
    system's daemon, searched at the first call. `access` is a file from `taskd token create` for a daemon on another
    machine; without `socket`, the default is $TASKD_ACCESS. `retry_timeout` is for how many seconds requests are repeated
    while the daemon restarts or no scheduler leads. This never submits a task twice. All other arguments are options
    for all tasks, see Options.

    Every method can raise NoDaemon, and ApiError if the daemon rejects the request.
    """

    _transport_class = Transport

    def close(self) -> None:
        """Close the connections. Tasks continue."""
        self.transport.close()

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    # -- Submitting ----------------------------------------------------------------------------------------------------

    def submit(self, task: object, /, *, after: Sequence[object] = (), **params: Any) -> Handle:
        """Run a handler. `task` is its type, or a function declared with @task; the rest are its params.

        When this returns, the task is on the disk of the scheduler. Params are JSON values, or objects with a JSON
        form (docs/python.md has the table): paths, dataclasses, pydantic models, datetimes and others.

        Raises:
            TypeError: A param has no JSON form.
            ValueError: JSON would change a param, for example NaN or infinity.
        """
        options = self.with_options(after=after)._options if after else self._options
        return self._submit(submission.head(submission.task_type(task), options), params)

    def submit_command(self, command: Sequence[str] | str, /, **options: Unpack[Options]) -> Handle:
        """Run a command: a program with its arguments as a list, or a line for the shell as text.

        It runs on any worker with room, in the current directory if it runs as this user where that exists, or else in
        a new one. `cwd` names another.
        """
        options_of_all = {**self._options, **submission.checked(options)}
        return self._submit(submission.command(command, self.files.named(options_of_all)))

    def submit_http(self, url: str, params: Any = None, /, **options: Unpack[HttpOptions]) -> Handle:
        """Call an HTTP service. `params` is sent as JSON, and the JSON of the response is the result."""
        return self._submit(submission.http(url, params, self._options, options))

    def array(self, task: object, /, **options: Unpack[ArrayOptions]) -> Handle:
        """Run a handler, or a command given as a list, many times as one task with one handle:

        sweep = client.array("simulate", each=({"seed": n} for n in range(300)), at_once=50)
        """
        return self._submit(submission.array(task, self.files.named(self._options, is_array=True), options))

    def schedule(self, name: str, **times: Unpack[Times]) -> Scheduled[Schedule]:
        """Run a task again and again: client.schedule("nightly", cron="30 2 * * *").submit("backup")"""

        def submit(call: HttpRequest) -> Schedule:
            return decode_schedule(self.files.submit(call))

        return Scheduled(name, times, self._options, self.files, submit)

    @contextmanager
    def batch(self) -> Iterator[Client]:
        """Submit several tasks in one request, which is sent when the block ends and accepted as a whole or not at all.

        with client.batch() as batch:
            build = batch.submit("build")
            batch.submit("sign", after=[build])
        """
        batch = self.with_options()
        batch._batch = submission.Batch(is_open=True)
        yield batch
        body = batch._batch.close()
        if batch._batch.tasks:
            batch._batch.on_accepted(self.files.submit(endpoints.submit(body)))

    def submit_many(self, task: object, params: Iterable[Mapping[str, Any]], /) -> list[Handle]:
        """Run a handler once for each item of `params`, with as few requests as possible.

        Each request is accepted as a whole or not at all. If one is rejected, the tasks of earlier requests continue.
        """
        head = submission.head(submission.task_type(task), self._options)
        if self._batch.is_open:
            return [self._submit(head, item) for item in params]
        handles = []
        for chunk in submission.chunks(head, params):
            assert chunk.body is not None
            self.transport.request(endpoints.submit(chunk.body))
            handles += [Handle(self, task_id) for task_id in chunk.ids]
        return handles

    def map(
        self,
        task: object,
        params: Iterable[Mapping[str, Any]],
        /,
        *,
        chunk: int = 1,
        ordered: bool = True,
        return_exceptions: bool = False,
        timeout: float | None = None,
    ) -> Iterator[Any]:
        """Run a handler once for each item of `params`, and yield the results as they arrive.

        Results have the order of `params` or, with `ordered=False`, the order in which tasks end. The first tasks are
        submitted at once. Only some thousand tasks are submitted at a time, which limits memory. If a task does not
        succeed, its error is raised here or, with `return_exceptions`, yielded instead of a result. Raises TimeoutError
        if not all results have arrived `timeout` seconds after this call. Submitted tasks continue in any case.

        With `chunk=100`, one task makes 100 calls, which is much faster for short ones. They have one timeout, 1 MiB
        for all params and 1 MiB for all results. If one of them fails, a retry repeats all 100.
        """
        head = submission.map_head(task, self._options, chunk)
        window = MapWindow(submission.chunks(head, params, chunk), ordered)
        flow = ResultMultiplexer(self.transport, window, Deadline(timeout))
        flow.fill()
        return _values(flow, return_exceptions)

    def _submit(self, head: bytes, params: Mapping[str, Any] | None = None) -> Handle:
        task_id, body = submission.one(head, params)
        handle = Handle(self, task_id)
        if self._batch.is_open:
            self._batch.tasks[handle] = body
        else:
            answer = self.files.submit(endpoints.submit(body))
            (handle.id,) = models.decode_acted(answer).ids  # Arrays get ids from the leader.
        return handle

    # -- Waiting -------------------------------------------------------------------------------------------------------

    def wait(self, handles: Iterable[Handle], timeout: float | None = None) -> DoneAndPending[Handle]:
        """Wait until these tasks have ended, for at most `timeout` seconds."""
        handles = list(handles)
        with suppress(TimeoutError):  # The others are still pending.
            for _ in self.as_completed(handles, timeout):
                pass
        return DoneAndPending.of(handles)

    def as_completed(self, handles: Iterable[Handle], timeout: float | None = None) -> Iterator[Handle]:
        """Yield these tasks as they end. Raises TimeoutError if one is left `timeout` seconds after this call."""
        by_id: dict[str, list[Handle]] = {}
        ended = []
        for handle in handles:
            if handle.known_result is not None:
                ended.append(handle)
            else:
                by_id.setdefault(handle.id, []).append(handle)
        window = MapWindow(groups_of(by_id), is_ordered=False)
        flow = ResultMultiplexer(self.transport, window, Deadline(timeout))
        return _completed(ended, by_id, flow)

    # -- Looking -------------------------------------------------------------------------------------------------------

    def handle(self, task_id: str) -> Handle:
        """The handle of any submitted task. Raises ApiError if there is no such task.

        The end of an id is enough if it is unambiguous. "last" is the newest task of this user.
        """
        return Handle(self, Handle(self, task_id).info().id)

    def tasks(self, **filters: Unpack[Filters]) -> Iterator[Task]:
        """All matching tasks, newest first, page by page."""
        cursor: str | None = ""
        while cursor is not None:
            page = models.decode_page(self.transport.request(endpoints.tasks(**filters, cursor=cursor)))
            yield from page.tasks
            cursor = page.cursor

    def cancel(self, handles: Iterable[Handle | str]) -> int:
        """Cancel tasks, given by handles or ids. Returns how many had not ended yet."""
        cancelled = 0
        for group in groups_of(handle if isinstance(handle, str) else handle.id for handle in handles):
            answer = self.transport.request(endpoints.cancel({"ids": group.ids}))
            cancelled += len(models.decode_acted(answer).ids)
        return cancelled

    def nodes(self) -> list[Node]:
        """All nodes of the cluster, including those that are away."""
        return models.decode_nodes(self.transport.request(endpoints.nodes())).nodes

    def queues(self) -> list[Queue]:
        """All queues that have settings or unfinished tasks."""
        return models.decode_queues(self.transport.request(endpoints.queues())).queues

    def set_queue(self, name: str, /, *, at_once: int | None = None, paused: bool = False, priority: int = 0) -> Queue:
        """Give a queue exactly these settings. Only for administrators."""
        settings = {"at_once": at_once, "paused": paused, "priority": priority}
        return models.decode_queue(self.transport.request(endpoints.set_queue(name, settings)))

    def cluster(self) -> Cluster:
        """The state of the cluster."""
        return models.decode_cluster(self.transport.request(endpoints.cluster()))

    def handlers(self) -> list[Handler]:
        """All types of tasks that have a handler."""
        return models.decode_handlers(self.transport.request(endpoints.handlers())).handlers


def _values(flow: ResultMultiplexer, return_exceptions: bool) -> Iterator[Any]:
    with closing(flow):
        for result in flow.results():
            yield result.exception() or result.result if return_exceptions else result.value()


def _completed(ended: list[Handle], by_id: dict[str, list[Handle]], flow: ResultMultiplexer) -> Iterator[Handle]:
    yield from ended
    with closing(flow):
        for result in flow.results():
            for handle in by_id[result.id]:
                handle.known_result = result
                yield handle
