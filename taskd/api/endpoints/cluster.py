"""Cluster and node endpoints: listings, health, events, and administrative changes."""

import asyncio
import re
from collections.abc import Callable

import msgspec
from msgspec.structs import replace

from taskd.api.bodies import decode, encode, json_response
from taskd.api.parameters import Flag, ListParameter
from taskd.api.selection import find_ids
from taskd.api.service import ApiRequest, ApiResponse, Service
from taskd.api.streams import EVENTS_TYPE, server_sent_events
from taskd.errors import Ambiguous, Forbidden, InvalidRequest, NotFound, TaskdError
from taskd.schema.cluster import (
    EVENT_KINDS,
    ApiIndex,
    ClusterView,
    EventFilter,
    EventView,
    Handlers,
    Health,
    Nodes,
    NodeView,
    PauseRequest,
    Ready,
)
from taskd.schema.problems import NO_LEADER, ProblemView, visible_problems
from taskd.schema.tasks import DrainRequest
from taskd.version import VERSION

# How long to wait for the leader's view of the cluster. Short, because a user is waiting and the local view is also
# useful.
LEADER_TIMEOUT_S = 2.0
TAR_TYPE = "application/x-tar"
METRICS_TYPE = "text/plain; version=0.0.4; charset=utf-8"
LEADER_CHANGED = "leader.changed"
EXECUTOR_ID = re.compile("[0-9a-f]{32}")

OWN = Flag("own", "Return this node's local view without querying the leader")
KIND = ListParameter("kind", "Event kinds or their prefixes: task, task.failed, node, leader, problem")
TASK = ListParameter("task", "Only events for these tasks")

_decode_view = msgspec.json.Decoder(ClusterView).decode
_drain_request = msgspec.json.Decoder(DrainRequest)
_pause_request = msgspec.json.Decoder(PauseRequest)
_INDEX = ApiIndex("taskd", VERSION, "/openapi.json", "/v1/cluster", "/v1/tasks")


# -- Nodes -------------------------------------------------------------------------------------------------------------


async def nodes(request: ApiRequest, service: Service) -> ApiResponse:
    """All nodes, including offline ones."""
    return json_response(Nodes(_nodes_with_tasks(service)))


async def node(request: ApiRequest, service: Service) -> ApiResponse:
    """One node, by ID or name."""
    return json_response(_find_node(request.argument, service))


async def drain(request: ApiRequest, service: Service) -> ApiResponse:
    """Stop assigning new tasks to a node; running tasks continue."""
    view = _find_worker(request, service)
    reason = decode(_drain_request, request.body).reason if request.body else ""
    await service.cluster.drain(view.node_id, reason)
    return json_response(_find_node(str(view.node_id), service), audit_note=f"drained {view.name}")


async def resume(request: ApiRequest, service: Service) -> ApiResponse:
    """Return a drained node to service."""
    view = _find_worker(request, service)
    await service.cluster.drain(view.node_id, None)
    return json_response(_find_node(str(view.node_id), service), audit_note=f"resumed {view.name}")


async def forget(request: ApiRequest, service: Service) -> ApiResponse:
    """Forget the node with this ID, or all offline nodes with this name. The response describes the first one."""
    views = _find_nodes(request.argument, service, lambda view: not _is_connected(view))
    # Workers first: forgetting one fails if it still has tasks, and then the scheduler of that name should also remain.
    views.sort(key=lambda view: "worker" not in view.roles)
    for view in views:
        await service.cluster.forget(view.node_id)
    return json_response(views[0], audit_note=f"forgot {views[0].name}: {_format_node_ids(views)}")


def _format_node_ids(views: list[NodeView]) -> str:
    return ", ".join(f"{view.node_id} ({'+'.join(view.roles)})" for view in views)


def _is_connected(view: NodeView) -> bool:
    return view.state not in ("lost", "stopped")


def _find_worker(request: ApiRequest, service: Service) -> NodeView:
    """Find the node in the request path. If several have that name, prefer a connected worker."""
    return _find_node(request.argument, service, lambda view: "worker" in view.roles, _is_connected)


def _find_nodes(text: str, service: Service, *preferences: Callable[[NodeView], bool]) -> list[NodeView]:
    """Return the node with this ID, or else the nodes with this name. Raises NotFound.

    Names are not unique: a machine with two services has two nodes, and old nodes may still be on record. Each of
    `preferences` narrows the result, unless that would leave it empty. By default, connected nodes are preferred.
    """
    views = _nodes_with_tasks(service)
    found = [view for view in views if str(view.node_id) == text]
    if not found:
        found = [view for view in views if view.name == text]
    if not found:
        raise NotFound(f"node {text} not found", field="id")
    for is_preferred in preferences or (_is_connected,):
        found = [view for view in found if is_preferred(view)] or found
    return found


def _find_node(text: str, service: Service, *preferences: Callable[[NodeView], bool]) -> NodeView:
    """Return the one node with this ID or name, as in `_find_nodes`. Raises NotFound, Ambiguous."""
    found = _find_nodes(text, service, *preferences)
    if len(found) > 1:
        raise Ambiguous(
            f"several nodes are named {text}; specify one of their IDs: {_format_node_ids(found)}", field="id"
        )
    return found[0]


# -- The whole cluster -------------------------------------------------------------------------------------------------


async def cluster(request: ApiRequest, service: Service) -> ApiResponse:
    """The cluster as the leader sees it, or as this node sees it if the leader cannot be reached."""
    view = await _cluster_view(request, service)
    problems = visible_problems(view.problems, request.caller.user, is_admin=request.caller.is_admin)
    return json_response(replace(view, problems=problems))


async def _cluster_view(request: ApiRequest, service: Service) -> ClusterView:
    """Return the leader's view of the cluster, with this node's own fields filled in.

    Falls back to the local view. If the leader does not respond, that is added as a problem.
    """
    local_view = service.node.status()
    if OWN.read(request.query) or local_view.leader is None or local_view.by_leader:
        return local_view
    leader_request = ApiRequest("GET", "/v1/cluster", {OWN.name: "1"}, request.caller)
    try:
        async with asyncio.timeout(LEADER_TIMEOUT_S):
            response = await service.node.relay(leader_request)
        leader_view = _decode_view(response.body)
        if leader_view.by_leader:
            return replace(
                leader_view,
                node_id=local_view.node_id,
                name=local_view.name,
                roles=local_view.roles,
                version=local_view.version,
                state_dir=local_view.state_dir,
                supervisor=local_view.supervisor,
                read=tuple(dict.fromkeys(leader_view.read + local_view.read)),
                moved_ports=leader_view.moved_ports + local_view.moved_ports,
            )
    except TaskdError, TimeoutError, msgspec.DecodeError:
        pass  # Fall back to the local view: the status matters most when something is broken.
    local_view = service.node.status()
    if local_view.leader is None or local_view.by_leader:
        return local_view
    text = f"the leader, {local_view.leader_name}, is not responding"
    no_leader_problem = ProblemView(NO_LEADER, None, "", service.node.now_utc(), text, "see the logs of both daemons")
    return local_view.with_problems([no_leader_problem, *local_view.problems])


async def handlers(request: ApiRequest, service: Service) -> ApiResponse:
    """The handler types, with the schemas of their params."""
    return json_response(Handlers(service.cluster.handlers()))


async def events(request: ApiRequest, service: Service) -> ApiResponse:
    """All changes from now on, as server-sent events. A slow reader is disconnected after a final `gap` event."""
    kinds = KIND.read(request.query)
    for kind in kinds:
        if not any(known.startswith(kind) for known in EVENT_KINDS):
            raise InvalidRequest(
                f"{kind!r} is not an event kind or a prefix of one: {', '.join(EVENT_KINDS)}", field=KIND.name
            )
    tasks = frozenset(await find_ids(TASK.read(request.query), request, service))
    stream = server_sent_events(
        service.tasks.events(EventFilter(kinds, tasks)), lambda events: b"".join(map(_server_sent_event, events))
    )
    return ApiResponse(content_type=EVENTS_TYPE, stream=stream)


def encode_leader_changed_event(request: ApiRequest, leader: int, epoch: int, at_utc: float) -> bytes:
    """Encode a `leader.changed` event for this request. Return b"" if the request's filters exclude it."""
    kinds = KIND.read(request.query)
    if TASK.read(request.query) or (kinds and not LEADER_CHANGED.startswith(kinds)):
        return b""
    return _server_sent_event(EventView(LEADER_CHANGED, at_utc, node_id=leader, detail=f"term {epoch}"))


def _server_sent_event(event: EventView) -> bytes:
    return b"event: %b\ndata: %b\n\n" % (event.kind.encode(), encode(event))


# -- This node ---------------------------------------------------------------------------------------------------------


async def health(request: ApiRequest, service: Service) -> ApiResponse:
    """Whether the daemon is responding."""
    return json_response(Health())


async def ready(request: ApiRequest, service: Service) -> ApiResponse:
    """Whether this node can serve requests now: 200, or 503 with the reason."""
    readiness = service.node.ready()
    if readiness.ready:
        view = await _cluster_view(request, service)
        reason = view.reason if view.health == "down" else view.refuses
        readiness = Ready(not reason, reason)
    return json_response(readiness, 200 if readiness.ready else 503)


async def reload(request: ApiRequest, service: Service) -> ApiResponse:
    """Reload this node, and respond once the new handlers accept calls."""
    reloaded = await service.node.reload()
    return json_response(
        reloaded, audit_note="requested a reload, which had errors" if reloaded.errors else "reloaded the daemon"
    )


async def pause(request: ApiRequest, service: Service) -> ApiResponse:
    """Temporarily stop starting new tasks on this node."""
    _check_may_pause(request)
    return await _set_pause(request, service, decode(_pause_request, request.body or b"{}"))


async def end_pause(request: ApiRequest, service: Service) -> ApiResponse:
    """Resume starting new tasks on this node."""
    _check_may_pause(request)
    return await _set_pause(request, service, None)


def _check_may_pause(request: ApiRequest) -> None:
    if not (request.caller.is_admin or request.caller.may_pause):
        raise Forbidden(
            "only administrators and local users in the group named by [worker] pause_group may pause or resume this "
            "worker"
        )


async def _set_pause(request: ApiRequest, service: Service, pause_request: PauseRequest | None) -> ApiResponse:
    """Pause this node's worker, or resume it if `pause_request` is None, and respond with the node's state."""
    view = await service.node.set_pause(request.caller.user, pause_request)
    if pause_request is None:
        action = "resumed"
    elif pause_request.stop:
        action = "paused and stopped"
    else:
        action = "paused"
    return json_response(view, audit_note=f"{action} {view.name}")


async def end_executor(request: ApiRequest, service: Service) -> ApiResponse:
    """Stop an Executor's processes. It is not an error if it has none."""
    if not EXECUTOR_ID.fullmatch(request.argument):
        raise NotFound("invalid Executor ID: expected 32 hexadecimal digits", field="id")
    await service.tasks.end_executor(request.argument)
    return ApiResponse(body=b"{}")


async def metrics(request: ApiRequest, service: Service) -> ApiResponse:
    """This node's metrics in the Prometheus text format."""
    return ApiResponse(content_type=METRICS_TYPE, body=service.node.metrics())


async def backup(request: ApiRequest, service: Service) -> ApiResponse:
    """A consistent backup of the scheduler's data."""
    return ApiResponse(content_type=TAR_TYPE, stream=service.node.backup(), audit_note="downloaded a backup")


async def root(request: ApiRequest, service: Service) -> ApiResponse:
    """The paths of the main parts of the API."""
    return json_response(_INDEX)


def _nodes_with_tasks(service: Service) -> list[NodeView]:
    return [replace(node, tasks=service.tasks.running_on(node.node_id)) for node in service.cluster.nodes()]
