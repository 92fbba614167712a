"""Helpers for testing applications and handlers without a daemon."""

import asyncio
import contextvars
import time
from collections.abc import Coroutine, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from tempfile import TemporaryDirectory
from typing import Any

import msgspec

from taskd.client.errors import ApiError
from taskd.client.handler import django_support
from taskd.client.handler.declaration import Current, find_handler, set_current, set_secrets, validate_fraction
from taskd.client.handler.hints import InvalidParams
from taskd.client.handler.task_function import TaskDestination, override_destination
from taskd.client.ids import new_id
from taskd.client.submission import encode_head, encode_task, validate_options
from taskd.errors import TaskdError
from taskd.util.formats.json_form import to_json

TASK_ID = "01900000-0000-7000-8000-000000000000"


class TaskInTest(Current, frozen=True):
    """The attempt that `as_task` yields. It has all attributes and methods of `taskd.client.handler.Current`.

    Attributes:
        reported: Each progress report so far, as (fraction, text).
    """

    reported: list[tuple[float | None, str]] = msgspec.field(default_factory=list)

    def progress(self, fraction: float | None, text: str = "") -> None:
        """Add a progress report to `reported`.

        Args:
            fraction: The fraction completed, from 0 to 1. None if that is unknown.
            text: A description.

        Raises:
            ValueError: `fraction` is NaN or infinite.
        """
        self.reported.append((validate_fraction(fraction), str(text)))


@contextmanager
def as_task(
    *,
    task_id: str = TASK_ID,
    attempt: int = 1,
    fence: str = "1.1.1",
    secrets: Mapping[str, str] | None = None,
    index: int | None = None,
    item: str = "",
    inputs: Iterable[Mapping[str, Any]] = (),
    idempotency_key: str | None = None,
) -> Iterator[TaskInTest]:
    """Make `taskd.current()` work within the block, as it does in a worker.

    Example:
        with as_task(attempt=2, secrets={"TOKEN": "x"}, inputs=[{"result": 3}]):
            assert resize("a.jpg") == {"width": 640}

    Args:
        task_id: The task ID.
        attempt: The attempt number, starting at 1.
        fence: The attempt's fencing token.
        secrets: The values that `current().secret` returns, by name.
        index: The task's index in an array.
        item: In an array of numbers, the number as text.
        inputs: What `current().inputs()` yields: for each earlier task, a dict with fields of
            `taskd.client.handler.Input`.
        idempotency_key: The key that identifies the work. Defaults to `task_id`.

    Yields:
        The object that `current()` returns. Its attribute `reported` collects the progress reports.

    Raises:
        TypeError: A value in `inputs` is not JSON-serializable.
        ValueError: JSON would change a value in `inputs`, for example NaN.
    """
    # Not a NamedTemporaryFile, which cannot be opened a second time on Windows.
    with TemporaryDirectory() as directory, open(f"{directory}/inputs", "wb", buffering=0) as file:
        for position, fields in enumerate(inputs):
            file.write(to_json(fields, f"inputs[{position}]", is_result=True) + b"\n")
        current = TaskInTest(
            task_id, attempt, fence, index, item, file.name, idempotency_key=idempotency_key or task_id
        )
        tokens = set_current(lambda: current), set_secrets(secrets or {})
        try:
            yield current
        finally:
            for token in tokens:
                token.var.reset(token)  # type: ignore[arg-type]  # each token belongs to one variable


class RecordedTask:
    """A task that was submitted inside `recorded_tasks`. `submit` returns it in place of a handle.

    Attributes:
        id: The task ID.
        type: The name of its handler.
        params: The arguments by name, after a JSON round trip.
        options: The options of the task, with the defaults of its handler.
        has_run: Whether the handler has been called.
    """

    def __init__(self, type: str, params: bytes, options: Mapping[str, Any]) -> None:
        self.id = new_id()
        self.type = type
        self.params: dict[str, Any] = msgspec.json.decode(params)
        self.options = dict(options)
        self.has_run = False
        handler = find_handler(type)
        assert handler is not None  # Only a declared function can submit.
        self._function = handler.function
        try:
            self._arguments = handler.parameters.bind(params)[1]
        except InvalidParams as error:
            raise ApiError(400, "invalid_request", f"the params do not fit the handler {type!r}: {error}") from None
        self._result: Any = None
        self._error: Exception | None = None

    def result(self, timeout: float | None = None) -> Any:
        """Run the handler in this thread, unless it has already run. It is tried only once, and no option applies.

        Args:
            timeout: Has no effect.

        Returns:
            The handler's return value, after a JSON round trip.

        Raises:
            Exception: Whatever the handler raised.
        """
        if not self.has_run:
            self.has_run = True
            try:
                with as_task(task_id=self.id):
                    value = self._function(**self._arguments)
                    value = _run_coroutine(value) if isinstance(value, Coroutine) else value
                self._result = msgspec.json.decode(to_json(value, "result", is_result=True))
            except Exception as error:
                self._error = error
        if self._error is not None:
            raise self._error
        return self._result

    def __repr__(self) -> str:
        return f"<RecordedTask {self.type} {self.params}>"


class _AwaitedTask:
    """What `asubmit` returns in place of a handle."""

    def __init__(self, task: RecordedTask) -> None:
        self.id = task.id
        self._task = task

    async def result(self, timeout: float | None = None) -> Any:  # as AsyncHandle.result
        return await asyncio.to_thread(self._task.result)


class TaskRecorder:
    """What `recorded_tasks` yields.

    Attributes:
        submitted: All tasks so far, in the order of their submission.
    """

    def __init__(self) -> None:
        self.submitted: list[RecordedTask] = []

    def run(self) -> list[Any]:
        """Run the tasks that have not run yet, in order, and then those that they submit.

        Returns:
            Their results.

        Raises:
            Exception: Whatever a handler raised. Later tasks are then not run.
        """
        return [task.result() for task in self.submitted if not task.has_run]

    def _submit(self, type: str, params: Mapping[str, Any], options: Mapping[str, Any]) -> Any:
        """Validate a submission as a cluster would, record it, and return the RecordedTask in place of a handle."""
        _validate_like_cluster(encode_task(encode_head(type, validate_options(options)), params)[1])
        self.submitted.append(RecordedTask(type, to_json(params, "params"), options))
        return self.submitted[-1]

    async def _asubmit(self, type: str, params: Mapping[str, Any], options: Mapping[str, Any]) -> Any:
        return _AwaitedTask(self._submit(type, params, options))


@contextmanager
def recorded_tasks() -> Iterator[TaskRecorder]:
    """Record what `function.submit` and `function.asubmit` submit within the block, in any thread, and send nothing.

    Arguments pass through JSON and the handler's type hints, as in a worker. Options and sizes are checked as in a
    cluster. A `Client` that you create is not affected.

    Example:
        with recorded_tasks() as tasks:
            client.post("/orders")
            assert [task.type for task in tasks.submitted] == ["send_mail"]
            tasks.run()

    Yields:
        The recorder.
    """
    recorder = TaskRecorder()
    with override_destination(TaskDestination(recorder._submit, recorder._asubmit)):
        yield recorder


def _validate_like_cluster(task: bytes) -> None:
    """Validate the JSON of a task, and raise the ApiError that a cluster would respond with."""
    from taskd.api.submit.validate import validate_standalone  # noqa: PLC0415 # `as_task` needs no daemon code.

    try:
        validate_standalone(task, time.time())
    except TaskdError as error:
        raise ApiError(error.status, error.code, error.message, error.field) from None


def _run_coroutine(coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Run a coroutine in a separate thread, because the test itself may be running an event loop."""
    if django_support.is_in_use() and not _has_running_loop():
        return django_support.run_in_test(coroutine)
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(contextvars.copy_context().run, asyncio.run, coroutine).result()


def _has_running_loop() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True
