"""Every request that the clients make. The command line loads this module, so it imports little.

The functions only build an HttpRequest, which a transport then sends. Their docstrings say what the daemon does or
answers.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, NamedTuple, TypedDict, Unpack, cast

from taskd.client.http1 import query, quote
from taskd.client.request import TIMEOUT_S, HttpRequest, Json
from taskd.util.formats.limits import BODY_BYTES_MAX, PAGE_TASKS_MAX, WAIT_S_MAX

if TYPE_CHECKING:
    from datetime import datetime

# The size of one request with many tasks: large enough for group commits, and small enough that the first results come
# early.
LIST_TASKS_MAX = 2000
LIST_BYTES_MAX = 4 << 20
SEARCH_S = 130.0  # A worker may search a large directory for 100 s, and the leader waits a little longer.


class Filters(TypedDict, total=False):
    """Selects tasks. A task must match every filter that is given.

    Attributes:
        states: Any of these states. "unfinished" and "finished" each stand for several states.
        queues: Any of these queues.
        types: Any of these types, such as "command" or the type of a handler.
        labels: All these labels, with these values.
        owner: The user who submitted the task. "me" is the user of this client, and "all" is everybody.
        name: The name of the task.
        array: The id of an array, to list its entries.
        ended_within: A duration such as "5m". Tasks that ended longer ago are left out.
    """

    states: Sequence[str]
    queues: Sequence[str]
    types: Sequence[str]
    labels: Mapping[str, str] | None
    owner: str
    name: str
    array: str
    ended_within: str


OnNews = Callable[[str, Json], None]


class Chunk(NamedTuple):
    """The tasks of one request.

    Attributes:
        ids: The ids of the tasks.
        body: The request body that submits the tasks. None if they are already submitted.
        on_news: Called once a second with the id and the progress of a task: for an array the number of entries by
            state, for a single task its `fraction` and `text`.
        calls: The number of handler calls in each task, by id. None if each task makes one call.
    """

    ids: list[str]
    body: bytes | None
    on_news: OnNews | None = None
    calls: dict[str, int] | None = None


Selection = Mapping[str, Sequence[str] | Mapping[str, str]]  # ids, states, queues, types, labels

# Requests without arguments: `endpoints.nodes()`.
cluster = partial(HttpRequest, "GET", "/v1/cluster")  # the state of the cluster
nodes = partial(HttpRequest, "GET", "/v1/nodes")  # all nodes that the leader knows
queues = partial(HttpRequest, "GET", "/v1/queues")  # queues that have settings or unfinished tasks
limits = partial(HttpRequest, "GET", "/v1/limits")  # the limits that unfinished tasks name
file_store = partial(HttpRequest, "GET", "/v1/files")  # the space that each owner uses
me = partial(HttpRequest, "GET", "/v1/me")  # the caller's name and rights
handlers = partial(HttpRequest, "GET", "/v1/handlers")  # all types of tasks that have a handler
services = partial(HttpRequest, "GET", "/v1/services")  # instances and types, with their statistics
schedules = partial(HttpRequest, "GET", "/v1/schedules")  # this user's schedules; for administrators, all
failures = partial(HttpRequest, "GET", "/v1/failures")  # the newest failures that were not retried, by cause
# Server-sent events: a summary of the cluster about once a second, as long as something changes.
live = partial(HttpRequest, "GET", "/v1/live")
# A backup of this scheduler's state, as a stream. A few hundred MiB take about a second.
backup = partial(HttpRequest, "GET", "/v1/backup", is_repeatable=False, timeout_s=None)
end_pause = partial(HttpRequest, "POST", "/v1/node/resume", b"{}")  # the worker that is asked starts tasks again


def encode(document: object) -> bytes:
    """Compact JSON."""
    return json.dumps(document, separators=(",", ":")).encode()


def end_executor(executor_id: str) -> HttpRequest:
    """End the processes that workers keep for an Executor."""
    return HttpRequest("DELETE", f"/v1/executors/{executor_id}")


def lists_of(tasks: Iterable[bytes], is_linked: Callable[[], bool] = lambda: False) -> Iterator[tuple[int, bytes]]:
    """Join the JSON of tasks into request bodies of a bounded size. Yields (number of tasks, body).

    `tasks` is read no further than needed. `is_linked` says whether any task so far waits for another one of them. All
    tasks then stay in one request.

    Raises ValueError for a task or for linked tasks that are larger than any request.
    """
    part: list[bytes] = []
    size = 0
    for number, task in enumerate(tasks, 1):
        if len(task) + 2 > BODY_BYTES_MAX:
            raise ValueError(f"task {number} has {len(task):,} bytes, more than a request may hold")
        is_full = len(part) >= LIST_TASKS_MAX or size + len(task) > LIST_BYTES_MAX
        if is_linked():
            is_already_split = number > len(part) + 1
            if is_already_split or size + len(task) + 2 > BODY_BYTES_MAX:
                raise ValueError(f"task {number}: tasks that wait for each other must fit into one request")
        elif part and is_full:
            yield len(part), b"[%b]" % b",".join(part)
            part = []
            size = 0
        part.append(task)
        size += len(task) + 1
    if part:
        yield len(part), b"[%b]" % b",".join(part)


def submit(body: bytes, *, is_stream: bool = False, key: str | None = None) -> HttpRequest:
    """Submit one task or a list. The request is repeatable, because the client chose the ids of the tasks, or `key`
    identifies them.

    With `is_stream` the answer has a line for each task as it ends.
    """
    if is_stream:
        return HttpRequest("POST", "/v1/tasks?stream=1", body)
    return HttpRequest("POST", "/v1/tasks" + query(idempotency_key=key), body)


def wait(ids: Sequence[str], timeout_s: float | None = None) -> HttpRequest:
    """A line with the result of each task as it ends, until all have ended or the time is up."""
    limit_s = WAIT_S_MAX if timeout_s is None else min(max(timeout_s, 0.0), WAIT_S_MAX)
    body = encode({"ids": list(ids), "timeout": limit_s, "stream": True})
    return HttpRequest("POST", "/v1/tasks/wait", body, timeout_s=limit_s + TIMEOUT_S)


def plan(body: bytes) -> HttpRequest:
    """How the daemon understands a submission; nothing is submitted."""
    return HttpRequest("POST", "/v1/tasks/plan", body)


def tasks(*, cursor: str = "", limit: int = PAGE_TASKS_MAX, **filters: Unpack[Filters]) -> HttpRequest:
    """One page of tasks, newest first."""
    names = {"states": "state", "queues": "queue", "types": "type", "labels": "label", "array": "in"}
    fields = {names.get(name, name): _filter_text(value) for name, value in filters.items()}
    return HttpRequest("GET", "/v1/tasks" + query(**fields, cursor=cursor, limit=limit))


def _filter_text(value: object) -> str:
    """The value of a filter as text for a query: "a,b" for a list, and "key=value,..." for a mapping."""
    if isinstance(value, Mapping):
        value = [f"{key}={text}" for key, text in value.items()]
    return value if isinstance(value, str) else ",".join(cast(Iterable[str], value or ()))


def task(task_id: str) -> HttpRequest:
    """One task in full. Wherever a task is named, the end of an id is enough if it is unambiguous, and so is `last`."""
    return HttpRequest("GET", f"/v1/tasks/{quote(task_id)}")


def task_with_stored(task_id: str) -> HttpRequest:
    """Like `task`, and which of its files are still stored. For a sweep, the leader reads all entries."""
    return HttpRequest("GET", f"/v1/tasks/{quote(task_id)}?with_stored=true")


def results(task_id: str, *, with_array: bool = False) -> HttpRequest:
    """A line for each task of a sweep, or for each that a text names: its result, or its state so far.

    `with_array` begins with a line for the sweep itself, if the text names a whole sweep.
    """
    return HttpRequest("GET", f"/v1/tasks/{quote(task_id)}/results" + ("?with_array=1" if with_array else ""))


def curves(task_id: str) -> HttpRequest:
    """A line with the curves of a task, or of each task of a sweep."""
    return HttpRequest("GET", f"/v1/tasks/{quote(task_id)}/curves")


def open_stream(task_id: str) -> HttpRequest:
    """A stream into a running command."""
    return HttpRequest("POST", f"/v1/tasks/{quote(task_id)}/streams")


def directory(task_id: str) -> HttpRequest:
    """The files that a command has left on its worker."""
    return HttpRequest("GET", f"/v1/tasks/{quote(task_id)}/directory", timeout_s=SEARCH_S)


def pack_directory(task_id: str, patterns: Sequence[str], attempt: int | None = None) -> HttpRequest:
    """Have the worker pack the matching files in a command's directory into an archive."""
    target = f"/v1/tasks/{quote(task_id)}/directory/archive{query(attempt=attempt)}"
    return HttpRequest("POST", target, encode({"patterns": list(patterns)}), timeout_s=SEARCH_S)


def packed_stream(name: str) -> HttpRequest:
    """The large archive that `pack_directory` has announced."""
    return HttpRequest("GET", f"/v1/streams/{quote(name)}", is_repeatable=False, timeout_s=None)


def directories(task_ids: Sequence[str]) -> HttpRequest:
    """Which workers still have the directories of these tasks."""
    return HttpRequest("POST", "/v1/tasks/directories", encode({"ids": list(task_ids)}))


def exec_after_end(task_id: str, body: bytes) -> HttpRequest:
    """Submit a command that runs among the files of an ended one."""
    return HttpRequest("POST", f"/v1/tasks/{quote(task_id)}/exec", body)


def clean(selection: Json) -> HttpRequest:
    """Delete the kept directories and the stored files of finished tasks. The leader reads all tasks for this, which
    can take minutes."""
    return HttpRequest("POST", "/v1/tasks/clean", encode(selection), timeout_s=None)


def explain(task_id: str) -> HttpRequest:
    """Why a task is waiting."""
    return HttpRequest("GET", f"/v1/tasks/{quote(task_id)}/explain")


def output(
    task_id: str,
    stream: str,
    *,
    follow: bool = False,
    attempt: int | None = None,
    as_lines: bool = False,
) -> HttpRequest:
    """The output of a task: the raw bytes of `stdout` or `stderr`, or JSON lines for `both` and with `as_lines`."""
    target = f"/v1/tasks/{quote(task_id)}/output"
    fields = query(
        stream=stream,
        follow=1 if follow else None,
        attempt=attempt,
        lines=1 if as_lines else None,
    )
    return HttpRequest("GET", target + fields, timeout_s=None if follow else TIMEOUT_S)


def cancel_once(*ids: str) -> HttpRequest:
    """Cancel tasks, without any further effect on those that are already being cancelled.

    A second plain `cancel` would stop waiting for the files of such a task.
    """
    return cancel({"ids": list(ids), "states": ["unfinished"]})


def cancel(selection: Selection) -> HttpRequest:
    """Cancel all tasks of a selection."""
    return HttpRequest("POST", "/v1/tasks/cancel", encode(selection))


def jobs(selection: Mapping[str, object]) -> HttpRequest:
    """A line for each selected Slurm job."""
    return HttpRequest("POST", "/v1/jobs/list", encode(selection))


def signal_jobs(attempts: Mapping[str, int], number: int, target: str) -> HttpRequest:
    """Send a signal to Slurm jobs. `attempts` has the number of each job's running attempt. Must not be sent twice."""
    body = encode({"attempts": attempts, "signal": number, "target": target})
    return HttpRequest("POST", "/v1/jobs/signal", body, is_repeatable=False)


def requeue_jobs(attempts: Mapping[str, int]) -> HttpRequest:
    """End these attempts of Slurm jobs, so that the jobs run again."""
    return HttpRequest("POST", "/v1/jobs/requeue", encode({"attempts": attempts}))


def retry_plan(selection: Selection) -> HttpRequest:
    """Ask which tasks a retry would repeat whose files this user may replace. Nothing is retried."""
    return HttpRequest("POST", "/v1/tasks/retry-plan", encode(selection))


def retry(selection: Selection) -> HttpRequest:
    """Run tasks that did not succeed again, as new tasks. Must not be sent twice."""
    return HttpRequest("POST", "/v1/tasks/retry", encode(selection), is_repeatable=False)


def schedule(method: str, name: str, owner: str = "", body: bytes = b"") -> HttpRequest:
    """GET, PUT or DELETE a schedule. Only administrators name another owner."""
    return HttpRequest(method, f"/v1/schedules/{quote(name)}" + query(owner=owner), body)


def run_schedule(name: str, owner: str = "") -> HttpRequest:
    """Start a run now. Must not be sent twice."""
    return HttpRequest("POST", f"/v1/schedules/{quote(name)}/run" + query(owner=owner), is_repeatable=False)


def node(node: str) -> HttpRequest:
    """One node, by its id or name."""
    return HttpRequest("GET", f"/v1/nodes/{quote(node)}")


def drain(node: str, reason: str) -> HttpRequest:
    """Give a node no new tasks."""
    return HttpRequest("POST", f"/v1/nodes/{quote(node)}/drain", encode({"reason": reason}))


def resume(node: str) -> HttpRequest:
    """Give a drained node tasks again."""
    return HttpRequest("POST", f"/v1/nodes/{quote(node)}/resume", b"{}")


def forget(node: str) -> HttpRequest:
    """Forget a node that is away."""
    return HttpRequest("POST", f"/v1/nodes/{quote(node)}/forget", b"{}")


def queue(name: str) -> HttpRequest:
    """One queue."""
    return HttpRequest("GET", f"/v1/queues/{quote(name)}")


def set_queue(name: str, changes: Mapping[str, object]) -> HttpRequest:
    """Change these settings of a queue. The others keep their values."""
    return HttpRequest("PUT", f"/v1/queues/{quote(name)}", encode(changes))


def remove_queue(name: str) -> HttpRequest:
    """Forget the settings of a queue."""
    return HttpRequest("DELETE", f"/v1/queues/{quote(name)}")


def register_service(name: str, declaration: Mapping[str, object]) -> HttpRequest:
    """Register a service at the worker on this machine."""
    return HttpRequest("PUT", f"/v1/node/services/{quote(name)}", encode(declaration))


def deregister_service(name: str, url: str | None, wait_s: float) -> HttpRequest:
    """Deregister a service, if it has this URL, and wait for its open calls."""
    target = f"/v1/node/services/{quote(name)}" + query(url=url, wait=f"{wait_s:g}")
    return HttpRequest("DELETE", target, timeout_s=wait_s + TIMEOUT_S)


def reload() -> HttpRequest:
    """Reload the daemon that is asked. The answer waits for the import of the handlers."""
    return HttpRequest("POST", "/v1/node/reload", timeout_s=None)


def usage(since: float | str | datetime, until: float | str | datetime | None, by: str) -> HttpRequest:
    """What tasks have reserved and used. The leader reads all tasks for this, which takes seconds for each million."""
    fields = query(since=past_time_text(since), until=None if until is None else past_time_text(until), by=by)
    return HttpRequest("GET", "/v1/usage" + fields, timeout_s=None)


def past_time_text(moment: float | str | datetime) -> str:
    """Format `since` or `until` of `usage` for the API. A date or a time of day gets the local time zone.

    A duration such as "7d" stays a duration, so that the leader subtracts it from its own clock.
    """
    from taskd.util.formats.values import in_local_zone  # noqa: PLC0415  # Most commands start faster without it.

    if isinstance(moment, str):
        return moment if moment.strip().isdecimal() else in_local_zone(moment, time.time())
    return f"{moment:.3f}" if isinstance(moment, int | float) else moment.astimezone().isoformat()


def pause(duration_s: float, is_stop: bool) -> HttpRequest:
    """Start no new tasks on the worker that is asked. With `is_stop`, also end its running tasks."""
    return HttpRequest("POST", "/v1/node/pause", encode({"duration": duration_s, "stop": is_stop}))


def events(*, kinds: Sequence[str] = (), tasks: Sequence[str] = ()) -> HttpRequest:
    """Changes from now on as server-sent events. A reader that is too slow is disconnected; the last event is then a
    `gap`."""
    return HttpRequest("GET", "/v1/events" + query(kind=",".join(kinds), task=",".join(tasks)), timeout_s=None)
