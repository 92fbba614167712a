"""Decodes one parameter's JSON according to its type hint.

msgspec does the decoding, unless the hint uses pydantic. A hint that neither supports is an error.
"""

import abc
import dataclasses
import enum
import os
import sys
import types
import typing
from collections.abc import Callable, Iterable, Iterator, Mapping, MutableMapping
from fractions import Fraction
from pathlib import Path, PurePath
from typing import Any, ClassVar

import msgspec

from taskd.util.formats.json_form import class_name, to_json

_PYDANTIC_PACKAGES = ("pydantic", "pydantic_core", "annotated_types")
_PYDANTIC_VERSION_MIN = (2, 12)  # The first version whose `validate_json` has `extra`.
_SCALAR_NAMES = {str: "string", int: "integer", float: "number"}  # the names of these types in JSON Schema


class HintReader:
    """Decodes one parameter's JSON. `msgspec_type` is Raw if pydantic does the decoding."""

    def __init__(self, hint: Any) -> None:
        """Choose pydantic or msgspec for this hint. Raises NameError, TypeError, and whatever pydantic raises."""
        self.msgspec_type: Any
        self.read: Callable[[Any], Any]  # Raises msgspec.DecodeError.
        parts = list(_walk_hint(hint, seen=[]))
        self.flag_names = {part.__name__ for part in parts if _is_subclass(part, enum.Flag)}
        hint = _rewrite_hint(hint, _list_for_iterable)
        if "pydantic" in sys.modules and any(map(_is_from_pydantic, parts)):
            self.msgspec_type = msgspec.Raw
            self.read = _pydantic_reader(hint, parts)
        else:
            hint = _rewrite_hint(hint, _drop_paths_from_str_union)
            self.msgspec_type = _rewrite_hint(hint, _stand_in_for_enum)
            self.read = decoder_for(self.msgspec_type)
            _reject_unknown_classes(self.msgspec_type)


def decoder_for(msgspec_type: Any) -> Callable[[Any], Any]:
    """Return a function that decodes JSON as this msgspec type, and raises msgspec.DecodeError."""
    return msgspec.json.Decoder(msgspec_type, dec_hook=_decode_hook).decode


def schema_for(msgspec_type: Any) -> dict[str, Any]:
    """Return the JSON Schema of a msgspec type. Raises TypeError for a class that cannot be decoded from JSON."""
    return msgspec.json.schema(msgspec_type, schema_hook=_schema_hook)


def is_pydantic_field(value: Any) -> bool:
    fields = sys.modules.get("pydantic.fields")
    return fields is not None and isinstance(value, fields.FieldInfo)


# -- Walking a hint ----------------------------------------------------------------------------------------------------


def _walk_hint(hint: Any, seen: list[Any]) -> Iterator[Any]:
    """Yield a hint and all its components recursively, including field hints. Raises NameError."""
    yield hint
    if any(hint is other for other in seen):  # A class or an alias can contain itself.
        return
    seen.append(hint)
    for part in _list_hint_children(hint):
        yield from _walk_hint(part, seen)


def _list_hint_children(hint: Any) -> list[Any]:
    """Return the type hints directly nested in `hint`, such as generic arguments or a class's field types."""
    if origin := typing.get_origin(hint):
        return [origin, *typing.get_args(hint)]
    if isinstance(hint, type):
        return _list_field_hints(hint)
    if isinstance(hint, typing.NewType):
        return [hint.__supertype__]
    if hasattr(hint, "__value__"):  # An alias from the `type` statement.
        return [hint.__value__]
    return []


def _list_field_hints(kind: type) -> list[Any]:
    """Return the type hints of a class's fields, and each `pydantic.Field` that a dataclass has as a default."""
    if _is_from_pydantic(kind):
        return [field.annotation for field in getattr(kind, "__pydantic_fields__", {}).values()]
    if dataclasses.is_dataclass(kind):
        defaults = [field.default for field in dataclasses.fields(kind) if is_pydantic_field(field.default)]
        return [*typing.get_type_hints(kind, include_extras=True).values(), *defaults]
    if _is_only_for_msgspec(kind) or issubclass(kind, dict | tuple):  # TypedDict and NamedTuple
        return list(typing.get_type_hints(kind, include_extras=True).values())
    return []


def _is_only_for_msgspec(part: Any) -> bool:
    """Whether this is an attrs class or a Struct, which pydantic cannot read."""
    return isinstance(part, type) and (hasattr(part, "__attrs_attrs__") or issubclass(part, msgspec.Struct))


def _is_subclass(part: Any, base: type) -> bool:
    return isinstance(part, type) and issubclass(part, base)


# -- Hint rewriting ----------------------------------------------------------------------------------------------------


def _rewrite_hint(hint: Any, rule: Callable[[Any], Any]) -> Any:
    """Apply a rule to a hint and recursively to its type arguments. Class fields are left unchanged."""
    arguments = typing.get_args(hint)
    new_arguments = tuple(_rewrite_hint(argument, rule) for argument in arguments)
    if new_arguments == arguments:
        return rule(hint)
    origin: Any = typing.Union if _is_union(hint) else typing.get_origin(hint)
    return rule(origin[new_arguments])


def _is_union(hint: Any) -> bool:
    return typing.get_origin(hint) in (typing.Union, types.UnionType)


def _list_for_iterable(hint: Any) -> Any:
    """Rewrite `Iterable[int]` to `list[int]`."""
    if (typing.get_origin(hint) or hint) is not Iterable:
        return hint
    return types.GenericAlias(list, typing.get_args(hint) or Any)


def _drop_paths_from_str_union(hint: Any) -> Any:
    """Rewrite `str | Path` to `str`: both are strings in JSON, and the function accepts strings."""
    members = typing.get_args(hint)
    if not _is_union(hint) or str not in members:
        return hint
    others = []
    for member in members:
        kind = typing.get_origin(member) or member  # `PathLike` for `PathLike[str]`
        if not _is_path(kind):
            others.append(member)
    return typing.Union[tuple(others)]  # noqa: UP007 # built at run time


class _EnumStandIn(abc.ABC):  # An ABC, because `_stand_in_for_enum` needs `register`.
    """Stands in for an enum that msgspec rejects, so that msgspec calls `_decode_hook` for the member."""

    members: ClassVar[list[enum.Enum]]
    json_values: ClassVar[list[Any]]  # one per member

    @classmethod
    def member_for(cls, value: Any) -> enum.Enum:
        """Return the member of the original enum whose JSON form is `value`. Raises ValueError."""
        for member, json_value in zip(cls.members, cls.json_values, strict=True):
            # In Python, True equals 1.0.
            if json_value == value and isinstance(json_value, bool) == isinstance(value, bool):
                return member
        raise ValueError(f"Expected one of {cls.json_values}")


def _stand_in_for_enum(hint: Any) -> Any:
    """Replace an enum with an _EnumStandIn unless its values are all strings or all integers, as msgspec requires."""
    if not _is_subclass(hint, enum.Enum):
        return hint
    members = list(hint.__members__.values())
    if {type(member.value) for member in members} in ({str}, {int}):
        return hint
    json_values = msgspec.json.decode(to_json(members, hint.__name__))
    stand_in = abc.ABCMeta(hint.__name__, (_EnumStandIn,), {"members": members, "json_values": json_values})
    stand_in.register(hint)  # msgspec checks that `_decode_hook` returns an instance of the stand-in.
    return stand_in


# -- Classes that msgspec does not support -----------------------------------------------------------------------------


def _is_path(kind: Any) -> bool:
    return kind is os.PathLike or _is_subclass(kind, PurePath)


def _reject_unknown_classes(hint: Any) -> None:
    """Raise TypeError if the hint contains a class that `_decode_hook` cannot construct."""
    schema_for(hint)  # Building the schema raises for such a class.
    for part in _walk_hint(hint, seen=[]):  # A dict's schema ignores its keys.
        arguments = typing.get_args(part)
        if arguments and typing.get_origin(part) in (dict, Mapping, MutableMapping):
            schema_for(arguments[0])
            if _is_subclass(arguments[0], _EnumStandIn):
                raise TypeError("an enum can be a key only if its values are all text or all integers")


def _schema_hook(kind: type) -> dict[str, Any]:
    """Return the JSON Schema of a class that msgspec does not support.

    Raises TypeError if `_decode_hook` cannot construct it.
    """
    if kind is object or _is_subclass(kind, _EnumStandIn):
        return {"title": kind.__name__}  # Matches any value. msgspec does not accept an empty schema here.
    if _is_path(kind):
        return {"type": "string"}
    if kind is Fraction:
        return {"type": ["string", "integer"]}
    for base, name in _SCALAR_NAMES.items():
        if _is_subclass(kind, base):
            return {"type": name}
    raise TypeError(f"{class_name(kind)} cannot be decoded from JSON")


def _decode_hook(hint: Any, value: Any) -> Any:
    """Construct a type that msgspec does not support.

    Raises TypeError and ValueError, which msgspec reports together with the location.
    """
    kind = typing.get_origin(hint) or hint
    if kind is object:
        return value
    if issubclass(kind, _EnumStandIn):
        return kind.member_for(value)
    if _is_path(kind):
        text = _convert(value, str)
        return Path(text) if kind is os.PathLike else kind(text)
    if kind is Fraction:
        return _parse_fraction(_convert(value, str | int))
    for base in _SCALAR_NAMES:
        if issubclass(kind, base):
            return kind(_convert(value, base))
    raise TypeError(f"{class_name(kind)} cannot be decoded from JSON")


def _convert(value: Any, kind: Any) -> Any:
    """Return a JSON value as the type `kind`. Raises ValueError if it has another type."""
    try:
        return msgspec.convert(value, kind)
    except msgspec.ValidationError as error:
        raise ValueError(str(error)) from None  # msgspec adds the location only to errors other than its own.


def _parse_fraction(value: str | int) -> Fraction:
    numerator, _, denominator = str(value).partition("/")  # Fraction("1e999999999") itself would take hours.
    try:
        return Fraction(int(numerator), int(denominator or 1))
    except ValueError, ZeroDivisionError:
        raise ValueError('Expected a fraction such as "1/3"') from None


# -- pydantic ----------------------------------------------------------------------------------------------------------


def _is_from_pydantic(part: Any) -> bool:
    """Whether this part of a hint is a model, a type or a constraint of pydantic."""
    kind = part if isinstance(part, type) else type(part)
    if hasattr(kind, "__get_pydantic_core_schema__") or hasattr(kind, "__pydantic_validator__"):
        return True
    return kind.__module__.partition(".")[0] in _PYDANTIC_PACKAGES


def _sets_extra(part: Any) -> bool:
    """Whether this class itself allows or ignores unknown fields."""
    config = getattr(part, "model_config", None) or getattr(part, "__pydantic_config__", None)
    return isinstance(config, dict) and config.get("extra") in ("allow", "ignore")


def _pydantic_reader(hint: Any, parts: list[Any]) -> Callable[[Any], Any]:
    """Return a function that decodes JSON as this hint with pydantic, and raises msgspec-style errors.

    `parts` are all the types that the hint contains. Raises TypeError or NameError if pydantic cannot use the hint.
    """
    pydantic = sys.modules["pydantic"]
    if tuple(map(int, pydantic.VERSION.split(".")[:2])) < _PYDANTIC_VERSION_MIN:
        raise TypeError(f"pydantic {pydantic.VERSION} is too old; install 2.12 or newer")
    # By default pydantic drops unknown fields silently. "forbid" would overrule every model in the hint.
    extra = None if any(map(_sets_extra, parts)) else "forbid"
    # The hint is wrapped in a list, because pydantic accepts no `config` for a bare model. A model keeps its own
    # configuration.
    try:
        adapter = pydantic.TypeAdapter(list[hint], config={"val_json_bytes": "base64"})
    except pydantic.PydanticSchemaGenerationError:
        if kind := next(filter(_is_only_for_msgspec, parts), None):
            raise TypeError(
                f"the hint uses pydantic, which cannot read {class_name(kind)}; make it a dataclass"
            ) from None
        raise
    adapter.rebuild()  # Raises NameError if a model refers to a class that is not defined.

    def read(text: Any) -> Any:
        try:
            return adapter.validate_json(b"[%b]" % text, by_alias=True, by_name=True, extra=extra)[0]
        except pydantic.ValidationError as error:
            first = error.errors()[0]
            keys = first["loc"][1:]  # without the index in the wrapping list
            location = "".join(f"[{key}]" if isinstance(key, int) else f".{key}" for key in keys)
            raise msgspec.ValidationError(f"{first['msg']} - at `${location}`") from None

    return read
