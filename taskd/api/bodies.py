"""Decodes and encodes JSON and NDJSON bodies, and builds errors that identify the invalid field."""

import json
import re
from collections import Counter
from typing import ClassVar

import msgspec
from msgspec import Struct

from taskd.api.error_messages import NAMED_FIELD, humanize_message
from taskd.api.service import ApiResponse
from taskd.errors import InvalidRequest, TaskdError, TooLarge
from taskd.schema.tasks import ErrorBody, ErrorResponse

NDJSON = "application/x-ndjson"
TASKS_MAX = 100_000  # per request

_encoder = msgspec.json.Encoder()
encode = _encoder.encode
encode_lines = _encoder.encode_lines

# Checking a small request for duplicate keys takes 4 microseconds. Task lists are not checked, because that would add
# 10% to a large submission.
KEYS_CHECKED_BYTES_MAX = 64 << 10
ERROR_EDGE_CHARS = 500  # Characters kept at each end of a decoder error, which can quote megabytes of the request.

_ERROR_LOCATION = re.compile(r"(?P<message>.*?)(?: - at (?P<key>`key` in )?`\$?(?P<path>[^`]*)`)?", re.DOTALL)


def decode[Decoded](decoder: msgspec.json.Decoder[Decoded], body: bytes | msgspec.Raw) -> Decoded:
    """Decode a request body. Raises InvalidRequest with the invalid field, as `name`, `outer.name` or `[17].name`."""
    body = bytes(body)
    try:
        # Validate the whole body as UTF-8, because params are passed through undecoded and are not checked elsewhere.
        if not body.isascii():
            body.decode()
        decoded = decoder.decode(body)
        if len(body) <= KEYS_CHECKED_BYTES_MAX and body.lstrip().startswith(b"{"):
            _check_keys(body.decode())
        return decoded
    except msgspec.ValidationError as error:
        raise _invalid_request(str(error)) from None
    except msgspec.DecodeError as error:
        raise InvalidRequest(f"the body is not JSON: {error}" if body else "the request needs a body") from None
    except UnicodeDecodeError as error:
        raise InvalidRequest(f"the body is not UTF-8: invalid byte at offset {error.start}") from None
    except RecursionError:
        raise InvalidRequest("the body is nested too deeply") from None


def decode_item[Decoded](decoder: msgspec.json.Decoder[Decoded], item: msgspec.Raw) -> Decoded:
    """Decode one list item whose UTF-8 `decode` already validated. Raises InvalidRequest."""
    try:
        return decoder.decode(item)
    except msgspec.DecodeError, RecursionError:
        return decode(decoder, item)  # Raises the same error, with the field name.


def reject_duplicate_keys(pairs: list[tuple[str, object]]) -> None:
    """Reject an object with a duplicate key: a proxy that validated the request may have read the other value."""
    if len(dict(pairs)) < len(pairs):
        ((name, _),) = Counter(name for name, _ in pairs).most_common(1)
        raise InvalidRequest(f"an object has the key {name!r} twice")


# int() rejects long numbers.
_check_keys = json.JSONDecoder(object_pairs_hook=reject_duplicate_keys, parse_int=str).decode


class _ObjectCounter(Struct, gc=False):
    """Counts the objects in a list without keeping their fields."""

    remaining: ClassVar[int] = 0  # how many more objects are allowed

    def __post_init__(self) -> None:
        """Count one decoded object, and abort the decoder at the first object above the limit."""
        _ObjectCounter.remaining -= 1
        if _ObjectCounter.remaining < 0:
            raise ValueError


_list_decoder = msgspec.json.Decoder(list[msgspec.Raw])
_counting_decoder = msgspec.json.Decoder(list[_ObjectCounter])


def has_at_most(count: int, body: bytes) -> bool:
    """Whether the JSON list in `body` has at most `count` objects.

    Call this before decoding the list: 16 MiB can contain millions of objects, each of which would take 90 bytes.
    Raises InvalidRequest if the body is not a list of objects.
    """
    _ObjectCounter.remaining = count
    try:
        decode(_counting_decoder, body)
    except InvalidRequest:
        if _ObjectCounter.remaining >= 0:  # The body is invalid. Below 0, the error only signals the limit.
            raise
    return _ObjectCounter.remaining >= 0


def is_batch(body: bytes) -> bool:
    """Whether a body contains a list of tasks rather than a single task."""
    return body[:1024].lstrip(b" \t\r\n").startswith(b"[")


def split_list(body: bytes) -> list[msgspec.Raw]:
    """Split a body into its tasks, each still encoded as JSON. Raises InvalidRequest, TooLarge."""
    if not is_batch(body):
        return [msgspec.Raw(body)]
    # Counting commas is fast, and a list with fewer commas cannot be too long.
    if body.count(b",") >= TASKS_MAX and not has_at_most(TASKS_MAX, body):
        raise TooLarge(f"a request may contain at most {TASKS_MAX} tasks")
    items = decode(_list_decoder, body)
    if not items:
        raise InvalidRequest("the list of tasks is empty")
    return items


def prefix_error_field(error: TaskdError, index: int) -> None:
    """Prefix the error's field with the list index of the invalid task, as in `[17].name`."""
    error.field = f"[{index}].{error.field}" if error.field else f"[{index}]"


def _invalid_request(text: str) -> InvalidRequest:
    """Convert a msgspec validation error message into a human-readable InvalidRequest that identifies the field."""
    if len(text) > 2 * ERROR_EDGE_CHARS:
        text = f"{text[:ERROR_EDGE_CHARS]}…{text[-ERROR_EDGE_CHARS:]}"
    found = _ERROR_LOCATION.fullmatch(text)
    assert found is not None, text
    message = found["message"]
    path = (found["path"] or "").removeprefix(".")
    named_field = NAMED_FIELD.fullmatch(message)
    message = humanize_message(message)
    if found["key"]:
        message += " (of its keys)"
    if named_field is not None:
        path = f"{path}.{named_field['name']}" if path else named_field["name"]
    return InvalidRequest(message, field=path or None)


read_error = msgspec.json.Decoder(ErrorResponse).decode


def error_body(error: TaskdError) -> bytes:
    """Encode the JSON body of an error response. All errors use this format."""
    return encode(ErrorResponse(ErrorBody(error.code, error.problem, error.field, error.advice, error.details)))


def error_line(error: TaskdError) -> bytes:
    """Encode an error as the last line of a stream that ends early."""
    return error_body(error) + b"\n"


def json_response(value: object, status: int = 200, audit_note: str = "") -> ApiResponse:
    """Build a JSON response. `audit_note` describes the request's effect for the audit log."""
    return ApiResponse(status, body=encode(value), audit_note=audit_note)
