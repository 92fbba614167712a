"""The type of one route. `routes.py` has the table of all routes."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Literal

from msgspec import Struct

from taskd.api.parameters import Parameter
from taskd.api.service import ApiRequest, ApiResponse, Service

Handler = Callable[[ApiRequest, Service], Awaitable[ApiResponse]]


class Route(Struct, frozen=True):
    """One request that the API answers.

    `answers` has the JSON types for each content type, the usual one first; an empty tuple means plain bytes. `errors`
    are statuses in addition to those that every route can return. `otherwise` are statuses whose answer does not have
    the form of an error.
    """

    method: Literal["GET", "POST", "PUT", "DELETE"]
    path: str
    handler: Handler
    summary: str
    answers: dict[str, tuple[object, ...]]
    parameters: tuple[Parameter, ...] = ()
    body: object = None
    body_may_be_empty: bool = False
    takes_archive: bool = False  # The body has any size, and the handler gets it unread, as `ApiRequest.upload`.
    by_leader: bool = True  # False: the node that is asked answers itself, and only to its own clients
    # True: the node that is asked also answers other nodes. Use this only if the answer does not depend on what a node
    # claims about its users.
    by_node_for_nodes: bool = False
    makes_tasks: bool = False
    changes: bool = False  # The request changes something, so it goes into the audit file.
    gives_all: bool = False  # The answer has all data of the cluster, so the request goes into the audit file too.
    # Set if the request only reads tasks, so that a standby may be able to answer it. The function returns the ids of
    # these tasks, or None if the request can read any task.
    reads: Callable[[ApiRequest], list[bytes] | None] | None = None
    # If set, a broken stream continues with the next leader. For `results`, each line is passed on only once. `events`
    # continue from that moment.
    resumes: Literal["", "results", "events"] = ""
    needs_admin: bool = False
    allows_restricted: bool = False  # The users in [api.restricted_users] may use this route (restrictions.py).
    # The request leaves something that runs as long as the caller has access. A task may not send it, because nobody
    # knows which token or account has submitted that task.
    refuses_tasks: bool = False
    errors: tuple[int, ...] = ()
    otherwise: dict[int, object] = {}
