"""Finds the files with which the next attempt of a task with `resume` starts."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from itertools import islice

from taskd.api.bodies import answer
from taskd.api.selection import find_own_row
from taskd.api.service import ApiRequest, ApiResponse, Service
from taskd.api.sweeps import Sweeps
from taskd.api.task_views import files_view
from taskd.core.tasks.arrays import is_entry, number_of
from taskd.core.tasks.checkpoints import checkpoints
from taskd.core.tasks.spec import ReturnedFiles, decode_record, decode_spec
from taskd.errors import NotFound
from taskd.protocol.messages import TaskRow
from taskd.schema.tasks import Checkpoint

RETRIES_FOLLOWED_MAX = 1000


async def checkpoint(request: ApiRequest, service: Service) -> ApiResponse:
    """The newest checkpoints of a task, or else of the tasks that it retries."""
    row = await find_own_row(request, service)
    found = map(files_view, await _newest_in_chain(row, service))
    return answer(Checkpoint(next(found, None), next(found, None)))


async def _newest_in_chain(row: TaskRow, service: Service) -> list[ReturnedFiles]:
    async with aclosing(retry_chain(row, service)) as chain:
        async for run in chain:
            if files := checkpoints(decode_record(run.record).attempts):
                return files
    return []


async def retry_chain(row: TaskRow, service: Service) -> AsyncGenerator[TaskRow, None]:
    """A task and the tasks of the same owner that it retries, newest first."""
    runs = [row.id]
    if is_entry(row.id):
        with suppress(NotFound):  # An entry can exist without its array.
            history = (await Sweeps(service).of_row(row)).history(number_of(row.id))
            runs = history[history.index(row.id) :]
    for task_id in islice(runs, RETRIES_FOLLOWED_MAX):  # For a single task, the list grows.
        for run in await service.tasks.rows([task_id]):
            if run.owner != row.owner:
                return
            yield run
            retried = decode_spec(run.spec).retry_of
            if retried and retried not in runs:
                runs.append(retried)
