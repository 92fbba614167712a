"""Slurm job endpoints: listings for `squeue` and `sacct`, signals, and requeueing."""

from collections.abc import AsyncIterator

import msgspec
from msgspec.structs import replace

from taskd.api.bodies import NDJSON, decode, encode_lines, json_response
from taskd.api.endpoints.tasks import summarize_ids
from taskd.api.ids import parse_id
from taskd.api.job_views import JobViews
from taskd.api.selection import MATCHES_SHOWN, ROW_BATCH_SIZE, check_owner, find_owners, find_states, scan_pages
from taskd.api.service import ApiRequest, ApiResponse, Service
from taskd.core.tasks.arrays import array_id_prefix, array_task_id_prefix, array_task_index, is_array, is_array_task
from taskd.core.tasks.job_numbers import JOB_LABEL
from taskd.core.tasks.spec import decode_record, decode_spec
from taskd.errors import Conflict, InvalidRequest
from taskd.protocol.messages import AttemptKey, TaskRow, id_text
from taskd.schema.jobs import JobAttempts, JobSelection, JobView, SignalRequest
from taskd.schema.tasks import AffectedTasks
from taskd.store.base import Query

LOOKUP_BATCH_SIZE = 50  # Jobs looked up per event loop iteration. One row can be several MiB.
REQUEUES_MAX = 1000  # Every attempt is kept in its job's record.

_selection = msgspec.json.Decoder(JobSelection)
_attempts = msgspec.json.Decoder(JobAttempts)
_signal_request = msgspec.json.Decoder(SignalRequest)


# -- Listing -----------------------------------------------------------------------------------------------------------


async def list_jobs(request: ApiRequest, service: Service) -> ApiResponse:
    """The selected jobs and their array tasks, one per line, in no particular order."""
    selection = decode(_selection, request.body)
    selection = replace(selection, owners=find_owners(selection.owners, request))
    views = JobViews(service, request.caller)
    return ApiResponse(content_type=NDJSON, stream=_encode_batches(_view_batches(selection, views, service)))


async def _encode_batches(views: AsyncIterator[list[JobView]]) -> AsyncIterator[bytes]:
    async for batch in views:
        if batch:
            yield encode_lines(batch)


async def _view_batches(selection: JobSelection, views: JobViews, service: Service) -> AsyncIterator[list[JobView]]:
    """Yield the views of the selected jobs in batches.

    An array yields one view per materialized task, and one view for all its unmaterialized tasks.
    """
    finished_after_utc = 0.0 if selection.ended_within is None else service.node.now_utc() - selection.ended_within
    pages = _jobs_by_number(selection, service) if selection.numbers else _jobs_by_filter(selection, service)
    async for page in pages:
        rows = [row for row in page if _should_list(row, finished_after_utc)]
        yield await service.time_slicer.map(views.job_view, [row for row in rows if not is_array(row.id)])
        for array in (row for row in rows if is_array(row.id)):
            materialized_indexes: set[int] = set()
            only_unfinished = selection.ended_within == 0
            # For an open array, these states are enough to determine the unmaterialized indexes.
            states = find_states(["unfinished", "cancelled"], field="") if only_unfinished else ()
            async for array_tasks in scan_pages(
                Query(array=array.id, states=states, limit=ROW_BATCH_SIZE), service.tasks
            ):
                materialized_indexes.update(array_task_index(task.id) for task in array_tasks)
                listed = [task for task in array_tasks if _should_list(task, finished_after_utc)]
                yield await service.time_slicer.map(views.job_view, listed)
            yield views.unmaterialized_view(array, materialized_indexes)


def _should_list(row: TaskRow, finished_after_utc: float) -> bool:
    """Whether this is a Slurm job that is unfinished or finished after `finished_after_utc`.

    The job number is checked because the search uses a label, which users can put on any task.
    """
    return row.job_number > 0 and (not row.finished_s or row.finished_s > finished_after_utc)


async def _jobs_by_number(selection: JobSelection, service: Service) -> AsyncIterator[list[TaskRow]]:
    """Yield the rows with these job numbers. An array task is omitted if its array is also selected."""
    ids: list[bytes] = []
    for count, number in enumerate(set(selection.numbers), 1):
        ids += await service.tasks.jobs(number, MATCHES_SHOWN)
        if count % LOOKUP_BATCH_SIZE == 0:
            await service.time_slicer.wait()
    arrays = {array_task_id_prefix(task_id) for task_id in ids if is_array(task_id)}
    in_selected_arrays = {task_id for task_id in filter(is_array_task, ids) if array_id_prefix(task_id) in arrays}
    ids = [task_id for task_id in ids if task_id not in in_selected_arrays]
    async for rows in _row_batches(ids, service):
        if selection.owners:
            yield [row for row in rows if row.owner in selection.owners]
        else:
            yield rows


async def _row_batches(ids: list[bytes], service: Service) -> AsyncIterator[list[TaskRow]]:
    for start in range(0, len(ids), LOOKUP_BATCH_SIZE):
        yield await service.tasks.rows(ids[start : start + LOOKUP_BATCH_SIZE])
        await service.time_slicer.wait()


def _jobs_by_filter(selection: JobSelection, service: Service) -> AsyncIterator[list[TaskRow]]:
    """Scan, in pages, the tasks with the Slurm job label that match the owners and `ended_within`."""
    query = Query(owners=selection.owners, labels=(JOB_LABEL,), limit=ROW_BATCH_SIZE)
    if selection.ended_within == 0:
        query = replace(query, states=find_states(["unfinished"], "ended_within"))
    elif selection.ended_within is not None:
        query = replace(query, finished_after_utc=service.node.now_utc() - selection.ended_within)
    return scan_pages(query, service.tasks)


# -- Running jobs ------------------------------------------------------------------------------------------------------


async def signal_jobs(request: ApiRequest, service: Service) -> ApiResponse:
    """Send a signal to running jobs. The response lists the jobs whose worker was asked to deliver it."""
    signal_request = decode(_signal_request, request.body)
    keys = [key for _, key in await _running_attempts(signal_request, request, service)]
    ids = [
        id_text(task_id)
        for task_id in await service.tasks.send_signal(keys, signal_request.signal, signal_request.target)
    ]
    return json_response(AffectedTasks(ids), audit_note=f"sent signal {signal_request.signal} to {summarize_ids(ids)}")


async def requeue_jobs(request: ApiRequest, service: Service) -> ApiResponse:
    """Stop running attempts as `preempted`, so that their jobs run again.

    The response lists the jobs whose worker was asked to stop them. The request is not persisted: repeat it until the
    attempt has finished.
    """
    found = await _running_attempts(decode(_attempts, request.body), request, service)
    if not all(may_requeue for may_requeue, _ in found):
        raise Conflict("the job was submitted with --no-requeue")
    if any(key.number > REQUEUES_MAX for _, key in found):
        raise Conflict(f"the job has already had {REQUEUES_MAX:,} attempts: submit it again with sbatch")
    ids = [id_text(task_id) for task_id in await service.tasks.requeue([key for _, key in found])]
    return json_response(AffectedTasks(ids), audit_note=f"requeued {summarize_ids(ids)}")


async def _running_attempts(
    requested: JobAttempts, request: ApiRequest, service: Service
) -> list[tuple[bool, AttemptKey]]:
    """Return (may requeue, attempt key) for each requested Slurm job attempt that is still active.

    Raises Forbidden, InvalidRequest.
    """
    attempt_numbers = {_parse_full_id(text): number for text, number in requested.attempts.items()}

    def find_running_attempt(row: TaskRow) -> tuple[bool, AttemptKey] | None:
        """Return whether the job may be requeued and the requested attempt's key, or None if it is not running."""
        check_owner(row, request)
        if not row.job_number:
            raise InvalidRequest(f"the task {id_text(row.id)} is not a Slurm job", field="attempts")
        attempt = decode_record(row.record).active_attempt
        if attempt is None or attempt.number != attempt_numbers[row.id]:
            return None
        return decode_spec(row.spec).on_lost == "retry", attempt.key(row.id)

    found: list[tuple[bool, AttemptKey]] = []
    async for rows in _row_batches(list(attempt_numbers), service):
        found += filter(None, await service.time_slicer.map(find_running_attempt, rows))
    return found


def _parse_full_id(text: str) -> bytes:
    task_id = parse_id(text)
    if task_id is None:
        raise InvalidRequest(f"{text!r} is not a full job ID", field="attempts")
    return task_id
