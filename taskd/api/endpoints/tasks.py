"""Task endpoints: submit, list, show, cancel and explain. See also wait.py and output.py."""

import shlex
from contextlib import aclosing, nullcontext, suppress
from itertools import islice
from time import perf_counter

import msgspec
from msgspec.structs import replace

from taskd.api.bodies import NDJSON, decode, encode, is_batch, json_response, split_list
from taskd.api.directories import without_private_output
from taskd.api.endpoints.wait import buffer_or_stream, collect_results, stream_results
from taskd.api.ids import RequestIds
from taskd.api.parameters import DurationParameter, Flag, IntegerParameter, ListParameter, TextParameter
from taskd.api.selection import (
    find_array,
    find_cursor,
    find_modifiable_row,
    find_owners,
    find_row,
    find_states,
    select_tasks,
    skips_retried,
)
from taskd.api.service import ApiRequest, ApiResponse, Service
from taskd.api.stored_files import stored_files, submit_with_inputs
from taskd.api.submit.arrays import array_ids
from taskd.api.submit.hidden_dependencies import hidden_dependency_warnings
from taskd.api.submit.idempotency import count_existing, ids_for_idempotency_key
from taskd.api.submit.notifications import notifications_for
from taskd.api.submit.validate import build_new_tasks
from taskd.api.sweeps import Sweeps
from taskd.api.task_views import (
    attempt_views,
    command_text,
    describe_outcome,
    dry_run_detail,
    result_from_row,
    task_detail,
    task_view,
)
from taskd.api.time_left import time_left_s
from taskd.api.unmaterialized_tasks import check_cancellable, explain_unmaterialized
from taskd.api.visibility import check_visible, visible_owner
from taskd.core.events import NewTask
from taskd.core.tasks.arrays import (
    ArrayTaskBuilder,
    array_size,
    array_task_index,
    indexes_from,
    is_array,
    is_array_task,
    short_id,
)
from taskd.core.tasks.history import HISTORY_ROWS_MAX
from taskd.core.tasks.id_times import list_position
from taskd.core.tasks.spec import FINAL, NOTIFY, TaskSpec, TaskState, decode_record
from taskd.core.tasks.sweeps import progress_text
from taskd.errors import Conflict, DiskFull, InvalidRequest, NotFound, TaskdError, TooLarge, Unavailable
from taskd.protocol.messages import TaskRow, id_text
from taskd.schema.problems import visible_problems
from taskd.schema.tasks import (
    Accepted,
    AffectedTasks,
    Attempts,
    Explanation,
    Plan,
    PlannedExample,
    Selection,
    TaskDetail,
    TaskPage,
    TaskView,
)
from taskd.store.base import Query
from taskd.util.formats.limits import PAGE_TASKS_MAX, WAIT_S_MAX

PLAN_MAX = 1000  # Tasks per dry run. Low, because the response is many times larger than the request.
PLANNED_COMMANDS_MAX = 20
SELECTED_MAX = 100_000  # Tasks that one call cancels or retries. The response's cursor shows where to continue.
# Rows in memory at a time. One row can hold several MiB of params and output, which lists do not show.
LIST_BATCH_SIZE = 50
SEARCH_S_MAX = 60.0
TICK_S = 0.5
KEY_CHARS_MAX = 255
SMALL_LIST_BYTES = 4 << 10  # A task list up to this size does not wait for memory in `TimeSlicer.list_memory`.

WAIT = DurationParameter("wait", "Wait up to this long for all tasks to finish, and return the results", WAIT_S_MAX)
STREAM = Flag("stream", "Return JSON lines: what was accepted, then each result as it arrives")
KEY = TextParameter("idempotency_key", "Same as the Idempotency-Key header", KEY_CHARS_MAX)

STATE = ListParameter("state", "States, or `unfinished`, or `finished`")
QUEUE = ListParameter("queue", "Queue names")
TYPE = ListParameter("type", "Task types")
LABEL = ListParameter("label", "Labels that must all match, each as key=value")
OWNER = ListParameter("owner", "Users; `me` is the caller, and `all` is every user")
NAME = ListParameter("name", "Task names")
IN = TextParameter("in", "A sweep: lists its current tasks, which are otherwise omitted", 255)
ARRAYS = Flag("arrays", "List only arrays")
WITH_STORED = Flag("with_stored", "For owners and administrators: also report which files the store still has")
ENDED_WITHIN = DurationParameter("ended_within", "Omit tasks that finished longer ago than this", 1e9)
CURSOR = TextParameter("cursor", "The `cursor` of the previous page", 36)
LIMIT = IntegerParameter("limit", "Tasks per page", 1, PAGE_TASKS_MAX, 100)
SEARCH_TIME = DurationParameter(
    "search_time", "Respond after this time with the matches so far, and a cursor to continue the search", SEARCH_S_MAX
)
TICK = TextParameter(
    "tick", f"`at` of the latest summary. Identical requests share one response, with `search_time` {TICK_S}", 32
)

CANCELLABLE = tuple(state for state in TaskState if not state.is_final)


_selection = msgspec.json.Decoder(Selection)


# -- Submitting --------------------------------------------------------------------------------------------------------


async def submit(request: ApiRequest, service: Service) -> ApiResponse:
    """Durably accept one task or a list of tasks.

    Tasks that already exist, by Idempotency-Key or by client-supplied ID, are not created again. With `wait` or
    `stream`, the response also includes the results.
    """
    wait_s = WAIT.read(request.query)
    is_stream = STREAM.read(request.query)
    caller = request.caller
    time_slicer = service.time_slicer
    size = len(request.body)
    async with (
        time_slicer.list_memory.hold(caller.user, size)
        if size > SMALL_LIST_BYTES and is_batch(request.body)
        else nullcontext()
    ):
        request_ids = RequestIds(request.first_id, service.node.now_utc())
        key = KEY.read(request.query)
        if key:
            task_id_for_index, may_exist = await ids_for_idempotency_key(caller.user, key, request.body, service)
        else:
            task_id_for_index = request_ids.id
            may_exist = b'"id"' in request.body
        tasks = await build_new_tasks(request, service, task_id_for_index)
        warnings = await hidden_dependency_warnings(tasks, caller, service)
        count = len(tasks)
        tasks += notifications_for(tasks)
        # A list is accepted atomically, so check it for conflicts first. Resubmitting a single existing task is a
        # no-op, so it is compared afterward, which saves a read per new task.
        compared = await count_existing(tasks, service, request) if may_exist and len(tasks) > 1 else 0
        receipt = await submit_with_inputs(tasks, service, may_use_reserve=request.may_use_reserve)
        known = receipt.known
        del tasks[count:]  # The response lists only the request's own tasks.

        def existed_before(index: int) -> bool:
            """Whether the task at this index existed before the client sent this request."""
            # A leader may have accepted these tasks and failed before responding. Their IDs then already exist, but the
            # tasks are new to the client.
            task_id = tasks[index].id
            generated_id = request_ids.id(index)
            if task_id not in known:
                return False
            if is_array(task_id):
                return task_id not in array_ids(generated_id, service)
            return task_id != generated_id

        existing = sum(await time_slicer.map(existed_before, range(len(tasks)))) if known else 0
        if existing > compared:  # A single task, or a concurrent request with the same IDs won the race.
            await count_existing(tasks, service, request)  # Raises Conflict if an existing task has different content.
        tasks.reverse()  # The next line frees the tasks one by one: freeing a long list in one go takes 40 ms.
        ids = await time_slicer.map(lambda _: tasks.pop().id, range(len(tasks)))
        accepted = Accepted(await time_slicer.map(id_text, ids), receipt.durability, existing, warnings)
    audit_note = f"submitted {summarize_ids(accepted.ids)}"
    if is_stream:
        parts = stream_results(ids, wait_s, service, caller, encode(accepted) + b"\n")
        return ApiResponse(content_type=NDJSON, stream=parts, audit_note=audit_note)
    if wait_s is not None:
        return replace(
            await buffer_or_stream(collect_results(ids, wait_s, service, caller, accepted), wait_s),
            audit_note=audit_note,
        )
    return json_response(accepted, audit_note=audit_note)


def summarize_ids(ids: list[str]) -> str:
    """Summarize a list of task IDs for the audit log."""
    if not ids:
        return "nothing"
    if len(ids) == 1:
        return ids[0]
    return f"{len(ids)} tasks, {ids[0]} to {ids[-1]}"


async def plan(request: ApiRequest, service: Service) -> ApiResponse:
    """Validate a submission and return the tasks that it would create, without accepting it."""
    if len(split_list(request.body)) > PLAN_MAX:
        raise TooLarge(f"a plan may contain at most {PLAN_MAX} tasks")
    tasks = await build_new_tasks(request, service, lambda index: index.to_bytes(16))
    count = sum(array_size(task.spec.array) if task.spec.array is not None else 1 for task in tasks)
    commands = _first_commands(tasks[0]) if len(tasks) == 1 else []
    examples = await service.time_slicer.map(_planned_example, tasks)
    explanation = service.tasks.explain_spec(tasks[0].spec) if len(tasks) == 1 else None
    details = await service.time_slicer.map(lambda task: dry_run_detail(task, service), tasks)
    warnings = await hidden_dependency_warnings(tasks, request.caller, service)
    return json_response(Plan(details, count, commands, explanation, examples, warnings))


def _first_commands(task: NewTask) -> list[str]:
    """Return the first few command lines of an array for a dry run, or [] if the task is not an array of commands."""
    if task.spec.array is None or task.spec.type != "command":
        return []
    array_tasks = ArrayTaskBuilder(task.id, task.spec)
    specs = map(array_tasks.spec, islice(indexes_from(task.spec.array, 0), PLANNED_COMMANDS_MAX))
    return [_shell_line(spec, task.spec) for spec in specs]


def _planned_example(task: NewTask) -> PlannedExample:
    """For a dry run, return how many tasks this task or array represents, and the first one's command."""
    spec = task.spec
    if spec.array is not None:
        spec = ArrayTaskBuilder(task.id, spec).spec(spec.array.index_ranges[0][0])
    command = _shell_line(spec, task.spec) if spec.type == "command" else command_text(spec)
    return PlannedExample(1 if task.spec.array is None else array_size(task.spec.array), command)


def _shell_line(array_task: TaskSpec, array: TaskSpec) -> str:
    """Format an array task's command as a shell line, preceded by the variables that differ between tasks."""
    variables = [f"{name}={shlex.quote(value)}" for name, value in array_task.env.items() if value != array.env[name]]
    return " ".join([*variables, shlex.join(array_task.argv or ("bash", "-c", array_task.shell))])


# -- Reading -----------------------------------------------------------------------------------------------------------


async def list_tasks(request: ApiRequest, service: Service) -> ApiResponse:
    """One page of tasks, latest first."""
    limit = LIMIT.read(request.query)
    assert limit is not None
    query = Query(
        states=find_states(STATE.read(request.query), STATE.name),
        skips_retried=skips_retried(STATE.read(request.query)),
        queues=QUEUE.read(request.query),
        types=TYPE.read(request.query),
        owners=find_owners(OWNER.read(request.query), request),
        names=NAME.read(request.query),
        labels=tuple(_parse_label(text) for text in LABEL.read(request.query)),
        before=find_cursor(CURSOR.read(request.query)),
        array=await find_array(IN.read(request.query), request, service),
        only_arrays=ARRAYS.read(request.query),
        by_position=True,
        limit=min(limit + 1, LIST_BATCH_SIZE),  # One extra row shows whether another page follows.
    )
    if (ended_within_s := ENDED_WITHIN.read(request.query)) is not None:
        query = replace(query, finished_after_utc=service.node.now_utc() - ended_within_s)
    if tick := TICK.read(request.query):  # The shared search continues if the caller disconnects, so it must be short.
        key = (query, limit, tick, visible_owner(request.caller, service), request.caller.allowlists)
        return await service.time_slicer.shared(key, 2 * TICK_S, lambda: _list_page(query, limit, TICK_S, service))
    return await _list_page(query, limit, SEARCH_TIME.read(request.query), service)


async def _list_page(query: Query, limit: int, search_s: float | None, service: Service) -> ApiResponse:
    """Respond with up to `limit` matching tasks, and a cursor if more may follow.

    After `search_s` seconds, the page is returned even if it is not full.
    """
    started_at = perf_counter()
    sweeps = Sweeps(service)
    views = list[TaskView]()
    cursor = ""
    while True:
        rows, before = await sweeps.scan(query)
        for row in rows:
            if len(views) == limit:
                return json_response(TaskPage(views, cursor))
            views.append(await _list_view(row, sweeps, service))
            cursor = id_text(list_position(row))
        if before is None:
            return json_response(TaskPage(views, None))
        if search_s is not None and perf_counter() > started_at + search_s:
            return json_response(TaskPage(views, id_text(before)))
        query = replace(query, before=before)


async def _list_view(row: TaskRow, sweeps: Sweeps, service: Service) -> TaskView:
    """Build a row's list view. A retried sweep appears under its first ID, with its overall state and counts."""
    if not (is_array(row.id) or is_array_task(row.id)):
        return task_view(row, service)
    sweep = await sweeps.of_row(row)
    if is_array_task(row.id) or len(sweep.arrays) == 1:
        return replace(task_view(row, service), sweep=id_text(sweep.id))
    view = task_view(await sweeps.with_sweep_state(sweep.root.row), service)
    return replace(view, sweep=view.id, count=await sweeps.count(sweep))


def _parse_label(text: str) -> tuple[str, str]:
    name, equals, value = text.partition("=")
    if not equals or not name:
        raise InvalidRequest(f"{text!r} is not a label: use key=value", field=LABEL.name)
    return name, value


async def show(request: ApiRequest, service: Service) -> ApiResponse:
    """One task with all its fields."""
    row = without_private_output(await find_row(request, service), request)
    sweeps = Sweeps(service)
    detail = task_detail(await sweeps.with_sweep_state(row), service, request.caller)
    detail = _with_retention(detail, [row], service)
    if (current := await sweeps.current_id(row)) != row.id:
        detail = replace(detail, newest_retry=id_text(current))
    if is_array(row.id) or is_array_task(row.id):
        with suppress(NotFound):  # An array task can exist without its array.
            detail = await _with_sweep(detail, row, sweeps, service)
    if WITH_STORED.read(request.query) and (row.owner == request.caller.user or request.caller.is_admin):
        with suppress(Unavailable, DiskFull):  # The rest is still useful, and the status reports this error.
            detail = replace(detail, stored=await stored_files(row, service))
    return json_response(detail)


def _with_retention(detail: TaskDetail, rows: list[TaskRow], service: Service) -> TaskDetail:
    """Add the task's retention: it is kept at least until `safe_until`, and much longer if it is `retained`.

    `rows` are the task's own row, or the arrays of its sweep.
    """
    age_max_s = service.cluster.finished_age_max_s()
    finish_times = [row.finished_s for row in rows]
    safe_until = max(finish_times) + age_max_s if age_max_s and all(finish_times) else None
    return replace(detail, retained=any(row.notability for row in rows), safe_until=safe_until)


async def _with_sweep(detail: TaskDetail, row: TaskRow, sweeps: Sweeps, service: Service) -> TaskDetail:
    """Add the details that depend on the whole sweep.

    An array gets the counts and the time left. An array task gets the IDs of its next and previous runs.
    """
    sweep = await sweeps.of_row(row)
    detail = _with_retention(replace(detail, sweep=id_text(sweep.id)), [array.row for array in sweep.arrays], service)
    if sum(1 + array_size(array.array) for array in sweep.arrays if not array.was_cancelled) > HISTORY_ROWS_MAX:
        detail = replace(detail, retained=False)  # The sweep is too large to be retained.
    if is_array(row.id):
        unfinished = [id_text(array.id) for array in reversed(sweep.unfinished)]
        time_left = await time_left_s(sweep, sweeps, service)
        return replace(detail, count=await sweeps.count(sweep), unfinished_arrays=unfinished, time_left=time_left)
    history = [None, *map(id_text, sweep.history(array_task_index(row.id))), None]
    index = history.index(detail.id)
    return replace(detail, retried_as=history[index - 1], retry_of=history[index + 1])


async def attempts(request: ApiRequest, service: Service) -> ApiResponse:
    """All attempts of a task."""
    row = without_private_output(await find_row(request, service), request)
    return json_response(Attempts(attempt_views(row.id, decode_record(row.record), service)))


async def explain(request: ApiRequest, service: Service) -> ApiResponse:
    """Why a task is waiting."""
    row = await find_row(request, service)
    check_visible(row)
    if is_array(row.id):
        sweeps = Sweeps(service)
        row = (await sweeps.of_array(row.id)).root.row
        explanation = await _explain_sweep(row.id, sweeps, service)
    else:
        explanation = await service.tasks.explain(row.id)
    if explanation is None and is_array_task(row.id) and row.state not in FINAL:
        explanation = await explain_unmaterialized(row.id, service)
    if explanation is None:
        row = await _reload_row(row, service)  # The task has finished, perhaps just now.
        result = result_from_row(row, service, request.caller)
        cause = describe_outcome(result)
        text = f"it has finished: {result.state.replace('_', ' ')}" + (f" ({cause})" if cause else "")
        explanation = Explanation(id_text(row.id), result.state, "Ended", text, position=None, until=None, nodes=[])
    elif explanation.state != TaskState.RUNNING.display_name or is_array(row.id):
        caller = request.caller
        explanation = replace(
            explanation,
            problems=visible_problems(service.node.status().problems, caller.user, is_admin=caller.is_admin),
        )
    return json_response(explanation)


async def _reload_row(row: TaskRow, service: Service) -> TaskRow:
    """Reread a row. An array gets the state of its sweep."""
    rows = await service.tasks.rows([row.id])
    return await Sweeps(service).with_sweep_state(rows[0] if rows else row)


async def _explain_sweep(array_id: bytes, sweeps: Sweeps, service: Service) -> Explanation | None:
    """Explain why a sweep is unfinished, based on its unfinished arrays. Return None if it has finished."""
    sweep = await sweeps.of_array(array_id)
    found = [explanation for array in sweep.unfinished if (explanation := await service.tasks.explain(array.id))]
    if not found:
        return None
    # "ArrayTasks" is only a count, so it comes last.
    explanation = min(found, key=lambda explanation: explanation.reason == "ArrayTasks")
    if len(found) > 1 and explanation.reason == "ArrayTasks":
        count = await sweeps.count(sweep)
        explanation = replace(
            explanation, text=progress_text(count["running"], count["queued"] + count["unmaterialized"])
        )
    state = TaskState((await sweeps.with_sweep_state(sweep.root.row)).state)
    return replace(explanation, id=id_text(sweep.id), state=state.display_name)


# -- Cancelling --------------------------------------------------------------------------------------------------------


async def cancel(request: ApiRequest, service: Service) -> ApiResponse:
    """Cancel one task: immediately if it is waiting; with SIGTERM, a grace period and SIGKILL if it is running."""
    row = await find_modifiable_row(request, service)
    await check_cancellable([row], service)
    cancelled = await _cancel_rows([row], request, service, is_by_id=True)
    if not cancelled:
        state = TaskState((await _reload_row(row, service)).state)
        if state is not TaskState.CANCELLED:
            raise Conflict(f"the task has already finished: {state.display_name.replace('_', ' ')}")
    return await _cancelled_response(service, cancelled)


async def cancel_selected(request: ApiRequest, service: Service) -> ApiResponse:
    """Cancel the unfinished tasks of a selection, batch by batch."""
    cancelled: list[bytes] = []
    rows_read = 0
    cursor = None
    selection = decode(_selection, request.body)
    if selection.ended_within is not None:
        raise InvalidRequest("a task that has finished cannot be cancelled", field="ended_within")
    # `notify` tasks are cancelled only if they are selected explicitly. Otherwise `--state waiting` would cancel the
    # notification about a running task.
    includes_notify = bool(selection.ids or selection.types or selection.queues)
    is_by_id = selection == Selection(ids=selection.ids, cursor=selection.cursor)
    if selection.within and TaskState.QUEUED in find_states(selection.states or ["unfinished"], "states"):
        selection = await _with_unmaterialized(selection, request, service)
    async with aclosing(select_tasks(selection, CANCELLABLE, request, service)) as batches:
        async for rows in batches:
            if not rows:
                continue
            await check_cancellable(rows, service)
            try:
                targets = [row for row in rows if row.type != NOTIFY or includes_notify]
                cancelled += await _cancel_rows(targets, request, service, is_by_id=is_by_id)
            except TaskdError:
                if not cancelled:
                    raise
                break  # The response lists what was done so far. Continuing from the cursor surfaces the error.
            rows_read += len(rows)
            cursor = rows[-1].id
            if rows_read >= SELECTED_MAX:
                break
        else:
            cursor = None  # The whole selection was read.
    return await _cancelled_response(service, cancelled, cursor)


async def _with_unmaterialized(selection: Selection, request: ApiRequest, service: Service) -> Selection:
    """Extend a selection within a sweep to its unmaterialized tasks, which no query finds.

    If it selects all unfinished tasks, the whole sweep is selected instead. A narrower selection raises Conflict,
    because the unmaterialized tasks would still run.
    """
    sweeps = Sweeps(service)
    sweep = await sweeps.of_array(await find_array(selection.within, request, service))
    unmaterialized_count = (await sweeps.count(sweep))["unmaterialized"]
    if not unmaterialized_count:
        return selection
    is_all = selection.states in ((), ("unfinished",)) and not (selection.names or selection.ids)
    if is_all and (selection.owners or sweep.first.row.owner == request.caller.user):
        return replace(selection, ids=(id_text(sweep.latest.id),), within="", cursor="")
    raise Conflict(
        f"{unmaterialized_count:,} tasks of this sweep are not queued yet, and would still run. "
        f"Select them by index or value, or cancel the whole sweep: taskd cancel {short_id(sweep.id)}"
    )


async def _cancel_rows(rows: list[TaskRow], request: ApiRequest, service: Service, *, is_by_id: bool) -> list[bytes]:
    """Cancel tasks and whole sweeps. Return the IDs of those that had not finished.

    See `CancelRequested` for `is_by_id`.
    """
    sweeps = Sweeps(service)
    reported_ids: dict[bytes, bytes] = {}  # ID to cancel -> ID to report
    for row in rows:
        if is_array(row.id):
            sweep = await sweeps.of_array(row.id)
            reported_ids |= {array.id: sweep.id for array in sweep.unfinished}
        else:
            reported_ids[row.id] = row.id
    cancelled = await service.tasks.cancel(list(reported_ids), request.caller.user, is_by_id=is_by_id)
    return list(dict.fromkeys(reported_ids[task_id] for task_id in cancelled))


async def _cancelled_response(service: Service, cancelled_ids: list[bytes], cursor: bytes | None = None) -> ApiResponse:
    """Build the response to a cancel request. `cursor` is where a bulk cancel continues, or None if it is done."""
    ids = await service.time_slicer.map(id_text, cancelled_ids)
    return json_response(
        AffectedTasks(ids, id_text(cursor) if cursor is not None else None),
        audit_note=f"cancelled {summarize_ids(ids)}",
    )
