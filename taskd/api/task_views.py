"""Converts stored rows to API views. JSON from tasks (params, results) is passed through unchanged."""

import shlex
from collections.abc import Callable
from functools import cache
from typing import Any, cast

import msgspec
from msgspec import UNSET
from msgspec.structs import asdict, replace

from taskd.api.bodies import encode
from taskd.api.conditions import format_condition
from taskd.api.service import Caller, Service
from taskd.core.effects import Change
from taskd.core.events import NewTask
from taskd.core.tasks.arrays import ArrayTaskBuilder, array_task_index, is_array_task, short_id
from taskd.core.tasks.checkpoints import earlier_run_s, latest_result_files, origin_line, resume_state
from taskd.core.tasks.retry import allowed_retries
from taskd.core.tasks.spec import (
    MILLI_PER_UNIT,
    NO_ATTEMPT,
    NO_REPORT,
    NOTIFY,
    OPEN,
    ORIGIN_TEXT_PREFIX,
    SUCCEEDED,
    ArraySpec,
    ArrayTask,
    Attempt,
    ErrorInfo,
    FilesSpec,
    HttpCall,
    LeftoverFiles,
    Outcome,
    ProjectSpec,
    Record,
    Report,
    ResultFiles,
    TaskSpec,
    TaskState,
    deciding_attempt,
    decode_record,
    decode_report,
    decode_spec,
)
from taskd.core.tasks.sweeps import Sweep
from taskd.errors import NotFound
from taskd.protocol.messages import CommitId, TaskRow, id_text
from taskd.schema.tasks import (
    AttemptView,
    BackoffRequest,
    ErrorView,
    FilesView,
    HttpTarget,
    LeftoverFilesView,
    LocalPackageRequest,
    ProjectRequest,
    SnapshotFilesView,
    TaskDetail,
    TaskResult,
    TaskView,
)
from taskd.util.formats.python_json import json_number
from taskd.util.formats.urls import redact_http_url, redact_password

COMMAND_CHARS_MAX = 200
HIDDEN = "(hidden)"
SUCCEEDED_TWICE_WARNING = (
    "it succeeded more than once, and only one result was kept. Tasks that depend on it may have used another result"
)

_FILES_FIELD = b"files"  # An encoded report contains this field name if the task returned files.
_SNAPSHOTS_FIELD = b"copies"  # likewise
_METRICS_FIELD = b"metrics"  # likewise
_STATE_NAMES: dict[int, str] = {state: state.display_name for state in TaskState}
_DELAYED_STATES = frozenset({TaskState.SCHEDULED, TaskState.RETRYING})
_DECIDED_BY_ATTEMPT = frozenset({TaskState.SUCCEEDED, TaskState.FAILED, TaskState.TIMED_OUT})
_read_json = msgspec.json.Decoder(msgspec.Raw).decode


PARAMS_SHOWN_BYTES_MAX = 1024  # Larger params of a handler are not columns of a table.
_decode_object = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


# -- Lists -------------------------------------------------------------------------------------------------------------


def task_view(row: TaskRow, service: Service) -> TaskView:
    spec = decode_spec(row.spec)
    record = decode_record(row.record)
    return TaskView(**_task_view_fields(row, spec, record, service))


def _task_view_fields(row: TaskRow, spec: TaskSpec, record: Record, service: Service) -> dict[str, Any]:
    """Return the fields shared by TaskView and TaskDetail, as keyword arguments."""
    last = deciding_attempt(record)
    reason, report = reason_and_report(row.state, record, last)
    latest_snapshot = resume_state(row.id, spec, record).newest if spec.resumes else None
    return {
        "id": id_text(row.id),
        "type": row.type,
        "name": row.name,
        "state": "cancelling" if row.state == OPEN and record.cancel_requested else _STATE_NAMES[row.state],
        "queue": row.queue,
        "priority": row.priority,
        "owner": row.owner,
        "submitted": row.submitted_s,
        "changed": row.changed_s,
        "finished": finished_s(row, last),
        "attempt": last.number if last is not None else 0,
        "worker": last.worker if last is not None else None,
        "worker_name": service.cluster.node_name(last.worker) if last is not None else None,
        "started": (last.started_utc or None) if last is not None else None,
        "exit_code": report.exit_code,
        "reason": reason,
        "labels": spec.labels,
        "command": command_text(spec),
        "retried_as": id_text(row.retried_as) if row.retried_as else None,
        "retry_of": id_text(spec.retry_of) if spec.retry_of else None,
        "provisional": bool(row.finished_s) and service.tasks.is_provisional(row.commit_id),
        "count": service.tasks.progress(row.id) if spec.array is not None else None,
        "array": id_text(spec.array_task.array) if spec.array_task is not None else None,
        "index": spec.array_task.index if spec.array_task is not None else None,
        "progress": service.tasks.reported_progress(row.id),
        "job_number": spec.job_number or None,
        "array_job_number": (spec.array_task.array_job_number or None) if spec.array_task is not None else None,
        "cancelled_by": record.cancelled_by or None,
        "snapshotted": latest_snapshot.snapshot.taken_utc if latest_snapshot is not None else None,
        "earlier_seconds": earlier_run_s(spec, record.attempts),
        "attempts_begun": sum(attempt.has_launched for attempt in record.attempts),
    }


def finished_s(row: TaskRow, last: Attempt | None) -> float | None:
    """Return a task's UTC finish time, or None if it has not finished.

    If the attempt `last` finished the task, its time is preferred, because the leader may have been notified much
    later.
    """
    ended_utc = last.ended_utc if last is not None and row.state in _DECIDED_BY_ATTEMPT else 0.0
    if ended_utc and row.submitted_s <= ended_utc <= row.finished_s:  # The worker's clock may be wrong.
        return ended_utc
    return row.finished_s or None


def reason_and_report(state: int, record: Record, last: Attempt | None) -> tuple[str, Report]:
    """Return the reason that a task finished, and the report of its attempt `last`."""
    report = decode_report(last.report) if last is not None else NO_REPORT
    return _reason(state, record, last, report), report


def _reason(state: int, record: Record, last: Attempt | None, report: Report) -> str:
    """Return why a task finished or its latest attempt was lost. For a failed program, this is its last stderr line."""
    reason = record.reason or (last.reason if last is not None else "")
    if reason or state != TaskState.FAILED:
        return reason
    if report.error is not None:
        return _truncate(f"{report.error.type}: {report.error.message}".rstrip(": "))
    if report.signal:
        return f"killed by signal {report.signal}"
    return last_line(report.stderr_tail) if report.exit_code else ""


def last_line(output: bytes) -> str:
    """Return the last non-blank line of `output`, truncated."""
    raw = output.rstrip().rpartition(b"\n")[2].lstrip()
    if raw.startswith(f"taskd: {ORIGIN_TEXT_PREFIX} ".encode()):  # The command itself printed nothing.
        return ""
    # UTF-8 has up to four bytes per character.
    return _truncate(raw[: 4 * (COMMAND_CHARS_MAX + 1)].decode(errors="replace").strip())


def _truncate(text: str) -> str:
    return text if len(text) <= COMMAND_CHARS_MAX else text[: COMMAND_CHARS_MAX - 1] + "…"


def command_text(spec: TaskSpec) -> str:
    """Return a short one-line description of what a task runs."""
    if spec.argv:
        # Only as many arguments as can be shown: there may be thousands.
        text = shlex.join(argument[:COMMAND_CHARS_MAX] for argument in spec.argv[:COMMAND_CHARS_MAX])
    elif spec.shell:
        text = spec.shell
    elif spec.http is not None:
        text = f"{spec.http.method} {redact_http_url(spec.http.url)}"
    elif spec.type == NOTIFY and spec.after:
        text = f"notify after {short_id(spec.after[0].id)}" + (" and others" if len(spec.after) > 1 else "")
    elif spec.params in (b"", b"{}") or spec.type == "python":  # A function's params reference its archives.
        text = spec.type or HIDDEN  # A hidden task has an empty type: see visibility.py.
    else:
        text = f"{spec.type} {spec.params[: COMMAND_CHARS_MAX * 4].decode(errors='replace')}"
    text = " ".join(text[: COMMAND_CHARS_MAX * 4].split())
    return _truncate(text)


# -- One task ----------------------------------------------------------------------------------------------------------


def task_detail(row: TaskRow, service: Service, caller: Caller) -> TaskDetail:
    """Return the detailed view of a task.

    Only the owner and administrators see environment values, HTTP headers and query strings, which may contain
    passwords, and archive names, because a name is enough to read an archive. The params of a Python function task
    contain such names.
    """
    spec = decode_spec(row.spec)
    record = decode_record(row.record)
    if spec.owner != caller.user and not caller.is_admin:
        files = _hide_archive_names(spec.files) if spec.files is not None else None
        params = encode(HIDDEN) if spec.type == "python" else spec.params
        http = _hide_credentials(spec.http) if spec.http is not None else None
        spec = replace(spec, env=dict.fromkeys(spec.env, HIDDEN), files=files, params=params, http=http)
    deciding = deciding_attempt(record)
    report = decode_report(deciding.report) if deciding is not None else NO_REPORT
    is_waiting = row.state in _DELAYED_STATES
    return TaskDetail(
        **_task_view_fields(row, spec, record, service),
        **_spec_fields(spec, record),
        due=record.due_utc if is_waiting and record.due_utc else None,
        signal=report.signal,
        error=_error_view(report.error),
        result=_embedded_json(report.result),
        attempts=attempt_views(row.id, record, service),
        metrics=_metrics(row, spec, record, service),
    )


def _metrics(row: TaskRow, spec: TaskSpec, record: Record, service: Service) -> dict[str, float | str]:
    """Return a command's latest metrics. With `resume`, fall back to an earlier attempt's until there are new ones."""
    if spec.type != "command" or spec.exec_of is not None:  # The output of `taskd exec` is private.
        return {}
    attempts = reversed(record.attempts) if spec.resumes else record.attempts[-1:]
    recorded = (metrics for attempt in attempts if (metrics := decode_report(attempt.report).metrics))
    latest = service.tasks.newest_metrics(row.id) or next(recorded, {})
    return {name: json_number(value) for name, value in latest.items()}


def _hide_credentials(http: HttpCall) -> HttpCall:
    return replace(http, url=redact_http_url(http.url), headers=dict.fromkeys(http.headers, HIDDEN))


def _hide_archive_names(files: FilesSpec) -> FilesSpec:
    """Replace each archive name with a placeholder, because anyone who knows a name can read the archive."""
    project = files.project
    if project is not None and project.environment:
        project = replace(project, environment=HIDDEN)
    return replace(
        files,
        send=(HIDDEN,) * len(files.send),
        input=HIDDEN if files.input else "",
        data=dict.fromkeys(files.data, (HIDDEN,)),
        project=project,
    )


def dry_run_detail(task: NewTask, service: Service) -> TaskDetail:
    """Return a task as it would look after being submitted."""
    spec = task.spec
    state = TaskState.SCHEDULED if spec.not_before_utc > spec.submitted_s else TaskState.QUEUED
    if spec.after:
        state = TaskState.WAITING
    row = TaskRow(
        task.id,
        state,
        spec.priority,
        spec.queue,
        spec.type,
        name=spec.name,
        owner=spec.owner,
        submitted_s=spec.submitted_s,
        changed_s=spec.submitted_s,
        finished_s=0.0,
        epoch=0,
        node_id=0,
        boot=0,
        lsn=0,
        spec=b"",
        record=b"",
    )
    view_fields = _task_view_fields(row, spec, Record([], due_utc=spec.not_before_utc), service)
    view_fields["id"] = ""
    return TaskDetail(**view_fields, **_spec_fields(spec, Record([])), due=spec.not_before_utc or None)


def _project_view(project: ProjectSpec) -> ProjectRequest:
    packages = tuple(LocalPackageRequest(**asdict(package)) for package in project.local_packages)
    fields: dict[str, Any] = asdict(project) | {"local_packages": packages}
    return ProjectRequest(**fields)


def _spec_fields(spec: TaskSpec, record: Record) -> dict[str, Any]:
    """Return the TaskDetail fields that echo the submission, as keyword arguments."""
    backoff = spec.backoff
    http = spec.http
    files = spec.files or FilesSpec()
    return {
        "argv": list(spec.argv),
        "shell": spec.shell,
        "http": None if http is None else _http_view(http),
        "params": _embedded_json(spec.params),
        "env": spec.env,
        "secrets": spec.secrets,
        "cwd": spec.cwd,
        "submit_dir": spec.submit_dir.path if spec.submit_dir is not None else "",
        "resources": {name: amount / MILLI_PER_UNIT for name, amount in spec.resources.items()},
        "exclusive": spec.exclusive,
        "terminal": spec.terminal,
        "port": spec.port,
        "constraints": list(spec.constraints),
        "not_before": spec.not_before_utc or None,
        "delay": spec.delay_s,
        "deadline": spec.deadline_utc or None,
        "timeout": spec.timeout_s,
        "grace": spec.grace_s,
        "retries": allowed_retries(spec, record),
        "inherits_retries": spec.inherits_retries,
        "backoff": BackoffRequest(backoff.initial_s, backoff.factor, backoff.max_s, backoff.jitter),
        "on_lost": spec.on_lost,
        "after": [text for condition in spec.after for text in format_condition(condition)],
        "array_spec": None if spec.array is None else _array_spec(spec.array),
        "parameters": spec.array_task.parameters if spec.array_task is not None else {},
        "item": spec.array_task.item if spec.array_task is not None else None,
        "send": list(files.send),
        "fetch": list(files.fetch),
        "resume": files.resume,
        "send_each": list(spec.array.send) if spec.array is not None else [],
        "after_files": files.after_files,
        "data": files.data_parts,
        "project": None if files.project is None else _project_view(files.project),
        "notify_task": id_text(spec.notify.task) if spec.notify is not None and spec.notify.task else None,
        "exec_of": id_text(spec.exec_of.task) if spec.exec_of is not None else None,
        "input_bytes": len(spec.input),
        "input_file": files.input,
        "software": spec.software,
        "limits": [f"{name}:{count}" for name, count in spec.limits.items()],
    }


def _array_spec(array: ArraySpec) -> dict[str, str | int | None]:
    indexes = ",".join(f"{first}-{last}" if last > first else str(first) for first, last in array.index_ranges)
    names = {"names": ",".join(array.names)} if array.names else {}
    return {"numbers": indexes, "max_concurrent": array.max_concurrent, "max_failures": array.max_failures, **names}


def _http_view(http: HttpCall) -> HttpTarget:
    return HttpTarget(redact_password(http.url), cast(Any, http.method), http.headers, http.expect_status)


def attempt_views(task_id: bytes, record: Record, service: Service) -> list[AttemptView]:
    return [_attempt_view(task_id, attempt, service) for attempt in record.attempts]


def _attempt_view(task_id: bytes, attempt: Attempt, service: Service) -> AttemptView:
    report = decode_report(attempt.report)
    return AttemptView(
        number=attempt.number,
        worker=attempt.worker,
        worker_name=service.cluster.node_name(attempt.worker),
        dispatched=attempt.dispatched_utc,
        started=attempt.started_utc or None,
        ended=attempt.ended_utc or None,
        outcome=None if attempt.outcome is None else Outcome(attempt.outcome).display_name,
        fence=attempt.key(task_id).fence,
        exit_code=report.exit_code,
        signal=report.signal,
        error=_error_view(report.error),
        reason=attempt.reason,
        stdout_tail=report.stdout_tail.decode(errors="replace"),
        stderr_tail=report.stderr_tail.decode(errors="replace"),
        stdout_bytes=report.stdout_bytes,
        stderr_bytes=report.stderr_bytes,
        memory_peak_bytes=report.memory_peak_bytes,
        cpu_s=report.cpu_s,
        missed_submit_dir=report.missed_submit_dir,
        warnings=report.warnings,
        leftover=_leftover_files_view(report.leftover),
        origin=attempt.origin.text if attempt.origin is not None else "",
    )


# -- Results -----------------------------------------------------------------------------------------------------------


def change_from_row(row: TaskRow) -> Change:
    """Return a row's current state as the Change that a watch would report."""
    record = decode_record(row.record)
    last = deciding_attempt(record) or NO_ATTEMPT
    state = TaskState(row.state)
    reason = record.reason or last.reason
    return Change(
        row.id,
        state,
        row.changed_s,
        last.number,
        last.worker,
        report=last.report,
        reason=reason,
        commit_id=row.commit_id,
        name=row.name,
        owner=row.owner,
        reason_code=record.reason_code,
        run_s=last.ended_utc - last.started_utc if row.finished_s and last.started_utc else None,
        has_succeeded_twice=record.has_succeeded_twice,
        is_hidden=not row.type,
    )


def result_from_row(row: TaskRow, service: Service, caller: Caller) -> TaskResult:
    """Build a task's result (or current state, if unfinished) from its row."""
    return _result(change_from_row(row), row, service.tasks.is_provisional, caller)


def result_with_worker(row: TaskRow, service: Service, caller: Caller) -> TaskResult:
    """Like `result_from_row`, but include the name of the last attempt's worker."""
    change = change_from_row(row)
    worker_name = service.cluster.node_name(change.worker) if change.attempt else None
    return _result(change, row, service.tasks.is_provisional, caller, worker_name)


def result_with_metrics(row: TaskRow, service: Service, caller: Caller) -> TaskResult:
    """Build a task's result for a results table.

    If the task returned no value, its latest printed metrics are added. A running task also gets its elapsed time, its
    worker, and a note on what is delaying it.
    """
    result = result_from_row(row, service, caller)
    if result.result is not None or (row.finished_s and _METRICS_FIELD not in row.record):
        return result
    record = decode_record(row.record)
    spec = decode_spec(row.spec)
    result = replace(result, metrics=_metrics(row, spec, record, service))
    attempt = record.active_attempt
    if attempt is None or not attempt.started_utc:
        return result
    seconds = round(max(0.0, service.node.now_utc() - attempt.started_utc) + earlier_run_s(spec, record.attempts))
    progress = service.tasks.reported_progress(row.id)
    note = progress.text if progress is not None and progress.phase else ""
    if service.cluster.is_offline(attempt.worker):
        note = "its machine is not connected"
    return replace(result, seconds=seconds, worker_name=service.cluster.node_name(attempt.worker), note=note)


async def build_results(changes: list[Change], service: Service, caller: Caller) -> list[TaskResult]:
    """Build the API results of up to 1,000 tasks that just finished.

    Raises NotFound if a report was too large for its change and the task no longer exists.
    """
    row_ids = _ids_that_need_rows(changes)
    rows = {row.id: row for row in await service.tasks.rows(row_ids)} if row_ids else {}
    is_provisional = cache(service.tasks.is_provisional)  # Hundreds of tasks can finish in one commit.
    node_name = cache(service.cluster.node_name)

    def build_result(change: Change) -> TaskResult:
        """Build the result for one change, reading the report from the row if it was too large for the change."""
        row = rows.get(change.id)
        if change.omitted_bytes:
            if row is None:
                raise NotFound(f"task {id_text(change.id)} no longer exists")
            change = change_from_row(row)
        return _result(change, row, is_provisional, caller, node_name(change.worker) if change.attempt else None)

    return await service.time_slicer.map(build_result, changes)


def _ids_that_need_rows(changes: list[Change]) -> list[bytes]:
    """Return the IDs of finished tasks whose results cannot be built from their changes alone."""
    ids = []
    for change in changes:
        if is_array_task(change.id) or change.omitted_bytes:
            ids.append(change.id)
            continue
        # Searching the encoded report for field names avoids decoding it.
        has_files = _FILES_FIELD in change.report or _SNAPSHOTS_FIELD in change.report
        may_have_earlier_files = change.state != SUCCEEDED and change.attempt  # with `resume`
        if has_files or may_have_earlier_files:
            ids.append(change.id)
    return ids


def _result(
    change: Change,
    row: TaskRow | None,
    is_provisional: Callable[[CommitId], bool],
    caller: Caller,
    worker_name: str | None = None,
) -> TaskResult:
    """Build a task's result, redacted for `caller`. Array tasks and tasks with files require `row`."""
    report = decode_report(change.report)
    reason = change.reason
    array_task = ArrayTask(b"", array_task_index(change.id)) if is_array_task(change.id) else None
    files = report.files
    parameters: dict[str, str] = {}
    seconds = None if change.run_s is None else round(max(0.0, change.run_s), 3)
    origins: tuple[str, ...] = ()
    snapshot = None
    warnings = report.warnings
    if row is not None:
        spec = decode_spec(row.spec)
        record = decode_record(row.record)
        array_task = spec.array_task
        parameters = task_parameters(spec)
        seconds = _run_time_s(spec, record)
        if files is None and change.state != SUCCEEDED and spec.resumes:
            files = latest_result_files(record.attempts)  # An attempt that never started must not hide earlier files.
        if spec.resumes:
            origins = tuple(filter(None, map(origin_line, record.attempts)))
            snapshot = _snapshot_files_view(row, spec, record, caller)
            warnings += _previous_snapshot_hint(row, spec, record)
    if change.has_succeeded_twice:
        warnings += (SUCCEEDED_TWICE_WARNING,)
    if files is not None:
        is_owner = row is not None and row.owner == caller.user
        if not (is_owner or caller.is_admin):
            files = replace(files, name="", data=None)
    if not reason and report.exit_code and change.state == TaskState.FAILED:
        reason = report.error.message if report.error is not None else last_line(report.stderr_tail)
    # No line breaks, because the result may become part of one line in a stream.
    value = UNSET if change.is_hidden else _embedded_json(report.result.replace(b"\n", b" ").replace(b"\r", b" "))
    # Positional arguments, because a stream may have 100,000 results.
    return TaskResult(
        id_text(change.id),
        _STATE_NAMES[change.state],
        value,
        report.exit_code,
        report.signal,
        _error_view(report.error),
        reason,
        change.attempt,
        change.state >= SUCCEEDED and is_provisional(change.commit_id),
        change.name,
        array_task.index if array_task is not None else None,
        id_text(array_task.array) if array_task is not None and array_task.array else None,
        files_view(files),
        id_text(row.retried_as) if row is not None and row.retried_as else None,
        warnings,
        parameters,
        seconds,
        report.memory_peak_bytes or None,
        change.reason_code,
        _leftover_files_view(report.leftover),
        worker_name=worker_name,
        origins=origins,
        snapshot=snapshot,
        hidden=change.is_hidden,
    )


def _previous_snapshot_hint(row: TaskRow, spec: TaskSpec, record: Record) -> tuple[str, ...]:
    """Return a warning if a task failed soon after resuming and an older snapshot is available."""
    if row.state != TaskState.FAILED or resume_state(row.id, spec, record).fallback is None:
        return ()
    task = f"{short_id(spec.array_task.array)}.NUMBER" if spec.array_task is not None else short_id(row.id)
    return (f"it failed soon after resuming. If its state is corrupt: taskd retry {task} --previous-snapshot",)


def _snapshot_files_view(row: TaskRow, spec: TaskSpec, record: Record, caller: Caller) -> SnapshotFilesView | None:
    """Return the latest snapshot of a `resume` task, from which clients can fetch files.

    Returns None if the task succeeded or has no snapshot. Other users see at most when the snapshot was taken.
    """
    assert spec.files is not None
    if row.state == SUCCEEDED or (latest := resume_state(row.id, spec, record).newest) is None:
        return None
    if not caller.is_admin and row.owner != caller.user:
        return SnapshotFilesView(latest.snapshot.taken_utc) if spec.returns_files else None
    directory = spec.files.project.directory if spec.files.project is not None else ""
    return SnapshotFilesView(latest.snapshot.taken_utc, latest.snapshot.index, spec.files.fetch, directory)


def files_view(files: ResultFiles | None) -> FilesView | None:
    return None if files is None else FilesView(files.name, files.bytes, files.count, files.data)


def task_parameters(spec: TaskSpec) -> dict[str, str]:
    """Return the values that distinguish an array task from its siblings; empty for any other task.

    For a command, these are its input line or named parameters. For a handler, they are its params, if small.
    """
    array_task = spec.array_task
    params = spec.params
    if array_task is None:
        return {}
    if spec.type == "command":
        has_line = array_task.item not in ("", str(array_task.index))
        return {"item": array_task.item} if has_line else array_task.parameters
    if spec.type in ("python", "http") or not params.startswith(b"{") or len(params) > PARAMS_SHOWN_BYTES_MAX:
        return {}
    try:
        return {name: _as_text(value) for name, value in _decode_object(params).items()}
    except msgspec.DecodeError, UnicodeDecodeError:
        return {}


def parameters_by_index(sweep: Sweep) -> Callable[[int], dict[str, str]]:
    """Return a function that computes an array task's `task_parameters` from its index. Fastest for ascending
    indexes.
    """
    array = sweep.first.array
    array_tasks = ArrayTaskBuilder(sweep.id, sweep.first.spec)

    def parameters(index: int) -> dict[str, str]:
        try:
            if array.names:
                return array_tasks.parameters(index)
            return task_parameters(array_tasks.spec(index)) if array.items or sweep.first.spec.params else {}
        except ValueError, IndexError, msgspec.DecodeError:  # The leader cancels the array at such an item.
            return {}

    return parameters


def _as_text(value: msgspec.Raw) -> str:
    """Format a JSON value for a table cell: strings are unquoted, and anything else stays JSON."""
    text = bytes(value).decode()
    return msgspec.json.decode(text, type=str) if text.startswith('"') else text


def _run_time_s(spec: TaskSpec, record: Record) -> float | None:
    """Return the last attempt's run time plus that of the attempts it resumed. None unless it ran and finished."""
    attempt = deciding_attempt(record)
    if attempt is None or not (attempt.started_utc and attempt.ended_utc):
        return None
    return round(max(0.0, attempt.ended_utc - attempt.started_utc) + earlier_run_s(spec, record.attempts), 3)


def describe_outcome(result: TaskResult) -> str:
    """Return a short explanation of a task's outcome; empty if there is nothing to add to its state."""
    if result.exit_code and result.reason:
        return f"exit code {result.exit_code}: {result.reason}"
    if result.state == "failed" and result.reason:
        # The reason says why no further attempt was made. The last attempt's error was not the cause.
        return result.reason
    if result.error is not None:
        return f"{result.error.type}: {result.error.message}".rstrip(": ")
    if result.signal and result.state == "failed":
        return f"signal {result.signal}"
    if result.exit_code:
        return f"exit code {result.exit_code}"
    return result.reason


def _leftover_files_view(leftover: LeftoverFiles | None) -> LeftoverFilesView | None:
    if leftover is None:
        return None
    return LeftoverFilesView(
        leftover.count, leftover.bytes, leftover.largest_bytes, leftover.is_significant, leftover.is_lost
    )


def _error_view(error: ErrorInfo | None) -> ErrorView | None:
    return None if error is None else ErrorView(error.type, error.message, error.traceback)


def _embedded_json(text: bytes) -> msgspec.Raw | None:
    """Wrap a task's params or result so that a response embeds the JSON unchanged. Returns None if it is empty."""
    if not text:
        return None
    try:
        if not text.isascii():
            text.decode()  # only to validate the UTF-8
        return _read_json(text)
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        # Invalid JSON from a task must not break the whole response, so it is sent as a string.
        return msgspec.Raw(encode(text.decode(errors="replace")))
