"""Locates the scratch directories of commands on their workers, and controls access to them.

A row records only what was left when its attempt finished. Only the worker knows whether a directory still exists.
"""

import asyncio
from collections import defaultdict
from collections.abc import Mapping
from typing import Literal, NamedTuple

import msgspec
from msgspec.structs import replace

from taskd.api.selection import find_row
from taskd.api.service import ApiRequest, Service
from taskd.core.tasks.arrays import is_array, short_id
from taskd.core.tasks.spec import (
    Attempt,
    LeftoverFiles,
    Outcome,
    TaskSpec,
    decode_record,
    decode_report,
    decode_spec,
    encode,
)
from taskd.errors import Conflict, DirectoryGone, Forbidden, NotFound, Unavailable, WorkerUnreachable
from taskd.files.directory_query import DirectoryId, DirectoryQuery, DirectoryState, StateQuery
from taskd.protocol.messages import TaskRow
from taskd.util.formats.limits import KEPT_PER_WORKER_MAX

DIRECTORIES_PER_QUERY = 1000

KnownState = DirectoryState | Literal["unreachable"]


class RemoteDirectory(NamedTuple):
    """A command's attempt and its directory, which the worker may or may not still have."""

    spec: TaskSpec
    attempt: Attempt
    directory: DirectoryId

    @property
    def leftover_files(self) -> LeftoverFiles | None:
        """A summary of the files that the command left in its directory and did not return."""
        return decode_report(self.attempt.report).leftover

    @property
    def shared_directory(self) -> str:
        """The path where the command started: the submitter's directory or an absolute `cwd`.

        Empty if it started in its scratch directory.
        """
        spec = self.spec
        if spec.submit_dir is not None and not decode_report(self.attempt.report).missed_submit_dir:
            return spec.submit_dir.path
        return spec.cwd if spec.cwd.startswith("/") else ""


def forbidden_reason(row: TaskRow, request: ApiRequest) -> str:
    """Return why the caller may not act as this task's user, or "" if allowed. Administrators are not exempt."""
    if row.owner != request.caller.user:
        return f"the task belongs to {row.owner}, and only its owner may enter it or use its directory"
    return origin_forbidden_reason(row, request)


def origin_forbidden_reason(row: TaskRow, request: ApiRequest) -> str:
    """Return why the requesting machine may not access this task's files, or "" if allowed.

    A machine with only the worker key may lie about its users, so it is trusted only with tasks that were also
    submitted on such a machine.
    """
    if request.origin == "worker" and decode_spec(row.spec).origin != "worker":
        return "the task was submitted on a machine with a scheduler, and cannot be accessed from a worker-only machine"
    return ""


def output_forbidden_reason(row: TaskRow, request: ApiRequest) -> str:
    """Return why the caller may not read this task's output, or "" if allowed.

    Only `taskd exec` tasks are restricted, because their output can reveal the contents of a scratch directory.
    """
    reason = forbidden_reason(row, request)
    return reason if reason and decode_spec(row.spec).exec_of is not None else ""


def without_private_output(row: TaskRow, request: ApiRequest) -> TaskRow:
    """Return the row as this caller may see it: if its output is private, without the reports that contain it."""
    if not output_forbidden_reason(row, request):
        return row
    record = decode_record(row.record)
    return replace(
        row, record=encode(replace(record, attempts=[replace(attempt, report=b"") for attempt in record.attempts]))
    )


async def find_callers_command(request: ApiRequest, service: Service) -> TaskRow:
    """Find the task in the request path, which must be a single command owned by the caller.

    Raises Forbidden, Conflict, and the errors of `find_row`.
    """
    row = await find_row(request, service)
    if reason := forbidden_reason(row, request):
        raise Forbidden(reason)
    if row.type != "command":
        raise Conflict("only command tasks have a directory and support exec; other task types run in shared processes")
    if is_array(row.id):
        raise Conflict(f"this is a sweep: specify one of its tasks, as in {short_id(row.id)}.NUMBER")
    return row


def attempt_directories(row: TaskRow) -> list[RemoteDirectory]:
    """Return each attempt that may have launched, with its directory, oldest first. Empty unless it is a command.

    A directory is identified by its attempt's fencing token. A `taskd exec` task borrows an earlier task's directory.
    """
    if row.type != "command":
        return []
    spec = decode_spec(row.spec)
    borrowed_fence = spec.exec_of.fence if spec.exec_of is not None else ""
    return [
        RemoteDirectory(
            spec, attempt, DirectoryId(spec.owner, spec.origin, borrowed_fence or attempt.key(row.id).fence)
        )
        for attempt in decode_record(row.record).attempts
        if attempt.may_have_launched
    ]


def directory_gone_error(location: RemoteDirectory, service: Service) -> DirectoryGone:
    """Build an error with the most likely reason why the worker does not have this directory."""
    worker = service.cluster.node_name(location.attempt.worker)
    leftover = location.leftover_files
    if leftover is not None and leftover.is_lost:
        return DirectoryGone(f"{worker} did not have enough disk space to keep the task's directory")
    if location.attempt.origin is not None and location.attempt.outcome not in (None, Outcome.OK):
        # Only attempts with `resume` have an origin.
        return DirectoryGone(f"{worker} removed this attempt's directory, or handed it over to a later attempt")
    if leftover is not None:
        return DirectoryGone(
            f"the task's directory is no longer on {worker}. A worker deletes a directory only for `taskd clean`, "
            f"when it is low on disk space, or when it has more than {KEPT_PER_WORKER_MAX:,} directories"
        )
    if location.attempt.outcome is Outcome.SPAWN_FAILED:
        return DirectoryGone(f"the task's command could not be started on {worker}, so it left no files")
    if location.shared_directory and location.attempt.outcome is not Outcome.LOST:
        return DirectoryGone(
            f"the task has no scratch directory: its files are in {location.shared_directory} on {worker}"
        )
    if location.attempt.outcome is None:
        return DirectoryGone(f"the task's command has not started yet on {worker}")
    if location.attempt.outcome is Outcome.OK:
        return DirectoryGone(f"the task left no files on {worker}")
    return DirectoryGone(f"{worker} does not have the task's directory")


async def query_directory_states(
    directories: Mapping[DirectoryId, int],
    service: Service,
    *,
    should_remove: bool = False,
    should_protect: bool = False,
) -> dict[DirectoryId, KnownState]:
    """Query the workers concurrently for whether they still have these task directories.

    `directories` maps each directory to its worker's node ID. With `should_remove`, the workers also delete those not
    in use (state "kept"). With `should_protect`, they protect them from eviction as unsaved work.
    """
    states: dict[DirectoryId, KnownState] = dict.fromkeys(directories, "unreachable")
    by_worker = defaultdict[int, list[DirectoryId]](list)
    for directory, worker in directories.items():
        by_worker[worker].append(directory)

    async def query_states(worker: int, worker_directories: list[DirectoryId]) -> None:
        """Fill `states` from one worker's responses. After a failure, its remaining directories stay "unreachable"."""
        for start in range(0, len(worker_directories), DIRECTORIES_PER_QUERY):
            batch = worker_directories[start : start + DIRECTORIES_PER_QUERY]
            try:
                found = await query_worker(
                    worker, StateQuery(batch, should_remove, should_protect), list[DirectoryState], service
                )
            except WorkerUnreachable, NotFound:
                return
            states.update(zip(batch, found, strict=False))

    await asyncio.gather(
        *(query_states(worker, worker_directories) for worker, worker_directories in by_worker.items())
    )
    return states


async def query_worker[Kind](worker: int, query: DirectoryQuery, kind: type[Kind], service: Service) -> Kind:
    """Send a directory query to a worker and decode the response as `kind`.

    Raises WorkerUnreachable, or NotFound if the worker does not have the directory of a FileQuery.
    """
    try:
        return msgspec.msgpack.decode(await service.tasks.query_directories(worker, query), type=kind)
    except (Unavailable, ValueError, RecursionError) as error:
        name = service.cluster.node_name(worker)
        raise WorkerUnreachable(f"the task's directory is on {name} and cannot be read: {error}") from None
