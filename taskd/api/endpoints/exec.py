"""`taskd exec` for a finished command: runs a new task on the same worker, in the directory that it left."""

import msgspec
from msgspec.structs import asdict, replace

from taskd.api import bodies
from taskd.api.directories import (
    RemoteDirectory,
    attempt_directories,
    directory_gone_error,
    find_callers_command,
    query_worker,
)
from taskd.api.endpoints.streams import check_allows_exec
from taskd.api.ids import RequestIds
from taskd.api.service import ApiRequest, ApiResponse, Service
from taskd.api.stored_files import submit_with_inputs
from taskd.api.submit.files import file_constraints
from taskd.api.submit.idempotency import count_existing
from taskd.api.submit.validate import build_new_tasks
from taskd.core.events import NewTask
from taskd.core.tasks.arrays import short_id
from taskd.core.tasks.job_numbers import SLURM_JOB
from taskd.core.tasks.size_limits import check_spec_size
from taskd.core.tasks.spec import FINAL, Condition, ExecTarget, FilesSpec, TaskSpec, TaskState, encode
from taskd.errors import Conflict, WorkerUnreachable
from taskd.files.directory_query import DirectoryState, StateQuery
from taskd.protocol.messages import id_text
from taskd.schema.directories import ExecAccepted, ExecRequest

DEFAULT_SHELL_ARGV = ("sh", "-c", "command -v bash >/dev/null && exec bash || exec sh")

_exec_request = msgspec.json.Decoder(ExecRequest)


async def exec_after_end(request: ApiRequest, service: Service) -> ApiResponse:
    """Submit a command that runs in a finished task's directory, on the same worker.

    This is not a retry, so it does not affect the original task or its dependents.
    """
    row = await find_callers_command(request, service)
    base = await _build_base_task(request, service)
    if row.state not in FINAL:
        raise Conflict(f"the task has not finished: it is {TaskState(row.state).display_name}")
    if not (locations := attempt_directories(row)):
        raise Conflict("the task finished before it reached a worker")
    location = locations[-1]
    fence = await _kept_directory_fence(location, service)
    worker = next((node for node in service.cluster.nodes() if node.node_id == location.attempt.worker), None)
    if worker is None:
        raise WorkerUnreachable("the task's worker is not connected")
    check_allows_exec(worker)
    original = location.spec.exec_of.task if location.spec.exec_of is not None else row.id
    # Data and packages are evicted first, and a full disk has no space to restore them.
    omits_inputs = worker.unavailable_code == "disk" and _needs_stored_inputs(location.spec, fence)
    if omits_inputs:
        location = location._replace(spec=replace(location.spec, files=None))
    spec = _exec_spec(location, base.spec, ExecTarget(original, fence), worker.labels.get("node", worker.name))
    spec = replace(spec, after=await _conditions_for_inputs(location.spec, service))
    task = NewTask(base.id, spec, encode(spec))
    check_spec_size(spec, task.spec_bytes)
    receipt = await submit_with_inputs([task], service)
    existing = await count_existing([task], service) if receipt.known else 0
    has_new_directory = not (fence or location.shared_directory)
    accepted = ExecAccepted(
        [id_text(task.id)],
        receipt.durability,
        existing,
        worker_name=worker.name,
        has_new_directory=has_new_directory,
        omits_inputs=omits_inputs,
    )
    return bodies.json_response(
        accepted, audit_note=f"submitted {id_text(task.id)} in the directory of {id_text(row.id)}"
    )


async def _build_base_task(request: ApiRequest, service: Service) -> NewTask:
    """Build the task for a `taskd exec` request, validated like a submission. The default command is a shell."""
    exec_request = bodies.decode(_exec_request, request.body)
    fields = {"argv": DEFAULT_SHELL_ARGV, "on_lost": "fail"} | {
        name: value for name, value in asdict(exec_request).items() if value
    }
    ids = RequestIds(request.first_id, service.node.now_utc())
    (task,) = await build_new_tasks(replace(request, body=bodies.encode(fields)), service, ids.id)
    return task


async def _kept_directory_fence(location: RemoteDirectory, service: Service) -> str:
    """Return the fencing token that identifies a finished attempt's directory, for `taskd exec` to enter it.

    Returns "" if the worker no longer has the directory but it held no files, so a new one will do. Raises
    DirectoryGone if files were lost, or if the attempt was itself an exec task in another task's directory.
    """
    states = await query_worker(
        location.attempt.worker, StateQuery([location.directory]), list[DirectoryState], service
    )
    if states != ["gone"]:
        return location.directory.fence
    is_borrowed = location.spec.exec_of is not None and location.spec.exec_of.fence
    if is_borrowed or (location.leftover_files is not None and location.leftover_files.count):
        raise directory_gone_error(location, service)
    return ""


def _needs_stored_inputs(original: TaskSpec, fence: str) -> bool:
    """Whether an exec task needs the worker to restore the original task's data, packages or input files.

    `fence` identifies the kept directory, which still has the input files. It is empty if a new directory is used.
    """
    files = original.files
    if files is None:
        return False
    needs_input_files = not fence and (files.send or files.per_task or files.after_files)
    return bool(files.data_parts or files.project is not None or needs_input_files)


def _exec_spec(location: RemoteDirectory, base: TaskSpec, target: ExecTarget, node: str) -> TaskSpec:
    """Build an exec task's spec: `base`'s command with the original's variables, resources, packages and data.

    The task is pinned to `node`, the worker that ran the original attempt.
    """
    original = location.spec
    files = base.files
    if original.files is not None:
        files = replace(original.files, fetch=(), resume=False, inherited=None, input=(base.files or FilesSpec()).input)
        if target.fence:  # The kept directory already has these files.
            files = replace(files, send=(), per_task=(), after_files=False)
    constraints = (f"node={node}", *base.constraints, *(file_constraints(files) if files is not None else ()))
    return replace(
        base,
        exec_of=target,
        name=_exec_task_name(original, target.task),
        origin=original.origin,  # The directory belongs to the system user for this origin.
        queue=original.queue,
        priority=original.priority,
        limits=original.limits,
        resources=original.resources,
        exclusive=original.exclusive,
        constraints=tuple(dict.fromkeys(constraints)),
        env=original.env | (original.array_task.variables() if original.array_task is not None else {}),
        secrets=original.secrets,
        software=original.software if original.software != SLURM_JOB else "",
        umask=original.umask,
        cwd=original.cwd,
        submit_dir=original.submit_dir if location.shared_directory else None,
        files=files,
    )


def _exec_task_name(target: TaskSpec, target_id: bytes) -> str:
    """Return the name for an exec task that enters `target`, such as "exec train"."""
    if target.exec_of is not None:
        return target.name  # It already starts with "exec".
    if target.name:
        return f"exec {target.name[:200]}"
    if target.array_task is not None:
        return f"exec {short_id(target.array_task.array)}.{target.array_task.index}"
    return f"exec {short_id(target_id)}"


async def _conditions_for_inputs(original: TaskSpec, service: Service) -> tuple[Condition, ...]:
    """Return the original task's dependencies for its `taskd exec` task, so both get the same TASKD_INPUTS.

    Each one accepts any outcome, so it is already satisfied. Purged tasks are omitted.
    """
    states = await service.tasks.states([condition.id for condition in original.after]) if original.after else {}
    return tuple(
        replace(condition, allows_failure=True, allows_success=True)
        for condition in original.after
        if condition.id in states
    )
