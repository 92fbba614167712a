"""Param validation is as strict as the schema allows, never stricter than the handler, and safe."""

import dataclasses
import datetime
import decimal
import enum
import json
import uuid
from collections.abc import Mapping, Sequence
from typing import Annotated, Any, Literal, NamedTuple, TypedDict

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec import Meta

from taskd.util.formats.param_schema import (
    DEPTH_MAX,
    OBJECTS_MAX,
    RECURSION_LEVELS_MAX,
    SCHEMA_BYTES_MAX,
    ParamsValidator,
    describe_params_error,
)


class Colour(enum.Enum):
    RED = "red"
    BLUE = "blue"


class Level(enum.IntEnum):
    LOW = 1
    HIGH = 2


@dataclasses.dataclass
class Point:
    x: int
    y: float = 0.0


@dataclasses.dataclass
class Tree:
    value: int
    children: list[Tree] = dataclasses.field(default_factory=list)


class Settings(TypedDict, total=False):
    width: int
    names: list[str]


class Pair(NamedTuple):
    left: int
    right: str = "r"


class Cat(msgspec.Struct, tag=True):
    lives: int


class Dog(msgspec.Struct, tag=True, forbid_unknown_fields=True):
    name: str


class Kebab(msgspec.Struct, rename="kebab"):
    long_name: int


class Row(msgspec.Struct, array_like=True):
    number: int
    name: str = ""


TYPE_HINTS: dict[str, Any] = {
    "int": int,
    "float": float,
    "str": str,
    "bool": bool,
    "none": None,
    "any": Any,
    "optional": int | None,
    "several": int | str | list[int] | None,
    "numbers": int | float,
    "bytes": bytes,
    "datetime": datetime.datetime,
    "date": datetime.date,
    "time": datetime.time,
    "duration": datetime.timedelta,
    "decimal": decimal.Decimal,
    "uuid": uuid.UUID,
    "enum": Colour,
    "int_enum": Level,
    "literal": Literal["a", 1, None],
    "list": list[int],
    "bare_list": list,
    "sequence": Sequence[float],
    "set": set[int],
    "bounded_set": Annotated[set[int], Meta(min_length=1, max_length=2)],
    "tuple": tuple[int, str],
    "empty_tuple": tuple[()],
    "long_tuple": tuple[int, ...],
    "pair": Pair,
    "row": Row,
    "dict": dict[str, int],
    "int_keys": dict[int, str],
    "mapping": Mapping[str, list[int]],
    "bare_dict": dict,
    "dataclass": Point,
    "tree": Tree,
    "typed_dict": Settings,
    "tagged": Cat | Dog,
    "renamed": Kebab,
    "nested": dict[str, list[Point | None]],
    "lower": Annotated[int, Meta(ge=0)],
    "between": Annotated[int, Meta(gt=0, lt=10)],
    "multiple": Annotated[int, Meta(multiple_of=5)],
    "fraction": Annotated[float, Meta(ge=0, le=1)],
    "float_multiple": Annotated[float, Meta(multiple_of=0.5)],
    "short": Annotated[str, Meta(min_length=1, max_length=3)],
    "pattern": Annotated[str, Meta(pattern="^a+$")],
    "short_bytes": Annotated[bytes, Meta(min_length=1, max_length=4)],
    "few": Annotated[list[int], Meta(min_length=1, max_length=2)],
    "small_dict": Annotated[dict[str, int], Meta(min_length=1, max_length=1)],
}

VALUES: list[Any] = [
    None, True, 0, 1, 5, -3, 2, 10, 1.0, 1.5, 0.5, 1 << 62, 1 << 70,
    "", "a", "aaaa", "red", "1.5", "YQ==", "2026-01-02", "2026-01-02T03:04:05Z", "03:04:05", "PT1H",
    "0b0e8b2e-6c5e-4c4f-8f3c-1d2f3a4b5c6d",
    [], [1], [1, 1, 1], [1, 2, 3], [1, "a"], ["a"], [1.5], [[1]], [None, {"x": 1}],
    {}, {"x": 1}, {"x": 1, "y": 2.5}, {"x": 1, "z": 1}, {"x": "1"}, {"1": "a"}, {"a": 1, "b": 2}, {"a": [1, 2]},
    {"a": [None, {"x": 1}]}, {"width": 1, "names": ["a"]}, {"width": "1"}, {"long-name": 1}, {"long_name": 1},
    {"value": 1, "children": [{"value": 2, "children": [{"value": 3}]}]}, {"value": 1, "children": [{"value": "2"}]},
    {"type": "Cat", "lives": 9}, {"type": "Dog", "name": "a"}, {"type": "Dog", "lives": 9}, {"type": "Cow"},
]  # fmt: skip


def schema_of(type_hint: Any) -> bytes:
    return msgspec.json.encode(msgspec.json.schema(type_hint))


def params_of(type_hint: Any, *, optional: bool = False) -> type[msgspec.Struct]:
    field = ("it", type_hint, None) if optional else ("it", type_hint)
    return msgspec.defstruct("Params", [field], forbid_unknown_fields=True)


@pytest.mark.parametrize("name", TYPE_HINTS)
def test_schema_validator_never_rejects_params_that_task_handler_accepts(name):
    type_hint = TYPE_HINTS[name]
    record = params_of(type_hint)
    validator, handler = ParamsValidator(schema_of(record)), msgspec.json.Decoder(record)
    for value in VALUES:
        params = msgspec.json.encode({"it": value})
        try:
            handler.decode(params)
        except msgspec.ValidationError:
            continue
        assert validator.check(params) is None, value


# Only the handler can check these: patterns, formats and deep recursion.
LEFT_TO_THE_HANDLER = {
    "pattern", "bytes", "short_bytes", "datetime", "date", "time", "duration", "decimal", "uuid", "tree", "int_keys",
    "float_multiple", "set", "bounded_set", "pair", "row", "any",
}  # fmt: skip


@pytest.mark.parametrize("name", [name for name in TYPE_HINTS if name not in LEFT_TO_THE_HANDLER])
def test_schema_validator_rejects_same_params_as_task_handler_for_supported_types(name):
    record = params_of(TYPE_HINTS[name])
    validator, handler = ParamsValidator(schema_of(record)), msgspec.json.Decoder(record)
    rejected = 0
    for value in VALUES:
        params = msgspec.json.encode({"it": value})
        try:
            handler.decode(params)
        except msgspec.ValidationError:
            rejected += 1
            assert validator.check(params) is not None, value
    assert rejected


@pytest.mark.parametrize(
    ("params", "message"),
    [
        (b'{"path": "a.jpg"}', None),
        (b'{"path": "a.jpg", "width": 640, "point": {"x": 1}}', None),
        (b"", "params.path: is missing"),
        (b"{}", "params.path: is missing"),
        (b'{"path": 1}', "params.path: expected `str`, got `int`"),
        (b'{"path": "a", "width": "wide"}', "params.width: expected `int`, got `str`"),
        (b'{"path": "a", "width": 0}', "params.width: expected `int` >= 1"),
        (b'{"path": "a", "wdith": 1}', "params.wdith: unknown parameter; this task takes: path, width, point"),
        (b'{"path": "a", "point": {}}', "params.point.x: is missing"),
        (b'{"path": "a", "point": {"x": 1.5}}', "params.point.x: expected `int`, got `float`"),
        (b"[]", "params: expected `object`, got `array`"),
        (b'{"path": "a"', "params: Input data was truncated"),
        (b'{"path": "\xff"}', "params: no valid UTF-8"),
    ],
)
def test_error_messages_include_field_path(params, message):
    fields = [("path", str), ("width", Annotated[int, Meta(ge=1)], 640), ("point", Point | None, None)]
    validator = ParamsValidator(schema_of(msgspec.defstruct("Params", fields, forbid_unknown_fields=True)))
    assert validator.check(params) == message


def test_unknown_param_error_says_that_handler_takes_no_params():
    validator = ParamsValidator(schema_of(msgspec.defstruct("Params", [], forbid_unknown_fields=True)))
    assert validator.check(b"{}") is None
    assert validator.check(b'{"a": 1}') == "params.a: unknown parameter; this task takes none"


def test_unknown_param_error_truncates_long_field_list():
    fields = [(f"field{number}", int, 0) for number in range(50)]
    error = ParamsValidator(schema_of(msgspec.defstruct("Params", fields, forbid_unknown_fields=True))).check(
        b'{"a": 1}'
    )
    assert error is not None
    assert "field19, …" in error
    assert "field20" not in error


def test_deeply_nested_params_are_rejected_without_crash():
    record = msgspec.defstruct("Params", [("it", Any)])
    error = ParamsValidator(schema_of(record)).check(b'{"it": ' + b"[" * 200_000 + b"]" * 200_000 + b"}")
    assert error == "params: nested too deeply"


def test_tagged_union_error_refers_to_selected_variant():
    validator = ParamsValidator(schema_of(params_of(Cat | Dog)))
    assert validator.check(b'{"it": {"type": "Cat", "lives": "nine"}}') == "params.it.lives: expected `int`, got `str`"
    assert validator.check(b'{"it": {"type": "Cow"}}') == "params.it.type: invalid value 'Cow'"


def test_ambiguous_union_checks_only_json_type():
    schema = {"anyOf": [
        {"type": "array", "items": {"type": "integer"}}, {"type": "array", "items": {"type": "string"}},
        {"type": "object", "properties": {"a": {"type": "integer"}}}, {"type": "object", "properties": {}},
    ]}  # fmt: skip
    validator = ParamsValidator(msgspec.json.encode(schema))
    assert validator.check(b'[1, "a"]') is None
    assert validator.check(b'{"a": "b"}') is None
    assert validator.check(b"1") is not None


def test_type_lists_and_const_are_supported():
    validator = ParamsValidator(
        b'{"type": "object", "properties": {"a": {"type": ["string", "null"]}, "b": {"const": "x"}}}'
    )
    assert validator.check(b'{"a": null, "b": "x"}') is None
    assert validator.check(b'{"a": 1}') is not None
    assert validator.check(b'{"b": "y"}') is not None


@pytest.mark.parametrize(
    "schema",
    [
        b"",
        b"no json",
        b"\xff",
        b"null",
        b"true",
        b"[]",
        b"{}",
        b"[" * 60_000,
        b'{"type": "' + b"x" * SCHEMA_BYTES_MAX + b'"}',
        b'{"$ref": "#/$defs/no"}',
        b'{"$ref": 7}',
        b'{"$ref": "#/$defs/a", "$defs": {"a": {"$ref": "#/$defs/a"}}}',
        b'{"type": "elephant"}',
        b'{"type": 7}',
        b'{"type": []}',
        b'{"enum": []}',
        b'{"enum": [1.5]}',
        b'{"enum": [{"a": 1}]}',
        b'{"enum": 7}',
        b'{"anyOf": []}',
        b'{"anyOf": 7}',
        b'{"anyOf": [{}, {"type": "integer"}]}',
        b'{"type": "integer", "minimum": "x", "maximum": null}',
        b'{"type": "integer", "multipleOf": 0}',
        b'{"type": "string", "minLength": -1}',
        b'{"type": "string", "pattern": "(a+)+$"}',
        b'{"type": "array", "prefixItems": 7}',
        b'{"type": "array", "items": false}',
        b'{"type": "object", "properties": 7}',
        b'{"type": "object", "properties": {"a": 7}, "required": 7}',
        b'{"type": "object", "properties": {"a\\"b": {}}, "required": ["zzz", 7]}',
        b'{"anyOf": [{"type": "object", "properties": {"t": {"enum": ["a"]}}}, {"type": "null"}],'
        b' "discriminator": {"propertyName": "t"}}',
        b'{"anyOf": [{"$ref": "#/$defs/a"}, {"$ref": "#/$defs/a"}], "discriminator": {"propertyName": "t"},'
        b' "$defs": {"a": {"type": "object", "properties": {"t": {"enum": ["a"]}}}}}',
    ],
)
def test_malformed_schema_does_not_raise(schema):
    validator = ParamsValidator(schema)
    for value in ({}, {"a": 1}, [], ["x"], "aaaa", 7, 10, None, {"t": "a"}):
        validator.check(msgspec.json.encode(value))


def test_regex_pattern_is_never_evaluated():
    validator = ParamsValidator(b'{"type": "object", "properties": {"a": {"type": "string", "pattern": "^(a+)+$"}}}')
    assert validator.check(b'{"a": "' + b"a" * 50 + b'!"}') is None


def test_schema_parts_beyond_size_limits_accept_anything():
    wide = {f"p{n}": {"type": "object", "properties": {"x": {"type": "integer"}}} for n in range(2 * OBJECTS_MAX)}
    validator = ParamsValidator(json.dumps({"type": "object", "properties": wide}).encode())
    assert validator.check(b'{"p0": {"x": "wrong"}}') is not None
    assert validator.check(json.dumps({f"p{2 * OBJECTS_MAX - 1}": {"x": "passes"}}).encode()) is None
    deep: dict[str, Any] = {"type": "integer"}
    value: Any = "wrong"
    for _ in range(2 * DEPTH_MAX):
        deep, value = {"type": "array", "items": deep}, [value]
    assert ParamsValidator(json.dumps(deep).encode()).check(json.dumps(value).encode()) is None


def test_recursive_schema_is_checked_to_bounded_depth():
    validator = ParamsValidator(schema_of(params_of(Tree)))
    assert validator.check(b'{"it": {"value": "x"}}') == "params.it.value: expected `int`, got `str`"
    assert validator.check(b'{"it": {"value": 1, "children": 7}}') is not None
    assert validator.check(b'{"it": {"value": 1, "children": [{"value": "x"}]}}') is not None
    value: Any = {"value": "left to the handler"}
    for _ in range(RECURSION_LEVELS_MAX):
        value = {"value": 1, "children": [value]}
    assert validator.check(msgspec.json.encode({"it": value})) is None


def test_unrecognized_validation_error_is_passed_through():
    assert describe_params_error(msgspec.ValidationError("odd")) == "params: odd"


json_values = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | st.text(max_size=8),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=8), inner, max_size=4),
    max_leaves=12,
)
KEYWORDS = [
    "type", "properties", "required", "additionalProperties", "items", "prefixItems", "minItems", "maxItems", "enum",
    "const", "anyOf", "oneOf", "$ref", "$defs", "discriminator", "minimum", "exclusiveMaximum", "multipleOf", "format",
]  # fmt: skip
schema_values = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text(max_size=4)
    | st.sampled_from(["object", "array", "string", "integer", "number", "null", "#/$defs/a"]),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.sampled_from([*KEYWORDS, "a"]), inner, max_size=5),
    max_leaves=25,
)  # fmt: skip


@given(schema=schema_values, params=json_values)
@settings(max_examples=300)
def test_arbitrary_schema_and_params_never_raise(schema, params):
    error = ParamsValidator(json.dumps(schema).encode()).check(json.dumps(params).encode())
    assert error is None or error.startswith("params")
