"""Validates that a task with `after_files` can receive the files of its upstream tasks."""

from collections.abc import Mapping

from taskd.core.tasks.arrays import has_index
from taskd.core.tasks.spec import ArraySpec, TaskSpec
from taskd.errors import InvalidRequest
from taskd.files.after_files import input_directory_name
from taskd.protocol.messages import id_text

FIELD = "after_files"


def check_sources(owner: str, upstreams: Mapping[bytes, TaskSpec]) -> None:
    """Raise InvalidRequest unless a task of `owner` can receive the files of `upstreams` (keyed by ID).

    All must belong to that owner, at least one must return files, and no two may need the same directory in inputs/.
    """
    for spec in upstreams.values():
        if spec.owner != owner:
            raise InvalidRequest(
                f"a task in `after` belongs to {spec.owner}, and only its owner may use its files", field=FIELD
            )
    sources = {task_id: spec for task_id, spec in upstreams.items() if spec.files is not None and spec.files.fetch}
    if not sources:
        raise InvalidRequest("the earlier tasks return no files: submit them with --fetch PATTERN", field=FIELD)
    arrays = [spec.array for spec in sources.values() if spec.array is not None]
    if len(arrays) > 1:
        problem = "the tasks of several sweeps cannot share inputs/INDEX/"
        raise InvalidRequest(f"{problem}: collect the files of each sweep with a separate task", field=FIELD)
    taken = set[str]()
    for task_id, spec in sources.items():
        if spec.array is not None:
            continue
        directory = input_directory_name(
            id_text(task_id), spec.name, spec.array_task.index if spec.array_task is not None else None
        )
        if directory in taken or _is_array_task_directory(directory, arrays):
            problem = f"two earlier tasks would have their files in inputs/{directory}/"
            raise InvalidRequest(f"{problem}: give them different names with --name", field=FIELD)
        taken.add(directory)


def _is_array_task_directory(directory: str, arrays: list[ArraySpec]) -> bool:
    """Whether a task of these upstream arrays uses this directory under `inputs/`, named after its index."""
    is_number = directory.isdecimal() and directory == str(int(directory))  # "07" is not the directory of task 7.
    if not is_number:
        return False
    return any(has_index(array, int(directory)) for array in arrays)
