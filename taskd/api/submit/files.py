"""Validates a command's files, input, software and working directory.

Also serves archives to clients that cannot use the file socket, and file store usage to administrators.
"""

from http import HTTPStatus

import msgspec
from msgspec import convert
from msgspec.structs import replace

from taskd.api.bodies import json_response
from taskd.api.endpoints.cluster import TAR_TYPE
from taskd.api.selection import find_row
from taskd.api.service import ApiRequest, ApiResponse, LocalReads, Service
from taskd.api.submit import per_task_files
from taskd.api.task_views import result_from_row
from taskd.core.tasks.constraints import FILES_LABEL, PYTHON_LABEL, SOFTWARE_LABEL, is_label_key
from taskd.core.tasks.spec import FilesSpec, ProjectSpec, SubmitDir
from taskd.errors import Forbidden, InvalidRequest, NotFound, TooLarge
from taskd.files import after_files
from taskd.files.archive import decompress
from taskd.files.patterns import expand_braces, split_parents
from taskd.schema.tasks import (
    FILES_MAX,
    FilesView,
    ProjectRequest,
    SnapshotFilesView,
    Submission,
    SubmitDirectory,
    TaskResult,
)
from taskd.util.formats.limits import INPUT_BYTES_MAX


class _ResultFiles(msgspec.Struct):
    """The file-related fields of a TaskResult."""

    files: FilesView | None = None
    snapshot: SnapshotFilesView | None = None


_result = msgspec.json.Decoder(_ResultFiles)


async def put_files(request: ApiRequest, service: Service) -> ApiResponse:
    """Store an archive."""
    assert request.upload is not None
    return await service.node.put_archive(request.caller, request.argument, request.upload)


async def get_files(request: ApiRequest, service: Service) -> ApiResponse:
    """Download an archive from the file store."""
    return await service.node.get_archive(request.caller, request.argument)


async def file_store(request: ApiRequest, service: Service) -> ApiResponse:
    """File store usage per owner."""
    return json_response(await service.node.file_store())


async def returned_files(request: ApiRequest, service: Service) -> ApiResponse:
    """The archive of the files that a task returned, from its record or the file store."""
    if service.node.is_leader or await service.node.local_reads() is LocalReads.ALL:
        row = await find_row(request, service)
        result: TaskResult | _ResultFiles = result_from_row(row, service, request.caller)
    else:
        # Relay only the lookup of the archive name. A large archive would delay all other messages between the two
        # nodes.
        response = await service.node.relay(replace(request, path=request.path.removesuffix("files") + "result"))
        if response.status != HTTPStatus.OK:
            return response
        result = _result.decode(response.body)
    files = result.files
    if files is None and result.snapshot is not None:
        raise NotFound("this task has returned no files: `taskd fetch` reads the snapshot of its directory", field="id")
    if files is None:
        raise NotFound("this task has not returned any files", field="id")
    if not files.name:
        raise Forbidden("only the owner of a task and administrators can fetch its files")
    if files.data is not None:
        return ApiResponse(content_type=TAR_TYPE, body=decompress(files.data))
    return await service.node.get_archive(request.caller, files.name)


def software_constraints(task: Submission) -> tuple[str, ...]:
    """Validate the `input` and `software` fields, and return the constraint that a worker must have that software.

    Raises InvalidRequest, TooLarge.
    """
    if task.type != "command" and (task.input or task.type != "python"):
        raise InvalidRequest("only a command supports this field", field="input" if task.input else "software")
    if len(task.input) > INPUT_BYTES_MAX:
        problem = f"the input is {len(task.input)} bytes; {INPUT_BYTES_MAX} are allowed"
        raise TooLarge(f"{problem}: store it as a file, and reference it in `input_file`", field="input")
    if task.software and not is_label_key(task.software):
        raise InvalidRequest(f"{task.software!r} is not a valid software name", field="software")
    return (SOFTWARE_LABEL + task.software,) if task.software else ()


def validated_cwd(task: Submission, files: FilesSpec | None) -> str:
    """Validate and return a command's working directory. Raises InvalidRequest."""
    if not (task.cwd.startswith("/") or files is not None):
        raise InvalidRequest("specify an absolute path: it refers to a directory on the worker", field="cwd")
    if task.fetch and task.cwd.startswith("/"):
        problem = "only files in the task's own directory can be fetched, and this command would write to another one"
        raise InvalidRequest(f"{problem}: omit `cwd` or `fetch`", field="cwd")
    if task.resume and task.cwd.startswith("/"):
        problem = "only the task's own directory is snapshotted, and this command would write to another one"
        raise InvalidRequest(f"{problem}: omit `cwd` or `resume`", field="cwd")
    if "\0" in task.cwd:
        raise InvalidRequest("a NUL character cannot be part of a path", field="cwd")
    return task.cwd


def build_files_spec(task: Submission) -> FilesSpec:
    """Validate a submission's file fields and return them as a FilesSpec. Raises InvalidRequest."""
    per_task_files.check_per_task_files(task)
    if task.after_files:
        _check_after_files(task)
    if task.resume and task.type != "command":
        raise InvalidRequest("only command tasks support `resume`", field="resume")
    if not _type_allows_files(task):
        file_fields = {"project": task.project, "send": task.send, "fetch": task.fetch, "data": task.data}
        field = next((name for name, value in file_fields.items() if value), "input_file")
        raise InvalidRequest("only command tasks can send or fetch files", field=field)
    if task.input and task.input_file:
        raise InvalidRequest("specify either `input` or `input_file`, not both", field="input_file")
    start = _start_directory(task)
    levels_up_max = start.count("/") + 1 if start else 0
    for pattern in expand_braces(task.fetch):
        levels_up, rest = split_parents(pattern)
        if pattern.startswith("/") or levels_up > levels_up_max or ".." in rest.split("/"):
            where = "inside the project" if task.project is not None else "inside the task's directory"
            raise InvalidRequest(f"{pattern!r} is not {where}", field="fetch")
    if task.data:
        _check_data_links(task)
    files = FilesSpec(
        send=tuple(dict.fromkeys(task.send)),
        fetch=tuple(task.fetch),
        input=task.input_file,
        data=task.data,
        project=_checked_project(task, task.project) if task.project is not None else None,
        resume=task.resume,
        after_files=task.after_files,
    )
    check_archive_count(files, len(task.send_each), "send")
    return files


def _check_data_links(task: Submission) -> None:
    """Raise InvalidRequest unless each data set has distinct archives and its own path in the task's directory."""
    for link, parts in task.data.items():
        if not isinstance(parts, str) and len(set(parts)) < len(parts):
            raise InvalidRequest(f"the data path {link!r} lists the same archive twice", field="data")
        _check_inner_path(link, "data")
        if not link or any(link.startswith(f"{other}/") for other in task.data):
            raise InvalidRequest(f"{link!r} is the task's directory, or is inside other data", field="data")


def check_archive_count(files: FilesSpec, per_task_count: int, field: str) -> None:
    """Raise InvalidRequest if a task has too many archives, including its per-task archives."""
    count = len(files.required_archives) + per_task_count
    if files.input:
        count -= 1  # The file for stdin does not count.
    if count > FILES_MAX:
        raise InvalidRequest(f"a task can have at most {FILES_MAX} archives", field=field)


def _type_allows_files(task: Submission) -> bool:
    """Whether the task's type supports its file fields. A function can receive files, but not `fetch` or
    `input_file`.
    """
    if task.type == "python":
        return not (task.fetch or task.input_file)
    return task.type == "command"


def _check_after_files(task: Submission) -> None:
    """Raise InvalidRequest unless the task can receive the result files of its dependencies (`after_files`)."""
    if task.type != "command":
        raise InvalidRequest("only command tasks support `after_files`", field="after_files")
    if not task.after:
        raise InvalidRequest(
            "no dependency to take files from: specify the tasks whose files this task needs, with --after ID",
            field="after_files",
        )
    if task.cwd.startswith("/"):
        problem = "the files arrive in the task's own directory, and this command would start in another one"
        raise InvalidRequest(f"{problem}: omit `cwd`", field="after_files")
    if f"{_start_directory(task)}/{after_files.DIRECTORY}".lstrip("/") in task.data:
        raise InvalidRequest(
            f"the files of earlier tasks arrive in {after_files.DIRECTORY}/, which is also the name of a data path: "
            "rename it",
            field="data",
        )


def _start_directory(task: Submission) -> str:
    """Return the directory in which a command starts, relative to its files."""
    return task.project.directory if task.project is not None else ""


def _checked_project(task: Submission, project: ProjectRequest) -> ProjectSpec:
    """Validate a submission's `project` against its other fields, and return the spec. Raises InvalidRequest."""
    if task.cwd:
        raise InvalidRequest(
            "`cwd` cannot be combined with `project`: the task starts in the project directory from which it is "
            "submitted",
            field="cwd",
        )
    _check_inner_path(project.directory, "project.directory")
    if not project.environment:
        return ProjectSpec(project.directory)
    if task.software:
        raise InvalidRequest(
            "`software` cannot be combined with a project that has its own Python environment: "
            "send the software with `send`",
            field="software",
        )
    if not (project.pythons or project.glibc):
        raise InvalidRequest("an environment needs at least one version of Python", field="project.pythons")
    if project.wheelhouse and project.wheelhouse not in task.data:
        raise InvalidRequest(f"{project.wheelhouse!r} is not in `data`", field="project.wheelhouse")
    _check_inner_path(project.list_directory, "project.list_directory")
    for package in project.local_packages:
        _check_inner_path(package.path, "project.local_packages")
    return convert(project, ProjectSpec, from_attributes=True)


def _check_inner_path(path: str, field: str) -> None:
    """Raise InvalidRequest unless the path is empty, or normalized and inside the task's directory."""
    if path and ("\0" in path or not {"", ".", ".."}.isdisjoint(path.split("/"))):
        raise InvalidRequest(f"{path!r} is not a normalized path inside the task's directory", field=field)


def file_constraints(files: FilesSpec) -> tuple[str, ...]:
    """Return the worker constraints implied by a task's files and project environment."""
    project = files.project
    constraints = [FILES_LABEL]
    if project is not None and project.pythons and not project.may_download_python:
        constraints.append("|".join(PYTHON_LABEL + version.strip() for version in sorted(project.pythons)))
    if project is not None and project.processors:
        constraints.append(f"arch in {','.join(sorted(map(str.strip, project.processors)))}")
    if project is not None and project.glibc:
        constraints.append(f"glibc>={project.glibc.strip() or 0}")
    return tuple(constraints)


def build_submit_dir(task: Submission, directory: SubmitDirectory) -> SubmitDir | None:
    """Return the submitter's working directory if the command should start there. Raises InvalidRequest."""
    if "\0" in directory.path:
        raise InvalidRequest("a NUL character cannot be part of a path", field="submit_dir.path")
    if directory.inode >= 1 << 64:
        raise InvalidRequest("the inode number must fit in 64 bits", field="submit_dir.inode")
    if task.type not in ("command", "python"):
        return None
    # A task with `cwd` starts there, and a task with files starts in a scratch directory.
    if task.cwd or task.data or task.project or task.send_each or task.after_files:
        return None
    uses_scratch_files = task.send or task.fetch or task.resume
    if task.type == "command" and uses_scratch_files:
        return None
    return SubmitDir(directory.path, directory.inode, directory.uid, directory.required)
