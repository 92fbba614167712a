"""Deletes the kept directories and stored files of finished tasks. The tasks themselves remain."""

from collections import Counter
from collections.abc import AsyncIterator
from contextlib import aclosing

import msgspec
from msgspec.structs import replace

from taskd.api.bodies import decode, json_response
from taskd.api.directories import attempt_directories, origin_forbidden_reason, query_directory_states
from taskd.api.selection import find_owners, find_states, scan_rows, select_tasks
from taskd.api.service import ApiRequest, ApiResponse, CleanRequest, Service
from taskd.api.sweeps import Sweeps
from taskd.core.tasks.archives import find_archive_names, inherited_states
from taskd.core.tasks.arrays import is_array
from taskd.core.tasks.spec import (
    FINAL,
    Outcome,
    TaskState,
    decode_record,
    decode_report,
    decode_spec,
    input_archives,
)
from taskd.errors import Conflict, Forbidden, short_list
from taskd.files.directory_query import DirectoryId
from taskd.protocol.messages import TaskRow, id_text
from taskd.schema.directories import Cleaned
from taskd.schema.tasks import Selection
from taskd.store.base import UNFINISHED, Query
from taskd.util.formats.natural_order import natural_key

OWNERS_LOGGED_MAX = 10

_selection = msgspec.json.Decoder(Selection)


async def clean(request: ApiRequest, service: Service) -> ApiResponse:
    """Delete the directories and archives of the selected tasks, and report what was deleted and what remains.

    Files that other tasks need are kept. A sweep includes all its tasks and retries.
    """
    selection = decode(_selection, request.body)
    targets = _CleanupTargets()
    async for row in _finished_tasks(selection, request, service):
        targets.add(row)
    clean_request = targets.clean_request
    clean_request.idle_owners.update(await _idle_owners(selection, request, service))
    clean_request.owners.update(clean_request.idle_owners)
    needed = await _needed_directories(clean_request.owners, service)
    unneeded = {directory: worker for directory, worker in targets.directories.items() if directory.fence not in needed}
    states = dict.fromkeys(targets.directories, "in_use") | await query_directory_states(
        unneeded, service, should_remove=True
    )
    archives = await service.node.clean_archives(clean_request)
    counts = Counter(states.values())
    unreachable_workers = {
        targets.directories[directory] for directory, state in states.items() if state == "unreachable"
    }
    cleaned = Cleaned(
        directories=counts["kept"],
        stored_bytes=archives.deleted_bytes,
        in_use=counts["in_use"] + len((archives.remaining & clean_request.archives.keys()) - targets.input_archives),
        unreachable=sorted(map(service.cluster.node_name, unreachable_workers), key=natural_key),
        shared_inputs=len(archives.remaining & targets.input_archives),
        inline_files=targets.inline_count,
        cached_on=sorted(map(service.cluster.node_name, targets.caching_workers), key=natural_key),
    )
    description = f"{cleaned.directories} directories, and {cleaned.stored_bytes} bytes of stored files"
    owners_text = short_list(sorted(clean_request.owners), OWNERS_LOGGED_MAX) or "nobody"
    return json_response(
        cleaned,
        audit_note=f"deleted {description} of {owners_text}",
    )


class _CleanupTargets:
    """Collects the archives and directories of finished tasks."""

    def __init__(self) -> None:
        self.clean_request = CleanRequest()
        self.directories: dict[DirectoryId, int] = {}  # values are worker node IDs
        self.input_archives: set[str] = set()  # a subset of those in `clean_request`
        self.inline_count = 0
        self.caching_workers: set[int] = set()

    def add(self, row: TaskRow) -> None:
        """Mark a task's archives and directories for deletion, and count the files that cannot be deleted."""
        self.clean_request.owners.add(row.owner)
        for name in find_archive_names(row.spec, row.record):
            self.clean_request.tasks.add(row.id)
            self.clean_request.archives[name] = max(row.finished_s, self.clean_request.archives.get(name, 0.0))
        if inputs := input_archives(decode_spec(row.spec)):
            self.input_archives.update(inputs)
            self.caching_workers.update(attempt.worker for attempt in decode_record(row.record).attempts)
        for location in attempt_directories(row):
            report = decode_report(location.attempt.report)
            # An exec task only borrows its directory. A successful attempt that left no files keeps no directory.
            owns_directory = location.directory.fence == location.attempt.key(row.id).fence
            if owns_directory and (report.leftover is not None or location.attempt.outcome is not Outcome.OK):
                self.directories[location.directory] = location.attempt.worker
            if report.files is not None and report.files.data is not None:
                self.inline_count += report.files.count


async def _finished_tasks(selection: Selection, request: ApiRequest, service: Service) -> AsyncIterator[TaskRow]:
    """Yield the finished tasks whose files `taskd clean` should delete.

    A sweep expands to the tasks of all its arrays. Finished arrays are included too, unless the selection filters by
    state. Raises Forbidden, or Conflict if a task selected by ID has not finished.
    """
    sweeps = Sweeps(service)
    arrays: dict[bytes, None] = {}
    async with aclosing(select_tasks(selection, TaskState if selection.ids else FINAL, request, service)) as batches:
        async for rows in batches:
            for row in rows:
                if reason := origin_forbidden_reason(row, request):
                    raise Forbidden(reason)
                if is_array(row.id):
                    arrays |= dict.fromkeys(array_run.id for array_run in (await sweeps.of_array(row.id)).arrays)
                elif row.state in FINAL:
                    yield row
                else:
                    raise Conflict(f"task {id_text(row.id)} has not finished")
    # A sweep counts as failed if any of its tasks failed, so `--state failed` must not delete the others' results.
    states = FINAL.intersection(find_states(selection.states, "states") or FINAL)
    if not states:
        return
    for array in arrays:
        async for row in scan_rows(Query(states=tuple(states), array=array), service.tasks):
            if not origin_forbidden_reason(row, request):
                yield row
        for row in await service.tasks.rows([array]):
            if row.state in FINAL and states == FINAL and not origin_forbidden_reason(row, request):
                yield row


async def _idle_owners(selection: Selection, request: ApiRequest, service: Service) -> list[str]:
    """Return the owners whose unreferenced archives can also be deleted.

    The request must select all their tasks, and none may be unfinished: an unfinished task may have stored a result
    that its row does not reference yet.
    """
    if selection != Selection(owners=selection.owners) or request.origin == "worker":
        return []
    owners = find_owners(selection.owners, request)
    return [owner for owner in owners if not await service.tasks.list(replace(UNFINISHED, owners=(owner,), limit=1))]


async def _needed_directories(owners: set[str], service: Service) -> set[str]:
    """Return the fencing tokens of the directories that unfinished `taskd exec` or `resume` tasks will start in."""
    needed: set[str] = set()
    if not owners:
        return needed
    async for row in scan_rows(replace(UNFINISHED, owners=tuple(owners), types=("command",)), service.tasks):
        spec = decode_spec(row.spec)
        if spec.exec_of is not None:
            needed.add(spec.exec_of.fence)
        needed.update(directory.fence for state in inherited_states(spec) for directory in state.directories)
    return needed
