"""The base classes of all JSON objects of the API: strict requests, and lenient answers."""

from typing import Any

from msgspec import Meta, Struct


class RequestBody(Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True, gc=False):
    """What a client sends. An unknown field is an error, because nothing may be accepted and then ignored."""


class ResponseBody(Struct, frozen=True, gc=False):
    """What a daemon sends. Unknown fields are ignored, because the daemon may be newer than its client.

    A new field needs a default, because the daemon may also be older. In a field of the type `Any`, the daemon puts
    JSON as `msgspec.Raw`, and the client gets its value.
    """


def shaped_like(request: type[RequestBody]) -> Meta:
    """An annotation that documents a dict field of an answer with the OpenAPI schema of a request class.

    The field cannot have that class as its type, because a client would then reject the new fields of a newer daemon.
    """
    schema: dict[str, Any] = {"$ref": f"#/components/schemas/{request.__name__}"}
    return Meta(extra_json_schema=schema)
