"""Base classes for the API's JSON objects: strict requests and lenient responses."""

from typing import Any

from msgspec import Meta, Struct


class RequestBody(Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True, gc=False):
    """A request body. Unknown fields are an error, so that nothing is accepted and then silently ignored."""


class ResponseBody(Struct, frozen=True, gc=False):
    """A response body. Unknown fields are ignored, because the daemon may be newer than its client.

    A new field needs a default, because the daemon may also be older. In a field of type `Any`, the daemon stores JSON
    as `msgspec.Raw`, and the client receives the decoded value.
    """


def shaped_like(request: type[RequestBody]) -> Meta:
    """Return an annotation that documents a response's dict field with the OpenAPI schema of a request class.

    The field cannot use that class as its type, because a client would then reject new fields from a newer daemon.
    """
    schema: dict[str, Any] = {"$ref": f"#/components/schemas/{request.__name__}"}
    return Meta(extra_json_schema=schema)
