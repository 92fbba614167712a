"""The blocking client: submits tasks and gets their results."""

import os
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from copy import copy
from datetime import datetime
from typing import Any, Literal, Self, Unpack

from msgspec import UNSET, UnsetType, to_builtins

from taskd.client import endpoints, responses, submission
from taskd.client.arrays import short_id
from taskd.client.curves import PAUSE_S, is_still_scanning
from taskd.client.endpoints import Filters
from taskd.client.errors import TaskdError, TaskError
from taskd.client.files.cut_through import prefetch_results
from taskd.client.files.retry import retry_task
from taskd.client.files.task_files import TaskFiles
from taskd.client.ids import parse_full_id
from taskd.client.request import NO_DEADLINE, RESPONSE_S_MIN, RETRY_TIMEOUT_S, Deadline, HttpRequest, Json
from taskd.client.responses import Result, decode_output, decode_schedule
from taskd.client.result_table import make_row
from taskd.client.results import DoneAndPending, MapWindow, TaskReference, cached_final_result
from taskd.client.schedules import Scheduled, Times
from taskd.client.streams import ResultMultiplexer
from taskd.client.submission import ArrayOptions, HttpOptions, Options, chunk_ids
from taskd.client.transport import Transport
from taskd.schema.cluster import ClusterView, HandlerView, NodeView, QueueRequest, QueueView
from taskd.schema.curves import TaskCurves
from taskd.schema.schedules import ScheduleView
from taskd.schema.services import ServiceList
from taskd.schema.tasks import Explanation, OutputPart, TaskDetail, TaskView
from taskd.schema.usage import UsageReport
from taskd.util.formats.values import parse_rate_per_s


class Handle(TaskReference["Client"]):
    """One submitted task. The task continues if the handle is dropped.

    Client's submit methods return handles, and `Client.handle` finds an earlier task.

    Attributes:
        id: The task ID.
    """

    __slots__ = ()

    def result(self, timeout: float | None = None) -> Any:
        """Wait for the task to finish, and return its result.

        Args:
            timeout: Seconds to wait. None waits forever, and 0 polls once. The task keeps running either way.

        Returns:
            The value that the handler or the HTTP service returned, in its JSON form: a dataclass arrives as a dict,
            and a date as text, whatever the handler's type hint says. For a command, what it wrote to
            `$TASKD_RESULT_FILE`, or None. None for an array.

        Raises:
            TaskFailed: The task failed. For a handler, `traceback` has the traceback from the worker.
            TaskCancelled: The task was cancelled.
            TaskTimedOut: The task ran longer than its option `timeout`.
            TaskExpired: The task had not started by its `deadline`.
            TimeoutError: The task did not finish within `timeout`. Unless that is 0, the message says why.
            ApiError: The daemon rejected the request.
            NoDaemon: No daemon is responding.
        """
        return self.outcome(timeout).value()

    def exception(self, timeout: float | None = None) -> TaskError | None:
        """Wait for the task to finish, and return its error.

        Args:
            timeout: Seconds to wait. None waits forever, and 0 polls once. The task keeps running either way.

        Returns:
            The error that `result` raises. None if the task succeeded.

        Raises:
            TimeoutError: The task did not finish within `timeout`. Unless that is 0, the message says why.
            ApiError: The daemon rejected the request.
            NoDaemon: No daemon is responding.
        """
        return self.outcome(timeout).exception()

    def outcome(self, timeout: float | None = None) -> Result:
        """Wait for the task to finish, and return its outcome.

        Args:
            timeout: Seconds to wait. None waits forever, and 0 polls once. The task keeps running either way.

        Returns:
            The state, result, exit code and error of the task, even if it did not succeed.

        Raises:
            TimeoutError: The task did not finish within `timeout`. Unless that is 0, the message says why.
            ApiError: The daemon rejected the request.
            NoDaemon: No daemon is responding.
        """
        if not self.wait(timeout):
            detail = ""
            if timeout:
                with suppress(TaskdError, TimeoutError):
                    request = endpoints.explain(self.id)
                    explanation = responses.decode_explanation(
                        self._client.transport.request(request, Deadline(RESPONSE_S_MIN))
                    )
                    detail = f": it is {explanation.state}: {explanation.text}"
            raise TimeoutError(f"task {short_id(self.id)} did not finish in time{detail}")
        assert self.known_result is not None
        return self.known_result

    def wait(self, timeout: float | None = None) -> bool:
        """Wait for the task to finish.

        Args:
            timeout: Seconds to wait. None waits forever, and 0 polls once. The task keeps running either way.

        Returns:
            Whether the task finished within `timeout`.

        Raises:
            ApiError: The daemon rejected the request.
            NoDaemon: No daemon is responding.
        """
        if cached_final_result(self) is None:
            try:
                for _ in self._client.as_completed([self], timeout):
                    pass
            except TimeoutError:
                return False
        return True

    def done(self) -> bool:
        """Check whether the task has finished, without waiting for it.

        Returns:
            True if the task has finished, successfully or not.

        Raises:
            ApiError: The daemon rejected the request.
            NoDaemon: No daemon is responding.
        """
        return cached_final_result(self) is not None or self.info().is_finished

    @property
    def state(self) -> str:
        """The current state of the task.

        Returns:
            A state such as "queued", "running", "succeeded" or "failed".

        Raises:
            ApiError: The daemon rejected the request.
            NoDaemon: No daemon is responding.
        """
        known = cached_final_result(self)
        return known.state if known is not None else self.info().state

    def info(self) -> TaskDetail:
        """Get all details of the task.

        Returns:
            The task with its options, its state and its attempts.

        Raises:
            ApiError: The daemon rejected the request.
            NoDaemon: No daemon is responding.
        """
        return responses.decode_detail(self._client.transport.request(endpoints.task(self.id)))

    def cancel(self) -> bool:
        """Cancel the task, whether it is waiting or running. A running task may need its `grace` period to stop.

        Returns:
            False if the task had already finished.

        Raises:
            ApiError: The daemon rejected the request.
            NoDaemon: No daemon is responding.
        """
        return bool(responses.decode_affected(self._client.transport.request(endpoints.cancel({"ids": [self.id]}))).ids)

    def retry(
        self,
        *,
        same_files: bool = False,
        memory: int | str | None = None,
        timeout: float | str | None = None,
        constraints: Sequence[str] | None = None,
        previous_snapshot: bool = False,
    ) -> Handle:
        """Submit a finished task again, as a new task. Of a sweep, those that finished unsuccessfully run again.

        The paths in `send`, `data` and `project` are sent as they are now, if this user submitted the task on this
        machine. Otherwise the retry has the old files, and a warning is logged.

        Failed prerequisites are retried too, and so are the dependents that these failures cancelled. A warning
        in the `taskd` logger lists the dependents that are not retried, such as finished ones that are now stale.

        Args:
            same_files: Use the files that were sent before.
            memory: Memory to reserve instead of the old amount: bytes, or text such as "8GiB".
            timeout: A new timeout: seconds, or text such as "2h". 0 means none.
            constraints: Constraints that replace the old ones on the same labels.
            previous_snapshot: With `resume`, continue from the last snapshot of the running program instead of from its
                final state. The worker keeps the displaced directory.

        Returns:
            The handle of the new task. For a sweep, both handles refer to the whole sweep with all its retries.

        Raises:
            ValueError: The task has not finished.
            InvalidRequest: The files cannot be sent again, for example because a path was deleted.
            ApiError: Nothing is left to run, an earlier retry has succeeded, or an upstream result was purged (all with
                the code "conflict"), or the daemon rejected the request for another reason.
            NoDaemon: No daemon is responding. After ConnectionLost, the new task may or may not exist.
        """
        options = {
            "memory": memory,
            "timeout": timeout,
            "constraints": constraints,
            "previous_snapshot": previous_snapshot,
        }
        return Handle(self._client, retry_task(self._client.files, self.id, same_files=same_files, **options))

    def explain(self) -> Explanation:
        """Explain why the task is waiting.

        Returns:
            The reason, and for each node why the task does not run there.

        Raises:
            ApiError: The daemon rejected the request.
            NoDaemon: No daemon is responding.
        """
        return responses.decode_explanation(self._client.transport.request(endpoints.explain(self.id)))

    def output(self, stream: str = "stdout", *, attempt: int | None = None) -> bytes:
        """Get the output that the task has written so far.

        Args:
            stream: "stdout" or "stderr".
            attempt: The number of an attempt, counted from 1. None means the latest attempt.

        Returns:
            The bytes of that stream.

        Raises:
            ApiError: The daemon rejected the request.
            NoDaemon: No daemon is responding.
        """
        return self._client.transport.request(endpoints.output(self.id, stream, attempt=attempt))

    def follow(self) -> Iterator[OutputPart]:
        """Read the output of the task from its beginning, and then live until the task finishes.

        Returns:
            An iterator that yields chunks of stdout and stderr, each with the name of its stream and the number of its
            attempt.

        Raises:
            ApiError: The daemon rejected the request.
            NoDaemon: No daemon is responding, or the connection broke during the iteration.
        """
        request = endpoints.output(self.id, "both", follow=True)
        return map(decode_output, self._client.transport.lines(request))

    def results(self) -> Iterator[Result]:
        """List the tasks of an array, without waiting for them.

        Returns:
            An iterator that yields each array task in index order, with its result, or with its current state
            if it has not finished.

        Raises:
            ApiError: The daemon rejected the request.
            NoDaemon: No daemon is responding.
        """
        return map(responses.decode_result, self._client.transport.lines(endpoints.results(self.id)))

    def table(self) -> list[dict[str, Any]]:
        """List the tasks of an array as rows, without waiting for them. `pandas.DataFrame` takes this list.

        Returns:
            One row per array task, in index order. It has `index`, the parameters as text, `state`,
            `seconds`, `memory_peak` in bytes, the keys of its result, and `reason` if it finished unsuccessfully.
            A task without a result has the latest numbers in its output instead, such as `output.loss`, and
            `worker_name` while it runs.

        Raises:
            ApiError: The daemon rejected the request.
            NoDaemon: No daemon is responding.
        """
        return [make_row(result) for result in self.results()]

    def curves(self) -> list[TaskCurves]:
        """Get the metrics that a command has printed so far, such as `loss=0.31`, over its steps or epochs.

        This waits until the stored output has been read, but not for the task. Curves are thinned to about 1,000
        points, and keep their spikes.

        Returns:
            One item for a task, or one for each task of an array, with `index`, `parameters` and `state`. Its `curves`
            has the lists `x` and `y` for each name. Its `gaps` lists the attempts whose output cannot be read.

        Raises:
            ApiError: The daemon rejected the request.
            NoDaemon: No daemon is responding.
        """
        previous: list[TaskCurves] = []
        while True:
            current = [
                responses.decode_curves(line) for line in self._client.transport.lines(endpoints.curves(self.id))
            ]
            if not is_still_scanning(previous, current):
                return current
            previous = current
            time.sleep(PAUSE_S)

    def failed(self) -> Iterator[Result]:
        """Wait indefinitely until an array finishes, and list its failures.

        Yields:
            The array tasks that did not succeed, in index order.

        Raises:
            ApiError: The daemon rejected the request.
            NoDaemon: No daemon is responding.
        """
        self.wait()
        for array_task in self.results():
            if not array_task.is_success:
                yield array_task

    def fetch(
        self, directory: str | os.PathLike[str] = ".", patterns: Sequence[str] = (), *, force: bool = False
    ) -> list[str]:
        """Wait indefinitely until the task finishes, and write the files that it returned.

        Some files go into a new directory task-ID inside `directory`: all of them, unless you pass `patterns` or
        submitted the task on this machine; and those that conflict at their destination. So do all files of a task that
        has not succeeded, unless it resumes. Array tasks that return the same name each get task-ID/INDEX.

        Args:
            directory: Where to write the files. It is created if needed. For an array, "runs/{#}" gives each task its
                own directory.
            patterns: Any files in the task's directory, which its worker keeps. The default is the result files.
            force: Write into `directory` and replace the files there, unless several tasks return the same name.

        Returns:
            The paths of the files that were written.

        Raises:
            Conflict: A file's destination is occupied, or its name is unsafe. The other files are written first.
            Forbidden: The task belongs to another user.
            OSError: A file or the directory cannot be written.
            ProtocolError: The files were corrupted in transit.
            ApiError: The daemon rejected the request.
            NoDaemon: No daemon is responding.
        """
        transport = self._client.transport

        def on_progress(_: str, progress: Json) -> None:
            prefetch_results(transport, progress)

        if cached_final_result(self) is None:
            window = MapWindow(chunk_ids([self.id], None if patterns else on_progress), is_ordered=False)
            (self.known_result,) = ResultMultiplexer(transport, window, NO_DEADLINE).results()
        return self._client.files.fetch(self.id, directory, patterns, force=force)

    def leftover_files(self) -> dict[str, int]:
        """List the new and changed files that a command has on its worker, and has not returned. This does not wait.

        Returns:
            The size in bytes of the largest 1,000 files, by the names that `fetch` takes.

        Raises:
            ApiError: The worker has no such directory (code "directory_gone") or is offline ("worker_unreachable").
            NoDaemon: No daemon is responding.
        """
        listing = responses.decode_listing(self._client.transport.request(endpoints.directory(self.id)))
        return {file.name: file.bytes for file in listing.files}

    def clean(self) -> bool:
        """Delete the kept directories and the stored files of a finished task, or of an array's finished tasks.

        Returns:
            False if a directory or a result file remains, because another task uses it or its worker is offline.
            Inputs that other tasks share always remain.

        Raises:
            ApiError: The task has not finished, or belongs to another user.
            NoDaemon: No daemon is responding.
        """
        cleaned = responses.decode_cleaned(self._client.transport.request(endpoints.clean({"ids": [self.id]})))
        return not (cleaned.in_use or cleaned.unreachable)


class BaseClient[TransportT]:
    """The state shared by Client and AsyncClient: connections, and default task options."""

    _transport_class: Callable[..., TransportT]

    def __init__(
        self,
        socket: str | os.PathLike[str] | None = None,
        *,
        access: str | os.PathLike[str] | None = None,
        retry_timeout: float = RETRY_TIMEOUT_S,
        **options: Unpack[Options],
    ) -> None:
        """Create a client for the local daemon at `socket`, or for the remote cluster in the `access` file.

        `options` apply to every task that it submits. File transfers always use a blocking transport, even in an async
        client.
        """
        self._options = submission.validate_options(options)
        self._batch = submission.Batch()
        path = None if socket is None else os.fspath(socket)
        access = None if access is None else os.fspath(access)
        self.transport = self._transport_class(path, access=access, retry_timeout_s=retry_timeout)
        if isinstance(self.transport, Transport):
            blocking: Transport = self.transport
        else:
            blocking = Transport(path, access=access, retry_timeout_s=retry_timeout)
        self.files = TaskFiles(blocking)

    def with_options(self, **options: Unpack[Options]) -> Self:
        """Return a client that shares this client's connections, with additional task options.

        Example:
            client.with_options(priority=5, timeout="10m").submit("resize", path="a.jpg")

        Args:
            **options: Options that are added to those of this client, or override them. See `taskd.client.Options`.

        Returns:
            The new client. Closing either client closes both.

        Raises:
            TypeError: An option is unknown.
        """
        clone = copy(self)
        clone._options = {**self._options, **submission.validate_options(options)}
        return clone


class Client(BaseClient[Transport]):
    """A blocking client of a taskd daemon, over its Unix socket or HTTPS. Threads can share one client.

    Example:
        with Client() as client:
            print(client.submit("resize", path="a.jpg").result(timeout=10))
            for size in client.map("resize", [{"path": path} for path in paths]):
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

    _transport_class = Transport

    def close(self) -> None:
        """Close the connections. Tasks continue, and further requests of this client raise ValueError."""
        self.transport.close()

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    # -- Submitting ----------------------------------------------------------------------------------------------------

    def submit(self, task: object, /, *, after: Sequence[object] = (), **params: Any) -> Handle:
        """Submit one call of a handler. When this returns, the task is on the scheduler's disk.

        Use `with_options` for options such as `timeout`, because keyword arguments are the params of the handler.

        Args:
            task: The type of the handler, or a function declared with @task, or a TaskHandler class.
            after: Handles or IDs of tasks that must succeed before this task starts. With `handle.ended`, any outcome
                is enough.
            **params: The arguments of the handler: JSON values, or objects with a JSON form, such as paths,
                dataclasses, pydantic models and datetimes. docs/reference/values.md has the table.

        Returns:
            The handle of the task.

        Raises:
            TypeError: `task` is not a handler, or a param has no JSON form.
            ValueError: JSON would change a param, for example NaN or infinity.
            ApiError: The daemon rejected the task, for example because the params do not match the handler's signature.
            NoDaemon: No daemon is responding.
        """
        options = self.with_options(after=after)._options if after else self._options
        return self._submit(submission.encode_head(submission.task_type(task), options), params)

    def submit_command(self, command: Sequence[str] | str, /, **options: Unpack[Options]) -> Handle:
        """Submit a command. When this returns, the task is on the scheduler's disk.

        The command starts in the current directory if it runs as this user on a worker that has this directory.
        Otherwise, and with `send` or `fetch`, it starts in a new directory. The option `cwd` specifies another one.

        Args:
            command: A program and its arguments as a list, or a shell command line as a string.
            **options: Options of the task, which override those of the client. See `taskd.client.Options`.

        Returns:
            The handle of the task.

        Raises:
            TypeError: An option is unknown.
            OSError: A file in `send` cannot be read.
            InvalidRequest: The files in `send` cannot be packed, for example because two have the same name.
            ApiError: The daemon rejected the request.
            NoDaemon: No daemon is responding.
        """
        all_options = {**self._options, **submission.validate_options(options)}
        return self._submit(submission.command_head(command, self.files.named(all_options, command=command)))

    def submit_http(self, url: str, params: Any = None, /, **options: Unpack[HttpOptions]) -> Handle:
        """Submit a call of an HTTP service. The JSON of the response is the result of the task.

        Args:
            url: The address of the service. It starts with http:// or https://.
            params: The body of the request, which is sent as JSON.
            **options: `method`, `headers` and `expect_status` (see `taskd.client.HttpOptions`), and the options of any
                task (see `taskd.client.Options`).

        Returns:
            The handle of the task.

        Raises:
            TypeError: An option is unknown, or `params` has no JSON form.
            ValueError: JSON would change `params`, for example NaN or infinity.
            ApiError: The daemon rejected the request.
            NoDaemon: No daemon is responding.
        """
        return self._submit(submission.http_head(url, params, self._options, options))

    def array(self, task: object, /, **options: Unpack[ArrayOptions]) -> Handle:
        """Submit a job array: one task with one handle, which runs a handler or a command many times.

        Example:
            sweep = client.array("simulate", each=({"seed": n} for n in range(300)), max_concurrent=50)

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
        return self._submit(submission.array_head(task, self.files.named(fields, command=command, is_array=True)))

    def schedule(self, name: str, **times: Unpack[Times]) -> Scheduled[ScheduleView]:
        """Prepare a schedule, which submits a task periodically. This method sends no request.

        Example:
            client.schedule("nightly", cron="30 2 * * *").submit("backup")

        Args:
            name: The name of the schedule. It replaces this user's schedule of the same name.
            **times: `cron` or `every`, and `zone`, `missed` and `overlap`. See `taskd.client.Times`.

        Returns:
            An object whose `submit` or `submit_command` creates the schedule.
        """

        def submit(request: HttpRequest) -> ScheduleView:
            return decode_schedule(self.files.submit(request))

        return Scheduled(name, times, self._options, self.files, submit)

    @contextmanager
    def batch(self) -> Iterator[Client]:
        """Submit several tasks in one request, which is accepted atomically.

        The request is sent when the block ends. Nothing is sent if the block raises an exception.

        Example:
            with client.batch() as batch:
                build = batch.submit("build")
                batch.submit("sign", after=[build])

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
            batch._batch.on_accepted(self.files.submit(endpoints.submit(body)))

    def submit_many(self, task: object, params: Iterable[Mapping[str, Any]], /) -> list[Handle]:
        """Submit one call of a handler for each item of `params`, in as few requests as possible.

        Each request is accepted atomically. After an error, the tasks of earlier requests continue.

        Args:
            task: The type of the handler, or a function declared with @task, or a TaskHandler class.
            params: The arguments of each call, by name.

        Returns:
            The handles of the tasks, in the order of `params`.

        Raises:
            TypeError: `task` is not a handler, or a param has no JSON form.
            ValueError: JSON would change a param, for example NaN or infinity.
            ApiError: The daemon rejected the request.
            NoDaemon: No daemon is responding.
        """
        head = submission.encode_head(submission.task_type(task), self._options)
        if self._batch.is_open:
            return [self._submit(head, item) for item in params]
        handles = []
        for chunk in submission.make_chunks(head, params):
            assert chunk.body is not None
            responses.read_accepted(self.transport.request(endpoints.submit(chunk.body)))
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
        """Run a handler once for each item of `params`, and iterate over the results.

        The first tasks are submitted immediately. Only a few thousand are in flight at a time, which limits memory.
        Submitted tasks continue if the iteration stops or fails.

        Args:
            task: The type of the handler, or a function declared with @task, or a TaskHandler class.
            params: The arguments of each call, by name. The iterable is read as tasks are submitted.
            chunk: The number of calls in one task. A value such as 100 is much faster for short calls. The calls of a
                task share 1 MiB for params and 1 MiB for results, and a retry repeats them all. The task gets the
                handler's timeout once per call. A timeout from `with_options` is for the whole task.
            ordered: True gives the results in the order of `params`, False in completion order.
            return_exceptions: Yield the error of a call that did not succeed, instead of raising it.
            timeout: Seconds for all results together, from this call. None waits forever.

        Returns:
            An iterator that yields the result of each call.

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
        multiplexer = ResultMultiplexer(self.transport, window, Deadline(timeout))
        values = _map_values(multiplexer, return_exceptions)
        next(values)
        return values

    def _submit(self, head: bytes, params: Mapping[str, Any] | None = None) -> Handle:
        """Submit one task, or add it to the open batch.

        `head` is its encoded JSON without ID and params, from `submission.encode_head`.
        """
        task_id, body = submission.encode_task(head, params)
        handle = Handle(self, task_id)
        if self._batch.is_open:
            self._batch.tasks[handle] = body
        else:
            response = self.files.submit(endpoints.submit(body))
            (handle.id,) = responses.read_accepted(response).ids  # The leader assigns array IDs.
        return handle

    # -- Waiting -------------------------------------------------------------------------------------------------------

    def wait(self, handles: Iterable[Handle], timeout: float | None = None) -> DoneAndPending[Handle]:
        """Wait until all these tasks finish, or the timeout expires.

        Args:
            handles: The tasks to wait for.
            timeout: Seconds for all tasks together. None waits forever. No error is raised if the time runs out.

        Returns:
            The lists `done` and `pending`, each in the order of `handles`.

        Raises:
            ApiError: The daemon rejected the request.
            NoDaemon: No daemon is responding.
        """
        handles = list(handles)
        with suppress(TimeoutError):  # The others are still pending.
            for _ in self.as_completed(handles, timeout):
                pass
        return DoneAndPending.partition(handles)

    def as_completed(self, handles: Iterable[Handle], timeout: float | None = None) -> Iterator[Handle]:
        """Iterate over tasks as they finish.

        Args:
            handles: The tasks to wait for.
            timeout: Seconds for all tasks together, from this call. None waits forever.

        Returns:
            An iterator that yields each handle when its task has finished, successfully or not.

        Raises:
            TimeoutError: A task did not finish within `timeout`.
            ApiError: The daemon rejected the request.
            NoDaemon: No daemon is responding.
        """
        by_id: dict[str, list[Handle]] = {}
        finished = []
        for handle in handles:
            if cached_final_result(handle) is not None:
                finished.append(handle)
            else:
                by_id.setdefault(handle.id, []).append(handle)
        window = MapWindow(chunk_ids(by_id), is_ordered=False)
        multiplexer = ResultMultiplexer(self.transport, window, Deadline(timeout))
        return _iterate_completed(finished, by_id, multiplexer)

    # -- Queries -------------------------------------------------------------------------------------------------------

    def handle(self, task_id: str) -> Handle:
        """Get a task that was submitted earlier, by any client. Safe for untrusted input, unlike `find`.

        Args:
            task_id: The full ID.

        Returns:
            The handle of the task.

        Raises:
            ApiError: No task has this ID, or the text is not a full ID (code "not_found").
            NoDaemon: No daemon is responding.
        """
        return self.find(parse_full_id(task_id))

    def find(self, reference: str) -> Handle:
        """Find a task as the command line does. References are easy to guess, so never pass text from a web request.

        Args:
            reference: An ID, an unambiguous ID suffix, or "last" for the latest task of this user. With ".3" at the
                end, that array task. A name means your latest task with that name. An array refers to
                the whole sweep, with all its retries.

        Returns:
            The handle of the task.

        Raises:
            ApiError: There is no such task (code "not_found"), or several IDs have this suffix (code "ambiguous").
            NoDaemon: No daemon is responding.
        """
        return Handle(self, Handle(self, reference).info().id)

    def tasks(self, **filters: Unpack[Filters]) -> Iterator[TaskView]:
        """List tasks. They are requested page by page during the iteration.

        Args:
            **filters: `states`, `queues`, `types`, `labels`, `owner`, `name`, `array` and `ended_within`. See
                `taskd.client.Filters`.

        Yields:
            The tasks that match all filters, newest first.

        Raises:
            ApiError: The daemon rejected the request.
            NoDaemon: No daemon is responding.
        """
        cursor: str | None = ""
        while cursor is not None:
            page = responses.decode_page(self.transport.request(endpoints.tasks(**filters, cursor=cursor)))
            yield from page.tasks
            cursor = page.cursor

    def cancel(self, handles: Iterable[Handle | str]) -> int:
        """Cancel tasks, whether they are waiting or running.

        Args:
            handles: The handles or full IDs of the tasks.

        Returns:
            The number of these tasks that had not finished yet.

        Raises:
            ApiError: The daemon rejected the request.
            NoDaemon: No daemon is responding.
        """
        cancelled = 0
        for group in chunk_ids(parse_full_id(handle) if isinstance(handle, str) else handle.id for handle in handles):
            response = self.transport.request(endpoints.cancel({"ids": group.ids}))
            cancelled += len(responses.decode_affected(response).ids)
        return cancelled

    def nodes(self) -> list[NodeView]:
        """List the nodes of the cluster.

        Returns:
            All nodes, including those that are not connected.

        Raises:
            ApiError: The daemon rejected the request.
            NoDaemon: No daemon is responding.
        """
        return responses.decode_nodes(self.transport.request(endpoints.nodes())).nodes

    def usage(
        self,
        since: float | str | datetime = "7d",
        until: float | str | datetime | None = None,
        *,
        by: Literal["user", "queue", "machine"] = "user",
    ) -> UsageReport:
        """Sum the CPU hours, GPU hours and memory of the stored tasks. This takes seconds per million tasks.

        Args:
            since: The start: how long ago, in seconds or as text such as "30d"; or a datetime, or ISO 8601 text. A
                time without a zone is local time.
            until: The end, in the same form. None means now.
            by: How to group the report's rows.

        Returns:
            The report. Its `warnings` indicate whether tasks from that period may have been deleted.

        Raises:
            ApiError: The daemon rejected the request.
            NoDaemon: No daemon is responding.
        """
        return responses.decode_usage(self.transport.request(endpoints.usage(since, until, by)))

    def queues(self) -> list[QueueView]:
        """List the queues.

        Returns:
            All queues that have settings or unfinished tasks.

        Raises:
            ApiError: The daemon rejected the request.
            NoDaemon: No daemon is responding.
        """
        return responses.decode_queues(self.transport.request(endpoints.queues())).queues

    def set_queue(
        self,
        name: str,
        /,
        *,
        max_concurrent: int | UnsetType | None = UNSET,
        rate: float | str | UnsetType | None = UNSET,
        paused: bool | UnsetType = UNSET,
        priority: int | UnsetType = UNSET,
    ) -> QueueView:
        """Change a queue's settings. An omitted setting keeps its value.

        Args:
            name: The name of the queue.
            max_concurrent: The maximum number of this queue's tasks that run concurrently. None means no limit.
            rate: The maximum number of task starts per second, or text such as "10/m". None means no limit.
            paused: Stop starting tasks from this queue.
            priority: Queues with a higher priority go first.

        Returns:
            The queue with its new settings.

        Raises:
            ValueError: `rate` is not a rate.
            ApiError: The user is not an administrator (status 403), or a setting is not valid.
            NoDaemon: No daemon is responding.
        """
        changes = QueueRequest(
            max_concurrent, parse_rate_per_s(rate) if isinstance(rate, str) else rate, paused, priority
        )
        return responses.decode_queue(self.transport.request(endpoints.set_queue(name, to_builtins(changes))))

    def cluster(self) -> ClusterView:
        """Get the state of the cluster.

        Returns:
            The leader, the health, the problems, and the worker and task counts.

        Raises:
            ApiError: The daemon rejected the request.
            NoDaemon: No daemon is responding.
        """
        return responses.decode_cluster(self.transport.request(endpoints.cluster()))

    def handlers(self) -> list[HandlerView]:
        """List the handlers that workers offer.

        Returns:
            Each type of task, with the schema of its params and the nodes that run it.

        Raises:
            ApiError: The daemon rejected the request.
            NoDaemon: No daemon is responding.
        """
        return responses.decode_handlers(self.transport.request(endpoints.handlers())).handlers

    def services(self) -> ServiceList:
        """List the services and Python handlers of the cluster.

        Returns:
            Their types and instances, with health, open calls, backlog, and the calls of the last 15 minutes.

        Raises:
            ApiError: The daemon rejected the request.
            NoDaemon: No daemon is responding.
        """
        return responses.decode_services(self.transport.request(endpoints.services()))


def _map_values(multiplexer: ResultMultiplexer, return_exceptions: bool) -> Iterator[Any]:
    """Submit the first tasks and yield None, then yield the values for `Client.map`.

    `map` consumes the None. So it submits eagerly, and an iterator that is discarded unused still closes its streams.
    """
    with closing(multiplexer):
        multiplexer.fill()
        yield None
        for result in multiplexer.results():
            yield (result.exception() or result.result) if return_exceptions else result.value()


def _iterate_completed(
    finished: list[Handle], by_id: dict[str, list[Handle]], multiplexer: ResultMultiplexer
) -> Iterator[Handle]:
    """Yield the handles that have already finished, then those in `by_id` as their results arrive."""
    yield from finished
    with closing(multiplexer):
        for result in multiplexer.results():
            for handle in by_id[result.id]:
                handle.known_result = result
                yield handle
