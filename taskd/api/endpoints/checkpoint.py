"""Finds the files with which the next attempt of a task with `resume` starts."""

from __future__ import annotations

from taskd.api.bodies import answer
from taskd.api.selection import find_own_row
from taskd.api.service import ApiRequest, ApiResponse, Service
from taskd.api.task_views import files_view
from taskd.core.tasks.arrays import entry_id
from taskd.core.tasks.checkpoints import newest_files
from taskd.core.tasks.spec import ReturnedFiles, decode_record, decode_spec
from taskd.protocol.messages import TaskRow
from taskd.schema.tasks import Checkpoint

RETRIES_FOLLOWED_MAX = 1000


async def checkpoint(request: ApiRequest, service: Service) -> ApiResponse:
    """The newest files that an attempt of a task has returned, or else an attempt of the tasks that it retries."""
    row = await find_own_row(request, service)
    return answer(Checkpoint(files_view(await _newest_in_chain(row, service))))


async def _newest_in_chain(row: TaskRow, service: Service) -> ReturnedFiles | None:
    entry = decode_spec(row.spec).entry
    # An entry is not a retry itself: its array is. An array in between may lack the entry's number.
    link = row.id if entry is None else entry.array
    for _ in range(RETRIES_FOLLOWED_MAX):
        task_id = link if entry is None else entry_id(link, entry.number)
        rows = {
            found.id: found for found in await service.tasks.rows(list({link, task_id})) if found.owner == row.owner
        }
        if task_id in rows and (files := newest_files(decode_record(rows[task_id].record).attempts)):
            return files
        link = decode_spec(rows[link].spec).retry_of if link in rows else b""
        if not link:
            break
    return None
