"""The Route type. The route table is in `routes.py`."""

from collections.abc import Awaitable, Callable
from typing import Literal

from msgspec import Struct

from taskd.api.parameters import Parameter
from taskd.api.service import ApiRequest, ApiResponse, Service

Handler = Callable[[ApiRequest, Service], Awaitable[ApiResponse]]


class Route(Struct, frozen=True):
    """One API endpoint.

    `responses` maps each content type to its JSON types, the default first; an empty tuple means raw bytes. `errors`
    lists statuses beyond those that every route can return. `other_responses` maps statuses whose body is not in the
    error format to their types.
    """

    method: Literal["GET", "POST", "PUT", "DELETE"]
    path: str
    handler: Handler
    summary: str
    responses: dict[str, tuple[object, ...]]
    parameters: tuple[Parameter, ...] = ()
    body: object = None
    body_may_be_empty: bool = False
    takes_archive: bool = False  # The body may be any size; the handler gets it unread, as `ApiRequest.upload`.
    needs_leader: bool = True  # False: handled by the receiving node, for its own clients only
    # True: the receiving node also serves other nodes. Use this only if the response does not depend on what a node
    # claims about its users.
    allows_peers: bool = False
    creates_tasks: bool = False
    is_mutating: bool = False  # Mutating requests are written to the audit log.
    exposes_all_data: bool = False  # The response has all of the cluster's data, so the request is audited too.
    # Set if the request only reads tasks, so a standby may be able to serve it. The function returns the IDs of those
    # tasks, or None if the request can read any task.
    reads: Callable[[ApiRequest], list[bytes] | None] | None = None
    # If set, a broken stream continues with the next leader. For `results`, lines are deduplicated; `events` continue
    # from the time of reconnection.
    resumes: Literal["", "results", "events"] = ""
    needs_admin: bool = False
    allows_restricted: bool = False  # The users in [api.restricted_users] may use this route (restrictions.py).
    # The request creates something that runs for as long as the caller has access. A task may not send it, because the
    # token or account that submitted the task is unknown.
    rejects_task_callers: bool = False
    errors: tuple[int, ...] = ()
    other_responses: dict[int, object] = {}
