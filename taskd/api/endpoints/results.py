"""Results of a sweep's tasks."""

import asyncio
from collections.abc import AsyncIterator, Callable, Collection, Iterator
from functools import partial
from itertools import chain, islice, pairwise
from typing import NamedTuple

from msgspec import UNSET

from taskd.api.bodies import NDJSON, encode_lines
from taskd.api.parameters import Flag, ListParameter
from taskd.api.selection import ROW_BATCH_SIZE, find_array_tasks, find_row, find_states
from taskd.api.service import ApiRequest, ApiResponse, Service
from taskd.api.submit.arrays import parse_range
from taskd.api.sweeps import Sweeps, state_without_row
from taskd.api.task_views import parameters_by_index, result_from_row, result_with_metrics
from taskd.api.visibility import check_visible
from taskd.core.tasks.arrays import ARRAY_INDEX_MAX, array_task_index, is_array, short_id
from taskd.core.tasks.sweeps import Sweep
from taskd.errors import InvalidRequest, NotFound
from taskd.protocol.messages import TaskRow, id_text
from taskd.schema.tasks import TaskResult

SELECTED_RANGES_MAX = 100

NUMBERS = ListParameter(
    "numbers", f"Only these array tasks: up to {SELECTED_RANGES_MAX} indexes or ranges, such as 1-50,72"
)
WITH_ARRAY = Flag("with_array", "Start with a line for the array itself")
WITH_HIDDEN = Flag("with_hidden", "For another user's task: return its state without a `result`, instead of an error")
WITHOUT_METRICS = Flag("without_metrics", "Omit the metrics parsed from the output, and the workers of running tasks")
PREFER = ListParameter("prefer", "For each index, prefer the latest task in these states, such as `succeeded`")


class SelectedArrayTasks(NamedTuple):
    """The tasks of a sweep that a request selects."""

    sweep: Sweep
    indexes: Iterator[int]
    array: TaskRow | None = None  # set if the request selects the whole sweep


async def results(request: ApiRequest, service: Service) -> ApiResponse:
    """The result of each current task of a sweep, or of the selected tasks, in index order.

    For any other task, its result. This request does not wait: the state shows whether a task has finished.
    """
    view = result_from_row if WITHOUT_METRICS.read(request.query) else result_with_metrics
    build_result = partial(view, service=service, caller=request.caller)
    selection = await find_selection(request, service)
    if not WITH_HIDDEN.read(request.query):
        check_visible(selection if isinstance(selection, TaskRow) else selection.sweep.first.row)
    if isinstance(selection, TaskRow):
        return ApiResponse(content_type=NDJSON, body=encode_lines([build_result(selection)]))
    first = []
    if selection.array is not None and WITH_ARRAY.read(request.query):
        first = [build_result(await Sweeps(service).with_sweep_state(selection.array))]
    pages = array_task_pages(selection, find_states(PREFER.read(request.query), PREFER.name), service)
    return ApiResponse(content_type=NDJSON, stream=_result_lines(first, selection.sweep, pages, service, build_result))


async def find_selection(request: ApiRequest, service: Service) -> SelectedArrayTasks | TaskRow:
    """Return the single task, or the tasks of a sweep, that the request's path refers to.

    The `numbers` query parameter narrows a sweep to certain indexes. Raises InvalidRequest, NotFound.
    """
    ranges = _selected_ranges(request)
    if chosen := await find_array_tasks(request.argument, request, service, "id"):
        sweep, selected_indexes = chosen
        return SelectedArrayTasks(sweep, (index for index in selected_indexes if _is_within(index, ranges)))
    row = await find_row(request, service)
    if not is_array(row.id):
        if NUMBERS.read(request.query):
            raise InvalidRequest("this task is not an array, so it has no tasks to select", field=NUMBERS.name)
        return row
    sweep = await Sweeps(service).of_array(row.id)
    if not sweep.has_all_arrays:
        rest = f"{short_id(row.id)}.0-{ARRAY_INDEX_MAX}"
        raise NotFound(f"part of this sweep was deleted or is on a scheduler that is offline. The rest is {rest}")
    return SelectedArrayTasks(sweep, chain.from_iterable(sweep.indexes(*bounds) for bounds in ranges), row)


def _is_within(index: int, ranges: Collection[tuple[int, int]]) -> bool:
    return any(first <= index <= last for first, last in ranges)


def _selected_ranges(request: ApiRequest) -> list[tuple[int, int]]:
    """Parse the `numbers` parameter into sorted, inclusive ranges (default: all indexes). Raises InvalidRequest."""
    ranges = sorted(parse_range(text, NUMBERS.name) for text in NUMBERS.read(request.query))
    if len(ranges) > SELECTED_RANGES_MAX or any(last >= first for (_, last), (first, _) in pairwise(ranges)):
        raise InvalidRequest(f"specify at most {SELECTED_RANGES_MAX} ranges that do not overlap", field=NUMBERS.name)
    return ranges or [(0, ARRAY_INDEX_MAX)]


async def array_task_pages(
    selection: SelectedArrayTasks, preferred: Collection[int], service: Service
) -> AsyncIterator[list[bytes]]:
    """Yield the IDs of the selected array tasks, in pages.

    A retried index has several runs. Use the latest run in a `preferred` state, or else the latest run.
    """
    sweep, indexes, _ = selection
    while page := {index: sweep.current_task_id(index) for index in islice(indexes, ROW_BATCH_SIZE)}:
        if preferred:
            page.update(await _preferred_runs(sweep, page.keys(), preferred, service))
        yield list(page.values())
        await asyncio.sleep(0)


async def _preferred_runs(
    sweep: Sweep, indexes: Collection[int], preferred: Collection[int], service: Service
) -> dict[int, bytes]:
    """Map each retried index of a sweep to the ID of its latest task in a `preferred` state, if any."""
    runs: list[bytes] = []  # oldest first
    for index in indexes:
        was_retried = sweep.array_with(index) is not sweep.first
        if was_retried:
            runs += reversed(sweep.history(index))
    if not runs:
        return {}
    states = await service.tasks.states(runs)
    return {array_task_index(run): run for run in runs if states.get(run) in preferred}


async def _result_lines(
    first: list[TaskResult],
    sweep: Sweep,
    pages: AsyncIterator[list[bytes]],
    service: Service,
    build_result: Callable[[TaskRow], TaskResult],
) -> AsyncIterator[bytes]:
    """Yield JSON lines: the results in `first`, then one result per array task in `pages`."""
    parameters_for_index = parameters_by_index(sweep)
    is_hidden = not sweep.first.row.type

    def placeholder_result(task_id: bytes) -> TaskResult:
        """Return a result for an unmaterialized array task, which is either queued or cancelled."""
        index = array_task_index(task_id)
        array = sweep.array_with(index)
        state = state_without_row(array).display_name
        return TaskResult(
            id_text(task_id),
            state,
            result=UNSET if is_hidden else None,
            index=index,
            array=id_text(array.id),
            parameters=parameters_for_index(index),
            hidden=is_hidden,
        )

    if first:
        yield encode_lines(first)
    async for task_ids in pages:
        found = {row.id: build_result(row) for row in await service.tasks.rows(task_ids)}
        yield encode_lines([found.get(task_id) or placeholder_result(task_id) for task_id in task_ids])
