"""Lists and packs the files in a command's scratch directory, while it runs and after it finishes."""

import secrets

import msgspec

from taskd.api.bodies import decode, json_response
from taskd.api.directories import (
    attempt_directories,
    directory_gone_error,
    find_callers_command,
    forbidden_reason,
    query_directory_states,
    query_worker,
)
from taskd.api.endpoints.output import ATTEMPT
from taskd.api.selection import find_ids
from taskd.api.service import ApiRequest, ApiResponse, Service
from taskd.core.tasks.spec import FilesSpec
from taskd.errors import DirectoryGone, Forbidden, InvalidRequest, NotFound, TooLarge
from taskd.files.directory_query import FileQuery, FoundFiles
from taskd.files.patterns import expand_braces
from taskd.protocol.messages import TaskRow, id_text
from taskd.schema.directories import (
    DIRECTORY_LOOKUPS_MAX,
    Directories,
    DirectoriesRequest,
    DirectoryListing,
    DirectoryView,
    ListedFile,
    PackedFiles,
    PackRequest,
    RecentFile,
)

_pack_request = msgspec.json.Decoder(PackRequest)
_directories_request = msgspec.json.Decoder(DirectoriesRequest)


async def list_files(request: ApiRequest, service: Service) -> ApiResponse:
    """The files that a command has written so far."""
    worker, found = await _query_directory(await find_callers_command(request, service), request, service)
    files = [ListedFile(name, size_bytes) for name, size_bytes in found.largest]
    return json_response(
        DirectoryListing(worker, found.count, found.size_bytes, files, [RecentFile(*it) for it in found.newest])
    )


async def pack_files(request: ApiRequest, service: Service) -> ApiResponse:
    """Have the worker pack the matching files. Only small archives pass through the leader's daemon."""
    row = await find_callers_command(request, service)
    patterns = decode(_pack_request, request.body).patterns
    for pattern in expand_braces(patterns):
        if pattern.startswith("/"):
            raise InvalidRequest(f"{pattern!r} is not inside the task's directory", field="patterns")
    stream = secrets.token_hex(16)
    _, found = await _query_directory(row, request, service, patterns, stream)
    stream_name = stream if found.is_streamed else None
    return json_response(
        PackedFiles(found.count, found.size_bytes, found.unmatched, found.warnings, found.data, stream_name)
    )


async def read_stream(request: ApiRequest, service: Service) -> ApiResponse:
    """The archive announced by `pack_files`. Knowing the stream's name grants access."""
    return await service.node.read_stream(request.caller, request.argument)


async def locate(request: ApiRequest, service: Service) -> ApiResponse:
    """Which of these tasks still have their directory."""
    ids = await find_ids(decode(_directories_request, request.body).ids, request, service)
    if len(ids) > DIRECTORY_LOOKUPS_MAX:
        raise TooLarge(f"a request may contain at most {DIRECTORY_LOOKUPS_MAX} tasks", field="ids")
    rows = await service.tasks.rows(ids)
    last_attempts = {}
    workers_by_directory = {}  # only for tasks whose files the caller may read
    for row in rows:
        locations = attempt_directories(row)
        if not locations:
            continue
        location = locations[-1]
        last_attempts[row.id] = location
        if not forbidden_reason(row, request):
            workers_by_directory[location.directory] = location.attempt.worker
    states = await query_directory_states(workers_by_directory, service)
    views = []
    for task_id, location in last_attempts.items():
        worker_name = service.cluster.node_name(location.attempt.worker)
        views.append(DirectoryView(id_text(task_id), worker_name, states.get(location.directory, "forbidden")))
    return json_response(Directories(views))


async def _query_directory(
    row: TaskRow, request: ApiRequest, service: Service, patterns: tuple[str, ...] = (), stream: str = ""
) -> tuple[str, FoundFiles]:
    """List the files in a task's directory on its worker, or pack those that match `patterns`.

    A large archive is sent to the stream named `stream`. Returns the worker's name and its response. Raises TaskdError.
    """
    attempt_number = ATTEMPT.read(request.query)
    locations = attempt_directories(row)
    if attempt_number:
        locations = [location for location in locations if location.attempt.number == attempt_number]
    if not locations:
        raise DirectoryGone(
            f"attempt {attempt_number} of the task has not started" if attempt_number else "the task has not started"
        )
    location = locations[-1]
    # A user who may no longer run tasks on the worker may not read files there either.
    if service.cluster.would_reject(location.attempt.worker, location.spec):
        raise Forbidden(
            "the task's worker no longer accepts tasks from this user and origin, so its files cannot be read: "
            "contact the worker's administrator"
        )
    files = location.spec.files or FilesSpec()
    start = files.project.directory if files.project is not None else ""
    query = FileQuery(location.directory, start, tuple(files.data), patterns, stream, files.fetch)
    try:
        found = await query_worker(location.attempt.worker, query, FoundFiles, service)
    except NotFound:
        raise directory_gone_error(location, service) from None
    return service.cluster.node_name(location.attempt.worker), found
