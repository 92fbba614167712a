"""Replaces a task's input archives when it is retried."""

from collections.abc import Sequence

from msgspec.structs import replace

from taskd.api.ids import parse_id
from taskd.api.submit.files import build_files_spec, check_archive_count, file_constraints
from taskd.api.submit.per_task_files import with_newer_archives
from taskd.core.tasks.spec import TaskSpec
from taskd.errors import Forbidden, InvalidRequest
from taskd.schema.tasks import FileReplacement, Submission


def has_input_archives(spec: TaskSpec) -> bool:
    """Whether a task is a command with `send`, `data` or `project`."""
    files = spec.files
    if spec.array is not None and spec.array.send:
        return True
    if spec.type != "command" or files is None:
        return False
    return bool(files.send or files.data or files.project)


def replacements_by_task_id(replacements: Sequence[FileReplacement]) -> dict[bytes, FileReplacement]:
    """Validate the new input files in a retry request, and index them by the ID of the task being retried.

    Raises InvalidRequest.
    """
    by_id: dict[bytes, FileReplacement] = {}
    for index, replacement in enumerate(replacements):
        if not (replacement.send or replacement.data or replacement.project or replacement.per_task_archives):
            raise InvalidRequest("specify `send`, `data`, `project` or `per_task_archives`", field=f"files[{index}]")
        for text in replacement.ids:
            task_id = parse_id(text.lower())
            if task_id is None or task_id in by_id:
                raise InvalidRequest(f"{text!r} is not a full task ID, or appears twice", field=f"files[{index}].ids")
            by_id[task_id] = replacement
    return by_id


def with_replaced_files(spec: TaskSpec, replacement: FileReplacement, user: str) -> TaskSpec:
    """For a retry, return `spec` with its input archives replaced and its implied constraints updated.

    Raises InvalidRequest, Forbidden.
    """
    if spec.owner != user:  # The files are code that would run with the owner's permissions.
        raise Forbidden(f"the task belongs to {spec.owner}, and only its owner can replace its files")
    if spec.files is None or not has_input_archives(spec):
        raise InvalidRequest(
            "only a command with `send`, `data` or `project` can have its files replaced", field="files"
        )
    submission = Submission(
        send=replacement.send,
        data=replacement.data,
        project=replacement.project,
        fetch=spec.files.fetch,
        resume=spec.files.resume,
        input_file=spec.files.input,
        cwd=spec.cwd,
        software=spec.software,
    )
    files = replace(build_files_spec(submission), after_files=spec.files.after_files)
    if spec.array is not None:
        check_archive_count(files, len(spec.array.send), "files")
    array = spec.array
    if replacement.per_task_archives:
        if array is None:
            raise InvalidRequest("only an array can have per-task files", field="files")
        array = with_newer_archives(array, replacement.per_task_archives)
    constraints = list(spec.constraints)
    for implied in file_constraints(spec.files):
        if implied in constraints:
            constraints.remove(implied)  # Only once, because the user may have specified the same constraint.
    return replace(spec, array=array, files=files, constraints=(*constraints, *file_constraints(files)))
