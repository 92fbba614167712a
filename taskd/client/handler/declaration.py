"""Handlers: Python functions and classes that workers run. Their type hints are the schema of their params.

Example:
    @task("resize", retries=3, timeout="1m")
    def resize(path: str, width: int = 640) -> dict: ...

    class Resize(TaskHandler):
        type = "resize"
        def execute(self, params: dict): ...
"""

import contextlib
import contextvars
import importlib
import importlib.metadata
import inspect
import math
import sys
import time
from annotationlib import Format
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from datetime import timedelta
from functools import cached_property, partial
from typing import Any, ClassVar, NamedTuple, TypedDict, Unpack, cast, overload

import msgspec

from taskd.client.handler import django_support
from taskd.client.handler.default_type import default_type
from taskd.client.handler.hints import Parameters
from taskd.client.handler.task_function import TaskFunction, add_submit_methods
from taskd.errors import Forbidden
from taskd.util.formats.limits import BUILT_IN_TYPES, CONCURRENCY_MAX, DURATION_S_MAX, HANDLER_ENTRY_POINTS, RETRIES_MAX
from taskd.util.formats.values import parse_duration_s, parse_retry_after_s
from taskd.util.system.running_task import handler_call

RETRIES_WITH_RETRY_ON = 3
BACKOFF_DEFAULTS = {"initial": 1.0, "factor": 2.0, "max": 300.0, "jitter": 0.1}

Duration = float | str | timedelta


class HandlerError(Exception):
    """A handler's declaration is invalid."""


class Retry(Exception):
    """Raise this in a handler to run the task again later, for example when a service responds with 429.

    The attempt counts as failed and uses one of the task's `retries`, regardless of `retry_on`.

    Args:
        message: The reason for the retry.
        after: The delay: seconds, a string such as "60s", or the value of an HTTP Retry-After header. Defaults to the
            task's `backoff`.

    Raises:
        ValueError: `after` is not a duration.
    """

    after_s: float | None = None

    def __init__(self, message: str = "the handler requested a retry", *, after: Duration | None = None) -> None:
        super().__init__(message)
        if isinstance(after, str):
            after = parse_retry_after_s(after, time.time())
        self.after_s = None if after is None else _to_seconds(after)


class HandlerOptions(TypedDict, total=False):
    """The options of `@task`. All but `retry_on` and `concurrency` are defaults, which a single task can override.

    Attributes:
        retries: How many times a failed task is retried, from 0 to 10,000. The default is 0, or 3 with `retry_on`.
        retry_on: Only these exceptions lead to a retry. By default all do. A timeout or a crash always does.
        backoff: The delay before the first retry, which doubles with each further retry. Or a dict with `initial`,
            `factor`, `max` and `jitter`.
        timeout: The time limit per attempt: seconds, or a string such as "10m". 0 means no limit.
        queue: The queue to submit the tasks to.
        concurrency: For an `async def` handler: how many calls run in one process at the same time, up to 1,000.
    """

    retries: int
    retry_on: type[BaseException] | tuple[type[BaseException], ...]
    backoff: Duration | Mapping[str, Duration]
    timeout: Duration
    queue: str
    concurrency: int


class Input(msgspec.Struct, frozen=True):
    """The outcome of a task that the running task depended on. An array yields one Input per array task.

    Attributes:
        id: The task's ID.
        name: The task's name.
        index: The index, for an array task.
        state: The final state, such as "succeeded" or "failed".
        exit_code: A command's exit code.
        result: The value that the handler or HTTP service returned. Reading it raises Forbidden if the task is hidden.
        hidden: Whether this is another user's task, of which only the state is known.
    """

    id: str = ""
    name: str = ""
    index: int | None = None
    state: str = "succeeded"
    exit_code: int | None = None
    result: Any = None
    hidden: bool = False


progress_reports: dict[str, tuple[float | None, str]] = {}  # In handler processes: the latest report, by fence.
_decode_input = msgspec.json.Decoder(Input).decode


class _HiddenInput(Input, frozen=True):
    """Another user's task. Its result must not be mistaken for None."""

    def __getattribute__(self, name: str) -> Any:
        if name == "result":
            raise Forbidden(f"task {self.id} belongs to another user, so its result is hidden")
        return super().__getattribute__(name)


def _read_input(line: bytes) -> Input:
    outcome = _decode_input(line)
    return _HiddenInput(*msgspec.structs.astuple(outcome)) if outcome.hidden else outcome


class Current(msgspec.Struct, frozen=True):
    """The running attempt, as returned by `taskd.current()`. Commands get TASKD_TASK_ID, TASKD_ATTEMPT and so on.

    Attributes:
        task_id: The task's ID.
        attempt: The attempt number, starting at 1.
        fence: A token unique to this attempt. Store it with your writes if a second run could do harm.
        index: In an array, this task's index.
        item: In an array of numbers, the number as a string.
        inputs_file: The path of the file that `inputs` reads.
        type: The task's type, which is the name of its handler.
        labels: The task's labels.
        idempotency_key: Identifies the work, so use it to detect a second run. It is the task's ID, except that a
            manual retry of a task that has not succeeded keeps that task's key.
    """

    task_id: str
    attempt: int
    fence: str
    index: int | None = None
    item: str = ""
    inputs_file: str = ""
    type: str = ""
    labels: Mapping[str, str] = {}
    idempotency_key: str = ""

    def inputs(self) -> Iterator[Input]:
        """Read the results of the tasks that this task depended on. They are streamed, so there can be very many.

        Yields:
            Each task's outcome, in the order of the `after` option.
        """
        if self.inputs_file:
            with open(self.inputs_file, "rb") as lines:
                yield from map(_read_input, lines)

    def progress(self, fraction: float | None, text: str = "") -> None:
        """Report the progress of the task. Call this as often as you like: the latest report is sent once a second.

        Args:
            fraction: The fraction completed, from 0 to 1. None if that is unknown.
            text: A description. Its first 200 characters are shown.

        Raises:
            ValueError: `fraction` is NaN or infinite.
        """
        progress_reports[self.fence] = (validate_fraction(fraction), str(text))

    def secret(self, name: str) -> str:
        """Get a secret of the task. Secrets are not in environment variables, and printing this object hides them.

        Args:
            name: A key of the task's `secrets` option.

        Returns:
            The value of the secret.

        Raises:
            LookupError: The task did not request this secret.
        """
        try:
            return _secrets.get()[name]
        except KeyError:
            raise LookupError(f"the task has no secret {name!r}: add it to its `secrets`") from None


def pop_progress_reports() -> Iterator[tuple[str, tuple[float | None, str]]]:
    """Remove and yield the new progress reports, each with its attempt's fence. For handler processes."""
    with contextlib.suppress(KeyError):
        while True:
            yield progress_reports.popitem()


def validate_fraction(fraction: float | None) -> float | None:
    """Return a progress fraction as a float. Raises ValueError for NaN and infinity."""
    if fraction is None:
        return None
    if not math.isfinite(fraction):
        raise ValueError(f"progress must be a number from 0 to 1, not {fraction}; use None if it is unknown")
    return float(fraction)


_current_getter: contextvars.ContextVar[Callable[[], Current]] = handler_call
_secrets: contextvars.ContextVar[Mapping[str, str]] = contextvars.ContextVar("taskd_secrets", default={})  # noqa: B039  # never changed
set_secrets = _secrets.set  # For handler processes: sets the secrets of the current call.
# Handler processes call this to set the function that describes the current call. That function is rarely called.
set_current = _current_getter.set


def current() -> Current:
    """Get the attempt that is running this code.

    Returns:
        The task ID and attempt number, with methods for progress, inputs and secrets.

    Raises:
        LookupError: No task is running. This is also raised in a thread that the handler started, unless the thread
            runs in `contextvars.copy_context().run`.
    """
    try:
        get_current = _current_getter.get()
    except LookupError:
        raise LookupError(
            "no task is running here; in your own thread, call current() before the thread starts, and in a test "
            "use taskd.testing.as_task"
        ) from None
    return get_current()


class TaskHandler:
    """A handler as a class: set `type` and write `execute`. One instance handles all calls of its process.

    Attributes:
        type: The name under which clients submit tasks.
        retries: See `taskd.client.handler.HandlerOptions`. A class can set all these options as attributes.
        timeout: The time limit per attempt: seconds, or a string such as "10m". 0 means no limit.
    """

    type: ClassVar[str]
    retries: ClassVar[int]
    timeout: ClassVar[float | str]

    def execute(self, params: Any) -> Any:
        """Do the work of one task. This method can be `async`. An exception fails the attempt.

        Args:
            params: The params of the task. The type hint (a dict, a TypedDict, a dataclass or a pydantic model) decides
                what is accepted. Without a hint, any JSON value is accepted.

        Returns:
            The result of the task. It must be JSON-serializable (see docs/how-to/python-tasks.md).

        Raises:
            NotImplementedError: The subclass does not override this method.
        """
        raise NotImplementedError


class Handler:
    """A declared handler that can be called with params as JSON text."""

    def __init__(
        self, type: str, function: Callable[..., Any], *, takes_params: bool, **options: Unpack[HandlerOptions]
    ) -> None:
        """Validate the handler's options. Raises HandlerError.

        With `takes_params`, the function receives all params as one argument instead of as keyword arguments.
        """
        if unknown := options.keys() - HandlerOptions.__annotations__.keys():
            known = ", ".join(HandlerOptions.__annotations__)
            raise HandlerError(f"{type}: unknown option {min(unknown)!r}. The options are {known}")
        self.type = type
        self.function = function
        self.is_async = inspect.iscoroutinefunction(function)
        self.retry_on = _validate_retry_on(type, options["retry_on"]) if "retry_on" in options else None
        self.retries = _validate_retries(
            type, options.get("retries", 0 if self.retry_on is None else RETRIES_WITH_RETRY_ON)
        )
        self.backoff = _validate_backoff(type, options["backoff"]) if "backoff" in options else None
        self.timeout_s = _validate_timeout_s(type, options.get("timeout", 0))
        self.queue = _validate_queue(type, options["queue"]) if "queue" in options else ""
        self.concurrency = _validate_concurrency(type, options.get("concurrency", 1), is_async=self.is_async)
        self.summary = _summary(function)
        self.version = _compute_version(function)
        # Whether one function created several handlers of this type. Tests do that, so only workers reject it.
        self.is_ambiguous = False
        self._takes_params = takes_params
        if not takes_params:
            _reject_positional(type, function)

    @cached_property
    def parameters(self) -> Parameters:
        """The parameters, read on first use because a hint may name a class further down in its module.

        Raises UnusableHint.
        """
        return Parameters(self.function, takes_params=self._takes_params)

    @property
    def task_options(self) -> dict[str, Any]:
        """The declared defaults as task options. The leader knows them only while a worker is connected."""
        declared = {"retries": self.retries, "timeout": self.timeout_s, "queue": self.queue, "backoff": self.backoff}
        return {name: value for name, value in declared.items() if value}


def _reject_positional(type: str, function: Callable[..., Any]) -> None:
    for name, parameter in inspect.signature(function, annotation_format=Format.FORWARDREF).parameters.items():
        if parameter.kind in (parameter.POSITIONAL_ONLY, parameter.VAR_POSITIONAL):
            raise HandlerError(f"{type}: params are passed by name, so {name!r} cannot be positional only")


def _validate_retries(type: str, retries: int) -> int:
    if not isinstance(retries, int) or not 0 <= retries <= RETRIES_MAX:
        raise HandlerError(f"{type}: retries must be a number from 0 to {RETRIES_MAX}, not {retries!r}")
    return retries


def _to_seconds(duration: Duration) -> float:
    """Convert a number, a timedelta or text such as "10m" to seconds. Raises ValueError, TypeError."""
    if isinstance(duration, timedelta):
        duration = duration.total_seconds()
    seconds = parse_duration_s(duration) if isinstance(duration, str) else float(duration)
    if not 0 <= seconds <= DURATION_S_MAX:
        raise ValueError(f"{duration!r} is not a duration from 0 to ten years")
    return seconds


def _validate_timeout_s(type: str, timeout: Duration) -> float:
    try:
        return _to_seconds(timeout)
    except TypeError, ValueError:
        raise HandlerError(f'{type}: a timeout must be seconds or text such as "10m", not {timeout!r}') from None


def _validate_backoff(type: str, backoff: Duration | Mapping[str, Duration]) -> dict[str, float]:
    """Validate the option `backoff` of the handler `type`, and fill in the defaults. Raises HandlerError.

    A single duration stands for `initial`. The default of `max` is raised to `initial` if necessary.
    """
    specified = backoff if isinstance(backoff, Mapping) else {"initial": backoff}
    error = HandlerError(f'{type}: a backoff must be a duration such as "10s", or a dict like {BACKOFF_DEFAULTS}')
    try:
        values = BACKOFF_DEFAULTS | {name: _to_seconds(value) for name, value in specified.items()}
    except TypeError, ValueError:
        raise error from None
    if values.keys() != BACKOFF_DEFAULTS.keys() or not 1 <= values["factor"] <= 100 or values["jitter"] > 1:
        raise error
    if "max" in specified and values["max"] < values["initial"]:
        raise HandlerError(f"{type}: the `max` of a backoff must be at least its `initial`")
    return values | {"max": max(values["max"], values["initial"])}


def _validate_retry_on(name: str, retry_on: object) -> tuple[type[BaseException], ...]:
    types = tuple(retry_on) if isinstance(retry_on, tuple | list) else (retry_on,)
    if not all(isinstance(item, type) and issubclass(item, BaseException) for item in types):
        raise HandlerError(f"{name}: retry_on must be a tuple of exception classes, not {retry_on!r}")
    return types


def _validate_queue(type: str, queue: str) -> str:
    is_valid = isinstance(queue, str) and 0 < len(queue) <= 255 and queue.isprintable()
    if not is_valid:
        raise HandlerError(f"{type}: {queue!r} is not a valid queue name")
    return queue


def _validate_concurrency(type: str, concurrency: int, *, is_async: bool) -> int:
    if not isinstance(concurrency, int) or not 1 <= concurrency <= CONCURRENCY_MAX:
        raise HandlerError(f"{type}: concurrency must be a number from 1 to {CONCURRENCY_MAX}, not {concurrency!r}")
    if concurrency > 1 and not is_async:
        raise HandlerError(f"{type}: concurrency is only for `async def`. For other handlers, raise [worker] slots")
    return concurrency


def _summary(target: Any) -> str:
    """Return the first line of a function's or class's docstring."""
    return (target.__doc__ or "").strip().partition("\n")[0][:4096]


def _compute_version(function: Callable[..., Any]) -> str:
    """Return the version of a handler's module or distribution, or ""."""
    module = inspect.getmodule(function)
    package = (module.__name__ if module is not None else "").partition(".")[0]
    version = getattr(module, "__version__", None)
    if version is None and package:
        try:
            version = importlib.metadata.version(package)
        except importlib.metadata.PackageNotFoundError:
            version = ""
    return str(version or "")[:255]


_IMPORT_ADVICE = (
    ". Handlers import from the directories of [worker] handler_path. To put packages there: uv pip install "
    f"--python-version {sys.version_info.major}.{sys.version_info.minor} --target DIRECTORY -r requirements.txt"
)
_registry: dict[str, Handler] = {}


def register(handler: Handler) -> None:
    """Register a handler. Raises HandlerError if its type is not a valid name, or belongs to another function.

    The same definition may register again, because a module can be imported twice. If it is nested in a function, the
    two handlers may differ, so the handler is marked as ambiguous.
    """
    other = _registry.get(handler.type)
    if other is not None and _definition_site(other.function) != _definition_site(handler.function):
        modules = f"{other.function.__module__} and {handler.function.__module__}"
        raise HandlerError(f'two handlers are of type {handler.type!r}, in {modules}: name one with @task("NAME")')
    handler.is_ambiguous = other is not None and "<locals>" in _definition_site(handler.function)[1]
    is_valid_name = 0 < len(handler.type) <= 255 and handler.type.isprintable()
    if not is_valid_name or handler.type in BUILT_IN_TYPES:
        rule = "choose a name of 1 to 255 printable characters that is not a built-in type"
        raise HandlerError(f"{handler.type!r} is not a valid handler type: {rule}")
    _registry[handler.type] = handler


def _definition_site(function: Callable[..., Any]) -> tuple[str, str]:
    """Return a function's file and qualified name, which match even if its module is imported under two names."""
    code = getattr(inspect.unwrap(function), "__code__", None)
    return getattr(code, "co_filename", ""), getattr(function, "__qualname__", repr(function))


@overload
def task[**Arguments, Returned](type: Callable[Arguments, Returned], /) -> TaskFunction[Arguments, Returned]: ...
@overload
def task[**Arguments, Returned](
    type: str | None = None, /, **options: Unpack[HandlerOptions]
) -> Callable[[Callable[Arguments, Returned]], TaskFunction[Arguments, Returned]]: ...


def task(type: Any = None, /, **options: Unpack[HandlerOptions]) -> Any:
    """Declare a sync or async function as a handler. Use it as `@task`, or as `@task("name", retries=3)`.

    Example:
        @task(retry_on=(ConnectionError,), queue="mail")
        def send_mail(order_id: int) -> None: ...

        send_mail.submit(order.id)

    Args:
        type: The name under which clients submit tasks. The default is the module and the name of the function, such
            as "shop.tasks.send_mail". A script uses the name under which a worker imports it.
        **options: See `taskd.client.handler.HandlerOptions`.

    Returns:
        The decorator, or for a bare `@task` the function. The function can still be called directly, and has the
        methods of `taskd.client.handler.task_function.TaskFunction`.

    Raises:
        HandlerError: The type is reserved, not a valid name or already used; an option is not valid; or the function
            has a positional-only parameter or `*args`.
    """
    if callable(type):
        return task(None, **options)(type)

    def declare[**Arguments, Returned](function: Callable[Arguments, Returned]) -> TaskFunction[Arguments, Returned]:
        handler = Handler(type or default_type(function), function, takes_params=False, **options)
        register(handler)
        return add_submit_methods(function, handler.type, handler.task_options)

    return declare


# Keyed by definition site.
hooks: dict[tuple[str, str], Callable[[Current], contextlib.AbstractContextManager[None]]] = {}


def around_calls[Hook: Callable[[Current], Iterator[None]]](hook: Hook) -> Hook:
    """Declare a generator function that wraps each call of a handler in a worker, for error reports or tracing.

    The call runs at the `yield`, where its exception is raised too. The attempt fails even if the hook catches that
    exception. Several hooks are nested, the first one outermost.

    Example:
        @around_calls
        def measure(call: Current) -> Iterator[None]:
            with timer(call.type):
                yield

    Args:
        hook: A function that takes the running attempt, and yields once.

    Returns:
        The same function.

    Raises:
        HandlerError: The function is not a generator function.
    """
    is_generator: bool = inspect.isgeneratorfunction(hook)
    if not is_generator:
        raise HandlerError("a hook must be a regular `def` with one `yield`, without @contextmanager")
    hooks[_definition_site(hook)] = contextlib.contextmanager(hook)
    return hook


def find_handler(type: str) -> Handler | None:
    """Return the handler of this type declared in this process, if any."""
    return _registry.get(type)


class LoadFailure(NamedTuple):
    """A loading step that failed. `error` comes from the user's code, and may contain a password."""

    step: str  # such as "module a.b"
    error: str = ""

    def __str__(self) -> str:
        return f"{self.step}: {self.error}" if self.error else self.step


def load(
    modules: Iterable[str], skipped: Collection[str] = (), on_step: Callable[[str], object] = lambda step: None
) -> tuple[dict[str, Handler], list[LoadFailure]]:
    """Import modules and the entry points of installed packages, and collect their handlers.

    A module that cannot be imported loses only its own handlers. A type hint that cannot be used removes only its own
    handler.

    Args:
        modules: The names of the modules.
        skipped: Steps to skip, because they crashed the process before.
        on_step: Called before each step with its name, such as "module a.b".

    Returns:
        All handlers by type, and what could not be loaded.
    """
    failures: list[LoadFailure] = []
    steps: list[tuple[str, Callable[[], object]]] = [("the setup of Django", django_support.set_up)]
    steps += [(f"module {name}", partial(importlib.import_module, name)) for name in modules]
    entry_points = sorted(
        importlib.metadata.entry_points(group=HANDLER_ENTRY_POINTS),
        key=lambda entry_point: (entry_point.name, entry_point.value),
    )
    steps += [(f"entry point {entry_point.name}", entry_point.load) for entry_point in entry_points]
    for step, action in steps:
        _run_step(step, action, skipped, on_step, failures)
    for handler_class in _subclasses(TaskHandler):
        if "type" in vars(handler_class) and _is_imported(handler_class):
            _run_step(
                f"class {handler_class.__qualname__}",
                partial(_register_class, handler_class),
                skipped,
                on_step,
                failures,
            )
    handlers: dict[str, Handler] = {}
    for handler in list(_registry.values()):
        if _is_imported(handler.function):
            _run_step(f"handler {handler.type}", partial(_add_if_usable, handler, handlers), skipped, on_step, failures)
    return handlers, failures


def _add_if_usable(handler: Handler, handlers: dict[str, Handler]) -> None:
    """Add a handler to `handlers`.

    Raises HandlerError if its name is ambiguous, or UnusableHint for an unsupported type hint.
    """
    if handler.is_ambiguous:
        raise HandlerError(
            'a factory function creates several handlers with the same name: name each with @task("NAME")'
        )
    _ = handler.parameters  # Reads the type hints, and raises if one cannot be used.
    handlers[handler.type] = handler


def _run_step(
    step: str,
    action: Callable[[], object],
    skipped: Collection[str],
    on_step: Callable[[str], object],
    failures: list[LoadFailure],
) -> None:
    """Run one step of `load`, unless it is to be skipped.

    An exception is added to `failures` instead of being raised.
    """
    if step in skipped:
        return
    on_step(step)
    try:
        action()
    except BaseException as error:  # The user's code can raise anything, even SystemExit.
        advice = _IMPORT_ADVICE if isinstance(error, ModuleNotFoundError) else ""
        failures.append(LoadFailure(step, f"{error.__class__.__name__}: {error}{advice}"))


def _register_class(handler_class: type[TaskHandler]) -> None:
    """Instantiate a TaskHandler class, and register its `execute` with the options that the class sets."""
    options = {
        name: getattr(handler_class, name) for name in HandlerOptions.__annotations__ if hasattr(handler_class, name)
    }
    handler = Handler(handler_class.type, handler_class().execute, takes_params=True, **cast(HandlerOptions, options))
    handler.summary = _summary(handler_class) or handler.summary
    register(handler)


def _is_imported(declared: Any) -> bool:
    """Whether the module of a function or class was imported completely. Otherwise its handlers may be broken."""
    return getattr(declared, "__module__", None) in sys.modules


def _subclasses(handler_class: type[Any]) -> list[type[Any]]:
    subclasses: list[type[Any]] = []
    for subclass in handler_class.__subclasses__():
        subclasses += [subclass, *_subclasses(subclass)]
    return subclasses
