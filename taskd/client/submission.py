"""Makes the JSON of tasks: their work, their options, and many tasks in few requests. Pure."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from itertools import islice
from typing import Any, Literal, TypedDict

from taskd.client.arrays import packed
from taskd.client.directory import current_directory, current_umask
from taskd.client.endpoints import Chunk, OnNews, lists_of
from taskd.client.ids import new_id
from taskd.client.models import decode_acted
from taskd.json_form import to_json
from taskd.running_task import parent_field

Duration = float | str | timedelta
Instant = float | str | datetime

IDS_MAX = 100_000  # Of one request with a list of ids.


class Options(TypedDict, total=False):
    """The options of a task. Durations are seconds, text such as "1h30m", or timedelta."""

    name: str
    queue: str
    priority: int  # higher first, among the tasks of one user
    limits: Sequence[str]  # "matlab:5": at most 5 tasks that name matlab run at the same time
    cpus: float
    memory: int | str  # bytes, or text such as "2GiB"
    gpus: float
    resources: Mapping[str, float]
    constraints: Sequence[str]  # such as "os=debian" or "arch!=arm64"
    delay: Duration
    at: Instant  # start not before: datetime, ISO 8601, or UTC seconds
    deadline: Duration  # from now; the task expires if it has not started by then
    timeout: Duration  # of one attempt
    grace: Duration  # between TERM and KILL
    retries: int
    backoff: Duration | Mapping[str, Any]  # the first delay, or initial, factor, max and jitter
    on_lost: Literal["retry", "fail"]
    env: Mapping[str, str]
    secrets: Mapping[str, str]  # variable: name of the secret on the workers
    cwd: str
    send: Sequence[str | os.PathLike[str]]  # files and directories that a command needs
    fetch: Sequence[str]  # patterns of the files that it returns; see Handle.fetch
    input: bytes | str  # standard input of a command
    software: str  # what workers have under this name, to run a command with
    labels: Mapping[str, str]
    after: Sequence[object]  # tasks that must have succeeded before: handles or ids. `handle.ended`: in any way


class HttpOptions(Options, total=False):
    """Options of a task that calls a service."""

    method: str  # by default POST
    headers: Mapping[str, str] | None
    expect_status: Sequence[int]  # the status codes that mean success; by default 200 to 299


class ArrayOptions(TypedDict, total=False):
    """What the entries of an array are: one for each item of `each`, or for each of `numbers`."""

    each: Iterable[Any]  # params as a dict; for a command the text that replaces its "{}"
    numbers: str  # such as "1-300"; a param or argument "{}" becomes the number
    params: Mapping[str, Any]  # the same for all entries
    at_once: int  # entries that run at the same time, at most
    max_failures: int  # if more entries fail, the others are cancelled
    after: Sequence[object]


OPTION_NAMES = frozenset(Options.__annotations__)


class Batch:
    """Tasks that are sent in one request. A handle gets the id of its task when that is accepted."""

    def __init__(self, is_open: bool = False) -> None:
        self.is_open = is_open
        self.tasks: dict[Any, bytes] = {}  # by handle

    def close(self) -> bytes:
        """The body of the request. Raises ValueError if the tasks do not fit into one."""
        self.is_open = False
        return next((body for _, body in lists_of(self.tasks.values(), is_linked=True)), b"[]")

    def on_accepted(self, answer: bytes) -> None:
        """Take in the answer."""
        for handle, task_id in zip(self.tasks, decode_acted(answer).ids, strict=True):
            handle.id = task_id


def task_type(task: object) -> str:
    """The type of a task given by its name, as a function declared with @task, or as a TaskHandler."""
    if isinstance(task, str):
        return task
    for name in ("task_type", "type"):
        found = getattr(task, name, None)
        if isinstance(found, str) and found:
            return found
    raise TypeError(f"{task!r} is not a task: name a handler or a @task function; for a command: submit_command")


def checked(options: Mapping[str, Any]) -> dict[str, Any]:
    """Options in the form of the API. Raises TypeError for an unknown option."""
    unknown = options.keys() - OPTION_NAMES
    if unknown:
        raise TypeError(f"no such option: {', '.join(sorted(unknown))}; available: {', '.join(sorted(OPTION_NAMES))}")
    return {name: _plain(name, value) for name, value in options.items() if value is not None}


def head(type: str, options: Mapping[str, Any], **work: Any) -> bytes:
    """The common part of several tasks, as JSON without its closing brace. `options` come from `checked`."""
    return to_json({"type": type, **work, **parent_field(), **options}, "")[:-1]


def command(command: Sequence[str] | str, options: Mapping[str, Any]) -> bytes:
    """The head of a command: a list is a program with its arguments, text is a line for the shell."""
    work = {"shell": command} if isinstance(command, str) else {"argv": [str(part) for part in command]}
    return head("command", options, **work, submit_dir=current_directory(), umask=current_umask())


def array(task: object, common: Mapping[str, Any], options: ArrayOptions) -> bytes:
    """The head of an array: of a handler, or of a command given as a list. `common`: options of the client."""
    array: dict[str, Any] = {**options}
    each, params, after = (array.pop(name, None) for name in ("each", "params", "after"))
    fields = {**common, **checked({"after": after}), "array": array}
    if each is not None:
        items = map(str, each) if isinstance(task, list | tuple) else each
        array["packed"] = packed(items, _block_json)
    if isinstance(task, list | tuple):
        return command(task, fields)
    return head(task_type(task), fields, params=params or {})


def _block_json(items: list[Any]) -> bytes:
    try:
        return to_json(items, "each")
    except ValueError:
        for item in items:  # The index within the block is not that of the entry, so name only the param.
            to_json(item, "params")
        raise


def http(url: str, params: Any, common: Mapping[str, Any], options: HttpOptions) -> bytes:
    """The head of a task that calls a service. `common`: options of the client, as `checked` returns them."""
    others: dict[str, Any] = {**options}
    target = {"url": url, "method": others.pop("method", "POST"), "headers": dict(others.pop("headers", None) or {})}
    target["expect_status"] = list(others.pop("expect_status", ()))
    work = {"http": target} if params is None else {"http": target, "params": params}
    return head("http", {**common, **checked(others)}, **work)


def one(head: bytes, params: Mapping[str, Any] | list[Mapping[str, Any]] | None = None) -> tuple[str, bytes]:
    """One task: its new id, and its JSON."""
    task_id = new_id()
    if params is None:
        return task_id, b'%b,"id":"%b"}' % (head, task_id.encode())
    if not isinstance(params, Mapping | list):
        raise TypeError(f"the parameters of a task are a dict of names and values, not {params!r:.100}")
    return task_id, b'%b,"id":"%b","params":%b}' % (head, task_id.encode(), to_json(params, "params"))


def map_head(task: object, options: Mapping[str, Any], calls: int) -> bytes:
    """The common part of tasks that make so many calls of a handler. Raises ValueError."""
    if calls < 1:
        raise ValueError(f"a chunk has at least one call, not {calls}")
    return head(task_type(task), options, **({"many": True} if calls > 1 else {}))


def chunks(head: bytes, params: Iterable[Mapping[str, Any]], calls: int = 1) -> Iterator[Chunk]:
    """Tasks that differ by their params, in requests of a bounded size; `params` is read no further than needed. Each
    task makes so many calls.

    Raises TypeError for what JSON cannot hold, and ValueError for NaN, infinity or a task larger than any request.
    """
    ids: list[str] = []
    sizes: dict[str, int] = {}
    rest = iter(params)

    def tasks() -> Iterator[bytes]:
        for item in rest if calls == 1 else iter(lambda: list(islice(rest, calls)), []):
            task_id, task = one(head, item)
            ids.append(task_id)
            if calls > 1:
                sizes[task_id] = len(item)
            yield task

    for count, body in lists_of(tasks()):
        yield Chunk(ids[:count], body, calls=sizes or None)
        del ids[:count]


def groups_of(ids: Iterable[str], on_news: OnNews | None = None) -> Iterator[Chunk]:
    """Submitted tasks to wait for, in requests of a bounded size."""
    rest = iter(ids)
    while group := list(islice(rest, IDS_MAX)):
        yield Chunk(group, None, on_news)


def _plain(name: str, value: Any) -> Any:
    if isinstance(value, timedelta):
        return value.total_seconds()
    if isinstance(value, datetime):
        return value.timestamp()  # Without a time zone it is local time, as usual in Python.
    if name == "after":
        return [task if isinstance(task, str) else task.id for task in value]
    if name == "backoff":
        if not isinstance(value, Mapping):
            return {"initial": value}
        return {part: _plain(part, amount) for part, amount in value.items()}
    if name == "input":
        return value.encode() if isinstance(value, str) else value
    return value
