"""Lists and packs the files in a command's scratch directory, while it runs and after it finishes."""

from __future__ import annotations

import secrets

import msgspec

from taskd.api.bodies import answer, decode
from taskd.api.directories import ask_worker, find_own_command, gone_error, places_of, states_of, why_forbidden
from taskd.api.endpoints.output import ATTEMPT
from taskd.api.selection import find_ids
from taskd.api.service import ApiRequest, ApiResponse, Service
from taskd.core.tasks.spec import FilesSpec
from taskd.errors import DirectoryGone, Forbidden, InvalidRequest, NotFound, TooLarge
from taskd.files.directory_query import FileQuery, FoundFiles
from taskd.files.patterns import expand_braces
from taskd.protocol.messages import TaskRow, id_text
from taskd.schema.directories import (
    LOCATED_MAX,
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
    worker, found = await _query_directory(await find_own_command(request, service), request, service)
    files = [ListedFile(name, size_bytes) for name, size_bytes in found.largest]
    return answer(
        DirectoryListing(worker, found.count, found.size_bytes, files, [RecentFile(*it) for it in found.newest])
    )


async def pack_files(request: ApiRequest, service: Service) -> ApiResponse:
    """Have the worker pack the matching files. Only small archives pass through the leader's daemon."""
    row = await find_own_command(request, service)
    patterns = decode(_pack_request, request.body).patterns
    for pattern in expand_braces(patterns):
        if pattern.startswith("/"):
            raise InvalidRequest(f"{pattern!r} is not inside the task's directory", field="patterns")
    stream = secrets.token_hex(16)
    _, found = await _query_directory(row, request, service, patterns, stream)
    named_stream = stream if found.is_streamed else None
    return answer(PackedFiles(found.count, found.size_bytes, found.unmatched, found.warnings, found.data, named_stream))


async def read_stream(request: ApiRequest, service: Service) -> ApiResponse:
    """The archive announced by `pack_files`. Knowing the stream's name grants access."""
    return await service.node.read_stream(request.caller, request.argument)


async def locate(request: ApiRequest, service: Service) -> ApiResponse:
    """Which of these tasks still have their directory."""
    ids = await find_ids(decode(_directories_request, request.body).ids, request, service)
    if len(ids) > LOCATED_MAX:
        raise TooLarge(f"a request may contain at most {LOCATED_MAX} tasks", field="ids")
    rows = await service.tasks.rows(ids)
    last_places = {}
    workers_by_directory = {}  # only for tasks whose files the caller may read
    for row in rows:
        places = places_of(row)
        if not places:
            continue
        place = places[-1]
        last_places[row.id] = place
        if not why_forbidden(row, request):
            workers_by_directory[place.directory] = place.attempt.worker
    states = await states_of(workers_by_directory, service)
    views = []
    for task_id, place in last_places.items():
        worker_name = service.cluster.node_name(place.attempt.worker)
        views.append(DirectoryView(id_text(task_id), worker_name, states.get(place.directory, "forbidden")))
    return answer(Directories(views))


async def _query_directory(
    row: TaskRow, request: ApiRequest, service: Service, patterns: tuple[str, ...] = (), stream: str = ""
) -> tuple[str, FoundFiles]:
    """Ask the task's worker to list the files in its directory, or to pack those that match `patterns`.

    A large archive is sent to the stream named `stream`. Returns the worker's name and its response. Raises TaskdError.
    """
    number = ATTEMPT.read(request.query)
    places = places_of(row)
    if number:
        places = [place for place in places if place.attempt.number == number]
    if not places:
        raise DirectoryGone(f"attempt {number} of the task has not started" if number else "the task has not started")
    place = places[-1]
    # A user who may no longer run tasks on the worker may not read files there either.
    if service.cluster.would_refuse(place.attempt.worker, place.spec):
        raise Forbidden("the task's worker no longer serves this user and origin: contact its administrator")
    files = place.spec.files or FilesSpec()
    start = files.project.directory if files.project is not None else ""
    query = FileQuery(place.directory, start, tuple(files.data), patterns, stream, files.fetch)
    try:
        found = await ask_worker(place.attempt.worker, query, FoundFiles, service)
    except NotFound:
        raise gone_error(place, service) from None
    return service.cluster.node_name(place.attempt.worker), found
