"""Waits for tasks to finish.

Returns either one response when all have finished or the timeout expires, or one JSON line per task as it finishes.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import closing
from operator import attrgetter

import msgspec
from msgspec.structs import asdict, replace

from taskd.api.bodies import NDJSON, decode, encode, encode_lines, error_line
from taskd.api.ids import parse_id
from taskd.api.parameters import DurationParameter
from taskd.api.selection import ROW_BATCH_SIZE, find_ids, find_row
from taskd.api.service import ApiRequest, ApiResponse, Caller, Service, Watch
from taskd.api.sweep_watch import watch_all
from taskd.api.sweeps import Sweeps
from taskd.api.task_views import build_results, result_with_worker
from taskd.api.unmaterialized_tasks import rows_with_unmaterialized
from taskd.api.visibility import check_visible
from taskd.core.batches import batches
from taskd.core.effects import Change
from taskd.core.tasks.arrays import is_array
from taskd.core.tasks.spec import TaskState
from taskd.errors import InvalidRequest, NotFound, Stopping, TooLarge
from taskd.protocol.messages import id_text
from taskd.schema.tasks import Accepted, AcceptedResults, ProgressView, TaskResult, Waited, WaitRequest
from taskd.util.formats.limits import WAIT_S_MAX

# For longer waits the response starts early, so that proxies do not mistake the silence for a dead connection.
SILENCE_S_MAX = 60.0
RESULTS_BYTES_MAX = 64 << 20  # Total size of the results in one response. Streams have no limit.
PROGRESS_INTERVAL_S = 1.0  # Interval between progress lines, for an array or a single awaited task.
DELAY_CHECK_S = 10.0  # How often to check for delayed tasks while there are none.
PROGRESS_TASKS_MAX = 100  # Arrays per request that get progress lines.
RESULTS_PER_CHUNK = 256
CHUNK_BYTES_MAX = 1 << 20  # Total report size per chunk. A chunk stays in memory until the client reads it.

WAIT_PATH = "/v1/tasks/wait"
WAIT = DurationParameter("wait", "Wait up to this long for the task to finish, and return its state", WAIT_S_MAX)

_wait_request = msgspec.json.Decoder(WaitRequest)


# -- Requests ----------------------------------------------------------------------------------------------------------


async def result(request: ApiRequest, service: Service) -> ApiResponse:
    """A task's result. With `wait`, respond when it finishes; otherwise its state shows whether it has finished."""
    wait_s = WAIT.read(request.query) or 0.0
    row = await Sweeps(service).with_sweep_state(await find_row(request, service))
    check_visible(row)
    if TaskState(row.state).is_final or not wait_s:
        return ApiResponse(body=encode(result_with_worker(row, service, request.caller)))
    return await buffer_or_stream(_await_result(row.id, wait_s, service, request.caller), wait_s)


async def _await_result(task_id: bytes, wait_s: float, service: Service, caller: Caller) -> AsyncIterator[bytes]:
    """Yield an empty chunk to start the response, then the task's result, or its state after `wait_s`."""
    with closing(await watch_all([task_id], service)) as watch:
        yield b""
        async for changes in _finished_batches(watch, wait_s):
            yield encode((await build_results(changes[-1:], service, caller))[0])
            return
    rows = await rows_with_unmaterialized([task_id], service)
    if not rows:
        raise NotFound(f"the task {id_text(task_id)} no longer exists")
    yield encode(result_with_worker(await Sweeps(service).with_sweep_state(rows[0]), service, caller))


async def wait(request: ApiRequest, service: Service) -> ApiResponse:
    """Wait for tasks to finish: one response for all, or one line per task."""
    wait_request = decode(_wait_request, request.body)
    if not wait_request.ids:
        raise InvalidRequest("there are no tasks to wait for", field="ids")
    ids = await find_ids(wait_request.ids, request, service)
    if wait_request.stream:
        return ApiResponse(
            content_type=NDJSON, stream=stream_results(ids, wait_request.timeout, service, request.caller, b"")
        )
    return await buffer_or_stream(
        collect_results(ids, wait_request.timeout, service, request.caller, None), wait_request.timeout
    )


def awaited_ids(request: ApiRequest) -> list[bytes] | None:
    """Return the task IDs in a wait request, so that a standby can decide whether it may serve the request.

    Returns None if the request has partial IDs, too many IDs, or is invalid.
    """
    try:
        wait_request = decode(_wait_request, request.body)
    except InvalidRequest:
        return None
    if len(wait_request.ids) > ROW_BATCH_SIZE:
        return None
    ids = []
    for text in wait_request.ids:
        task_id = parse_id(text.lower())
        if task_id is None:
            return None
        ids.append(task_id)
    return list(dict.fromkeys(ids))


def with_remaining_wait(request: ApiRequest, elapsed_s: float) -> ApiRequest:
    """Return the request with `elapsed_s` subtracted from its timeout, for relaying it to a new leader."""
    text = request.query.get(WAIT.name)
    if text is not None:
        remaining_s = max(0.0, (WAIT.read(request.query) or 0.0) - elapsed_s)
        return replace(request, query={**request.query, WAIT.name: f"{remaining_s:.3f}"})
    if request.path != WAIT_PATH:
        return request
    wait_request = decode(_wait_request, request.body)
    return replace(request, body=encode(replace(wait_request, timeout=max(0.0, wait_request.timeout - elapsed_s))))


async def buffer_or_stream(chunks: AsyncIterator[bytes], wait_s: float) -> ApiResponse:
    """Build a response from chunks that take up to `wait_s` to arrive.

    For a short wait they are sent as one body. A long wait is streamed, so that the headers go out immediately and
    proxies do not consider the connection dead.
    """
    if wait_s > SILENCE_S_MAX:
        return ApiResponse(stream=chunks)
    return ApiResponse(body=b"".join([chunk async for chunk in chunks]))


# -- Responses ---------------------------------------------------------------------------------------------------------


async def collect_results(
    ids: list[bytes], wait_s: float, service: Service, caller: Caller, accepted: Accepted | None
) -> AsyncIterator[bytes]:
    """Wait up to `wait_s` for these tasks, and yield one JSON document with the results of those that finished.

    An empty chunk comes first, once the tasks are known to exist, so that the HTTP response can start. If `accepted`
    (the response to their submission) is given, the results are added to it.
    """
    changes: dict[bytes, Change] = {}
    size = 0
    with closing(await watch_all(ids, service)) as watch:
        first = await _already_finished(watch, ids, service)
        yield b""
        async for batch in _finished_batches(watch, wait_s, first):
            for change in batch:
                changes[change.id] = change
                size += change.report_bytes
            if size > RESULTS_BYTES_MAX:
                raise TooLarge("the results are too large for one response: request them as a stream")
        if not watch.open and len(changes) < len(ids):
            raise Stopping()
    await asyncio.sleep(0)  # One pass over 100,000 IDs takes about 10 ms.
    finished = [changes[task_id] for task_id in ids if task_id in changes]
    results: list[TaskResult] = []
    for start in range(0, len(finished), RESULTS_PER_CHUNK):
        results += await build_results(finished[start : start + RESULTS_PER_CHUNK], service, caller)
    pending = len(ids) - len(results)
    if accepted is None:
        yield encode(Waited(results, pending))
    else:
        yield encode(AcceptedResults(**asdict(accepted), results=results, pending=pending))


async def stream_results(
    ids: list[bytes], wait_s: float | None, service: Service, caller: Caller, head: bytes
) -> AsyncIterator[bytes]:
    """Yield `head`, then a JSON line with each task's result as it finishes.

    Other lines report progress, and tasks that are delayed by file transfers or setup. Tasks that do not finish in time
    get no result. If the daemon stops, the last line reports that.
    """
    pending = len(ids)
    clock = asyncio.get_running_loop().time
    progress = _ProgressLines(ids, service, caller)
    progress_due_at = delay_check_at = clock()
    with closing(await watch_all(ids, service)) as watch:
        first = await _already_finished(watch, ids, service)
        yield head
        async for changes in _finished_batches(
            watch, wait_s, first, PROGRESS_INTERVAL_S if progress.watched else DELAY_CHECK_S
        ):
            pending -= len(changes)
            if progress.watched:
                finished = {change.id for change in changes}
                progress.watched = [task_id for task_id in progress.watched if task_id not in finished]
            for batch in batches(changes, attrgetter("report_bytes"), CHUNK_BYTES_MAX, RESULTS_PER_CHUNK):
                yield encode_lines(await build_results(list(batch), service, caller))
                await asyncio.sleep(0)
            if progress.watched and clock() >= progress_due_at:
                for line in await progress.watched_updates():
                    yield line
                progress_due_at = clock() + PROGRESS_INTERVAL_S
            if pending and clock() >= delay_check_at:
                for line in await progress.delayed_updates():
                    yield line
                delay_check_at = clock() + (PROGRESS_INTERVAL_S if progress.delayed else DELAY_CHECK_S)
        if pending and not watch.open:
            yield error_line(Stopping(advice="request the remaining tasks again"))


class _ProgressLines:
    """Builds one stream's progress lines. Tracks what was sent, so that only changes produce a line."""

    def __init__(self, ids: list[bytes], service: Service, caller: Caller) -> None:
        self.watched = _tasks_with_progress(ids)  # the unfinished tasks whose progress is always reported
        self.delayed: dict[bytes, ProgressView | None] = {}  # as last sent, by task ID
        self._sent_progress: dict[bytes, dict[str, int] | ProgressView | None] = {}  # of the watched tasks
        self._awaited_ids = ids
        self._service = service
        self._caller = caller

    async def watched_updates(self) -> list[bytes]:
        """Return a line for each watched task or sweep whose progress changed."""
        sweeps = Sweeps(self._service)
        current = {task_id: await self._progress(task_id, sweeps) for task_id in self.watched}
        changes = []
        for task_id, progress in current.items():
            if progress is not None and progress != self._sent_progress.get(task_id):
                field = "count" if is_array(task_id) else "progress"
                changes.append(encode_lines([{"id": id_text(task_id), field: progress}]))
        self._sent_progress = current
        return changes

    async def _progress(self, task_id: bytes, sweeps: Sweeps) -> dict[str, int] | ProgressView | None:
        """Return a task's reported progress, or a sweep's counts by state."""
        if is_array(task_id):
            return await sweeps.count(await sweeps.of_array(task_id))
        progress = self._service.tasks.reported_progress(task_id)
        if progress is None:
            return None
        return replace(progress, archive=self._service.tasks.uploading_archive(task_id, self._caller))

    async def delayed_updates(self) -> list[bytes]:
        """Return a progress line for each awaited task whose file or setup delay started, changed or cleared."""
        ids = await _delayed_tasks(self._awaited_ids, self.watched, self._service)
        current = {task_id: self._service.tasks.reported_progress(task_id) for task_id in ids}
        changes = []
        for task_id in current | self.delayed:
            if current.get(task_id) != self.delayed.get(task_id):
                # A task that is no longer delayed gets its normal progress again, or an empty one.
                progress = current.get(task_id) or self._sent_progress.get(task_id) or ProgressView(None, "")
                changes.append(encode_lines([{"id": id_text(task_id), "progress": progress}]))
        self.delayed = current
        return changes


def _tasks_with_progress(ids: list[bytes]) -> list[bytes]:
    """Return the tasks whose progress a stream reports: its only task, or else its first arrays."""
    if len(ids) == 1:
        return list(ids)
    return list(filter(is_array, ids))[:PROGRESS_TASKS_MAX]


async def _delayed_tasks(ids: list[bytes], watched: list[bytes], service: Service) -> list[bytes]:
    """Return up to PROGRESS_TASKS_MAX awaited tasks that have a slow setup or cannot store their files.

    A task is awaited if it is in `ids`, or in the sweep of an array in `watched`.
    """
    if not (found := service.tasks.delayed_tasks()):
        return []
    sweeps = Sweeps(service)
    awaited = set(ids)
    for array in filter(is_array, watched):
        awaited.update(array_run.id for array_run in (await sweeps.of_array(array)).arrays)
    delayed = []
    for task_id, array in found.items():
        if task_id in awaited or array in awaited:
            delayed.append(task_id)
    return delayed[:PROGRESS_TASKS_MAX]


async def _already_finished(watch: Watch, ids: list[bytes], service: Service) -> list[Change]:
    """Return the results of the tasks that already finished. Raises NotFound if any of `ids` is unknown."""
    finished = await watch.next(0)
    if watch.open + len(finished) < len(ids):
        known = {change.id for change in finished}
        for start in range(0, len(ids), ROW_BATCH_SIZE):
            known.update(row.id for row in await rows_with_unmaterialized(ids[start : start + ROW_BATCH_SIZE], service))
            await asyncio.sleep(0)
        for index, task_id in enumerate(ids):
            if task_id not in known:
                raise NotFound(f"task {id_text(task_id)} not found", field=f"ids[{index}]")
    return finished


async def _finished_batches(
    watch: Watch, wait_s: float | None, first: list[Change] | None = None, pause_s: float = WAIT_S_MAX
) -> AsyncIterator[list[Change]]:
    """Yield `first`, then batches of tasks as they finish, with an empty batch after each idle `pause_s`.

    Stops when all tasks have finished, `wait_s` expires (None: no limit), or the daemon stops.
    """
    if first is not None:
        yield first
    clock = asyncio.get_running_loop().time
    deadline = clock() + (WAIT_S_MAX if wait_s is None else wait_s)
    while True:
        # Read `open` before the next batch, so that a task that finishes in between is not missed.
        have_all_finished = not watch.open
        remaining_s = deadline - clock()
        if wait_s is None and remaining_s <= 0:
            deadline = clock() + WAIT_S_MAX
            remaining_s = WAIT_S_MAX
        changes = await watch.next(0 if have_all_finished else max(0.0, min(remaining_s, pause_s)))
        have_all_finished = have_all_finished and not watch.open  # A retry may have extended a sweep.
        keeps_waiting = remaining_s > pause_s and not have_all_finished
        if changes or keeps_waiting:
            yield changes
        elif have_all_finished or remaining_s <= 0:
            return
