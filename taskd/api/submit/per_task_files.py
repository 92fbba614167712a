"""Validates an array's per-task files: the `send_each` and `per_task_archives` fields."""

from itertools import islice

from msgspec.structs import replace

from taskd.api.time_slicing import TimeSlicer
from taskd.core.tasks.arrays import BLOCK_ITEMS, ArrayTaskBuilder, indexes_from
from taskd.core.tasks.spec import ArraySpec, PerTaskArchives, encode
from taskd.errors import InvalidRequest, TooLarge
from taskd.schema.tasks import PER_TASK_ARCHIVES_MAX, PER_TASK_PATHS_MAX, Submission

BYTES_MAX = 4 << 20  # For the paths and archive names, which must fit into one frame together with the items.


def check_per_task_files(task: Submission) -> None:
    """Raise InvalidRequest if this submission cannot have per-task files."""
    if task.per_task_archives and not task.send_each:
        raise InvalidRequest("specify in `send_each` which paths each task gets", field="per_task_archives")
    if task.send_each and (task.type != "command" or task.array is None):
        raise InvalidRequest("only a sweep of commands can send separate files to each task", field="send_each")


def with_archives(array: ArraySpec, archives: PerTaskArchives) -> ArraySpec:
    """Return the array with these archives of per-task input files. Raises TooLarge."""
    if len(archives) > PER_TASK_ARCHIVES_MAX or len(encode(archives)) > BYTES_MAX:
        problem = (
            f"the files of a sweep's tasks can have {PER_TASK_ARCHIVES_MAX} archives, and {BYTES_MAX} bytes of paths"
        )
        raise TooLarge(f"{problem}: split it into several sweeps", field="per_task_archives")
    if sum(map(len, archives.values())) > PER_TASK_PATHS_MAX:
        raise TooLarge(
            f"a sweep can have at most {PER_TASK_PATHS_MAX} per-task paths: split it into several sweeps",
            field="per_task_archives",
        )
    return replace(array, archives=archives)


def with_newer_archives(array: ArraySpec, newer: PerTaskArchives) -> ArraySpec:
    """For a retry, return the array with the paths in `newer` moved to their new archives.

    Other paths keep their archives. Raises InvalidRequest, TooLarge.
    """
    replaced = {path for offsets in newer.values() for path in offsets}
    if unknown := replaced.difference(*array.archives.values()):
        raise InvalidRequest(f"no task of this sweep has the path {min(unknown)!r}", field="files")
    archives = dict(newer)
    for name, offsets in array.archives.items():
        if kept := {path: offset for path, offset in offsets.items() if path not in replaced}:
            archives[name] = archives.get(name, {}) | kept
    return with_archives(array, archives)


async def check_complete(array: ArraySpec, array_tasks: ArrayTaskBuilder, time_slicer: TimeSlicer) -> None:
    """Raise InvalidRequest unless `per_task_archives` covers every per-task input file of the array."""
    indexes = indexes_from(array, 0)
    while batch := list(islice(indexes, BLOCK_ITEMS)):
        try:
            await time_slicer.map(array_tasks.per_task_archives, batch)
        except ValueError as error:
            raise InvalidRequest(str(error), field="per_task_archives") from None
