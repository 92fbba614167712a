"""Generates the OpenAPI 3.1 description from the route table and the request and response types."""

from collections.abc import Iterable
from http import HTTPStatus
from typing import Any

import msgspec

from taskd.api.bodies import encode
from taskd.api.route import Route
from taskd.schema.tasks import ErrorResponse
from taskd.version import VERSION

_REFERENCE = "#/components/schemas/{name}"
_COMMON_ERRORS = (400, 401, 403, 429, 500)
_LEADER_ERRORS = (503,)
_ERROR_DESCRIPTIONS = {
    400: "The request is invalid; `field` identifies the offending part",
    401: "Over HTTPS: the token is missing or not valid",
    403: "Permission denied",
    404: "Not found",
    408: "The client sent nothing for a minute",
    409: "The state does not allow this, or the ID is ambiguous",
    413: "The request exceeds a size limit",
    429: "Too many tasks or requests are waiting; try again later",
    500: "Something went wrong inside taskd; the message has a reference to its log",
    503: "Temporarily unavailable: there is no leader, or part of the cluster is not responding",
    507: "A disk is nearly full, or the file store is full",
}
_ID_DESCRIPTIONS = {
    "tasks": "A task ID, at least its last 4 characters, or `last` for the caller's newest task",
    "nodes": "A node ID or name",
    "node": "A service name",
    "schedules": "A schedule name",
    "queues": "A queue name",
    "executors": "The ID in the params of the Executor's tasks: 32 hexadecimal digits",
    "streams": "The `stream` of a packed directory: 32 hexadecimal digits",
    "files": "The SHA-256 of the archive, a tar file, as 64 hexadecimal digits",
}
_ARCHIVE_BODY = {
    "required": True,
    "description": (
        "A tar file, or the input of a command. Only `[node] files_max` limits its size. The request needs a "
        "Content-Length. With `Expect: 100-continue`, a rejection arrives before the first byte is sent."
    ),
    "content": {"application/octet-stream": {"schema": {"type": "string"}}},
}
_ABOUT = (
    "The HTTP interface of a taskd daemon, on its Unix socket. Any node accepts requests, and relays them to the "
    "leader when necessary. Times are Unix timestamps in seconds; requests also accept ISO 8601 with a time zone. "
    "Durations are seconds or strings such as 1h30m; sizes are bytes or strings such as 2GiB. The caller is identified "
    "by the socket's peer credentials. An interrupted streaming response ends without its final chunk."
)


def generate_openapi(routes: Iterable[Route]) -> bytes:
    """Return the OpenAPI description of these routes as JSON."""
    routes = tuple(routes)
    types = [kind for route in routes for kind in _route_types(route)] + [ErrorResponse]
    schemas, components = msgspec.json.schema_components(types, ref_template=_REFERENCE)
    _drop_invalid_defaults(components)
    schemas_by_type_id = {id(kind): schema for kind, schema in zip(types, schemas, strict=True)}
    paths: dict[str, dict[str, Any]] = {}
    for route in routes:
        paths.setdefault(route.path, {})[route.method.lower()] = _operation(route, schemas_by_type_id)
    statuses = sorted({status for route in routes for status in _error_statuses(route)})
    document = {
        "openapi": "3.1.0",
        "info": {"title": "taskd", "version": VERSION, "description": _ABOUT, "license": {"name": "Apache-2.0"}},
        "servers": [{"url": "http://taskd", "description": "The Unix socket; the host name is ignored"}],
        "paths": paths,
        "components": {
            "schemas": components,
            "responses": {
                f"Error{status}": {
                    "description": _ERROR_DESCRIPTIONS[status],
                    "content": {"application/json": {"schema": {"$ref": _REFERENCE.format(name="ErrorResponse")}}},
                }
                for status in statuses
            },
        },
    }
    return encode(document)


def _route_types(route: Route) -> list[Any]:
    """Return the Python types of a route's responses and body, each of which needs a schema."""
    kinds = [kind for alternatives in route.responses.values() for kind in alternatives] + list(
        route.other_responses.values()
    )
    return kinds if route.body is None else [*kinds, route.body]


def _schema(kinds: tuple[object, ...], schemas_by_type_id: dict[int, dict[str, Any]]) -> dict[str, Any]:
    """Return the OpenAPI schema of a response with any of these types. A response without types is raw bytes."""
    if not kinds:
        return {"type": "string"}
    schemas = [schemas_by_type_id[id(kind)] for kind in kinds]
    return schemas[0] if len(schemas) == 1 else {"anyOf": schemas}


def _operation(route: Route, schemas_by_type_id: dict[int, dict[str, Any]]) -> dict[str, Any]:
    """Build a route's OpenAPI operation object."""
    group = route.path.split("/")[2] if route.path.startswith("/v1/") else "node"
    operation: dict[str, Any] = {
        "operationId": route.handler.__name__,
        "summary": route.summary,
        "tags": [group],
        "responses": {
            "200": {
                "description": "Success",
                "content": {
                    content_type: {"schema": _schema(kinds, schemas_by_type_id)}
                    for content_type, kinds in route.responses.items()
                },
            },
            **{str(status): {"$ref": f"#/components/responses/Error{status}"} for status in _error_statuses(route)},
            **{
                str(status): {
                    "description": HTTPStatus(status).phrase,
                    "content": {"application/json": {"schema": schemas_by_type_id[id(kind)]}},
                }
                for status, kind in route.other_responses.items()
            },
        },
    }
    parameters = _parameters(route, group)
    if parameters:
        operation["parameters"] = parameters
    if route.body is not None:
        operation["requestBody"] = {
            "required": not route.body_may_be_empty,
            "content": {"application/json": {"schema": schemas_by_type_id[id(route.body)]}},
        }
    if route.takes_archive:
        operation["requestBody"] = _ARCHIVE_BODY
    if route.needs_admin:
        operation["description"] = "Only for root, the daemon's own user, and members of the taskd-admin group."
    return operation


def _parameters(route: Route, group: str) -> list[dict[str, Any]]:
    """Return the OpenAPI descriptions of a route's path, query and header parameters.

    `group` selects the description of the `{id}` in its path.
    """
    parameters: list[dict[str, Any]] = []
    if "{id}" in route.path:
        described = {"name": "id", "in": "path", "required": True, "description": _ID_DESCRIPTIONS[group]}
        parameters.append(described | {"schema": {"type": "string"}})
    for parameter in route.parameters:
        schema = parameter.schema()
        described = {"name": parameter.name, "in": "query", "description": parameter.summary, "schema": schema}
        if schema["type"] == "array":
            described |= {"style": "form", "explode": False}
        parameters.append(described)
        if parameter.name == "idempotency_key":
            text = "A key identifies the same tasks for a day, so repeating a submission creates no duplicates"
            parameters.append({"name": "Idempotency-Key", "in": "header", "description": text, "schema": schema})
    return parameters


def _error_statuses(route: Route) -> list[int]:
    return sorted({*_COMMON_ERRORS, *route.errors, *(_LEADER_ERRORS if route.needs_leader else ())})


def _drop_invalid_defaults(components: dict[str, Any]) -> None:
    """Remove the empty default from each field that may be omitted, but must not be empty.

    Generated clients would send that default, and the API would reject it.
    """
    for component in components.values():
        for field in component.get("properties", {}).values():
            has_minimum = any(map(field.get, ("minItems", "minLength", "minProperties")))
            if has_minimum and not field.get("default"):
                field.pop("default", None)
