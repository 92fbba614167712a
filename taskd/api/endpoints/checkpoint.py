"""The state that a `resume` task continues from, in its next attempt or in a retry."""

from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from taskd.api.bodies import json_response
from taskd.api.directories import RemoteDirectory, attempt_directories, query_directory_states
from taskd.api.selection import ROW_BATCH_SIZE, find_modifiable_row, scan_rows
from taskd.api.service import ApiRequest, ApiResponse, Service
from taskd.api.stored_files import latest_deletion, permanent_deletions
from taskd.core.tasks.archives import inherited_states
from taskd.core.tasks.checkpoints import parse_fence_task_id, resume_state
from taskd.core.tasks.spec import (
    Outcome,
    ResumeState,
    SavedSnapshot,
    TaskSpec,
    decode_record,
    decode_report,
    decode_spec,
)
from taskd.files.directory_query import DirectoryId
from taskd.schema.tasks import Checkpoint, SnapshotView, UsedDirectoryView
from taskd.store.base import Query


async def checkpoint(request: ApiRequest, service: Service) -> ApiResponse:
    """The snapshots and directories that a task's next attempt can start from."""
    row = await find_modifiable_row(request, service)
    spec = decode_spec(row.spec)
    state = resume_state(row.id, spec, decode_record(row.record)) if spec.resumes else ResumeState(row.id)
    return json_response(
        Checkpoint(
            chain=state.chain.hex(),
            snapshots=list(map(_snapshot_view, state.snapshots)),
            directories=[
                UsedDirectoryView(it.fence, it.snapshotted_utc, it.is_lost, it.is_repaired) for it in state.directories
            ],
            fallback=_snapshot_view(state.fallback) if state.fallback is not None else None,
            snapshot_pending=bool(state.required_worker),
        )
    )


def _snapshot_view(saved: SavedSnapshot) -> SnapshotView:
    snapshot = saved.snapshot
    return SnapshotView(snapshot.index, snapshot.packs, snapshot.size_bytes, snapshot.taken_utc, snapshot.is_final)


async def find_repairs(owners: Iterable[str], since_utc: float, service: Service) -> dict[str, int]:
    """Find the directories that these users may have modified ("repaired") with `taskd exec` since `since_utc`.

    A retry must resume from such a directory, because no snapshot has the changes. Returns each directory's worker node
    ID, keyed by fencing token. Reads only the database, so it works even if a worker is gone.
    """
    repaired = {}
    async for row in scan_rows(
        Query(types=("command",), owners=tuple(owners), finished_after_utc=since_utc), service.tasks
    ):
        if b"exec_of" not in row.spec or decode_spec(row.spec).exec_of is None:  # The first check is much faster.
            continue
        for _, attempt, directory in attempt_directories(row):
            has_started = attempt.outcome is not Outcome.SPAWN_FAILED
            if has_started and not decode_report(attempt.report).has_no_file_changes:
                repaired[directory.fence] = attempt.worker
    return repaired


async def without_deleted_snapshots(
    states: dict[bytes, ResumeState], origins: Mapping[bytes, str], service: Service
) -> dict[bytes, ResumeState]:
    """Return the resume states that retries can still use, given that the file store may have deleted snapshots.

    `states` and `origins` (the role of the submitting node) are keyed by task ID. If a task's latest snapshot was
    deleted, its retry continues in the directory on its worker instead. If that is also gone or belongs to another
    origin, the state is dropped, unless an offline scheduler may still have the snapshot. A missing snapshot with no
    recorded deletion is ignored.
    """
    latest_archives = {
        task_id: set(state.newest.snapshot.archives) for task_id, state in states.items() if state.newest is not None
    }
    absent = await service.node.absent_archives(set[str]().union(*latest_archives.values()))
    with_deleted_snapshot = {
        task_id for task_id, names in latest_archives.items() if latest_deletion(names, absent) is not None
    }
    deleted_everywhere = permanent_deletions(absent, service)
    with_lost_snapshot = {
        task_id
        for task_id in with_deleted_snapshot
        if any(name in deleted_everywhere for name in latest_archives[task_id])
    }
    usable = {task_id: state for task_id, state in states.items() if task_id not in with_lost_snapshot}
    last_attempts = await _last_attempts({task_id: states[task_id] for task_id in with_deleted_snapshot}, service)
    directory_states = await query_directory_states(
        {location.directory: location.attempt.worker for location in last_attempts.values()}, service
    )
    for task_id, location in last_attempts.items():
        may_enter = location.directory.origin == origins[task_id]
        if may_enter and directory_states[location.directory] != "gone":
            usable[task_id] = replace(
                states[task_id], newest=None, while_running=(), fallback=None, required_worker=location.attempt.worker
            )
    return usable


async def _last_attempts(states: dict[bytes, ResumeState], service: Service) -> dict[bytes, RemoteDirectory]:
    """Map each `resume` task's ID to the last attempt that ran in its directory, if that is still on record.

    The attempt can belong to an earlier task, because a retry that never started just passes on what it inherited.
    """
    fences = [directory.fence for state in states.values() for directory in state.directories]
    task_ids = list(set(map(parse_fence_task_id, fences)))
    started: dict[str, RemoteDirectory] = {}  # by fencing token
    for start in range(0, len(task_ids), ROW_BATCH_SIZE):
        for row in await service.tasks.rows(task_ids[start : start + ROW_BATCH_SIZE]):
            started |= {
                location.directory.fence: location
                for location in attempt_directories(row)
                if location.attempt.origin is not None
            }
    last_attempts = {}
    for task_id, state in states.items():
        for directory in state.directories:  # oldest first
            if directory.fence in started:
                last_attempts[task_id] = started[directory.fence]
    return last_attempts


async def protect_resume_directories(retries: Iterable[TaskSpec], service: Service) -> None:
    """Tell workers not to evict the directories that hold the only copy of these retries' saved state.

    This includes state that a retry abandons. A worker cannot protect them by itself: it does not know about retries
    queued at the leader, or that a directory's snapshot was deleted.
    """
    workers = {}  # by directory
    for spec in retries:
        for state in inherited_states(spec):
            if worker := state.required_worker or state.displaced_worker:
                workers[DirectoryId(spec.owner, spec.origin, state.chain.hex())] = worker
    await query_directory_states(workers, service, should_protect=True)
