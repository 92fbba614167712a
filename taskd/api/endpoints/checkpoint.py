"""The state that a `resume` task continues from, in its next attempt or in a retry."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from taskd.api.bodies import answer
from taskd.api.directories import AttemptPlace, places_of, states_of
from taskd.api.selection import ROWS_AT_ONCE, find_own_row, scan_rows
from taskd.api.service import ApiRequest, ApiResponse, Service
from taskd.api.stored_files import deletion_among, final_deletions
from taskd.core.tasks.archives import inherited_states
from taskd.core.tasks.checkpoints import resume_state, task_of_fence
from taskd.core.tasks.spec import KeptCopy, Outcome, ResumeState, TaskSpec, decode_record, decode_report, decode_spec
from taskd.files.directory_query import DirectoryId
from taskd.schema.tasks import Checkpoint, SnapshotView, UsedDirectoryView
from taskd.store.base import Query


async def checkpoint(request: ApiRequest, service: Service) -> ApiResponse:
    """The snapshots and directories that a task's next attempt can start from."""
    row = await find_own_row(request, service)
    spec = decode_spec(row.spec)
    state = resume_state(row.id, spec, decode_record(row.record)) if spec.resumes else ResumeState(row.id)
    return answer(
        Checkpoint(
            chain=state.chain.hex(),
            snapshots=list(map(_copy_view, state.copies)),
            directories=[
                UsedDirectoryView(it.fence, it.copied_utc, it.is_lost, it.is_repaired) for it in state.directories
            ],
            fallback=_copy_view(state.fallback) if state.fallback is not None else None,
            snapshot_pending=bool(state.only_on),
        )
    )


def _copy_view(kept: KeptCopy) -> SnapshotView:
    copy = kept.copy
    return SnapshotView(copy.index, copy.packs, copy.size_bytes, copy.taken_utc, copy.is_final)


async def find_repairs(owners: Iterable[str], since_utc: float, service: Service) -> dict[str, int]:
    """Find the directories that these users may have modified ("repaired") with `taskd exec` since `since_utc`.

    A retry must resume from such a directory, because no snapshot has the changes. Returns each directory's worker node
    ID, keyed by fencing token. Reads only the database, so it works even if a worker is gone.
    """
    repaired = {}
    async for row in scan_rows(
        Query(types=("command",), owners=tuple(owners), ended_after_utc=since_utc), service.tasks
    ):
        if b"exec_of" not in row.spec or decode_spec(row.spec).exec_of is None:  # The first check is much faster.
            continue
        for _, attempt, directory in places_of(row):
            has_started = attempt.outcome is not Outcome.SPAWN_FAILED
            if has_started and not decode_report(attempt.report).has_changed_no_file:
                repaired[directory.fence] = attempt.worker
    return repaired


async def without_deleted_copies(
    states: dict[bytes, ResumeState], origins: Mapping[bytes, str], service: Service
) -> dict[bytes, ResumeState]:
    """Adjust the resume states of finished tasks for snapshots that the file store deleted.

    `states` and `origins` are keyed by task ID. If a task's newest snapshot was deleted, its retry continues in the
    directory on its worker. If that is also gone or belongs to another origin, the state is dropped, unless an offline
    scheduler may still have the snapshot. A missing snapshot with no recorded deletion is ignored.
    """
    newest_archives = {
        task_id: set(state.newest.copy.archives) for task_id, state in states.items() if state.newest is not None
    }
    absent = await service.node.absent_archives(set[str]().union(*newest_archives.values()))
    with_deleted_copy = {
        task_id for task_id, names in newest_archives.items() if deletion_among(names, absent) is not None
    }
    deleted_everywhere = final_deletions(absent, service)
    with_lost_copy = {
        task_id for task_id in with_deleted_copy if any(name in deleted_everywhere for name in newest_archives[task_id])
    }
    usable = {task_id: state for task_id, state in states.items() if task_id not in with_lost_copy}
    last_places = await _last_places({task_id: states[task_id] for task_id in with_deleted_copy}, service)
    directory_states = await states_of(
        {place.directory: place.attempt.worker for place in last_places.values()}, service
    )
    for task_id, place in last_places.items():
        may_enter = place.directory.origin == origins[task_id]
        if may_enter and directory_states[place.directory] != "gone":
            usable[task_id] = replace(
                states[task_id], newest=None, while_running=(), fallback=None, only_on=place.attempt.worker
            )
    return usable


async def _last_places(states: dict[bytes, ResumeState], service: Service) -> dict[bytes, AttemptPlace]:
    """Map each state's task ID to the last attempt that ran in its directory, if that attempt is still on record.

    The attempt can belong to an earlier task, because a retry that never started just passes on what it inherited.
    """
    fences = [directory.fence for state in states.values() for directory in state.directories]
    task_ids = list(set(map(task_of_fence, fences)))
    started: dict[str, AttemptPlace] = {}  # by fencing token
    for start in range(0, len(task_ids), ROWS_AT_ONCE):
        for row in await service.tasks.rows(task_ids[start : start + ROWS_AT_ONCE]):
            started |= {place.directory.fence: place for place in places_of(row) if place.attempt.origin is not None}
    last_places = {}
    for task_id, state in states.items():
        for directory in state.directories:  # oldest first
            if directory.fence in started:
                last_places[task_id] = started[directory.fence]
    return last_places


async def protect_only_states(retries: Iterable[TaskSpec], service: Service) -> None:
    """Tell workers to keep the directories that hold the only state of these retries, or a state that they abandon.

    A worker does not know about retries queued at the leader, or that a directory's snapshot was deleted.
    """
    workers = {}  # by directory
    for spec in retries:
        for state in inherited_states(spec):
            if worker := state.only_on or state.displaced_on:
                workers[DirectoryId(spec.owner, spec.origin, state.chain.hex())] = worker
    await states_of(workers, service, protects=True)
