"""`taskd exec` for a finished command: runs a new task on the same worker, in the directory that it left."""

from __future__ import annotations

import msgspec
from msgspec.structs import asdict, replace

from taskd.api import bodies
from taskd.api.directories import AttemptPlace, ask_worker, find_own_command, gone_error, places_of
from taskd.api.endpoints.streams import check_allows_exec
from taskd.api.ids import RequestIds
from taskd.api.service import ApiRequest, ApiResponse, Service
from taskd.api.stored_files import submit_with_inputs
from taskd.api.submit.files import constraints_of
from taskd.api.submit.idempotency import count_known
from taskd.api.submit.validate import new_tasks
from taskd.core.events import NewTask
from taskd.core.tasks.arrays import short_id
from taskd.core.tasks.bounds import check_spec_size
from taskd.core.tasks.job_numbers import SLURM_JOB
from taskd.core.tasks.spec import FINAL, Condition, ExecTarget, FilesSpec, TaskSpec, TaskState, encode
from taskd.errors import Conflict, WorkerUnreachable
from taskd.files.directory_query import DirectoryState, StateQuery
from taskd.protocol.messages import id_text
from taskd.schema.directories import ExecAccepted, ExecRequest

ANY_SHELL = ("sh", "-c", "command -v bash >/dev/null && exec bash || exec sh")

_exec_request = msgspec.json.Decoder(ExecRequest)


async def exec_after_end(request: ApiRequest, service: Service) -> ApiResponse:
    """Submit a command that runs in a finished task's directory, on the same worker.

    This is not a retry, so it does not affect the original task or its dependents.
    """
    row = await find_own_command(request, service)
    plain = await _as_plain_task(request, service)
    if row.state not in FINAL:
        raise Conflict(f"the task has not finished: it is {TaskState(row.state).word}")
    if not (places := places_of(row)):
        raise Conflict("the task finished before it reached a worker")
    place = places[-1]
    fence = await _fence_of_kept_directory(place, service)
    worker = next((node for node in service.cluster.nodes() if node.node_id == place.attempt.worker), None)
    if worker is None:
        raise WorkerUnreachable("the task's worker is not connected")
    check_allows_exec(worker)
    original = place.spec.exec_of.task if place.spec.exec_of is not None else row.id
    # Data and packages are evicted first, and a full disk has no space to restore them.
    omits_inputs = worker.unavailable_code == "disk" and _needs_stored_inputs(place.spec, fence)
    if omits_inputs:
        place = place._replace(spec=replace(place.spec, files=None))
    spec = _exec_spec(place, plain.spec, ExecTarget(original, fence), worker.labels.get("node", worker.name))
    spec = replace(spec, after=await _conditions_for_inputs(place.spec, service))
    task = NewTask(plain.id, spec, encode(spec))
    check_spec_size(spec, task.spec_bytes)
    receipt = await submit_with_inputs([task], service)
    existing = await count_known([task], service) if receipt.known else 0
    has_new_directory = not (fence or place.shared_directory)
    accepted = ExecAccepted(
        [id_text(task.id)], receipt.durability, existing, worker.name, has_new_directory, omits_inputs
    )
    return bodies.answer(accepted, did=f"submitted {id_text(task.id)} in the directory of {id_text(row.id)}")


async def _as_plain_task(request: ApiRequest, service: Service) -> NewTask:
    """Validate the requested command like an ordinary submission, and return its task. The default is a shell."""
    wanted = bodies.decode(_exec_request, request.body)
    fields = {"argv": ANY_SHELL, "on_lost": "fail"} | {name: value for name, value in asdict(wanted).items() if value}
    ids = RequestIds(request.first_id, service.node.now_utc())
    (task,) = await new_tasks(replace(request, body=bodies.encode(fields)), service, ids.id)
    return task


async def _fence_of_kept_directory(place: AttemptPlace, service: Service) -> str:
    """Return the fencing token of the attempt's directory, if its worker still has it.

    Returns "" if the directory is gone but held no files, so a new one will do. Raises DirectoryGone if files were
    lost.
    """
    states = await ask_worker(place.attempt.worker, StateQuery([place.directory]), list[DirectoryState], service)
    if states != ["gone"]:
        return place.directory.fence
    is_borrowed = place.spec.exec_of is not None and place.spec.exec_of.fence
    if is_borrowed or (place.left_files is not None and place.left_files.count):
        raise gone_error(place, service)
    return ""


def _needs_stored_inputs(old: TaskSpec, fence: str) -> bool:
    """Whether the worker would have to provide data, packages or (in a new directory) the uploaded files."""
    files = old.files
    if files is None:
        return False
    needs_sent_files = not fence and (files.send or files.own or files.after_files)
    return bool(files.data_parts or files.project is not None or needs_sent_files)


def _exec_spec(place: AttemptPlace, plain: TaskSpec, target: ExecTarget, node: str) -> TaskSpec:
    """Build a spec that runs `base`'s command with the original attempt's variables, resources, packages and data."""
    old = place.spec
    files = plain.files
    if old.files is not None:
        files = replace(old.files, fetch=(), resume=False, inherited=None, input=(plain.files or FilesSpec()).input)
        if target.fence:  # The kept directory already has these files.
            files = replace(files, send=(), own=(), after_files=False)
    constraints = (f"node={node}", *plain.constraints, *(constraints_of(files) if files is not None else ()))
    return replace(
        plain,
        exec_of=target,
        name=_name_after(old, target.task),
        origin=old.origin,  # The directory belongs to the system user for this origin.
        queue=old.queue,
        priority=old.priority,
        limits=old.limits,
        resources=old.resources,
        exclusive=old.exclusive,
        constraints=tuple(dict.fromkeys(constraints)),
        env=old.env | (old.entry.variables() if old.entry is not None else {}),
        secrets=old.secrets,
        software=old.software if old.software != SLURM_JOB else "",
        umask=old.umask,
        cwd=old.cwd,
        submit_dir=old.submit_dir if place.shared_directory else None,
        files=files,
    )


def _name_after(entered: TaskSpec, entered_id: bytes) -> str:
    """Return the name for an exec task that enters `target`, such as "exec train"."""
    if entered.exec_of is not None:
        return entered.name  # It already starts with "exec".
    if entered.name:
        return f"exec {entered.name[:200]}"
    if entered.entry is not None:
        return f"exec {short_id(entered.entry.array)}.{entered.entry.number}"
    return f"exec {short_id(entered_id)}"


async def _conditions_for_inputs(old: TaskSpec, service: Service) -> tuple[Condition, ...]:
    """Return already-satisfied conditions that give the new task the same TASKD_INPUTS. Purged tasks are omitted."""
    states = await service.tasks.states([condition.id for condition in old.after]) if old.after else {}
    return tuple(replace(it, allows_failure=True, allows_success=True) for it in old.after if it.id in states)
