"""Validates params against a handler's JSON Schema, compiled to a check that takes about a microsecond.

The schema comes from another machine and is untrusted: its size and depth are bounded, its names never become
identifiers, its patterns are never run, and unknown keywords are ignored. The check is never stricter than the handler.
Any part of a schema that msgspec cannot express accepts all values, and the worker validates again.
"""

import re
from collections import Counter
from collections.abc import Callable
from typing import Annotated, Any, Literal, TypeGuard, Union

import msgspec
from msgspec import UNSET, Meta, UnsetType

from taskd.errors import short_list

SCHEMA_BYTES_MAX = 1 << 16
DEPTH_MAX = 32
RECURSION_LEVELS_MAX = 3  # How many levels of a recursive definition are checked.
NODES_MAX = 2000  # Schema nodes visited.
OBJECTS_MAX = 200  # Objects with named fields. Each becomes a class, which takes 50 microseconds to create.
VALUES_MAX = 1000  # Values in one enumeration.
SHOWN_NAMES_MAX = 20  # Valid parameter names listed in the error about an unknown one.

_EMPTY_PARAMS = b"{}"  # The params of a task that has none.
_INT_MIN = -(1 << 63)  # The range of bounds that msgspec accepts.
_INT_MAX = (1 << 63) - 1

# The error messages of msgspec that we reword.
_ERROR_LOCATION = re.compile(r"(.*?)(?: - at (`key` in )?`\$?([^`]*)`)?", re.DOTALL)
_MISSING = re.compile(r"Object missing required field `(.*)`", re.DOTALL)
_UNKNOWN = re.compile(r"Object contains unknown field `(.*)`", re.DOTALL)


class ParamsValidator:
    """Validates params against one JSON Schema. An invalid schema accepts everything."""

    def __init__(self, schema: bytes) -> None:
        """Compile a handler's JSON Schema. If it is too large, invalid or unsupported, all params are accepted."""
        self._decode: Callable[[bytes], Any] | None = None
        self._names: tuple[str, ...] | None = None  # the names of the params, if the schema lists them
        if len(schema) > SCHEMA_BYTES_MAX:
            return
        try:
            root = msgspec.json.decode(schema)
            builder = _TypeBuilder(root)
            msgspec_type = builder.build_type(root, 0)
            if msgspec_type is not Any:
                self._decode = msgspec.json.Decoder(msgspec_type).decode
                self._names = builder.property_names(root)
        except msgspec.DecodeError, TypeError, ValueError, RecursionError:
            pass  # Invalid JSON, or a union that msgspec does not support.

    def check(self, params: bytes) -> str | None:
        """Return None if the params are valid, or else a message such as "params.width: expected `int`, got `str`".

        `params` is JSON text. Empty text counts as {}.
        """
        if self._decode is None:
            return None
        try:
            self._decode(params or _EMPTY_PARAMS)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            return describe_params_error(error, self._names)
        return None


def describe_params_error(error: Exception, names: tuple[str, ...] | None = None, root_name: str = "params") -> str:
    """Reword a msgspec error about the value `root_name`. `names` are the parameters that the handler accepts."""
    if isinstance(error, RecursionError):
        return f"{root_name}: nested too deeply"
    if not isinstance(error, msgspec.ValidationError):  # The params are not valid JSON.
        # The wording differs between versions of msgspec, and is not always readable.
        return f"{root_name}: no valid UTF-8" if "utf-8" in str(error).lower() else f"{root_name}: {error}"
    match = _ERROR_LOCATION.fullmatch(str(error))
    assert match is not None  # The pattern matches any text.
    message = match[1]
    location = match[3] or ""
    if match[2]:
        location += " (a key)"
    if missing := _MISSING.fullmatch(message):
        return f"{root_name}{location}.{missing[1]}: is missing"
    if unknown := _UNKNOWN.fullmatch(message):
        return (
            f"{root_name}{location}.{unknown[1]}: unknown parameter{_known_names_hint(names) if not location else ''}"
        )
    return f"{root_name}{location}: {message[:1].lower()}{message[1:]}"


def _known_names_hint(names: tuple[str, ...] | None) -> str:
    """Return the error suffix that lists the valid parameter names, or "" if they are unknown."""
    if not names:
        return "" if names is None else "; this task takes none"
    return f"; this task takes: {short_list(names, SHOWN_NAMES_MAX)}"


_SCALARS: dict[str, Any] = {"string": str, "integer": int, "number": float, "boolean": bool, "null": None}
_NUMBER_BOUNDS = {
    "minimum": "ge",
    "maximum": "le",
    "exclusiveMinimum": "gt",
    "exclusiveMaximum": "lt",
    "multipleOf": "multiple_of",
}
_DEFINITIONS = "#/$defs/"


class _TypeBuilder:
    """Builds msgspec types from a JSON Schema."""

    def __init__(self, root: Any) -> None:
        definitions = root.get("$defs") if isinstance(root, dict) else None
        self._definitions: dict[str, Any] = definitions if isinstance(definitions, dict) else {}
        # the definitions that are being converted, to detect recursion
        self._definitions_in_progress: Counter[str] = Counter()
        self._node_count = 0
        self._object_count = 0

    def property_names(self, root: dict[str, Any]) -> tuple[str, ...] | None:
        """Return the names of the top-level params, or None if the schema lists no properties."""
        schema, _ = self._resolve_ref(root)
        properties = schema.get("properties")
        return tuple(properties) if isinstance(properties, dict) else None

    def build_type(self, schema: Any, depth: int) -> Any:
        """Return a type that accepts every value that the schema accepts, or Any if no narrower type is possible."""
        self._node_count += 1
        if depth > DEPTH_MAX or self._node_count > NODES_MAX or not isinstance(schema, dict):
            return Any
        schema, name = self._resolve_ref(schema)
        if not name:
            return self._build_resolved_type(schema, depth)
        if self._definitions_in_progress[name] >= RECURSION_LEVELS_MAX:
            return Any  # A recursive definition. The worker checks the deeper levels.
        self._definitions_in_progress[name] += 1
        try:
            return self._build_resolved_type(schema, depth)
        finally:
            self._definitions_in_progress[name] -= 1

    def _resolve_ref(self, schema: dict[str, Any]) -> tuple[dict[str, Any], str]:
        """Resolve `$ref`, returning the schema and its definition name ("" if none). A broken reference gives {}."""
        reference = schema.get("$ref")
        if reference is None:
            return schema, ""
        name = reference.removeprefix(_DEFINITIONS) if isinstance(reference, str) else ""
        definition = self._definitions.get(name)
        return (definition, name) if isinstance(definition, dict) and "$ref" not in definition else ({}, "")

    def _build_resolved_type(self, schema: dict[str, Any], depth: int) -> Any:
        """Return the type for a schema whose `$ref` is already resolved."""
        for key in ("enum", "const"):
            if key in schema:
                return _literal(schema["enum"] if key == "enum" else [schema["const"]])
        for key in ("anyOf", "oneOf"):
            if key in schema:
                return self._union_type(schema, schema[key], depth)
        kind = schema.get("type")
        if isinstance(kind, list):
            return self._union_type({}, [{**schema, "type": type_name} for type_name in kind], depth)
        match kind:
            case "object":
                return self._object_type(schema, depth)
            case "array":
                return self._array_type(schema, depth)
            case "integer" | "number":
                return _with_bounds(_SCALARS[kind], _number_bounds(schema))
            case "string" if schema.get("format") == "decimal":
                return str | float  # A handler accepts a Decimal as text or as a number.
            case "string" if "contentEncoding" not in schema:
                return _with_bounds(str, _length_bounds(schema, "minLength", "maxLength"))
        return _SCALARS.get(kind, Any) if isinstance(kind, str) else Any

    # -- Objects -------------------------------------------------------------------------------------------------------

    def _object_type(self, schema: dict[str, Any], depth: int, tag: tuple[str, str] | None = None) -> Any:
        """Return the type for an object schema: a Struct if it lists properties, and otherwise a dict.

        For a member of a tagged union, `tag` is the name and the value of the field that identifies it.
        """
        properties = schema.get("properties")
        additional = schema.get("additionalProperties", True)
        if not isinstance(properties, dict):
            value: Any = self.build_type(additional, depth + 1)
            return _with_bounds(dict[str, value], _length_bounds(schema, "minProperties", "maxProperties"))
        self._object_count += 1
        if self._object_count > OBJECTS_MAX:
            return dict[str, Any]
        required = schema.get("required")
        if not isinstance(required, list):
            required = []
        required_names = {name for name in required if isinstance(name, str)}
        fields: list[Any] = []
        renamed: dict[str, str] = {}
        for index, (name, part) in enumerate(properties.items()):
            if tag is not None and name == tag[0]:
                continue
            field = f"f{index}"
            msgspec_type = self.build_type(part, depth + 1)
            renamed[field] = name
            if name in required_names:
                fields.append((field, msgspec_type))
            else:
                optional: Any = Union[msgspec_type, UnsetType]  # noqa: UP007 - `|` rejects a Literal with None
                fields.append((field, optional, UNSET))
        tagging: dict[str, Any] = {"tag_field": tag[0], "tag": tag[1]} if tag is not None else {}
        return msgspec.defstruct(
            "Params",
            fields,
            rename=renamed,
            forbid_unknown_fields=additional is False,
            kw_only=True,
            gc=False,
            **tagging,
        )

    # -- Arrays --------------------------------------------------------------------------------------------------------

    def _array_type(self, schema: dict[str, Any], depth: int) -> Any:
        """Return the type for an array schema: a tuple if each position has its own schema, else a list."""
        bounds = _length_bounds(schema, "minItems", "maxItems")
        if schema.get("uniqueItems"):
            bounds.pop("max_length", None)  # The handler gets a set, so a longer list with duplicates may still fit.
        prefix = schema.get("prefixItems")
        if not isinstance(prefix, list):
            item: Any = self.build_type(schema.get("items"), depth + 1)
            return _with_bounds(list[item], bounds)
        if prefix and bounds == {"min_length": len(prefix), "max_length": len(prefix)}:
            items = tuple(self.build_type(part, depth + 1) for part in prefix)
            return tuple[items]  # type: ignore[valid-type] # built at run time
        return _with_bounds(list[Any], bounds)  # Some of the `prefixItems` may be missing, or more items may follow.

    # -- Alternatives --------------------------------------------------------------------------------------------------

    def _union_type(self, schema: dict[str, Any], parts: Any, depth: int) -> Any:
        """Return the union of the schemas in `parts`, widened as far as necessary for msgspec to decode it."""
        if not isinstance(parts, list) or not parts:
            return Any
        tagged = self._tagged_alternatives(schema, parts, depth)
        member_types = tagged if tagged is not None else [self.build_type(part, depth + 1) for part in parts]
        if Any in member_types:
            return Any
        msgspec_type: Any = Union[tuple(member_types)]  # noqa: UP007 # built at run time
        if _is_decodable(msgspec_type):
            return msgspec_type
        # msgspec cannot distinguish two types of one kind, such as two lists. So only the kind is checked.
        msgspec_type = Union[tuple(map(_widen, member_types))]  # noqa: UP007
        return msgspec_type if _is_decodable(msgspec_type) else Any

    def _tagged_alternatives(self, schema: dict[str, Any], parts: list[Any], depth: int) -> list[Any] | None:
        """Return the members of a tagged (discriminated) union, or None for other unions."""
        discriminator = schema.get("discriminator")
        field = discriminator.get("propertyName") if isinstance(discriminator, dict) else None
        if not isinstance(field, str):
            return None
        member_types: list[Any] = []
        for part in parts:
            resolved, name = self._resolve_ref(part) if isinstance(part, dict) else ({}, "")
            tag = _find_tag(resolved, field)
            if tag is None or self._definitions_in_progress[name]:
                return None
            member_types.append(self._object_type(resolved, depth + 1, tag=(field, tag)))
        return member_types


def _find_tag(schema: dict[str, Any], field: str) -> str | None:
    """Return a union member's tag: the only string that its schema allows in `field`, or else None."""
    properties = schema.get("properties")
    if not isinstance(properties, dict):
        return None
    match properties.get(field):
        case {"enum": [str(tag)]}:
            return tag
        case _:
            return None


def _literal(values: Any) -> Any:
    """Return a Literal of these values, or Any unless all are strings, integers or null."""
    if not isinstance(values, list) or not 0 < len(values) <= VALUES_MAX:
        return Any
    if not all(map(_fits_literal, values)):
        return Any
    return Literal[tuple(values)]


def _fits_literal(value: Any) -> bool:
    return value is None or type(value) is str or _is_int64(value)


def _widen(kind: Any) -> Any:
    """Return the base JSON type of `kind`, without its constraints: `list[Any]` for `list[int]`, for example.

    This is the fallback for a union that msgspec cannot decode, such as one of two list types.
    """
    try:
        example = msgspec.json.schema(kind)
    except TypeError:
        return Any
    if "$ref" in example:
        return dict[str, Any]
    return {"object": dict[str, Any], "array": list[Any], **_SCALARS}.get(example.get("type", ""), Any)


def _is_decodable(kind: Any) -> bool:
    """Whether msgspec supports decoding into this type. It rejects ambiguous unions, such as of two lists."""
    try:
        msgspec.json.Decoder(kind)
    except TypeError:
        return False
    return True


def _with_bounds(kind: Any, bounds: dict[str, Any]) -> Any:
    return Annotated[kind, Meta(**bounds)] if bounds else kind


def _number_bounds(schema: dict[str, Any]) -> dict[str, Any]:
    """Convert a number schema's bounds to `msgspec.Meta` arguments, omitting those that it cannot check."""
    is_integer = schema["type"] == "integer"
    bounds: dict[str, Any] = {}
    for key, meta_key in _NUMBER_BOUNDS.items():
        bound = schema.get(key)
        if _is_int64(bound) or (type(bound) is float and not is_integer):
            bounds[meta_key] = bound
    # msgspec accepts only one lower and one upper bound, and `multiple_of` must be positive.
    if "ge" in bounds:
        bounds.pop("gt", None)
    if "le" in bounds:
        bounds.pop("lt", None)
    if bounds.get("multiple_of", 1) <= 0 or not is_integer:
        bounds.pop("multiple_of", None)
    return bounds


def _length_bounds(schema: dict[str, Any], lower: str, upper: str) -> dict[str, Any]:
    """Convert the length bounds under the schema keys `lower` and `upper` to `msgspec.Meta` arguments."""
    bounds = {"min_length": schema.get(lower), "max_length": schema.get(upper)}
    return {meta_key: bound for meta_key, bound in bounds.items() if _is_int64(bound) and bound >= 0}


def _is_int64(value: Any) -> TypeGuard[int]:
    return type(value) is int and _INT_MIN <= value <= _INT_MAX
