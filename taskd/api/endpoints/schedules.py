"""Schedule endpoints (list, add, change, remove), and submission of scheduled runs.

A schedule's `access` is the user, token or key that authorized it; the schedule is paused when that is revoked. Its
`origin` becomes the less trusted "worker" once a machine with only the worker key changes it.
"""

import json
import logging
import re
from collections.abc import Callable

import msgspec
from msgspec.structs import replace

from taskd.api.bodies import decode, encode, is_batch, json_response, split_list
from taskd.api.ids import RequestIds, run_ids
from taskd.api.parameters import TextParameter, parse_field
from taskd.api.service import ApiRequest, ApiResponse, Caller, Service
from taskd.api.stored_files import submit_with_inputs
from taskd.api.submit.arrays import array_ids
from taskd.api.submit.dependencies import ATOMIC_TASKS_MAX
from taskd.api.submit.notifications import notifications_for
from taskd.api.submit.validate import build_new_tasks
from taskd.api.sweeps import Sweeps
from taskd.core.events import NewTask, RunNotStarted
from taskd.core.tasks.schedule import OVERLAPS, Access, Schedule, ScheduledRun, decode_schedule, watermark_name
from taskd.core.tasks.spec import SUCCEEDED, TaskState
from taskd.errors import Conflict, Forbidden, InvalidRequest, NotFound, TaskdError, TooLarge
from taskd.protocol.messages import METADATA_BYTES_MAX, MetadataRow, Role, id_text
from taskd.schema.schedules import ScheduleList, ScheduleRequest, ScheduleView
from taskd.schema.tasks import Accepted, Submission
from taskd.util.formats.cron import check_steps, find_next, find_zone, next_after
from taskd.util.formats.values import parse_duration_s

OWNER = TextParameter("owner", "The schedule's owner (administrators only)", 255)

_NAME = re.compile(r"\w[\w.@-]{0,62}")
_request = msgspec.json.Decoder(ScheduleRequest)
_decode_submission = msgspec.json.Decoder(Submission).decode
_decode_fields = msgspec.json.Decoder(dict[str, msgspec.Raw] | None).decode
_log = logging.getLogger("taskd.api")


# -- Requests ----------------------------------------------------------------------------------------------------------


async def list_schedules(request: ApiRequest, service: Service) -> ApiResponse:
    """The caller's schedules. Administrators get the schedules of all users."""
    caller = request.caller
    rows = [
        row for row in service.cluster.metadata.rows_of_kind("schedule") if caller.is_admin or row.owner == caller.user
    ]
    rows.sort(key=lambda row: (row.name, row.owner))
    views = []
    for row in rows:
        await service.time_slicer.wait()  # Computing a schedule's next run time may take milliseconds.
        views.append(await _view(row, service))
    return json_response(ScheduleList(views))


async def show_schedule(request: ApiRequest, service: Service) -> ApiResponse:
    """One schedule."""
    return json_response(await _view(_find_schedule(request, service), service))


async def put_schedule(request: ApiRequest, service: Service) -> ApiResponse:
    """Add or replace a schedule. Idempotent."""
    name = request.argument
    owner = _requested_owner(request)
    if not _NAME.fullmatch(name):
        raise InvalidRequest(
            f"invalid schedule name {name!r}: use up to 63 letters, digits, dots, hyphens and underscores"
        )
    requested = decode(_request, request.body)
    stored = service.cluster.metadata.get("schedule", owner, name)
    keeps_tasks = stored is not None and _are_same_tasks(_stored_schedule(stored).tasks, requested.tasks)
    schedule = await _validated_schedule(requested, owner, request, service, keeps_tasks=keeps_tasks)
    row = service.cluster.metadata.get("schedule", owner, name)
    before = _stored_schedule(row) if row is not None else None
    if owner != request.caller.user:
        schedule = _with_owners_tasks(schedule, before, owner)
    if before is not None and requested.paused is msgspec.UNSET:
        schedule = replace(schedule, paused=before.paused)
    schedule = _with_origin_and_access(schedule, before, owner, request, service)
    if row is not None and before is not None:
        # An unchanged schedule is not rewritten, unless a wrong clock left its timestamps in the future.
        watermark = service.cluster.metadata.watermark(owner, watermark_name("dealt", row))
        is_in_future = before.is_in_future(watermark, service.node.now_utc())
        is_unchanged = replace(before, since_utc=schedule.since_utc, last_run_utc=0.0) == schedule
        if is_unchanged and not is_in_future:
            return json_response(await _view(row, service))
        schedule = replace(schedule, last_run_utc=0.0 if is_in_future else _last_run_utc(row, before, service))
    value = encode(schedule)
    if len(value) > METADATA_BYTES_MAX:
        raise TooLarge(f"a schedule is limited to {METADATA_BYTES_MAX >> 10} KiB: move the rest into a file")
    await service.cluster.set_metadata("schedule", owner, name, value, may_use_reserve=request.may_use_reserve)
    return json_response(
        await _view(_find_schedule(request, service), service), audit_note=f"set the schedule {name} of {owner}"
    )


def _with_owners_tasks(schedule: Schedule, before: Schedule | None, owner: str) -> Schedule:
    """Return an administrator's edit of another user's schedule, keeping the owner's tasks exactly as stored.

    Raises Forbidden if the edit changes the tasks, because they run with the owner's files and secrets.
    """
    if before is None or not _are_same_tasks(before.tasks, schedule.tasks):
        raise Forbidden(
            f"only {owner} can write the tasks of their schedules, because those run with their files and secrets. "
            "Administrators can pause, resume, run or remove a schedule, and change its times"
        )
    return replace(schedule, tasks=before.tasks)  # Different JSON can compare equal, such as 1 and true.


async def delete_schedule(request: ApiRequest, service: Service) -> ApiResponse:
    """Remove a schedule. Its tasks continue."""
    row = _find_schedule(request, service)
    view = await _view(row, service)
    await service.cluster.set_metadata("schedule", row.owner, row.name, b"")
    return json_response(view, audit_note=f"removed the schedule {row.name} of {row.owner}")


async def run_schedule(request: ApiRequest, service: Service) -> ApiResponse:
    """Start a run now. The run uses the request's timestamp, so relaying the request again creates the same tasks."""
    row = _find_schedule(request, service)
    RequestIds(request.first_id, service.node.now_utc())  # Rejects an ID from a clock that is far ahead.
    schedule = _stored_schedule(row)
    if reason := schedule.paused_reason or await _access_revocation_reason(schedule.access, service):
        if not schedule.paused_reason:
            await _pause(row, reason, service)
        selector = f"{row.name} --owner {row.owner}"
        raise Conflict(
            f"{row.name} is paused, because {reason}. Check it with `taskd schedule show {selector}`, "
            f"then run: taskd schedule resume {selector}"
        )
    at_utc = int.from_bytes(request.first_id[:6]) / 1000
    run = ScheduledRun(row.owner, row.name, row.commit_id, at_utc, is_due=False)
    accepted = await _submit(run, row, service, request.origin)
    return json_response(accepted, audit_note=f"ran the schedule {row.name} of {row.owner}: {accepted.ids[0]}")


def _requested_owner(request: ApiRequest) -> str:
    """Return the user whose schedules the request refers to; by default the caller. Raises Forbidden."""
    caller = request.caller
    owner = OWNER.read(request.query) or caller.user
    if owner != caller.user and not caller.is_admin:
        raise Forbidden(f"only {owner} and administrators can see or change the schedules of {owner}")
    return owner


def _find_schedule(request: ApiRequest, service: Service) -> MetadataRow:
    """Find the schedule in the request path, owned by the caller or by the user that an administrator specified."""
    name = request.argument
    owner = _requested_owner(request)
    row = service.cluster.metadata.get("schedule", owner, name)
    if row is not None:
        return row
    subject = "you have" if owner == request.caller.user else f"{owner} has"
    hint = "list them: taskd schedule list"
    others = [
        row.owner
        for row in service.cluster.metadata.rows_of_kind("schedule")
        if row.name == name and request.caller.is_admin
    ]
    if others:
        hint = f"{' and '.join(others)} {'has' if len(others) == 1 else 'have'} one: add --owner {others[0]}"
    raise NotFound(f"{subject} no schedule {name}; {hint}")


def _stored_schedule(row: MetadataRow) -> Schedule:
    """Decode a schedule, and migrate the fields of its stored request body that were renamed after 0.11."""
    schedule = decode_schedule(row.value)
    body = bytes(schedule.tasks)
    if b'"at_once"' not in body and b'"entry_archives"' not in body:
        return schedule
    tasks = [_migrated_task(task) for task in split_list(body)]
    return replace(schedule, tasks=msgspec.Raw(encode(tasks)) if is_batch(body) else tasks[0])


def _migrated_task(task: msgspec.Raw) -> msgspec.Raw:
    """Rename the obsolete fields `entry_archives` and `array.at_once` in one task's JSON."""
    fields = _decode_fields(task) or {}  # The values stay raw, so that the user's params keep their exact text.
    if "entry_archives" in fields:
        fields["per_task_archives"] = fields.pop("entry_archives")
    array = _decode_fields(fields.get("array", b"null"))
    if array is not None and "at_once" in array:
        array["max_concurrent"] = array.pop("at_once")
        fields["array"] = msgspec.Raw(encode(array))
    return msgspec.Raw(encode(fields))


async def _validated_schedule(
    requested: ScheduleRequest, owner: str, request: ApiRequest, service: Service, *, keeps_tasks: bool
) -> Schedule:
    """Build the Schedule for a request, validating everything that can be checked before the first run.

    Its tasks are validated with dummy IDs, and their files are retained from now on. Raises InvalidRequest, TooLarge,
    FilesMissing.
    """
    every_s = round(
        parse_field(parse_duration_s, requested.every, "every") if isinstance(requested.every, str) else requested.every
    )
    if bool(requested.cron) == bool(every_s):
        raise InvalidRequest(
            "specify either `cron`, such as '30 2 * * *', or `every`, at least one second", field="cron"
        )
    parse_field(find_zone, requested.zone, "zone")
    if requested.cron:
        parse_field(lambda cron: find_next(cron, requested.zone, service.node.now_utc()), requested.cron, "cron")
        parse_field(check_steps, requested.cron, "cron")
    body = bytes(requested.tasks)
    if len(split_list(body)) > ATOMIC_TASKS_MAX:
        raise TooLarge(f"a schedule has at most {ATOMIC_TASKS_MAX} tasks, because each run is accepted atomically")
    submission = _submit_request(body, owner, request.origin)
    tasks = await build_new_tasks(submission, service, lambda index: index.to_bytes(16), is_stored=keeps_tasks)
    await service.tasks.protect_files(tasks)
    for task in map(_decode_submission, split_list(body)):
        if task.id or task.at:
            raise InvalidRequest(
                "this field is not allowed in a scheduled task: the schedule sets it for each run",
                field="id" if task.id else "at",
            )
    return Schedule(
        int(service.node.now_utc()),
        requested.tasks,
        " ".join(requested.cron.split()),
        every_s,
        requested.zone,
        missed=requested.missed,
        overlap=requested.overlap,
        paused=requested.paused is True,
        origin=request.origin,
    )


def _request_access(request: ApiRequest, service: Service) -> Access:
    """Return the node, user and token that authorized this request, so that a revocation can pause the schedule.

    The caller fills in `key`.
    """
    node_id = service.node.node_id if request.relayed_by is None else request.relayed_by
    return Access(node_id, request.caller.user, request.caller.token)


def _with_origin_and_access(
    schedule: Schedule, before: Schedule | None, owner: str, request: ApiRequest, service: Service
) -> Schedule:
    """Return the schedule with its trust level (`origin`) and authorizing credentials (`access`) updated.

    The caller's credentials replace the old ones if the caller adds the schedule (`before` is None), changes its tasks,
    or resumes it after a revocation. Any other change keeps the old ones, except that the owner's token replaces a
    local login.
    """
    origin = _least_trusted(request.origin, before.origin) if before is not None else request.origin
    schedule = replace(schedule, origin=origin)
    # During key rotation, the request may have used the older key.
    access = replace(_request_access(request, service), key=service.node.key_ids()[-1] if origin == "worker" else "")
    if before is None or before.access is None:
        return replace(schedule, access=access)
    if before.paused_reason and schedule.paused:
        return replace(schedule, access=before.access, paused_reason=before.paused_reason)
    if before.paused_reason:  # The user who resumes the schedule takes responsibility for it.
        return replace(schedule, access=access)
    if not _are_same_tasks(before.tasks, schedule.tasks):
        return replace(schedule, access=access)
    # These tasks may come from a stolen token or key, so they must still stop when it is revoked.
    is_first_token = request.caller.user == owner and bool(access.token) and not before.access.token
    kept = access if is_first_token else before.access
    return replace(schedule, access=replace(kept, key=before.access.key or access.key))


def _are_same_tasks(one: msgspec.Raw, other: msgspec.Raw) -> bool:
    """Whether two JSON documents describe the same tasks.

    Parsed values are compared, because a client that pauses a schedule sends its tasks back with different whitespace
    and escapes.
    """
    try:
        return bool(json.loads(bytes(one)) == json.loads(bytes(other)))
    except ValueError, RecursionError:
        return True  # The safe result: it renews no access, and an administrator's tasks are not stored.


def _least_trusted(origin: Role, other: Role) -> Role:
    """Return the less trusted of two origins: "worker" is trusted less than "scheduler"."""
    return other if origin == "scheduler" else origin


async def _view(row: MetadataRow, service: Service) -> ScheduleView:
    """Build a schedule's view, with its next run, the state of its last run, and any run skipped since then."""
    schedule = _stored_schedule(row)
    handled_utc = max(service.cluster.metadata.watermark(row.owner, watermark_name("dealt", row)), schedule.since_utc)
    last_utc = _last_run_utc(row, schedule, service)
    states = await _run_task_states(row, schedule, last_utc, service) if last_utc else {}
    if open_arrays := [task_id for task_id, state in states.items() if state == TaskState.OPEN]:
        sweeps = Sweeps(service)
        states |= {
            array.id: (await sweeps.with_sweep_state(array)).state for array in await service.tasks.rows(open_arrays)
        }
    # An unfinished state if there is one, otherwise the worst final state.
    state = max(states.values(), key=lambda state: (state < SUCCEEDED, state), default=None)
    # The last run that was due. If it is later than the last run that started, it was skipped.
    watermark = service.cluster.metadata.get("mark", row.owner, watermark_name("dealt", row))
    skipped = None
    reason = ""
    if watermark and watermark.number > last_utc:
        skipped = watermark.number
        reason = watermark.value.decode()
    return ScheduleView(
        tasks=schedule.tasks,
        cron=schedule.cron,
        every=schedule.every_s,
        zone=schedule.zone,
        missed=schedule.missed,
        overlap=schedule.overlap,
        paused=schedule.paused,
        name=row.name,
        owner=row.owner,
        next=None if schedule.paused else schedule.next_after(handled_utc, next_after),
        last=last_utc or None,
        last_id=id_text(min(states)) if states else "",
        last_state="" if state is None else TaskState(state).display_name,
        skipped=skipped,
        skipped_reason=reason,
        origin=schedule.origin,
        paused_reason=schedule.paused_reason,
    )


# -- Runs --------------------------------------------------------------------------------------------------------------


async def start_run(run: ScheduledRun, service: Service) -> RunNotStarted | None:
    """Submit the tasks of a due run. If the run is skipped or fails, return the reason.

    Returns None if the run started, the schedule was paused, or the leader should retry later.
    """
    row = service.cluster.metadata.get("schedule", run.owner, run.name)
    if row is None or row.commit_id != run.commit_id:
        return None
    try:
        schedule = _stored_schedule(row)
        if reason := await _access_revocation_reason(schedule.access, service):
            await _pause(row, reason, service)
            return None
        if schedule.overlap == "skip" and run.last_utc:
            states = await _run_task_states(row, schedule, run.last_utc, service)
            if any(state < SUCCEEDED and state != TaskState.DEFERRED for state in states.values()):
                return RunNotStarted(run, "skipped", OVERLAPS)
        await _submit(run, row, service, schedule.origin)
    except TaskdError as error:
        is_transient = error.status >= 500 or error.status == 429  # 429: too many requests
        if not is_transient:
            return RunNotStarted(run, "failed", error.message)
    except Exception:
        _log.exception("a run of the schedule %s failed", run.name)
        return RunNotStarted(run, "failed", "something went wrong inside taskd; its log has the details")
    return None


async def _access_revocation_reason(access: Access | None, service: Service) -> str:
    """Return why the user, token or key behind a schedule is no longer accepted, or "" if it still is."""
    if access is None:
        return ""
    if access.key and access.key not in service.node.key_ids():
        return "it came from a machine with the worker key, and that key was replaced"
    if not await service.node.is_access_revoked(access):
        return ""
    node = service.cluster.node_name(access.node_id)
    if access.token:
        return f"the token of {access.user} on {node} was revoked or has expired"
    return f"the user {access.user} may no longer use taskd on {node}"


async def _pause(row: MetadataRow, reason: str, service: Service) -> None:
    """Pause a schedule, unless it was changed in the meantime. Raises TaskdError."""
    if service.cluster.metadata.get("schedule", row.owner, row.name) != row:
        return
    schedule = _stored_schedule(row)
    paused = replace(schedule, paused=True, paused_reason=reason, last_run_utc=_last_run_utc(row, schedule, service))
    await service.cluster.set_metadata("schedule", row.owner, row.name, encode(paused), may_use_reserve=True)
    _log.warning("a schedule was paused", extra={"fields": {"name": row.name, "owner": row.owner, "reason": reason}})


async def _submit(run: ScheduledRun, row: MetadataRow, service: Service, origin: Role) -> Accepted:
    """Submit the tasks and failure notifications for one run of the schedule in `row`. Raises TaskdError.

    Task IDs derive from the schedule and the run's time, so this is idempotent. `origin` is that of the request that
    starts the run.
    """
    schedule = _stored_schedule(row)
    request = _submit_request(bytes(schedule.tasks), run.owner, _least_trusted(origin, schedule.origin))
    base_tasks = await build_new_tasks(request, service, _id_generators(row, run.at_utc, service)[0], is_stored=True)
    tasks = await service.time_slicer.map(_marked_as_scheduled, base_tasks)
    notifications = notifications_for(tasks, only_failures=True)
    receipt = await submit_with_inputs(tasks + notifications, service, run)
    existing = sum(task.id in receipt.known for task in tasks)
    return Accepted([id_text(task.id) for task in tasks], receipt.durability, existing)


def _marked_as_scheduled(task: NewTask) -> NewTask:
    spec = replace(task.spec, is_from_schedule=True)
    return NewTask(task.id, spec, msgspec.msgpack.encode(spec))


def _submit_request(body: bytes, owner: str, origin: Role) -> ApiRequest:
    """Build the request that the owner would send to submit these tasks, so that they get standard validation."""
    return ApiRequest("POST", "/v1/tasks", {}, Caller(owner, is_admin=False), body, origin=origin)


def _id_generators(row: MetadataRow, at_utc: float, service: Service) -> list[Callable[[int], bytes]]:
    """Return functions that map a task's index to its deterministic ID in the schedule's run at `at_utc`.

    The IDs derive from the cluster key, so the first function uses the current key and any other the previous one.
    """
    return [run_ids(digest, at_utc).id for digest in service.node.digests(f"{row.owner}\0{row.name}\0{at_utc:.3f}")]


def _last_run_utc(row: MetadataRow, schedule: Schedule, service: Service) -> float:
    return service.cluster.metadata.watermark(row.owner, watermark_name("ran", row)) or schedule.last_run_utc


async def _run_task_states(row: MetadataRow, schedule: Schedule, at_utc: float, service: Service) -> dict[bytes, int]:
    """Return the states of the tasks of the run at `at_utc`, by ID.

    A run's IDs are not stored, so all possible IDs are recomputed, including those of arrays.
    """
    candidate_ids = []
    for task_id_for_index in _id_generators(row, at_utc, service):
        for index, task_json in enumerate(split_list(bytes(schedule.tasks))):
            candidate_ids += [
                task_id_for_index(index),
                *(array_ids(task_id_for_index(index), service) if b'"array"' in bytes(task_json) else ()),
            ]
    return await service.tasks.states(candidate_ids)
