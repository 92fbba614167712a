"""The type hints of a handler: they turn the JSON of params into its arguments.

msgspec reads a parameter, unless its hint uses pydantic; then pydantic does. A hint that neither can use is an error.
"""

from __future__ import annotations

import dataclasses
import inspect
import os
import sys
import types
import typing
from collections.abc import Callable, Iterator, Mapping, MutableMapping
from fractions import Fraction
from functools import partial
from pathlib import Path, PurePath
from typing import Any

import msgspec

from taskd.json_form import class_name
from taskd.signature import SCHEMA_BYTES_MAX, Checker, wrong_params

_NO_PARAMS = b"{}"
_PYDANTIC_PACKAGES = ("pydantic", "pydantic_core", "annotated_types")
_SCALAR_NAMES = {str: "string", int: "integer", float: "number"}  # in JSON Schema
_split = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


class UnusableHint(Exception):
    """No argument can be made for this type hint."""


class InvalidParams(Exception):
    """They do not fit the handler."""


class Parameters:
    """The parameters of one function. `schema` is their JSON Schema, as the worker advertises it."""

    def __init__(self, function: Callable[..., Any], *, takes_params: bool) -> None:
        """With `takes_params`, the first parameter gets all params as one value. Raises UnusableHint."""
        self._takes_params = takes_params
        self._names: tuple[str, ...] = ()
        self._extra: _Reader | None = None  # of **keywords
        self._read_later: dict[str, _Reader] = {}  # parameters that pydantic reads
        parameters = list(inspect.signature(function).parameters.values())
        if takes_params:
            whole = _hint_of(function, parameters[0]) if parameters else _Reader(Any)
            kind = whole.kind
            self._decode = whole.read
        else:
            kind = self._struct_of(function, parameters)
            self._decode = msgspec.json.Decoder(kind, dec_hook=_from_json).decode
        schema = msgspec.json.schema(kind, schema_hook=_schema_of)
        # msgspec drops unknown fields of dataclasses and TypedDicts silently. So these get the check of the leader.
        needs_check = _close_objects(schema, keeps_root_open=self._extra is not None)
        text = msgspec.json.encode(schema)
        self._checker = Checker(text) if needs_check else None
        self.schema = text if len(text) <= SCHEMA_BYTES_MAX else b"{}"

    def bind(self, params: bytes) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """The arguments for the function. Raises InvalidParams, which names the wrong field."""
        params = params or _NO_PARAMS
        if self._checker is not None and (problem := self._checker.check(params)):
            raise InvalidParams(problem)
        try:
            value = self._decode(params)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            is_open = self._takes_params or self._extra is not None
            raise InvalidParams(wrong_params(error, None if is_open else self._names)) from None
        if self._takes_params:
            return (value,), {}
        keywords = {name: getattr(value, name) for name in self._names}
        for name, hint in self._read_later.items():
            if isinstance(keywords[name], msgspec.Raw):  # Otherwise it is the default.
                keywords[name] = hint.read_named(name, keywords[name])
        if self._extra is not None:
            for name, raw in _split(params).items():
                if name not in keywords:
                    keywords[name] = self._extra.read_named(name, raw)
        return (), keywords

    def _struct_of(self, function: Callable[..., Any], parameters: list[inspect.Parameter]) -> Any:
        fields: list[Any] = []
        for parameter in parameters:
            hint = _hint_of(function, parameter)
            if parameter.kind is parameter.VAR_KEYWORD:
                self._extra = hint
                continue
            if hint.kind is msgspec.Raw:
                self._read_later[parameter.name] = hint
            if parameter.default is parameter.empty:
                fields.append((parameter.name, hint.kind))
            else:
                default = msgspec.field(default_factory=partial(_same, parameter.default))
                fields.append((parameter.name, hint.kind, default))
        self._names = tuple(field[0] for field in fields)
        fields.sort(key=len)
        return msgspec.defstruct("Params", fields, forbid_unknown_fields=self._extra is None)


def _same(value: Any) -> Any:
    return value  # A default is passed as the function's own object, as in a normal call.


def _close_objects(schema: dict[str, Any], *, keeps_root_open: bool) -> bool:
    """Forbid unknown fields in all objects with named fields. Returns whether any object allowed them before."""
    has_changed = False
    for name, definition in schema.get("$defs", {}).items():
        if keeps_root_open and schema["$ref"] == f"#/$defs/{name}":
            continue
        if "properties" in definition and "additionalProperties" not in definition:
            definition["additionalProperties"] = False
            has_changed = True
    return has_changed


# -- One hint ----------------------------------------------------------------------------------------------------------


class _Reader:
    """Reads the JSON of one parameter. `kind` is its type for msgspec, which is Raw if pydantic reads it."""

    def __init__(self, hint: Any) -> None:
        """Raises NameError, TypeError, and whatever pydantic raises."""
        self.kind: Any
        self.read: Callable[[Any], Any]  # Raises msgspec.DecodeError.
        parts = list(_parts_of(hint, seen=[]))
        if "pydantic" in sys.modules and any(map(_is_from_pydantic, parts)):
            self.kind = msgspec.Raw
            self.read = _pydantic_reader(hint)
        else:
            self.kind = _without_paths_next_to_text(hint)
            self.read = msgspec.json.Decoder(self.kind, dec_hook=_from_json).decode
            for kind in (self.kind, *_key_types(parts)):  # The schema of a dict does not look at its keys.
                msgspec.json.schema(kind, schema_hook=_schema_of)

    def read_named(self, name: str, raw: msgspec.Raw) -> Any:
        try:
            return self.read(raw)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise InvalidParams(wrong_params(error).replace("params", f"params.{name}", 1)) from None


def _hint_of(function: Callable[..., Any], parameter: inspect.Parameter) -> _Reader:
    """Raises UnusableHint."""
    if parameter.annotation is parameter.empty:
        return _Reader(Any)
    try:
        return _Reader(_resolved(function, parameter.annotation))
    except NameError as error:
        problem = f"{_first_line(error)}. Import or define it at the top of the module, not under `if TYPE_CHECKING:`"
    except Exception as error:  # A hint is code, and can raise anything.
        problem = f"{_first_line(error)}. Use a type that docs/python.md lists, or `Any` to get the plain JSON value"
    written = parameter.annotation
    if not isinstance(written, str):
        written = inspect.formatannotation(written)
    raise UnusableHint(f"`{parameter.name}: {written}` cannot be used: {problem}")


def _first_line(error: Exception) -> str:
    return str(error).partition("\n")[0].rstrip(".")


def _resolved(function: Callable[..., Any], annotation: Any) -> Any:
    """One hint as an object. The other hints of the function, such as that of its result, are not evaluated."""
    defined = inspect.unwrap(function.func if isinstance(function, partial) else function)
    module = inspect.getmodule(defined)
    in_module = getattr(defined, "__globals__", vars(module) if module else {})
    in_class: dict[str, Any] = {}
    if inspect.ismethod(function):
        in_class = dict(inspect.getmembers_static(type(function.__self__), inspect.isclass))
    holder = types.SimpleNamespace(__annotations__={"hint": annotation})
    return typing.get_type_hints(holder, in_module, in_class, include_extras=True)["hint"]


def _parts_of(hint: Any, seen: list[type]) -> Iterator[Any]:
    """A hint and all that it is made of, including the hints of fields. Raises NameError."""
    yield hint
    if _is_from_pydantic(hint):
        return
    parts = list(typing.get_args(hint))
    if origin := typing.get_origin(hint):
        parts.append(origin)
    elif _has_fields(hint) and hint not in seen:
        seen.append(hint)
        parts += typing.get_type_hints(hint, include_extras=True).values()
    elif isinstance(hint, typing.NewType):
        parts.append(hint.__supertype__)
    elif hasattr(hint, "__value__") and hint not in seen:  # An alias from the `type` statement.
        seen.append(hint)
        parts.append(hint.__value__)
    for part in parts:
        yield from _parts_of(part, seen)


def _has_fields(hint: Any) -> bool:
    """Whether this is a dataclass, a TypedDict, a NamedTuple or a Struct."""
    if not isinstance(hint, type):
        return False
    return dataclasses.is_dataclass(hint) or issubclass(hint, dict | tuple | msgspec.Struct)


def _key_types(parts: list[Any]) -> list[Any]:
    mappings = (part for part in parts if typing.get_origin(part) in (dict, Mapping, MutableMapping))
    return [key for mapping in mappings for key in typing.get_args(mapping)[:1]]


def _without_paths_next_to_text(hint: Any) -> Any:
    """`str` for `str | Path`: both are text in JSON, and the function accepts text."""
    members = typing.get_args(hint)
    if typing.get_origin(hint) not in (typing.Union, types.UnionType) or str not in members:
        return hint
    others = tuple(member for member in members if not _is_path(typing.get_origin(member) or member))
    return typing.Union[others]  # noqa: UP007  # made at run time


# -- Classes that msgspec does not know --------------------------------------------------------------------------------


def _is_path(kind: Any) -> bool:
    return kind is os.PathLike or (isinstance(kind, type) and issubclass(kind, PurePath))


def _schema_of(kind: type) -> dict[str, Any]:
    """Raises TypeError for a class that `_from_json` cannot make."""
    if kind is object:
        return {"title": "object"}  # msgspec does not accept an empty schema here.
    if _is_path(kind):
        return {"type": "string"}
    if kind is Fraction:
        return {"type": ["string", "integer"]}
    for base, name in _SCALAR_NAMES.items():
        if isinstance(kind, type) and issubclass(kind, base):
            return {"type": name}
    raise TypeError(f"{class_name(kind)} cannot be made from JSON")


def _from_json(hint: Any, value: Any) -> Any:
    """Raises TypeError and ValueError, which msgspec reports together with the place."""
    kind = typing.get_origin(hint) or hint
    if kind is object:
        return value
    if _is_path(kind):
        text = _checked(value, str)
        return Path(text) if kind is os.PathLike else kind(text)
    if kind is Fraction:
        return _fraction(_checked(value, str | int))
    for base in _SCALAR_NAMES:
        if issubclass(kind, base):
            return kind(_checked(value, base))
    raise TypeError(f"{class_name(kind)} cannot be made from JSON")


def _checked(value: Any, kind: Any) -> Any:
    try:
        return msgspec.convert(value, kind)
    except msgspec.ValidationError as error:
        raise ValueError(str(error)) from None  # msgspec adds the place only to errors other than its own.


def _fraction(value: str | int) -> Fraction:
    numerator, _, denominator = str(value).partition("/")  # Fraction("1e999999999") itself would take hours.
    try:
        return Fraction(int(numerator), int(denominator or 1))
    except (ValueError, ZeroDivisionError):
        raise ValueError('Expected a fraction such as "1/3"') from None


# -- pydantic ----------------------------------------------------------------------------------------------------------


def _is_from_pydantic(part: Any) -> bool:
    """Whether this part of a hint is a model, a type or a constraint of pydantic."""
    kind = part if isinstance(part, type) else type(part)
    if hasattr(kind, "__get_pydantic_core_schema__") or hasattr(kind, "__pydantic_validator__"):
        return True
    return kind.__module__.partition(".")[0] in _PYDANTIC_PACKAGES


def _pydantic_reader(hint: Any) -> Callable[[Any], Any]:
    pydantic = sys.modules["pydantic"]
    if tuple(map(int, pydantic.VERSION.split(".")[:2])) < (2, 11):  # The first version with `by_name`.
        raise TypeError(f"pydantic {pydantic.VERSION} is too old; install 2.11 or newer")
    # Inside a list, because pydantic accepts no `config` for a bare model. A model keeps its own configuration.
    adapter = pydantic.TypeAdapter(list[hint], config={"val_json_bytes": "base64"})
    adapter.rebuild()  # Raises NameError if a model refers to a class that is not defined.

    def read(text: Any) -> Any:
        try:
            return adapter.validate_json(b"[%b]" % text, by_alias=True, by_name=True)[0]
        except pydantic.ValidationError as error:
            first = error.errors()[0]
            place = "".join(f"[{part}]" if isinstance(part, int) else f".{part}" for part in first["loc"][1:])
            raise msgspec.ValidationError(f"{first['msg']} - at `${place}`") from None

    return read
