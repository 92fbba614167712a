"""Request dispatch: routes, checks permissions, relays to the leader if needed, and converts errors to responses."""

import logging
import secrets
from http import HTTPStatus
from urllib.parse import urlencode

import msgspec
from msgspec.structs import replace

from taskd.api.bodies import error_body, read_error
from taskd.api.restrictions import restriction_error, with_restrictions
from taskd.api.route import Route
from taskd.api.routes import find_route
from taskd.api.selection import ROW_BATCH_SIZE
from taskd.api.service import ApiRequest, ApiResponse, LocalReads, Service
from taskd.api.streams import prime_stream
from taskd.api.visibility import service_for_caller
from taskd.core.tasks.arrays import is_array
from taskd.errors import Forbidden, InvalidRequest, NoLeader, NotFound, Stopping, TaskdError, TooLarge

TARGET_CHARS_MAX = 8192  # Path and query combined. A relayed request cannot carry more.

_EMPTY_BODIES = (b"", b"{}", b"[]", b"null")  # What HTTP libraries send when there is no data.
_log = logging.getLogger("taskd.api")


async def dispatch(request: ApiRequest, service: Service, *, is_relayed: bool = False) -> ApiResponse:
    """Handle a request. Raises only on cancellation, but the response's stream raises TaskdError if it breaks.

    A request from another node (`is_relayed`) is not relayed again, because nodes that disagree about the leader would
    forward it forever. If this node is not the leader, the sender gets NoLeader and tries the next leader. Relayed
    requests for node-local routes are rejected.
    """
    try:
        route, argument = find_route(request.method, request.path)
        request = replace(request, argument=argument) if argument else request
    except TaskdError as error:
        return error_response(error)
    if service.restricted_users:
        request = replace(request, caller=with_restrictions(request.caller, service))
    response = await _handle_or_relay(route, request, service, is_relayed=is_relayed)
    if route.is_mutating or route.exposes_all_data:
        service.node.audit(request, response)
    return response


async def _handle_or_relay(route: Route, request: ApiRequest, service: Service, *, is_relayed: bool) -> ApiResponse:
    """Validate a request and handle it locally or through the leader. Any error becomes an error response."""
    try:
        _check_request(route, request, is_relayed=is_relayed)
        if route.needs_leader and not is_relayed:
            return await _handle_leader_route(route, request, service)
        if route.needs_leader and not service.node.is_leader:
            raise NoLeader("the leader just changed", advice="try again")
        return await _handle_locally(route, request, service)
    except Stopping as error:
        # NoLeader makes the relaying node try the next leader.
        return error_response(NoLeader(error.problem, advice=error.advice) if is_relayed else error)
    except TaskdError as error:
        return error_response(error)
    except Exception:
        failure = _log_unexpected(request)
        service.failures.failed(_failure_key(route), failure)
        return error_response(failure)


def is_no_leader_response(response: ApiResponse) -> bool:
    """Whether a relayed request failed because the receiving node is not, or is no longer, the leader."""
    if response.status != NoLeader.status or response.stream is not None:
        return False
    try:
        return read_error(response.body).error.code == NoLeader.code
    except msgspec.DecodeError:
        return False


async def _handle_leader_route(route: Route, request: ApiRequest, service: Service) -> ApiResponse:
    """Handle a local client's request for a leader route: locally if possible, otherwise by relaying it."""
    if route.creates_tasks:
        # Assign the IDs now, so that relaying the request again does not create duplicate tasks.
        request = replace(request, first_id=service.node.new_task_id())
    if route.resumes == "events":
        # This node may be the leader now, but the stream must survive a failover.
        return await service.node.relay(request)
    try:
        if service.node.is_leader or await _can_handle_locally(route, request, service):
            return await _handle_locally(route, request, service)
    except NoLeader, Stopping:
        pass  # This node just lost leadership, or is about to.
    except NotFound:  # The leader may have a task that this node does not.
        if service.node.is_leader:
            raise
    size = len(request.path) + len(urlencode(request.query)) + 1
    if size > TARGET_CHARS_MAX:
        raise TooLarge(f"the path and query have {size} characters; the limit is {TARGET_CHARS_MAX}")
    return await service.node.relay(request)


async def _can_handle_locally(route: Route, request: ApiRequest, service: Service) -> bool:
    """Whether this non-leader node can serve the request itself instead of relaying it to the leader.

    An in-sync standby can if the request only reads a few specific tasks whose results are final. While there is no
    leader, it serves all task reads.
    """
    if route.reads is None:
        return False
    allowed = await service.node.local_reads()
    if allowed is not LocalReads.SETTLED:
        return allowed is LocalReads.ALL
    ids = route.reads(request)
    if not ids or len(ids) > ROW_BATCH_SIZE or any(map(is_array, ids)):  # A retry can reopen a sweep at any time.
        return False
    rows = await service.tasks.rows(ids)
    # Only the leader knows whether the other standbys have the latest results.
    settled = [row for row in rows if row.finished_s and not service.tasks.is_provisional(row.commit_id)]
    return len(settled) == len(ids)


async def _handle_locally(route: Route, request: ApiRequest, service: Service) -> ApiResponse:
    """Handle the request on this node, and record the outcome so that repeated failures are reported as a problem."""
    try:
        response = await _call_handler(route, request, service)
    except TaskdError as error:
        service.failures.failed(_failure_key(route), error)
        raise
    if response.status < HTTPStatus.BAD_REQUEST:  # A handler can pass on an error from the file server.
        service.failures.succeeded(_failure_key(route))
    return response


def _failure_key(route: Route) -> str:
    return f"{route.method} {route.path}"


async def _call_handler(route: Route, request: ApiRequest, service: Service) -> ApiResponse:
    """Call the route's handler with a service that exposes only what the caller may see.

    For a stream, wait for the first chunk, so that an early error still gets a proper error response.
    """
    response = await route.handler(request, service_for_caller(request.caller, service))
    if response.stream is None:
        return response
    request_without_body = replace(request, body=b"")  # A stream may last days, and the body may be 16 MiB.
    stream = await prime_stream(response.stream, lambda: _log_unexpected(request_without_body))
    return ApiResponse(response.status, response.content_type, stream=stream, audit_note=response.audit_note)


def error_response(error: TaskdError) -> ApiResponse:
    return ApiResponse(error.status, body=error_body(error))


def _check_request(route: Route, request: ApiRequest, *, is_relayed: bool) -> None:
    """Raise Forbidden if the caller may not use this route, or InvalidRequest for an unexpected body or query field."""
    if is_relayed and not request.caller.user:  # Rows and processes without an owner belong to the cluster.
        raise Forbidden("a request must identify its user")
    if is_relayed and not (route.needs_leader or route.allows_peers):
        # A well-behaved node never relays this request, so the sender is trying to exceed its key's privileges.
        raise Forbidden(f"{route.path} is only for clients of this node: use its own socket")
    if request.caller.allowlists and not route.allows_restricted:
        raise restriction_error(request.caller, f"use {route.method} {route.path}")
    if route.is_mutating and not request.caller.may_change:
        role = "admin" if route.needs_admin else "user"
        raise Forbidden(
            f"this token may only read; `taskd token create NAME --role {role}` creates a token with this permission"
        )
    if route.needs_admin and not request.caller.is_admin:
        raise Forbidden()
    if route.rejects_task_callers and request.caller.is_task:
        raise Forbidden(
            "a task may not add, change, pause or resume a schedule: do that from a login session or with a token"
        )
    if route.body is None and request.body.strip() not in _EMPTY_BODIES:
        raise InvalidRequest(f"{route.method} {route.path} takes no body")
    for name in request.query:
        if all(name != parameter.name for parameter in route.parameters):
            # Ignoring a misspelled filter would make the request select everything.
            known = ", ".join(parameter.name for parameter in route.parameters)
            raise InvalidRequest(f"{route.path} takes {known or 'no fields'} in its query, not {name}", field=name)


def _log_unexpected(request: ApiRequest) -> TaskdError:
    """Log the current exception with a random reference, and return a client error with the same reference."""
    reference = secrets.token_hex(4)
    _log.exception("request failed: reference=%s method=%s path=%s", reference, request.method, request.path)
    return TaskdError(f"something went wrong inside taskd; its log has the details under the reference {reference}")
