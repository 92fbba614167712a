"""Builds every HTTP request that the clients make. Keep imports light: the CLI loads this module.

The functions only build an HttpRequest for a transport to send. Their docstrings describe what the daemon does with it.
"""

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

# Limits for one batch submission: large enough for group commits, small enough that the first results arrive early.
BATCH_TASKS_MAX = 2000
BATCH_BYTES_MAX = 4 << 20
SEARCH_TIMEOUT_S = 130.0  # A worker may search a large directory for 100 s, and the leader waits a little longer.


class Filters(TypedDict, total=False):
    """Selects tasks. A task must match every filter that is given.

    Attributes:
        states: Any of these states. "unfinished" and "finished" each stand for several states.
        queues: Any of these queues.
        types: Any of these types, such as "command" or the type of a handler.
        labels: All these labels, with these values.
        owner: The user who submitted the task. "me" is the user of this client, and "all" is every user.
        name: The name of the task.
        array: The ID of an array, to list its tasks.
        ended_within: A duration such as "5m". Tasks that finished longer ago are excluded.
    """

    states: Sequence[str]
    queues: Sequence[str]
    types: Sequence[str]
    labels: Mapping[str, str] | None
    owner: str
    name: str
    array: str
    ended_within: str


ProgressCallback = Callable[[str, Json], None]


class Chunk(NamedTuple):
    """The tasks submitted or awaited by one request.

    Attributes:
        ids: The task IDs.
        body: The request body that submits the tasks. None if they were already submitted.
        on_progress: Called once per second with a task's ID and progress: task counts by state for an array, or
            `fraction` and `text` for a single task.
        calls: The number of handler calls in each task, by ID. None if each task makes one call.
    """

    ids: list[str]
    body: bytes | None
    on_progress: ProgressCallback | None = None
    calls: dict[str, int] | None = None


Selection = Mapping[str, Sequence[str] | Mapping[str, str]]  # ids, states, queues, types, labels

# Requests without arguments: `endpoints.nodes()`.
cluster = partial(HttpRequest, "GET", "/v1/cluster")  # cluster status
nodes = partial(HttpRequest, "GET", "/v1/nodes")  # all nodes known to the leader
queues = partial(HttpRequest, "GET", "/v1/queues")  # queues that have settings or unfinished tasks
limits = partial(HttpRequest, "GET", "/v1/limits")  # the limits that unfinished tasks reference
file_store = partial(HttpRequest, "GET", "/v1/files")  # space used per owner
me = partial(HttpRequest, "GET", "/v1/me")  # the caller's name and permissions
handlers = partial(HttpRequest, "GET", "/v1/handlers")  # all task types that have a handler
services = partial(HttpRequest, "GET", "/v1/services")  # instances and types, with their statistics
schedules = partial(HttpRequest, "GET", "/v1/schedules")  # this user's schedules; for administrators, all
failures = partial(HttpRequest, "GET", "/v1/failures")  # recent failures that were not retried, by cause
# Server-sent events: a cluster summary about once per second, while anything is changing.
live = partial(HttpRequest, "GET", "/v1/live")
# Streams a backup of this scheduler's state. A few hundred MiB take about a second.
backup = partial(HttpRequest, "GET", "/v1/backup", is_repeatable=False, timeout_s=None)
unpause = partial(HttpRequest, "POST", "/v1/node/resume", b"{}")  # lets the receiving worker start tasks again


def encode(document: object) -> bytes:
    return json.dumps(document, separators=(",", ":")).encode()


def shutdown_executor(executor_id: str) -> HttpRequest:
    """Stop the processes that workers keep running for an Executor."""
    return HttpRequest("DELETE", f"/v1/executors/{executor_id}")


def batch_bodies(tasks: Iterable[bytes], is_linked: Callable[[], bool] = lambda: False) -> Iterator[tuple[int, bytes]]:
    """Join JSON-encoded tasks into request bodies of bounded size. Yields (task count, body).

    `tasks` is consumed lazily. `is_linked` returns whether any task so far depends on another of these tasks, in which
    case all of them must go into one request.

    Raises ValueError if one task, or a set of linked tasks, does not fit in a request.
    """
    batch: list[bytes] = []
    size = 0
    for position, task in enumerate(tasks, 1):
        if len(task) + 2 > BODY_BYTES_MAX:
            raise ValueError(f"task {position} is {len(task):,} bytes, which exceeds the request size limit")
        is_full = len(batch) >= BATCH_TASKS_MAX or size + len(task) > BATCH_BYTES_MAX
        if is_linked():
            is_already_split = position > len(batch) + 1
            if is_already_split or size + len(task) + 2 > BODY_BYTES_MAX:
                raise ValueError(
                    f"task {position}: tasks that depend on each other must fit into one request (at most "
                    f"{BODY_BYTES_MAX >> 20} MiB, with the first dependency within the first {BATCH_TASKS_MAX:,} tasks "
                    f"and {BATCH_BYTES_MAX >> 20} MiB): submit them in smaller groups"
                )
        elif batch and is_full:
            yield len(batch), b"[%b]" % b",".join(batch)
            batch = []
            size = 0
        batch.append(task)
        size += len(task) + 1
    if batch:
        yield len(batch), b"[%b]" % b",".join(batch)


def submit(body: bytes, *, is_stream: bool = False, key: str | None = None) -> HttpRequest:
    """Submit one task or a list. Safe to retry, because the client chose the task IDs or passes an idempotency `key`.

    With `is_stream`, the response has one line per task, sent as it finishes.
    """
    if is_stream:
        return HttpRequest("POST", "/v1/tasks?stream=1", body)
    return HttpRequest("POST", "/v1/tasks" + query(idempotency_key=key), body)


def wait(ids: Sequence[str], timeout_s: float | None = None) -> HttpRequest:
    """Stream one result line per task as it finishes, until all have finished or the timeout expires."""
    limit_s = WAIT_S_MAX if timeout_s is None else min(max(timeout_s, 0.0), WAIT_S_MAX)
    body = encode({"ids": list(ids), "timeout": limit_s, "stream": True})
    return HttpRequest("POST", "/v1/tasks/wait", body, timeout_s=limit_s + TIMEOUT_S)


def plan(body: bytes) -> HttpRequest:
    """Show how the daemon would interpret a submission, without submitting it."""
    return HttpRequest("POST", "/v1/tasks/plan", body)


def tasks(*, cursor: str = "", limit: int = PAGE_TASKS_MAX, **filters: Unpack[Filters]) -> HttpRequest:
    """List one page of tasks, newest first."""
    names = {"states": "state", "queues": "queue", "types": "type", "labels": "label", "array": "in"}
    fields = {names.get(name, name): _format_filter(value) for name, value in filters.items()}
    return HttpRequest("GET", "/v1/tasks" + query(**fields, cursor=cursor, limit=limit))


def _format_filter(value: object) -> str:
    """Format a filter value for a query string: "a,b" for a list, "key=value,..." for a mapping."""
    if isinstance(value, Mapping):
        value = [f"{key}={text}" for key, text in value.items()]
    return value if isinstance(value, str) else ",".join(cast(Iterable[str], value or ()))


def task(task_id: str) -> HttpRequest:
    """Get a task's details. Any task ID may be abbreviated to an unambiguous suffix, or be `last`."""
    return HttpRequest("GET", f"/v1/tasks/{quote(task_id)}")


def task_with_stored(task_id: str) -> HttpRequest:
    """Like `task`, but also report which files are still stored. For a sweep, the leader reads all its tasks."""
    return HttpRequest("GET", f"/v1/tasks/{quote(task_id)}?with_stored=true")


def results(task_id: str, *, with_array: bool = False, with_hidden: bool = False) -> HttpRequest:
    """Stream one line per task that `task_id` selects, with its result or current state.

    If `task_id` selects a whole sweep, `with_array` adds a first line for the sweep itself. With `with_hidden`, another
    user's tasks are listed without their results, instead of being an error.
    """
    flags = {"with_array": with_array, "with_hidden": with_hidden}
    query = "&".join(f"{name}=1" for name, is_set in flags.items() if is_set)
    return HttpRequest("GET", f"/v1/tasks/{quote(task_id)}/results" + (f"?{query}" if query else ""))


def curves(task_id: str) -> HttpRequest:
    """Stream a task's curves, or one line of curves per task of a sweep."""
    return HttpRequest("GET", f"/v1/tasks/{quote(task_id)}/curves")


def open_stream(task_id: str) -> HttpRequest:
    """Open a stream to a running command."""
    return HttpRequest("POST", f"/v1/tasks/{quote(task_id)}/streams")


def directory(task_id: str) -> HttpRequest:
    """List the files that a command left on its worker."""
    return HttpRequest("GET", f"/v1/tasks/{quote(task_id)}/directory", timeout_s=SEARCH_TIMEOUT_S)


def pack_directory(task_id: str, patterns: Sequence[str], attempt: int | None = None) -> HttpRequest:
    """Have the worker pack the matching files in a command's directory into an archive."""
    target = f"/v1/tasks/{quote(task_id)}/directory/archive{query(attempt=attempt)}"
    return HttpRequest("POST", target, encode({"patterns": list(patterns)}), timeout_s=SEARCH_TIMEOUT_S)


def packed_stream(name: str) -> HttpRequest:
    """Download a large archive announced by `pack_directory`."""
    return HttpRequest("GET", f"/v1/streams/{quote(name)}", is_repeatable=False, timeout_s=None)


def directories(task_ids: Sequence[str]) -> HttpRequest:
    """Find out which workers still have these tasks' directories."""
    return HttpRequest("POST", "/v1/tasks/directories", encode({"ids": list(task_ids)}))


def exec_in_finished(task_id: str, body: bytes) -> HttpRequest:
    """Submit a command that runs in the directory of a finished task."""
    return HttpRequest("POST", f"/v1/tasks/{quote(task_id)}/exec", body)


def clean(selection: Json) -> HttpRequest:
    """Delete the retained directories and stored files of finished tasks.

    The leader scans all tasks, which can take minutes.
    """
    return HttpRequest("POST", "/v1/tasks/clean", encode(selection), timeout_s=None)


def explain(task_id: str) -> HttpRequest:
    """Explain why a task is waiting."""
    return HttpRequest("GET", f"/v1/tasks/{quote(task_id)}/explain")


def output(
    task_id: str,
    stream: str,
    *,
    follow: bool = False,
    attempt: int | None = None,
    as_lines: bool = False,
) -> HttpRequest:
    """Get a task's output: raw bytes for `stdout` or `stderr`, JSON lines for `both` or with `as_lines`."""
    target = f"/v1/tasks/{quote(task_id)}/output"
    fields = query(
        stream=stream,
        follow=1 if follow else None,
        attempt=attempt,
        lines=1 if as_lines else None,
    )
    return HttpRequest("GET", target + fields, timeout_s=None if follow else TIMEOUT_S)


def cancel_once(*ids: str) -> HttpRequest:
    """Cancel tasks idempotently, skipping those that are already being cancelled.

    A second regular `cancel` would escalate, and stop waiting for their result files.
    """
    return cancel({"ids": list(ids), "states": ["unfinished"]})


def cancel(selection: Selection) -> HttpRequest:
    """Cancel all selected tasks."""
    return HttpRequest("POST", "/v1/tasks/cancel", encode(selection))


def jobs(selection: Mapping[str, object]) -> HttpRequest:
    """List the selected Slurm jobs, one per line."""
    return HttpRequest("POST", "/v1/jobs/list", encode(selection))


def signal_jobs(attempts: Mapping[str, int], signal_number: int, target: str) -> HttpRequest:
    """Send a signal to Slurm jobs. `attempts` maps each job to its running attempt number. Not idempotent."""
    body = encode({"attempts": attempts, "signal": signal_number, "target": target})
    return HttpRequest("POST", "/v1/jobs/signal", body, is_repeatable=False)


def requeue_jobs(attempts: Mapping[str, int]) -> HttpRequest:
    """Stop these attempts of Slurm jobs, so that the jobs run again."""
    return HttpRequest("POST", "/v1/jobs/requeue", encode({"attempts": attempts}))


def retry_plan(selection: Selection) -> HttpRequest:
    """List the tasks that a retry would rerun and whose files this user may replace. Nothing is retried."""
    return HttpRequest("POST", "/v1/tasks/retry-plan", encode(selection))


def retry(selection: Selection) -> HttpRequest:
    """Rerun unsuccessful tasks as new tasks. Not idempotent."""
    return HttpRequest("POST", "/v1/tasks/retry", encode(selection), is_repeatable=False)


def schedule(method: str, name: str, owner: str = "", body: bytes = b"") -> HttpRequest:
    """GET, PUT or DELETE a schedule. Only administrators may specify another owner."""
    return HttpRequest(method, f"/v1/schedules/{quote(name)}" + query(owner=owner), body)


def run_schedule(name: str, owner: str = "") -> HttpRequest:
    """Start a run of a schedule now. Not idempotent."""
    return HttpRequest("POST", f"/v1/schedules/{quote(name)}/run" + query(owner=owner), is_repeatable=False)


def node(node: str) -> HttpRequest:
    """Get a node by ID or name."""
    return HttpRequest("GET", f"/v1/nodes/{quote(node)}")


def drain(node: str, reason: str) -> HttpRequest:
    """Stop dispatching new tasks to a node."""
    return HttpRequest("POST", f"/v1/nodes/{quote(node)}/drain", encode({"reason": reason}))


def resume(node: str) -> HttpRequest:
    """Resume dispatching tasks to a drained node."""
    return HttpRequest("POST", f"/v1/nodes/{quote(node)}/resume", b"{}")


def forget(node: str) -> HttpRequest:
    """Remove an offline node from the cluster."""
    return HttpRequest("POST", f"/v1/nodes/{quote(node)}/forget", b"{}")


def queue(name: str) -> HttpRequest:
    return HttpRequest("GET", f"/v1/queues/{quote(name)}")


def set_queue(name: str, changes: Mapping[str, object]) -> HttpRequest:
    """Update the given queue settings, leaving the others unchanged."""
    return HttpRequest("PUT", f"/v1/queues/{quote(name)}", encode(changes))


def remove_queue(name: str) -> HttpRequest:
    """Delete a queue's settings."""
    return HttpRequest("DELETE", f"/v1/queues/{quote(name)}")


def register_service(name: str, declaration: Mapping[str, object]) -> HttpRequest:
    """Register a service with the local worker."""
    return HttpRequest("PUT", f"/v1/node/services/{quote(name)}", encode(declaration))


def deregister_service(name: str, url: str | None, wait_s: float) -> HttpRequest:
    """Deregister a service if it has this URL, and wait for its in-flight calls."""
    target = f"/v1/node/services/{quote(name)}" + query(url=url, wait=f"{wait_s:g}")
    return HttpRequest("DELETE", target, timeout_s=wait_s + TIMEOUT_S)


def reload() -> HttpRequest:
    """Reload the daemon that receives the request. It responds once the handlers have been imported."""
    return HttpRequest("POST", "/v1/node/reload", timeout_s=None)


def usage(since: float | str | datetime, until: float | str | datetime | None, by: str) -> HttpRequest:
    """Report the resources that tasks reserved and used. The leader scans all tasks, at seconds per million."""
    fields = query(since=format_past_time(since), until=None if until is None else format_past_time(until), by=by)
    return HttpRequest("GET", "/v1/usage" + fields, timeout_s=None)


def format_past_time(timestamp: float | str | datetime) -> str:
    """Format the `since` or `until` argument of `usage`. A date or a time of day gets the local time zone.

    A duration such as "7d" stays a duration, so that the leader subtracts it from its own clock.
    """
    from taskd.util.formats.values import with_local_zone  # noqa: PLC0415  # Most commands start faster without it.

    if isinstance(timestamp, str):
        return timestamp if timestamp.strip().isdecimal() else with_local_zone(timestamp, time.time())
    return f"{timestamp:.3f}" if isinstance(timestamp, int | float) else timestamp.astimezone().isoformat()


def pause(duration_s: float, should_stop: bool) -> HttpRequest:
    """Stop the receiving worker from starting new tasks. With `should_stop`, also stop its running tasks."""
    return HttpRequest("POST", "/v1/node/pause", encode({"duration": duration_s, "stop": should_stop}))


def events(*, kinds: Sequence[str] = (), tasks: Sequence[str] = ()) -> HttpRequest:
    """Stream future changes as server-sent events. A slow reader gets a final `gap` event and is disconnected."""
    return HttpRequest("GET", "/v1/events" + query(kind=",".join(kinds), task=",".join(tasks)), timeout_s=None)
