"""Cluster and node endpoints: listings, health, events, and administrative changes."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable

import msgspec
from msgspec.structs import replace

from taskd.api.bodies import answer, decode, encode
from taskd.api.parameters import Flag, Words
from taskd.api.selection import find_ids
from taskd.api.service import ApiRequest, ApiResponse, Service
from taskd.api.streams import EVENTS_TYPE, server_sent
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
KIND = Words("kind", "Event kinds or their prefixes: task, task.failed, node, leader, problem")
TASK = Words("task", "Only events for these tasks")

_read_view = msgspec.json.Decoder(ClusterView).decode
_drain_request = msgspec.json.Decoder(DrainRequest)
_pause_request = msgspec.json.Decoder(PauseRequest)
_INDEX = ApiIndex("taskd", VERSION, "/openapi.json", "/v1/cluster", "/v1/tasks")


# -- Nodes -------------------------------------------------------------------------------------------------------------


async def nodes(request: ApiRequest, service: Service) -> ApiResponse:
    """All nodes, including offline ones."""
    return answer(Nodes(_nodes_with_tasks(service)))


async def node(request: ApiRequest, service: Service) -> ApiResponse:
    """One node, by ID or name."""
    return answer(_find_node(request.argument, service))


async def drain(request: ApiRequest, service: Service) -> ApiResponse:
    """Stop assigning new tasks to a node; running tasks continue."""
    view = _find_worker(request, service)
    reason = decode(_drain_request, request.body).reason if request.body else ""
    await service.cluster.drain(view.node_id, reason)
    return answer(_find_node(str(view.node_id), service), did=f"drained {view.name}")


async def resume(request: ApiRequest, service: Service) -> ApiResponse:
    """Return a drained node to service."""
    view = _find_worker(request, service)
    await service.cluster.drain(view.node_id, None)
    return answer(_find_node(str(view.node_id), service), did=f"resumed {view.name}")


async def forget(request: ApiRequest, service: Service) -> ApiResponse:
    """Forget the node with this ID, or all offline nodes with this name. The response describes the first one."""
    views = _find_nodes(request.argument, service, lambda view: not _is_connected(view))
    # Workers first: forgetting one fails if it still has tasks, and then the scheduler of that name should also remain.
    views.sort(key=lambda view: "worker" not in view.roles)
    for view in views:
        await service.cluster.forget(view.node_id)
    return answer(views[0], did=f"forgot {views[0].name}: {_ids_text(views)}")


def _ids_text(views: list[NodeView]) -> str:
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
        raise NotFound(f"there is no node {text}", field="id")
    for is_preferred in preferences or (_is_connected,):
        found = [view for view in found if is_preferred(view)] or found
    return found


def _find_node(text: str, service: Service, *preferences: Callable[[NodeView], bool]) -> NodeView:
    """Like `_find_nodes`, but for exactly one node. Raises NotFound, Ambiguous."""
    found = _find_nodes(text, service, *preferences)
    if len(found) > 1:
        raise Ambiguous(f"several nodes are named {text}; specify one of their IDs: {_ids_text(found)}", field="id")
    return found[0]


# -- The whole cluster -------------------------------------------------------------------------------------------------


async def cluster(request: ApiRequest, service: Service) -> ApiResponse:
    """The cluster as the leader sees it, or as this node sees it if the leader cannot be reached."""
    view = await _cluster_view(request, service)
    problems = visible_problems(view.problems, request.caller.user, is_admin=request.caller.is_admin)
    return answer(replace(view, problems=problems))


async def _cluster_view(request: ApiRequest, service: Service) -> ClusterView:
    """Return the leader's view of the cluster, with this node's own fields filled in.

    Falls back to the local view. If the leader does not respond, that is added as a problem.
    """
    own = service.node.status()
    if OWN.read(request.query) or own.leader is None or own.by_leader:
        return own
    ask = ApiRequest("GET", "/v1/cluster", {OWN.name: "1"}, request.caller)
    try:
        async with asyncio.timeout(LEADER_TIMEOUT_S):
            response = await service.node.relay(ask)
        leader_view = _read_view(response.body)
        if leader_view.by_leader:
            return replace(
                leader_view,
                node_id=own.node_id,
                name=own.name,
                roles=own.roles,
                version=own.version,
                state_dir=own.state_dir,
                supervisor=own.supervisor,
                read=tuple(dict.fromkeys(leader_view.read + own.read)),
                moved_ports=leader_view.moved_ports + own.moved_ports,
            )
    except (TaskdError, TimeoutError, msgspec.DecodeError):
        pass  # Fall back to the local view: the status matters most when something is broken.
    own = service.node.status()
    if own.leader is None or own.by_leader:
        return own
    text = f"the leader, {own.leader_name}, is not responding"
    silent = ProblemView(NO_LEADER, None, "", service.node.now_utc(), text, "see the logs of both daemons")
    return own.with_problems([silent, *own.problems])


async def handlers(request: ApiRequest, service: Service) -> ApiResponse:
    """The handler types, with the schemas of their params."""
    return answer(Handlers(service.cluster.handlers()))


async def events(request: ApiRequest, service: Service) -> ApiResponse:
    """All changes from now on, as server-sent events. A slow reader is disconnected after a final `gap` event."""
    kinds = KIND.read(request.query)
    for kind in kinds:
        if not any(known.startswith(kind) for known in EVENT_KINDS):
            raise InvalidRequest(
                f"{kind!r} is not an event kind or a prefix of one: {', '.join(EVENT_KINDS)}", field=KIND.name
            )
    tasks = frozenset(await find_ids(TASK.read(request.query), request, service))
    stream = server_sent(
        service.tasks.events(EventFilter(kinds, tasks)), lambda events: b"".join(map(_server_sent_event, events))
    )
    return ApiResponse(content_type=EVENTS_TYPE, stream=stream)


def leader_changed(request: ApiRequest, leader: int, epoch: int, at_utc: float) -> bytes:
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
    return answer(Health())


async def ready(request: ApiRequest, service: Service) -> ApiResponse:
    """Whether this node can serve requests now: 200, or 503 with the reason."""
    own = service.node.ready()
    if own.ready:
        view = await _cluster_view(request, service)
        why = view.reason if view.health == "down" else view.refuses
        own = Ready(not why, why)
    return answer(own, 200 if own.ready else 503)


async def reload(request: ApiRequest, service: Service) -> ApiResponse:
    """Reload this node, and respond once the new handlers accept calls."""
    reloaded = await service.node.reload()
    return answer(reloaded, did="requested a reload, which had errors" if reloaded.errors else "reloaded the daemon")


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
            "only administrators may pause or resume this worker, and local users in the group named by [worker] "
            "pause_group"
        )


async def _set_pause(request: ApiRequest, service: Service, wanted: PauseRequest | None) -> ApiResponse:
    own = await service.node.set_pause(request.caller.user, wanted)
    if wanted is None:
        did = "resumed"
    elif wanted.stop:
        did = "paused and stopped"
    else:
        did = "paused"
    return answer(own, did=f"{did} {own.name}")


async def end_executor(request: ApiRequest, service: Service) -> ApiResponse:
    """Stop an Executor's processes. It is not an error if it has none."""
    if not EXECUTOR_ID.fullmatch(request.argument):
        raise NotFound("an Executor ID has 32 hexadecimal digits", field="id")
    await service.tasks.end_executor(request.argument)
    return ApiResponse(body=b"{}")


async def metrics(request: ApiRequest, service: Service) -> ApiResponse:
    """This node's metrics in the Prometheus text format."""
    return ApiResponse(content_type=METRICS_TYPE, body=service.node.metrics())


async def backup(request: ApiRequest, service: Service) -> ApiResponse:
    """A consistent backup of the scheduler's data."""
    return ApiResponse(content_type=TAR_TYPE, stream=service.node.backup(), did="downloaded a backup")


async def root(request: ApiRequest, service: Service) -> ApiResponse:
    """The paths of the main parts of the API."""
    return answer(_INDEX)


def _nodes_with_tasks(service: Service) -> list[NodeView]:
    return [replace(node, tasks=service.tasks.running_on(node.node_id)) for node in service.cluster.nodes()]
