"""The methods that let a `@task` function submit itself: `send_mail.submit(order.id)`."""

# Lets `inspect.signature` work on public functions whose hints are imported only for type checking.
from __future__ import annotations

import inspect
from annotationlib import Format
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, Unpack, cast

if TYPE_CHECKING:
    from taskd.client import AsyncHandle, Handle, Options


class TaskSubmitter[**Arguments]:
    """Submits calls of one handler, with a given set of options.

    All submitters of a process share one client. It finds the daemon as `taskd.Client()` does, can be used after a
    fork, and waits for up to 20 s while the daemon restarts.
    """

    def __init__(self, function: Callable[Arguments, Any], type: str, options: Mapping[str, Any]) -> None:
        self._function = function
        self._type = type
        self._options = options

    def submit(self, /, *args: Arguments.args, **kwargs: Arguments.kwargs) -> Handle:
        """Submit one call. When this returns, the task is on the scheduler's disk.

        Args:
            *args: The handler's positional arguments. Each must be JSON-serializable.
            **kwargs: Its keyword arguments.

        Returns:
            The task's handle.

        Raises:
            TypeError: The arguments do not match the function's signature, or one is not JSON-serializable.
            ApiError: The daemon rejected the task, for example because an argument does not match its type hint.
            NoDaemon: No daemon responded for 20 s.
        """
        return _destinations[-1].submit(self._type, self._params(args, kwargs), self._options)

    async def asubmit(self, /, *args: Arguments.args, **kwargs: Arguments.kwargs) -> AsyncHandle:
        """Like `submit`, for asyncio.

        Args:
            *args: The handler's positional arguments. Each must be JSON-serializable.
            **kwargs: Its keyword arguments.

        Returns:
            The task's handle.

        Raises:
            TypeError: The arguments do not match the function's signature, or one is not JSON-serializable.
            ApiError: The daemon rejected the task.
            NoDaemon: No daemon responded for 20 s.
        """
        return await _destinations[-1].asubmit(self._type, self._params(args, kwargs), self._options)

    def with_options(self, **options: Unpack[Options]) -> TaskSubmitter[Arguments]:
        """Return a submitter with additional options: `send_mail.with_options(delay=60).submit(order.id)`.

        Args:
            **options: Options of the task, which override those of `@task`. See `taskd.client.Options`.

        Returns:
            The new submitter.
        """
        return TaskSubmitter(self._function, self._type, {**self._options, **options})

    def _params(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> dict[str, Any]:
        """Map the arguments to their names. Defaults are omitted, so that those in the worker's code apply."""
        signature = inspect.signature(self._function, annotation_format=Format.FORWARDREF)
        try:
            bound = signature.bind(*args, **kwargs)
        except TypeError as error:
            raise TypeError(f"{self._type}: {error}") from None
        return {**dict(zip(bound.arguments, args, strict=False)), **kwargs}


class TaskFunction[**Arguments, Returned](Protocol):
    """A function that is declared with `@task`. It can be called directly, and has the methods of `TaskSubmitter`.

    Attributes:
        task_type: The name under which its tasks are submitted.
    """

    task_type: str
    __name__: str

    def __call__(self, /, *args: Arguments.args, **kwargs: Arguments.kwargs) -> Returned: ...

    def submit(self, /, *args: Arguments.args, **kwargs: Arguments.kwargs) -> Handle:
        """See `TaskSubmitter.submit`."""

    async def asubmit(self, /, *args: Arguments.args, **kwargs: Arguments.kwargs) -> AsyncHandle:
        """See `TaskSubmitter.asubmit`."""

    def with_options(self, **options: Unpack[Options]) -> TaskSubmitter[Arguments]:
        """See `TaskSubmitter.with_options`."""


def add_submit_methods[**Arguments, Returned](
    function: Callable[Arguments, Returned], type: str, options: Mapping[str, Any]
) -> TaskFunction[Arguments, Returned]:
    """Give a handler function `submit`, `asubmit` and `with_options` attributes that run it as a task.

    It is modified in place rather than wrapped, so it remains a regular function for `inspect` and `pickle`.
    """
    submitter = TaskSubmitter(function, type, options)
    vars(function).update(
        task_type=type, submit=submitter.submit, asubmit=submitter.asubmit, with_options=submitter.with_options
    )
    return cast(TaskFunction[Arguments, Returned], function)


# -- Where tasks go ----------------------------------------------------------------------------------------------------


class TaskDestination(NamedTuple):
    """Sync and async submit functions, which take a task's type, params and options."""

    submit: Callable[[str, Mapping[str, Any], Mapping[str, Any]], Handle]
    asubmit: Callable[[str, Mapping[str, Any], Mapping[str, Any]], Awaitable[AsyncHandle]]


def _submit(type: str, params: Mapping[str, Any], options: Mapping[str, Any]) -> Handle:
    from taskd.client.default import default_client  # noqa: PLC0415  # Most handler processes never submit.

    return default_client().with_options(**options).submit_many(type, [params])[0]


async def _asubmit(type: str, params: Mapping[str, Any], options: Mapping[str, Any]) -> AsyncHandle:
    from taskd.client.default import default_async_client  # noqa: PLC0415  # as above

    client = await default_async_client()
    return (await client.with_options(**options).submit_many(type, [params]))[0]


_destinations = [TaskDestination(_submit, _asubmit)]  # The last one applies.


@contextmanager
def override_destination(destination: TaskDestination) -> Iterator[None]:
    """Redirect the submissions of `@task` functions in all threads within the block, as tests do to record them."""
    _destinations.append(destination)
    try:
        yield
    finally:
        _destinations.remove(destination)
