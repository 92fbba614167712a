"""The base classes of all JSON objects of the API: strict requests, and lenient answers."""

from typing import Any

from msgspec import Meta, Struct


class RequestBody(Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True, gc=False):
    """What a client sends. An unknown field is an error, because nothing may be accepted and then ignored."""


class Answer(Struct, frozen=True, gc=False):
    """What a daemon sends. Unknown fields are ignored, because the daemon may be newer than its client.

    A new field needs a default, because the daemon may also be older. In a field of the type `Any`, the daemon puts
    JSON as `msgspec.Raw`, and the client gets its value.
    """


def shaped_like(request: type[RequestBody]) -> Meta:
    """For a dict in an answer that repeats a part of a request. That part's class would be too strict to read it."""
    schema: dict[str, Any] = {"$ref": f"#/components/schemas/{request.__name__}"}
    return Meta(extra_json_schema=schema)
