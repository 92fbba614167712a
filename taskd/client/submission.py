"""Encodes tasks as JSON, and batches many tasks into few requests. No I/O to the daemon.

A head is the JSON of a task without its ID and closing brace. It is encoded once for many tasks, and `encode_task`
completes it for each.
"""

import logging
import os
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import date, datetime, timedelta
from itertools import islice
from typing import Any, Literal, TypedDict

from taskd.client.arrays import pack_items
from taskd.client.directory import current_directory, current_umask
from taskd.client.draft import TaskDraft
from taskd.client.endpoints import Chunk, ProgressCallback, batch_bodies
from taskd.client.grid import check_parameter_use
from taskd.client.ids import new_id
from taskd.client.responses import read_accepted
from taskd.client.user_settings import notify_address
from taskd.client.windows import IS_WINDOWS, worker_path
from taskd.util.formats.json_form import to_json
from taskd.util.formats.limits import IDS_MAX
from taskd.util.formats.values import with_local_zone
from taskd.util.system.running_task import parent_field

Duration = float | str | timedelta
Instant = float | str | datetime


class Options(TypedDict, total=False):
    """The options of a task. Each is optional, and None means the default.

    A duration is a number of seconds, text such as "1h30m", or a timedelta.

    Attributes:
        name: A name for the task, shown in lists.
        queue: The task's queue. The default is "default".
        priority: Among the tasks of one user, a higher priority starts first. The default is 0.
        limits: Named limits. With "matlab:5", the task starts only while fewer than 5 tasks with that limit are
            running. With "own/matlab:5", only this user's tasks count.
        cpus: The number of CPUs to reserve.
        memory: The memory to reserve: bytes, or text such as "2GiB".
        gpus: The number of GPUs to reserve, or a fraction of one GPU.
        resources: The amounts of other resources to reserve, by name.
        exclusive: Run alone on a worker, with all its CPUs and GPUs.
        constraints: Conditions on the worker's labels, such as "distro=debian" or "arch!=arm64".
        delay: How long the task waits before it may start: from its submission or, with `after`, from when its
            dependencies are met.
        at: The earliest start: a datetime, text such as "2026-03-01T09:00" or "tomorrow 09:00", or UTC seconds since
            1970. A datetime or text without a time zone is local time.
        deadline: How soon after submission the task must start. Otherwise it expires.
        timeout: The time limit per attempt; 0 means no limit. The default is that of the handler, ten
            minutes for an HTTP call, and otherwise no limit.
        grace: The duration between SIGTERM and SIGKILL when the task is stopped. The default is 5 seconds, and a minute
            with `resume`.
        retries: How many times a failed task is retried. The default is that of the handler, or 0.
        backoff: The delay before the first retry. Or a mapping with `initial` (a duration, by default 1 second),
            `factor` (2), `max` (a duration; 300 seconds, or `initial` if that is longer) and `jitter` (from 0 to 1, by
            default 0.1).
        on_lost: What happens if the worker is lost: "retry" (the default) runs the task again, "fail" fails it.
        env: Environment variables. Use `secrets` for passwords.
        secrets: For each variable, the name of a secret that the workers have.
        cwd: The working directory on the worker.
        project: Send the project of the current directory, and run the command in its Python environment. The command
            starts in the same subdirectory. See docs/how-to/python-projects.md.
        send: Files and directories that are sent with a command, without what `.gitignore` and `.taskdignore` exclude.
            A relative path below the current directory arrives under that path, any other under its base name.
            In an array, a path with a placeholder, such as "{video}", is sent only to the tasks that have that value.
        data: Large files and directories that a command only reads. Each worker unpacks them once.
        fetch: Patterns of the files that a command returns, such as `out/*.csv`. `Handle.fetch` writes them. A link
            comes back as a copy of its target.
        resume: Start each attempt of a command, including a retry, with the directory that the previous one left.
        input: The standard input of a command. Text is encoded as UTF-8.
        software: The name of a software environment that the workers have, in which a command runs.
        labels: Keys and values by which the task can be found.
        after: Handles or IDs of tasks that must succeed before this task starts. With `handle.ended`, any outcome will
            do.
        after_files: Give a command the files that the tasks in `after` returned, in inputs/NAME/ or, for array tasks,
            in inputs/INDEX/.
        notify: Send a message when the task or array has finished; for a schedule, after a run that failed. True uses
            the address in the user's settings, and text is an address. See docs/how-to/notifications.md.
    """

    name: str
    queue: str
    priority: int
    limits: Sequence[str]
    cpus: float
    memory: int | str
    gpus: float
    resources: Mapping[str, float]
    exclusive: bool
    constraints: Sequence[str]
    delay: Duration
    at: Instant
    deadline: Duration
    timeout: Duration
    grace: Duration
    retries: int
    backoff: Duration | Mapping[str, Any]
    on_lost: Literal["retry", "fail"]
    env: Mapping[str, str]
    secrets: Mapping[str, str]
    cwd: str
    project: bool
    send: Sequence[str | os.PathLike[str]]
    data: Sequence[str | os.PathLike[str]]
    fetch: Sequence[str]
    resume: bool
    input: bytes | str
    software: str
    labels: Mapping[str, str]
    after: Sequence[object]
    after_files: bool
    notify: bool | str


class HttpOptions(Options, total=False):
    """The options of a task that calls an HTTP service, in addition to those in Options.

    Attributes:
        method: "GET", "POST" (the default), "PUT", "PATCH" or "DELETE".
        headers: Headers of the request. ${VARIABLE} in a value is replaced by that secret from `secrets`.
        expect_status: The status codes that mean success. The default is 200 to 299.
    """

    method: str
    headers: Mapping[str, str] | None
    expect_status: Sequence[int]


class ArrayOptions(TypedDict, total=False):
    """The tasks of a job array: one per item of `each`, or per number in `numbers`.

    Attributes:
        each: For a handler, each task's params as a dict. For a command, the text that replaces its "{}", or a dict
            whose values replace "{name}" as text. All dicts must have the same keys.
        numbers: The task indexes, such as "1-300,512". The index replaces "{}" in params and arguments.
        params: For a handler, the params that all tasks share.
        max_concurrent: The maximum number of tasks that run concurrently. The default, 0, means no limit.
        max_failures: If more tasks than this fail, the remaining ones are cancelled. The default is no limit.
        after: Handles or IDs of tasks that must succeed before the array's first task starts.
    """

    each: Iterable[Any]
    numbers: str
    params: Mapping[str, Any]
    max_concurrent: int
    max_failures: int
    after: Sequence[object]


OPTION_NAMES = frozenset(Options.__annotations__)


class Batch:
    """Tasks that are sent in one request. Each handle gets its final ID when the request is accepted."""

    def __init__(self, is_open: bool = False) -> None:
        self.is_open = is_open
        self.tasks: dict[Any, bytes] = {}  # the JSON of each task, by its handle

    def close(self) -> bytes:
        """Stop collecting, and return the body of the request. Raises ValueError if the tasks do not fit into it."""
        self.is_open = False
        return next((body for _, body in batch_bodies(self.tasks.values(), is_linked=lambda: True)), b"[]")

    def on_accepted(self, response: bytes) -> None:
        """Set the handles' IDs from the daemon's response."""
        for handle, task_id in zip(self.tasks, read_accepted(response).ids, strict=True):
            handle.id = task_id


def task_type(task: object) -> str:
    """Return the type of a task given as a name, a @task function, or a TaskHandler."""
    if isinstance(task, str):
        return task
    for name in ("task_type", "type"):
        type_name = getattr(task, name, None)
        if isinstance(type_name, str) and type_name:
            return type_name
    raise TypeError(f"{task!r} is not a task: pass a handler name or a @task function; for a command: submit_command")


def validate_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Convert options to API format. Raises TypeError for an unknown option."""
    unknown = options.keys() - OPTION_NAMES
    if unknown:
        raise TypeError(f"no such option: {', '.join(sorted(unknown))}; available: {', '.join(sorted(OPTION_NAMES))}")
    return {name: _to_api_value(name, value) for name, value in options.items() if value is not None}


def encode_head(type: str, options: Mapping[str, Any], **payload: Any) -> bytes:
    """Encode the part that several tasks share as JSON without the closing brace. `options` must be in API format."""
    return to_json({"type": type, **payload, **parent_field(), **options}, "")[:-1]


def command_head(command: Sequence[str] | str, options: Mapping[str, Any]) -> bytes:
    """Encode a command task as JSON without its ID and closing brace, which `encode_task` adds later.

    A list is an argv; a string is a shell command.
    """
    payload = {"shell": command} if isinstance(command, str) else {"argv": [str(part) for part in command]}
    return encode_head("command", options, **payload, submit_dir=current_directory(), umask=current_umask())


def array_fields(task: object, client_options: Mapping[str, Any], options: ArrayOptions) -> dict[str, Any]:
    """Return an array's API fields, with its packed items."""
    array: dict[str, Any] = {**options}
    each = array.pop("each", None)
    params = array.pop("params", None)
    after = array.pop("after", None)
    fields = {**client_options, **validate_options({"after": after}), "array": array}
    if each is not None:
        items = _command_items(each, task, array, fields) if isinstance(task, list | tuple) else each
        array["packed"] = pack_items(items, _block_json)
    return fields if isinstance(task, list | tuple) else {**fields, "params": params or {}}


def array_head(task: object, fields: Mapping[str, Any]) -> bytes:
    """Encode an array as JSON, without its ID and closing brace. `task` is a handler or an argv list."""
    return command_head(task, fields) if isinstance(task, list | tuple) else encode_head(task_type(task), fields)


def _command_items(
    each: Iterable[Any], argv: Sequence[object], array: dict[str, Any], fields: Mapping[str, Any]
) -> Iterator[str | list[str]]:
    """Yield the items of a command's array as text, or as lists of text if they are dicts. Raises ValueError.

    The keys of the first dict are stored in `array["names"]`, and a warning is logged if the command misuses them.
    """
    for position, item in enumerate(each, 1):
        if position == 1 and isinstance(item, Mapping):
            array["names"] = list(item)
            if note := check_parameter_use(list(item), TaskDraft.from_options({**fields, "argv": argv})):
                logging.getLogger("taskd").warning("%s", note)
        if "names" not in array:
            yield str(item)
        elif isinstance(item, Mapping) and item.keys() == set(array["names"]):
            yield [str(item[name]) for name in array["names"]]
        else:
            raise ValueError(f"item {position} of `each` must be a dict with the keys {', '.join(array['names'])}")


def _block_json(items: list[Any]) -> bytes:
    """Encode one block of an array's items as JSON."""
    try:
        return to_json(items, "each")
    except ValueError:
        # This error has an index within the block, not the array task's index. Encode each item alone, to raise an
        # error that mentions only the param.
        for item in items:
            to_json(item, "params")
        raise


def http_head(url: str, params: Any, client_options: Mapping[str, Any], options: HttpOptions) -> bytes:
    """Encode a task that calls `url` as JSON, leaving off the ID and closing brace that `encode_task` adds.

    `client_options` are the client's defaults, already in API format; `options` override them.
    """
    remaining_options: dict[str, Any] = {**options}
    target = {
        "url": url,
        "method": remaining_options.pop("method", "POST"),
        "headers": dict(remaining_options.pop("headers", None) or {}),
    }
    target["expect_status"] = list(remaining_options.pop("expect_status", ()))
    payload = {"http": target} if params is None else {"http": target, "params": params}
    return encode_head("http", {**client_options, **validate_options(remaining_options)}, **payload)


def encode_task(head: bytes, params: Mapping[str, Any] | list[Mapping[str, Any]] | None = None) -> tuple[str, bytes]:
    """Generate a task ID, and return it with the task's JSON: `head` (from `encode_head`) plus the ID and params."""
    task_id = new_id()
    if params is None:
        return task_id, b'%b,"id":"%b"}' % (head, task_id.encode())
    if not isinstance(params, Mapping | list):
        raise TypeError(f"task parameters must be a dict of names and values, not {params!r:.100}")
    return task_id, b'%b,"id":"%b","params":%b}' % (head, task_id.encode(), to_json(params, "params"))


def map_head(task: object, options: Mapping[str, Any], calls: int) -> bytes:
    """Encode the fields that all tasks of a `map` share, as a JSON prefix for `encode_task` to complete.

    `calls` is the number of handler calls per task (the chunk size). Raises ValueError.
    """
    if calls < 1:
        raise ValueError(f"a chunk needs at least one call, not {calls}")
    return encode_head(task_type(task), options, **({"many": True} if calls > 1 else {}))


def make_chunks(head: bytes, params: Iterable[Mapping[str, Any]], calls: int = 1) -> Iterator[Chunk]:
    """Split tasks that differ only in their params into requests of bounded size.

    Each task makes `calls` calls. `params` is consumed lazily. Raises TypeError for a value that is not
    JSON-serializable, and ValueError for NaN, infinity or a task that does not fit in a request.
    """
    ids: list[str] = []
    call_counts: dict[str, int] = {}
    remaining = iter(params)

    def tasks() -> Iterator[bytes]:
        items = remaining if calls == 1 else iter(lambda: list(islice(remaining, calls)), [])
        for item in items:
            task_id, task = encode_task(head, item)
            ids.append(task_id)
            if calls > 1:
                call_counts[task_id] = len(item)
            yield task

    for count, body in batch_bodies(tasks()):
        yield Chunk(ids[:count], body, calls=call_counts or None)
        del ids[:count]


def chunk_ids(ids: Iterable[str], on_progress: ProgressCallback | None = None) -> Iterator[Chunk]:
    """Split the IDs of submitted tasks into chunks that each fit into one request."""
    remaining = iter(ids)
    while group := list(islice(remaining, IDS_MAX)):
        yield Chunk(group, body=None, on_progress=on_progress)


def _to_api_value(name: str, value: Any) -> Any:
    """Convert the Python value of the option `name` to API format."""
    if isinstance(value, timedelta):
        return value.total_seconds()
    if isinstance(value, datetime):
        return value.timestamp()  # Without a time zone it is local time, as usual in Python.
    if name == "at" and isinstance(value, str | date):
        return with_local_zone(str(value), time.time())
    if name == "after":
        return [task if isinstance(task, str) else task.id for task in value]
    if name == "backoff":
        if not isinstance(value, Mapping):
            return {"initial": value}
        return {part: _to_api_value(part, amount) for part, amount in value.items()}
    if name == "notify":
        return notify_address(value)
    if name == "cwd":
        return worker_path(value, name)
    if name == "fetch" and IS_WINDOWS and not isinstance(value, str):
        return [worker_path(pattern, name) for pattern in value]
    if name == "input":
        return value.encode() if isinstance(value, str) else value
    return value
