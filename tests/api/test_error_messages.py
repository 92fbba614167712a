"""msgspec validation errors from real decoders are translated into human-readable messages."""

import re
from typing import Annotated, Literal

import msgspec
import pytest
from msgspec import Meta, Struct

from taskd.api.error_messages import humanize_message
from taskd.schema import tasks as types


class Inner(Struct, forbid_unknown_fields=True):
    """An object with a required field."""

    name: str


CASES: list[tuple[object, object, str]] = [
    (str, 1, "must be text, not an integer"),
    (list[int], {}, "must be a list, not an object"),
    (bool, None, "must be true or false, not null"),
    (int, 1.5, "must be an integer, not a fraction"),
    (int | str, 1.5, "must be an integer or text, not a fraction"),
    (float, "1", "must be a number, not text"),
    (Annotated[float, Meta(ge=0)], -1, "must be a number of at least 0"),
    (Annotated[float, Meta(le=2.5)], 3, "must be a number of at most 2.5"),
    (Annotated[int, Meta(le=1_000_000)], 2_000_000, "must be an integer of at most 1,000,000"),
    (Annotated[str, Meta(min_length=1)], "", "must not be empty"),
    (Annotated[str, Meta(max_length=2)], "abc", "must have at most 2 characters"),
    (Annotated[list[int], Meta(max_length=1)], [1, 2], "must have at most 1 items"),
    (Annotated[dict[str, int], Meta(max_length=1)], {"a": 1, "b": 2}, "must have at most 1 entries"),
    (Annotated[str, Meta(pattern="^https?://")], "ftp://a", "must begin with http:// or https://"),
    (Annotated[str, Meta(pattern="^x$")], "y", "must match ^x$"),
    (Literal["GET", "POST"], "HEAD'", "\"HEAD'\" is not one of the allowed values"),
    (Inner, {"name": "a", "b`c": 1}, "unknown field b`c"),
    (Inner, {}, "the field name is missing"),
]  # fmt: skip


@pytest.mark.parametrize(("type_", "value", "words"), CASES, ids=[row[2] for row in CASES])
def test_msgspec_validation_errors_are_rewritten_as_readable_messages(type_: object, value: object, words: str) -> None:
    with pytest.raises(msgspec.ValidationError) as caught:
        msgspec.json.decode(msgspec.json.encode(value), type=type_)
    assert humanize_message(str(caught.value)) == words


def test_unrecognized_msgspec_error_is_passed_through_unchanged() -> None:
    assert humanize_message("Something new") == "Something new"


def test_every_regex_in_request_schemas_has_human_readable_description() -> None:
    from taskd.api.error_messages import _PATTERNS

    schema = str(msgspec.json.schema_components([types.Submission, types.Selection, types.WaitRequest])[1])
    assert {*re.findall("'pattern': '([^']+)'", schema)} == {*_PATTERNS}
