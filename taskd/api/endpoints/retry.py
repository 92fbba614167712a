"""Endpoints that retry finished tasks as new tasks. The originals do not change."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager

import msgspec
from msgspec.structs import replace

from taskd.api.bodies import decode, json_response
from taskd.api.endpoints.checkpoint import protect_resume_directories
from taskd.api.endpoints.tasks import SELECTED_MAX, summarize_ids
from taskd.api.ids import RequestIds
from taskd.api.restrictions import check_retry
from taskd.api.retry.builder import RetryBuilder
from taskd.api.retry.eligibility import Eligibility, rejection_text
from taskd.api.retry.related import RelatedTasks
from taskd.api.selection import ROW_BATCH_SIZE, find_modifiable_row, select_tasks
from taskd.api.service import ApiRequest, ApiResponse, Service
from taskd.api.stored_files import submit_with_inputs
from taskd.api.submit.arrays import array_ids
from taskd.api.submit.notifications import notifications_for
from taskd.api.submit.replaced_files import has_input_archives
from taskd.api.time_slicing import RETRY_REQUESTS_MAX, USER_LISTS_BYTES_MAX
from taskd.core.events import NewTask
from taskd.core.tasks.arrays import is_array
from taskd.core.tasks.id_times import list_position
from taskd.core.tasks.spec import (
    CANCELLED,
    FINAL,
    NOTIFY,
    SUCCEEDED,
    TaskSpec,
    TaskState,
    decode_spec,
    encode,
)
from taskd.errors import Conflict, TooLarge
from taskd.protocol.messages import TaskRow, id_text
from taskd.schema.tasks import RetriedTasks, RetryPlan, RetryRequest, Selection, SkippedDependent, SkippedTask

SELECTED_BYTES_MAX = 64 << 20  # Total size of the task specs that one call of `retry_selected` retries.
SKIPPED_DETAILS_MAX = 1000  # Skipped tasks listed in an error.
_selection = msgspec.json.Decoder(Selection)
_retry_request = msgspec.json.Decoder(RetryRequest)


async def retry(request: ApiRequest, service: Service) -> ApiResponse:
    """Retry a finished task, or the unsuccessful tasks of a sweep."""
    async with _retry_lock(request, service):
        row = await find_modifiable_row(request, service)
        if row.state not in FINAL and not is_array(row.id):
            raise Conflict(f"the task has not finished: it is {TaskState(row.state).display_name}")
        return await _submit_retries([row], request, service, RetryRequest(ids=(request.argument,)))


async def retry_selected(request: ApiRequest, service: Service) -> ApiResponse:
    """Retry the finished tasks of a selection. Each becomes a new task; tasks of a sweep become new arrays."""
    retry_request = decode(_retry_request, request.body)
    if request.caller.allowlists:
        check_retry(request.caller, retry_request)
    async with _retry_lock(request, service):
        rows, cursor = await _find_retryable(retry_request, request, service)
        return await _submit_retries(rows, request, service, retry_request, cursor)


async def plan_retry(request: ApiRequest, service: Service) -> ApiResponse:
    """Preview a retry: list the tasks that `retry_selected` would retry and whose files the caller can replace."""
    selection = decode(_selection, request.body)
    rows, _ = await _find_retryable(selection, request, service)
    builder = RetryBuilder(request, service, [], RetryRequest())
    await _collect_retries(rows, builder, selection, service)
    return json_response(RetryPlan(builder.replaceable))


@asynccontextmanager
async def _retry_lock(request: ApiRequest, service: Service) -> AsyncIterator[None]:
    """Serialize the retries that can select the same tasks, so that each sees which tasks were already retried.

    It must be held from the first read on. An administrator can select anyone's tasks, and so takes all turns. The new
    tasks count against the user's memory quota for submitted lists.
    """
    caller = request.caller
    async with (
        service.time_slicer.retry_turns.hold(caller.user, RETRY_REQUESTS_MAX if caller.is_admin else 1),
        service.time_slicer.list_memory.hold(caller.user, USER_LISTS_BYTES_MAX),
    ):
        yield


async def _find_retryable(
    selection: Selection, request: ApiRequest, service: Service
) -> tuple[list[TaskRow], bytes | None]:
    """Return the selected tasks that one retry request handles, latest first, and a cursor for the rest.

    The cursor is None if there are no more. Raises TooLarge if tasks with dependencies would be split across requests.
    """
    found: list[TaskRow] = []
    size = 0
    cursor = None
    async with aclosing(select_tasks(selection, TaskState if selection.ids else FINAL, request, service)) as batches:
        async for batch in batches:
            rows = [row for row in batch if row.state in FINAL or is_array(row.id)]  # A sweep need not be finished.
            # Results and output are not needed, and may be large.
            found += [replace(row, record=b"") for row in rows]
            size += sum(len(row.spec) for row in rows)
            if len(found) >= SELECTED_MAX or size > SELECTED_BYTES_MAX:
                cursor = found[-1].id
                break
    if cursor is not None and any(decode_spec(row.spec).after for row in found):
        raise TooLarge("some of these tasks depend on others, and there are too many to retry together: select fewer")
    return found, cursor


async def _submit_retries(
    rows: list[TaskRow], request: ApiRequest, service: Service, retry_request: RetryRequest, cursor: bytes | None = None
) -> ApiResponse:
    """Submit retries of these tasks, and return the response that lists them.

    `cursor` is passed on to the client. Raises Conflict if the tasks were selected by ID and nothing is left to run.
    """
    is_by_id = bool(retry_request.ids)
    map_sliced = service.time_slicer.map
    earlier = await _already_created(request, service)
    builder = RetryBuilder(request, service, earlier, retry_request)
    skip_reason, skipped, not_retried = await _collect_retries(rows, builder, retry_request, service)
    if is_by_id and not (earlier or builder.new):
        if skipped and not (builder.ongoing or cursor or retry_request.cursor):
            raise _rejection(skipped)
        if skip_reason:
            raise Conflict(skip_reason)
    await builder.inherit_states()
    new = await builder.link_dependencies()
    if new:
        tasks = await map_sliced(lambda pair: NewTask(*pair, encode(pair[1])), new)
        tasks += notifications_for(tasks, exclude=await builder.arrays_with_pending_notification())
        await protect_resume_directories(builder.new.values(), service)
        await submit_with_inputs(tasks, service, may_use_reserve=request.may_use_reserve)
    retries = earlier + new
    with_original_files = [
        task_id for task_id, spec in retries if has_input_archives(spec) and spec.retry_of not in builder.replacements
    ]
    retried = RetriedTasks(
        ids=await map_sliced(lambda pair: id_text(pair[0]), retries),
        cursor=id_text(cursor) if cursor is not None else None,
        retry_of=await map_sliced(lambda pair: id_text(pair[1].retry_of), retries),
        old_files=await map_sliced(id_text, with_original_files),
        without_state=builder.without_state,
        without_upstream=builder.without_upstream,
        added=await map_sliced(id_text, [task_id for task_id, _ in retries if task_id not in builder.selected]),
        not_retried=not_retried,
        ongoing=await map_sliced(id_text, sorted(builder.ongoing)),
        skipped=skipped,
    )
    return json_response(retried, audit_note=f"made {summarize_ids(retried.ids)}")


async def _collect_retries(
    rows: list[TaskRow], builder: RetryBuilder, selection: Selection, service: Service
) -> tuple[str, list[SkippedTask], list[SkippedDependent]]:
    """Add to `builder` retries of these tasks, their failed prerequisites, and their cancelled dependents.

    Returns why the builder had nothing to add for a selected task (or ""), the selected tasks that are not eligible,
    and the dependents that are not retried. Raises Conflict if a task that was selected by ID lacks a prerequisite.
    """
    is_by_id = bool(selection.ids)
    rows = sorted(rows, key=list_position)  # The retries are queued in the order of the original submissions.
    related = RelatedTasks(builder, service)
    rows, skipped = await Eligibility(builder, related, selection.ids, service).split(rows)
    skip_reason = await builder.add_selected([row for row in rows if row.type != NOTIFY], is_by_id=is_by_id)
    await related.add_prerequisites()
    not_retried = await related.add_dependents()
    if is_by_id:
        await related.check_prerequisites()
    notifications = [
        row for row in rows if row.type == NOTIFY and (is_by_id or row.state not in (SUCCEEDED, CANCELLED))
    ]
    builder.add_notifications({row.id: decode_spec(row.spec) for row in notifications})
    return skip_reason, skipped, not_retried


def _rejection(skipped: list[SkippedTask]) -> Conflict:
    return Conflict(rejection_text(skipped), details={"skipped": msgspec.to_builtins(skipped[:SKIPPED_DETAILS_MAX])})


async def _already_created(request: ApiRequest, service: Service) -> list[tuple[bytes, TaskSpec]]:
    """Return the tasks that an earlier delivery of this request already created.

    A request is resent after a failover. Its IDs are consecutive, so they are probed until none is found.
    """
    ids = RequestIds(request.first_id, service.node.now_utc())
    created: list[tuple[bytes, TaskSpec]] = []
    size = 1
    while True:
        candidate_ids = [ids.id(len(created) + offset) for offset in range(size)]
        rows = await service.tasks.rows(
            candidate_ids + [array for task_id in candidate_ids for array in array_ids(task_id, service)]
        )
        if not rows:
            return created
        created += [(row.id, decode_spec(row.spec)) for row in rows]
        size = ROW_BATCH_SIZE
        await asyncio.sleep(0)
