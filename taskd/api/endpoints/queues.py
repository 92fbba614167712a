"""Endpoints for queues and limits, which determine which task runs next."""

import msgspec
from msgspec.structs import replace

from taskd.api.bodies import decode, encode, json_response
from taskd.api.service import ApiRequest, ApiResponse, Service
from taskd.api.submit.names import check_name
from taskd.core.tasks.queue_settings import QueueSettings, decode_queue_settings
from taskd.errors import NotFound
from taskd.schema.cluster import Limits, QueueRequest, Queues, QueueView

_queue_request = msgspec.json.Decoder(QueueRequest)


async def queues(request: ApiRequest, service: Service) -> ApiResponse:
    """All queues that have settings or unfinished tasks."""
    return json_response(Queues(service.cluster.queues()))


async def queue(request: ApiRequest, service: Service) -> ApiResponse:
    """One queue."""
    return json_response(_find_queue(request.argument, service))


async def set_queue(request: ApiRequest, service: Service) -> ApiResponse:
    """Change the queue settings that the request specifies."""
    name = request.argument
    changes = msgspec.to_builtins(decode(_queue_request, request.body))
    check_name(name, "id")
    row = service.cluster.metadata.get("queue", "", name)
    before = decode_queue_settings(row.value) if row is not None else QueueSettings()
    settings = encode(replace(before, **changes))
    await service.cluster.set_metadata("queue", "", name, settings, may_use_reserve=request.may_use_reserve)
    return json_response(_find_queue(name, service), audit_note=f"set queue {name} {encode(changes).decode()}")


async def remove_queue(request: ApiRequest, service: Service) -> ApiResponse:
    """Remove a queue's settings. The response contains the previous settings."""
    found = _find_queue(request.argument, service)
    await service.cluster.set_metadata("queue", "", found.name, b"", may_use_reserve=request.may_use_reserve)
    return json_response(found, audit_note=f"removed queue {found.name}")


def _find_queue(name: str, service: Service) -> QueueView:
    for view in service.cluster.queues():
        if view.name == name:
            return view
    raise NotFound(f"the queue {name} has no settings and no unfinished tasks", field="id")


async def limits(request: ApiRequest, service: Service) -> ApiResponse:
    """All limits in use."""
    return json_response(Limits(service.cluster.limits()))
