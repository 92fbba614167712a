"""Answers requests: finds the route, checks permissions, relays to the leader if necessary, and turns every error into
the same form.
"""

from __future__ import annotations

import logging
import secrets
from http import HTTPStatus
from urllib.parse import urlencode

import msgspec
from msgspec.structs import replace

from taskd.api.bodies import error_body, read_error
from taskd.api.restrictions import denied, with_restrictions
from taskd.api.route import Route
from taskd.api.routes import find_route
from taskd.api.selection import ROWS_AT_ONCE
from taskd.api.service import ApiRequest, ApiResponse, OwnReads, Service
from taskd.api.streams import begin
from taskd.api.visibility import seen_by
from taskd.core.tasks.arrays import is_array
from taskd.errors import Forbidden, InvalidRequest, NoLeader, NotFound, Stopping, TaskdError, TooLarge

TARGET_CHARS_MAX = 8192  # Length of path and query together. A relayed request cannot carry more.

_EMPTY_BODIES = (b"", b"{}", b"[]", b"null")  # What HTTP libraries send when they are given no data.
_log = logging.getLogger("taskd.api")


async def dispatch(request: ApiRequest, service: Service, *, is_relayed: bool = False) -> ApiResponse:
    """Answer a request. Raises nothing except cancellation. A stream in the answer raises TaskdError if it breaks.

    A request from another node (`is_relayed`) is not relayed again, because nodes that disagree about the leader would
    pass it around for ever. If we do not lead, the other node gets NoLeader and asks the next leader. Relayed requests
    for routes that each node answers itself are refused.
    """
    try:
        route, argument = find_route(request.method, request.path)
        request = replace(request, argument=argument) if argument else request
    except TaskdError as error:
        return error_response(error)
    if service.restricted_users:
        request = replace(request, caller=with_restrictions(request.caller, service))
    response = await _answer_or_relay(route, request, service, is_relayed=is_relayed)
    if route.changes or route.gives_all:
        service.node.audit(request, response)
    return response


async def _answer_or_relay(route: Route, request: ApiRequest, service: Service, *, is_relayed: bool) -> ApiResponse:
    """Check a request, and answer it here or through the leader. Any error becomes an error response."""
    try:
        _check_request(route, request, is_relayed=is_relayed)
        if route.by_leader and not is_relayed:
            return await _answer_leader_route(route, request, service)
        if route.by_leader and not service.node.leads:
            raise NoLeader("leadership has just changed", advice="try again")
        return await _answer_locally(route, request, service)
    except Stopping as error:
        # NoLeader makes the relaying node ask the next leader.
        return error_response(NoLeader(error.problem, advice=error.advice) if is_relayed else error)
    except TaskdError as error:
        return error_response(error)
    except Exception:
        failure = _log_unexpected(request)
        service.failures.failed(_kind(route), failure)
        return error_response(failure)


def says_no_leader(response: ApiResponse) -> bool:
    """Whether a relayed request was not answered because the node that was asked does not lead, or no longer leads."""
    if response.status != NoLeader.status or response.stream is not None:
        return False
    try:
        return read_error(response.body).error.code == NoLeader.code
    except msgspec.DecodeError:
        return False


async def _answer_leader_route(route: Route, request: ApiRequest, service: Service) -> ApiResponse:
    """Answer a local client on a route that the leader serves: here if possible, otherwise by relaying it."""
    if route.makes_tasks:
        # The ids are fixed now, so that relaying the request again does not create the tasks twice.
        request = replace(request, first_id=service.node.new_task_id())
    if route.resumes == "events":
        return await service.node.relay(request)  # We may lead now, but the stream must survive a change of leaders.
    try:
        if service.node.leads or await _can_answer_locally(route, request, service):
            return await _answer_locally(route, request, service)
    except (NoLeader, Stopping):
        pass  # This node has just stopped leading, or is about to.
    except NotFound:  # The leader may know a task that this node lacks.
        if service.node.leads:
            raise
    size = len(request.path) + len(urlencode(request.query)) + 1
    if size > TARGET_CHARS_MAX:
        raise TooLarge(f"the path and query have {size} characters; {TARGET_CHARS_MAX} are allowed")
    return await service.node.relay(request)


async def _can_answer_locally(route: Route, request: ApiRequest, service: Service) -> bool:
    """Whether a node that does not lead can answer this request as well as the leader.

    A standby that is in sync can answer if the request only reads a few named tasks whose results are final. While
    there is no leader, it answers all reads of tasks.
    """
    if route.reads is None:
        return False
    allowed = await service.node.own_reads()
    if allowed is not OwnReads.SETTLED:
        return allowed is OwnReads.ALL
    ids = route.reads(request)
    if not ids or len(ids) > ROWS_AT_ONCE or any(map(is_array, ids)):  # A retry can reopen a sweep at any time.
        return False
    rows = await service.tasks.rows(ids)
    # Only the leader knows whether the other standbys have the latest results.
    settled = [row for row in rows if row.finished_s and not service.tasks.is_provisional(row.commit_id)]
    return len(settled) == len(ids)


async def _answer_locally(route: Route, request: ApiRequest, service: Service) -> ApiResponse:
    """Answer on this node, and record the outcome so that repeated failures are reported as a problem."""
    try:
        response = await _call_handler(route, request, service)
    except TaskdError as error:
        service.failures.failed(_kind(route), error)
        raise
    if response.status < HTTPStatus.BAD_REQUEST:  # A handler can pass on an error of the file process.
        service.failures.succeeded(_kind(route))
    return response


def _kind(route: Route) -> str:
    """The key under which the failures of this route are counted."""
    return f"{route.method} {route.path}"


async def _call_handler(route: Route, request: ApiRequest, service: Service) -> ApiResponse:
    """Call the handler of the route, with a service that shows only what the caller may see.

    For a stream, wait for its first part, so that an early error still gets a proper error response.
    """
    response = await route.handler(request, seen_by(request.caller, service))
    if response.stream is None:
        return response
    asked = replace(request, body=b"")  # A stream may last for days, and the body may take 16 MiB.
    stream = await begin(response.stream, lambda: _log_unexpected(asked))
    return ApiResponse(response.status, response.content_type, stream=stream, did=response.did)


def error_response(error: TaskdError) -> ApiResponse:
    """The answer for an error."""
    return ApiResponse(error.status, body=error_body(error))


def _check_request(route: Route, request: ApiRequest, *, is_relayed: bool) -> None:
    """Raise Forbidden if the caller may not use this route, or InvalidRequest for an unexpected body or query field."""
    if is_relayed and not request.caller.user:  # Rows and processes without an owner belong to the cluster itself.
        raise Forbidden("a request must name its user")
    if is_relayed and not (route.by_leader or route.by_node_for_nodes):
        # A correct node never relays this request, so the sender is trying to exceed the rights of its key.
        raise Forbidden(f"{route.path} is only for clients of this node: use its own socket")
    if request.caller.allowlists and not route.allows_restricted:
        raise denied(request.caller, f"use {route.method} {route.path}")
    if route.changes and not request.caller.may_change:
        role = "admin" if route.needs_admin else "user"
        raise Forbidden(
            f"this token may only read; `taskd token create NAME --role {role}` creates a token that may do this"
        )
    if route.needs_admin and not request.caller.is_admin:
        raise Forbidden()
    if route.refuses_tasks and request.caller.is_task:
        raise Forbidden("a task may not add, change, pause or resume a schedule: do that from a login, or with a token")
    if route.body is None and request.body.strip() not in _EMPTY_BODIES:
        raise InvalidRequest(f"{route.method} {route.path} takes no body")
    for name in request.query:
        if all(name != parameter.name for parameter in route.parameters):
            # If a misspelt filter were ignored, the request would select everything.
            known = ", ".join(parameter.name for parameter in route.parameters)
            raise InvalidRequest(f"{route.path} takes {known or 'no fields'} in its query, not {name}", field=name)


def _log_unexpected(request: ApiRequest) -> TaskdError:
    """Log the current exception with a random reference. Returns an error for the client with the same reference."""
    reference = secrets.token_hex(4)
    _log.exception("request failed: reference=%s method=%s path=%s", reference, request.method, request.path)
    return TaskdError(f"something went wrong inside taskd; its log has the details under the reference {reference}")
