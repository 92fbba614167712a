"""The base class of all JSON objects of the API."""

from msgspec import Struct


class Wire(Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True, gc=False):
    """A JSON object of the API."""
