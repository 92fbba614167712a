"""Registers services with the local worker, and lists all services."""

import msgspec
from msgspec.structs import replace

from taskd.api.bodies import decode, error_body, json_response
from taskd.api.parameters import DurationParameter, TextParameter
from taskd.api.restrictions import check_registration, may_use_type, registration_forbidden_error
from taskd.api.service import ApiRequest, ApiResponse, Caller, Service
from taskd.config.services import InvalidDeclaration, read_declaration
from taskd.errors import Conflict, Forbidden, InvalidRequest
from taskd.schema.services import URL_CHARS_MAX, InstanceView, ServiceRequest
from taskd.util.formats.limits import WAIT_S_MAX
from taskd.util.formats.urls import is_http_url

DRAIN_WAIT_S = 60.0

OWNER = TextParameter("owner", "For administrators: act as this user of [api.restricted_users]", 255)
URL = TextParameter("url", "Affect only the instance with this URL, not a successor with the same name", URL_CHARS_MAX)
WAIT = DurationParameter("wait", f"How long to wait for in-flight calls; default {DRAIN_WAIT_S:.0f} s", WAIT_S_MAX)

_service_request = msgspec.json.Decoder(ServiceRequest)


async def register(request: ApiRequest, service: Service) -> ApiResponse:
    """Register a service with this machine's worker, or replace its declaration."""
    owner = _acting_owner(request)
    fields = msgspec.to_builtins(decode(_service_request, request.body))
    try:
        declaration = read_declaration(request.argument, fields)
    except InvalidDeclaration as error:
        raise InvalidRequest(error.problem, field=error.field) from None
    if request.caller.allowlists:  # The worker checks too, but a forwarding scheduler may have a stricter table.
        check_registration(owner, declaration, service.restricted_users)
    registry = service.node.registrations
    if registry is None:
        return await service.node.forward_to_local_worker(_on_behalf_of(owner, request), 0.0)
    registered = await registry.register(request.argument, declaration, owner)
    return json_response(registered, audit_note=f"registered the service {registered.name} at {registered.url}")


async def deregister(request: ApiRequest, service: Service) -> ApiResponse:
    """Stop sending calls to a service, and respond when its in-flight calls have finished."""
    owner = _acting_owner(request)
    url = URL.read(request.query)
    if URL.name in request.query and not is_http_url(url):
        raise InvalidRequest("must be the URL with which the service was registered", field=URL.name)
    wait_s = WAIT.read(request.query)
    if wait_s is None:
        wait_s = DRAIN_WAIT_S
    registry = service.node.registrations
    if registry is None:
        return await service.node.forward_to_local_worker(_on_behalf_of(owner, request), wait_s)
    audit_note = f"deregistered the service {request.argument}"
    try:
        result = await registry.deregister(request.argument, url, owner, wait_s)
    except Conflict as error:
        if not error.details.get("removed"):
            raise
        return ApiResponse(error.status, body=error_body(error), audit_note=audit_note)
    return json_response(result, audit_note=audit_note if result.removed else "")


def _acting_owner(request: ApiRequest) -> str:
    """Return the restricted user that a request acts for, or "" for an administrator. Raises Forbidden.

    An administrator can act for a user with the `owner` parameter.
    """
    caller = request.caller
    if caller.is_remote or caller.is_task:
        raise Forbidden("services register only through the local socket, and not from a task")
    owner = OWNER.read(request.query)
    if caller.is_admin:
        return owner
    if not caller.allowlists:
        raise registration_forbidden_error(caller.user)
    if owner not in ("", caller.user):
        raise Forbidden("only administrators may act as another user", field=OWNER.name)
    return caller.user


def _on_behalf_of(owner: str, request: ApiRequest) -> ApiRequest:
    """Add the owner to a forwarded request, because the worker sees only this daemon's user, an administrator."""
    return replace(request, query={**request.query, OWNER.name: owner})


async def list_services(request: ApiRequest, service: Service) -> ApiResponse:
    """The instances and types that the caller may see, with their call statistics."""
    caller = request.caller
    found = await service.cluster.services()
    if caller.is_admin:
        return json_response(found)
    instances = [_visible_instance(instance, caller) for instance in found.instances]
    found = replace(
        found,
        types=[view for view in found.types if may_use_type(caller, view.type)],
        instances=[instance for instance in instances if instance.types],
    )
    return json_response(found)


def _visible_instance(instance: InstanceView, caller: Caller) -> InstanceView:
    """Return what a non-administrator may see of a service instance: no URL, and only the types that they may use.

    The statistics are omitted if any type is hidden.
    """
    types = [type for type in instance.types if may_use_type(caller, type)]
    statistics = instance.statistics if types == instance.types else None
    return replace(instance, url="", types=types, statistics=statistics)
