"""Deletes the kept directories and the stored files of a user's finished tasks. The tasks themselves stay."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator
from contextlib import aclosing

import msgspec
from msgspec.structs import replace

from taskd.api.bodies import answer, decode
from taskd.api.directories import places_of, states_of, why_forbidden
from taskd.api.selection import ROWS_AT_ONCE, find_states, scan_pages, selected
from taskd.api.service import ApiRequest, ApiResponse, Service
from taskd.api.sweeps import Sweeps
from taskd.core.tasks.arrays import is_array
from taskd.core.tasks.spec import (
    FINAL,
    Outcome,
    ResumeState,
    TaskSpec,
    TaskState,
    decode_report,
    decode_spec,
    sent_archives,
)
from taskd.errors import Conflict, Forbidden
from taskd.files.directory_query import DirectoryId
from taskd.formats.natural_order import natural_key
from taskd.protocol.messages import TaskRow, id_text
from taskd.schema.directories import Cleaned
from taskd.schema.tasks import Selection
from taskd.store.base import Query

_selection = msgspec.json.Decoder(Selection)


async def clean(request: ApiRequest, service: Service) -> ApiResponse:
    """Clean the selected tasks. A sweep stands for all its entries and retries."""
    selection = decode(_selection, request.body)
    needed, entered = await _needs_of_unfinished(request.caller.user, service)
    directories: dict[DirectoryId, int] = {}  # the worker of each
    archives: dict[str, float] = {}  # when the task of each has ended
    given_up: set[bytes] = set()
    sent: set[str] = set()  # Tasks often share their inputs, so those that stay are not reported.
    async for row in _finished_tasks(selection, request, service):
        spec = decode_spec(row.spec)
        names = _replaceable_inputs(spec)
        sent.update(names)
        names += (name for state in _inherited_by(spec) for name in state.archives)
        for place in places_of(row):
            report = decode_report(place.attempt.report)
            is_own = place.directory.fence == place.attempt.key(row.id).fence
            if is_own and (report.left is not None or place.attempt.outcome is not Outcome.OK):
                directories[place.directory] = place.attempt.worker
            if report.files is not None and report.files.data is None:
                names.append(report.files.name)
            names += (name for copy in place.attempt.copies for name in (*copy.archives, copy.output))
        for name in names:
            archives[name] = max(row.finished_s, archives.get(name, 0.0))
        is_needed = row.id in needed or (spec.entry is not None and spec.entry.array in needed)
        if spec.files is not None and not is_needed:
            given_up.add(row.id)
    unneeded = {directory: worker for directory, worker in directories.items() if directory.fence not in entered}
    states = dict.fromkeys(directories, "in_use") | await states_of(unneeded, service, removes=True)
    freed_bytes, staying = await service.node.delete_archives(request.caller.user, archives, given_up)
    counts = Counter(states.values())
    silent = {directories[directory] for directory, state in states.items() if state == "unreachable"}
    unreachable = sorted(map(service.cluster.node_name, silent), key=natural_key)
    did = f"deleted {counts['kept']} directories, and {freed_bytes} bytes of stored files"
    return answer(Cleaned(counts["kept"], freed_bytes, counts["in_use"] + len(staying - sent), unreachable), did=did)


def _inherited_by(spec: TaskSpec) -> list[ResumeState]:
    if spec.array is not None:
        return list(spec.array.inherited.values())
    return [spec.files.inherited] if spec.files is not None and spec.files.inherited is not None else []


def _replaceable_inputs(spec: TaskSpec) -> list[str]:
    """The archives that a retry would send again. Those of an entry go with its array."""
    if spec.files is None or spec.entry is not None:
        return []
    return [name for name in sent_archives(spec) if name != spec.files.input]  # A retry cannot resend standard input.


async def _finished_tasks(selection: Selection, request: ApiRequest, service: Service) -> AsyncIterator[TaskRow]:
    """The tasks to clean, with the ended arrays of a sweep unless a state chooses among its entries.

    Raises Forbidden, and Conflict for a task that is named and has not ended.
    """
    sweeps = Sweeps(service)
    arrays: dict[bytes, None] = {}
    async with aclosing(selected(selection, TaskState if selection.ids else FINAL, request, service)) as batches:
        async for rows in batches:
            for row in rows:
                if why := why_forbidden(row, request):
                    raise Forbidden(why)
                if is_array(row.id):
                    arrays |= dict.fromkeys(part.id for part in (await sweeps.of(row.id)).parts)
                elif row.state in FINAL:
                    yield row
                else:
                    raise Conflict(f"task {id_text(row.id)} has not ended")
    # A sweep has failed if one entry has. So `--state failed` must not take the results of the others.
    states = FINAL.intersection(find_states(selection.states, "states") or FINAL)
    if not states:
        return
    for array in arrays:
        async for row in _scan(Query(states=tuple(states), array=array), service):
            if not why_forbidden(row, request):
                yield row
        for row in await service.tasks.rows([array]):
            if row.state in FINAL and states == FINAL and not why_forbidden(row, request):
                yield row


async def _needs_of_unfinished(owner: str, service: Service) -> tuple[set[bytes], set[str]]:
    """What the unfinished tasks of an owner will read.

    Returns:
        The tasks and arrays whose returned files they get, by `after_files`. And the fencing tokens of the directories
        in which they start, by `taskd exec` or `resume`.
    """
    entered: set[str] = set()
    pending: set[bytes] = set()
    async for row in _scan(Query(states=tuple(set(TaskState) - FINAL), owners=(owner,), types=("command",)), service):
        spec = decode_spec(row.spec)
        if spec.exec_of is not None:
            entered.add(spec.exec_of.fence)
        if spec.files is not None and spec.files.after_files:
            pending.update(condition.id for condition in spec.after)
        entered.update(directory.fence for state in _inherited_by(spec) for directory in state.directories)
    sources = {b""}
    while pending := pending - sources:
        part = [pending.pop() for _ in range(min(len(pending), ROWS_AT_ONCE))]
        sources.update(part)
        for row in await service.tasks.rows(part):
            pending.update((decode_spec(row.spec).retry_of, row.retried_as or b""))
    return sources, entered


async def _scan(query: Query, service: Service) -> AsyncIterator[TaskRow]:
    async for rows in scan_pages(replace(query, limit=ROWS_AT_ONCE), service.tasks):
        for row in rows:
            yield row
