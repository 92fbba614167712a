"""Checks which files of finished tasks the file store still has, for `taskd show` and for new tasks that need them.

There are three kinds: a task's input files, its result files, and the saved state of a `resume` task.
"""

from collections import Counter
from collections.abc import AsyncIterator
from typing import Literal

from taskd.api.selection import scan_rows
from taskd.api.service import Receipt, Service
from taskd.api.sweeps import Sweeps
from taskd.core.events import NewTask
from taskd.core.tasks.archives import AbsentArchives, Deletion, inherited_states, referenced_archives
from taskd.core.tasks.arrays import array_size, is_array
from taskd.core.tasks.checkpoints import latest_result_files, state_for_retry
from taskd.core.tasks.schedule import ScheduledRun
from taskd.core.tasks.spec import FINAL, SUCCEEDED, Condition, TaskSpec, decode_record, decode_spec, input_archives
from taskd.errors import FilesDeleted
from taskd.protocol.messages import TaskRow, id_text
from taskd.schema.tasks import StoredFiles
from taskd.store.base import Query
from taskd.util.formats.deletions import deletion_text

SHOWN_ARRAY_TASKS_MAX = 20_000  # The tasks of a larger sweep are not read for `taskd show`.

FilesKind = Literal["sent", "returned", "state"]


# -- Showing -----------------------------------------------------------------------------------------------------------


async def stored_files(row: TaskRow, service: Service) -> list[StoredFiles]:
    """Report whether a finished command's or sweep's files are still stored, or else why and when they were deleted.

    The result counts tasks by file kind and status. Raises Unavailable.
    """
    spec = decode_spec(row.spec)
    if spec.type != "command" or spec.files is None:
        return []
    groups: list[tuple[FilesKind, set[str]]] = []
    if inputs := set(input_archives(spec)):
        groups.append(("sent", inputs))
    if spec.array is None or array_size((await Sweeps(service).of_array(row.id)).first.array) <= SHOWN_ARRAY_TASKS_MAX:
        async for task in _finished_tasks(row, service):
            if (results := _result_archives(task)) is not None:
                groups.append(("returned", results))
            if not task.retried_as and (state := _state_archives(task)):
                groups.append(("state", state))
    absent = await service.node.absent_archives({name for _, names in groups for name in names})
    return _count_by_status(groups, absent)


def _count_by_status(groups: list[tuple[FilesKind, set[str]]], absent: AbsentArchives) -> list[StoredFiles]:
    """Count tasks by file kind and status (stored, missing, or the reason for deletion).

    Each of `groups` has the names of one task's archives of one kind.
    """
    counts = Counter[tuple[FilesKind, str]]()
    deleted_utc: dict[tuple[FilesKind, str], float] = {}
    for kind, names in groups:
        if (deletion := latest_deletion(names, absent)) is not None:
            counts[kind, deletion.reason] += 1
            deleted_utc[kind, deletion.reason] = max(deletion.at_utc, deleted_utc.get((kind, deletion.reason), 0.0))
        else:
            counts[kind, "stored" if absent.keys().isdisjoint(names) else "missing"] += 1
    return [
        StoredFiles(kind, status, count, deleted_utc.get((kind, status))) for (kind, status), count in counts.items()
    ]


def latest_deletion(names: set[str], absent: AbsentArchives) -> Deletion | None:
    """Return the latest recorded deletion of any of these archives."""
    return max(filter(None, map(absent.get, names)), key=lambda deletion: deletion.at_utc, default=None)


async def _finished_tasks(row: TaskRow, service: Service) -> AsyncIterator[TaskRow]:
    """Yield the task itself if it has finished or, for an array, the finished tasks of its sweep."""
    if is_array(row.id):
        async for array_task in scan_rows(Query(states=tuple(FINAL), array=row.id), Sweeps(service)):
            yield array_task
    elif row.state in FINAL:
        yield row


def _result_archives(row: TaskRow) -> set[str] | None:
    """Return the name of the archive with a task's result files, as a set, or None if it has no result files.

    The set is empty if the files are small enough to be stored in the task's row.
    """
    attempts = decode_record(row.record).attempts
    files = latest_result_files(attempts if decode_spec(row.spec).resumes else attempts[-1:])
    if files is None:
        return None
    return {files.name} if files.data is None else set()


def _state_archives(row: TaskRow) -> set[str]:
    """Return the archives of the latest saved state, which a retry of this task would resume from."""
    state = state_for_retry(row)
    if state is None or state.newest is None:
        return set()
    return set(state.newest.snapshot.archives)


# -- Submitting --------------------------------------------------------------------------------------------------------


async def submit_with_inputs(
    tasks: list[NewTask], service: Service, run: ScheduledRun | None = None, *, may_use_reserve: bool = False
) -> Receipt:
    """Submit tasks, and protect the files that they need from earlier tasks against deletion.

    Raises FilesDeleted if such files are already gone, because the new task would fail.
    """
    specs = [task.spec for task in tasks if task.spec.files is not None]
    if not specs:
        return await service.tasks.submit(tasks, run, may_use_reserve=may_use_reserve)
    required = await _required_archives(specs, service)
    # Check first, so that a rejected request protects nothing. Check again to catch deletions in between.
    _check_not_deleted(required, await service.node.absent_archives(set(required)), service)
    async with service.node.protecting_archives(
        required.keys() | await _archives_kept_by_retries(specs, service)
    ) as absent:
        _check_not_deleted(required, absent, service)
        return await service.tasks.submit(tasks, run, may_use_reserve=may_use_reserve)


def permanent_deletions(absent: AbsentArchives, service: Service) -> dict[str, Deletion]:
    """Return the permanent deletions among these absent archives, by archive name.

    An eviction is not permanent while another scheduler is offline, because that scheduler may still have a replica.
    """
    deletions = {name: deletion for name, deletion in absent.items() if deletion is not None}
    if deletions and service.cluster.is_any_scheduler_offline():
        return {name: deletion for name, deletion in deletions.items() if deletion.reason != "evicted"}
    return deletions


def _check_not_deleted(required: dict[str, bytes], absent: AbsentArchives, service: Service) -> None:
    """Raise FilesDeleted if a required archive was permanently deleted. `required` maps each to its source task."""
    for name, deletion in permanent_deletions(absent, service).items():
        if name in required:
            source = id_text(required[name])
            raise FilesDeleted(
                f"the files of task {source} are needed, but they were "
                f"{deletion_text(deletion.reason, deletion.at_utc)}",
                advice=f"run that task again first: taskd retry {source}",
            )


async def _required_archives(specs: list[TaskSpec], service: Service) -> dict[str, bytes]:
    """Map the archives that these tasks need from finished dependencies (`after_files`) to their producers."""
    conditions = set[Condition]().union(*(spec.after for spec in specs if spec.files and spec.files.after_files))
    required: dict[str, bytes] = {}
    for condition in conditions:
        for row in await service.tasks.rows([condition.id]):
            if not decode_spec(row.spec).returns_files:
                continue
            async for task in _finished_tasks(row, service):
                if task.state == SUCCEEDED or condition.allows_failure:
                    results = _result_archives(task)
                    required |= dict.fromkeys(_state_archives(task) if results is None else results, task.id)
    return required


async def _archives_kept_by_retries(specs: list[TaskSpec], service: Service) -> set[str]:
    """Return the archives to protect from deletion because some of these tasks are retries.

    These are the archives of the saved states that retries resume from, and the results and snapshots of retried sweeps
    that finished more than `finished_age_max` ago. Such a sweep's files are already due for deletion, but the retry
    makes it unfinished, so they are needed again. The files of a more recent sweep are not at risk yet.
    """
    names = {name for spec in specs for state in inherited_states(spec) for name in state.archives}
    retried = [spec.retry_of for spec in specs if spec.array is not None and spec.retry_of]
    if not retried:
        return names
    expired_before_utc = service.node.now_utc() - service.cluster.finished_age_max_s()
    for row in await service.tasks.rows(retried):
        if 0 < row.finished_s < expired_before_utc:
            async for array_task in _finished_tasks(row, service):
                names |= (_result_archives(array_task) or set()) | referenced_archives(
                    array_task
                ).latest_snapshot_archives
    return names
