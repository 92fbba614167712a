"""Uses a handler's type hints to turn JSON params into arguments.

This module handles the function and its schema; `hint_reader.py` handles a single hint.
"""

import dataclasses
import inspect
import types
import typing
from annotationlib import Format
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any

import msgspec

from taskd.client.handler.hint_reader import HintReader, decoder_for, is_pydantic_field, schema_for
from taskd.util.formats.param_schema import SCHEMA_BYTES_MAX, ParamsValidator, describe_params_error

_NO_PARAMS = b"{}"
_REQUIRED = inspect.Parameter.empty  # The `default` of a parameter that has no default.
_OMITTED = object()  # The `default` of a keyword that is not passed to the function if it is missing from the params.
_split = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


class UnusableHint(Exception):
    """A type hint is not supported for a handler's parameter."""


class InvalidParams(Exception):
    """The params do not match the handler's signature."""


class Parameters:
    """The parameters of one function. `schema` is their JSON Schema, as the worker advertises it."""

    def __init__(self, function: Callable[..., Any], *, takes_params: bool) -> None:
        """Build the JSON Schema and the params decoder for a handler function from its type hints.

        With `takes_params`, the first parameter gets all params as one value. Raises UnusableHint.
        """
        self._takes_params = takes_params
        self._named: dict[str, _Parameter] = {}
        self._extra_reader: HintReader | None = None  # reads the values for **keywords, if the function has them
        declared = list(inspect.signature(function, annotation_format=Format.FORWARDREF).parameters.values())
        if takes_params:
            params_reader = _parameters_for(function, declared[0])[0].reader if declared else HintReader(Any)
            readers = [params_reader]
            msgspec_type = params_reader.msgspec_type
            self._decode = params_reader.read
        else:
            for parameter in declared:
                self._add(function, parameter)
            readers = [parameter.reader for parameter in self._named.values()]
            msgspec_type = _make_struct(self._named.values(), allows_extra=self._extra_reader is not None)
            self._decode = decoder_for(msgspec_type)
        schema = schema_for(msgspec_type)
        _allow_combined_flags(schema, readers)
        # msgspec silently drops unknown fields of dataclasses and TypedDicts. So params with such types also go through
        # the Checker that the leader uses.
        needs_check = _forbid_unknown_fields(schema, should_skip_root=self._extra_reader is not None)
        text = msgspec.json.encode(schema)
        self._checker = ParamsValidator(text) if needs_check else None
        self.schema = text if len(text) <= SCHEMA_BYTES_MAX else b"{}"

    def bind(self, params: bytes) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Decode `params` into the function's (args, kwargs). Raises InvalidParams, which identifies the bad field."""
        params = params or _NO_PARAMS
        if self._checker is not None and (problem := self._checker.check(params)):
            raise InvalidParams(problem)
        try:
            value = self._decode(params)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            allows_extra = self._takes_params or self._extra_reader is not None
            raise InvalidParams(describe_params_error(error, None if allows_extra else tuple(self._named))) from None
        if self._takes_params:
            return (value,), {}
        return (), self._keywords(value, params)

    def _add(self, function: Callable[..., Any], declared: inspect.Parameter) -> None:
        """Register how to decode one parameter of the handler. `**kwargs: Unpack[...]` expands to several."""
        for parameter in _parameters_for(function, declared):
            if parameter.takes_other_names:
                self._extra_reader = parameter.reader
            else:
                self._named.setdefault(parameter.name, parameter)

    def _keywords(self, struct: msgspec.Struct, params: bytes) -> dict[str, Any]:
        """Turn the decoded params into keyword arguments.

        Fields that pydantic reads are still raw JSON in `struct`, and are decoded here. The values for `**keywords` are
        not in `struct`, and come from the text `params`.
        """
        keywords = {}
        for name, parameter in self._named.items():
            value = getattr(struct, name)
            if isinstance(value, msgspec.Raw):
                keywords[name] = _read(parameter.reader, name, value)
            elif value is not _OMITTED:
                keywords[name] = value
        if self._extra_reader is not None:
            for name, raw in _split(params).items():
                if name not in self._named:
                    keywords[name] = _read(self._extra_reader, name, raw)
        return keywords


def _read(reader: HintReader, name: str, raw: msgspec.Raw) -> Any:
    """Decode the JSON of the parameter `name`. Raises InvalidParams, which identifies that parameter."""
    try:
        return reader.read(raw)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise InvalidParams(describe_params_error(error, root_name=f"params.{name}")) from None


def _make_struct(parameters: Iterable[_Parameter], *, allows_extra: bool) -> Any:
    """Return a Struct class with one field per parameter. With `allows_extra`, it tolerates unknown fields."""
    required: list[Any] = []
    optional: list[Any] = []
    for parameter in parameters:
        if parameter.default is _REQUIRED:
            required.append((parameter.name, parameter.reader.msgspec_type))
        else:
            default = msgspec.field(default_factory=partial(_identity, parameter.default))
            optional.append((parameter.name, parameter.reader.msgspec_type, default))
    return msgspec.defstruct("Params", required + optional, forbid_unknown_fields=not allows_extra)


def _identity(value: Any) -> Any:
    """Return `value`. As a default factory, this passes on the function's own default object, as a normal call does."""
    return value


def _allow_combined_flags(schema: dict[str, Any], readers: list[HintReader]) -> None:
    """Remove the list of allowed values from the schema of each Flag enum.

    msgspec reads `READ | WRITE`, but its schema lists only the single members of a Flag.
    """
    names = {name for reader in readers for name in reader.flag_names}
    for definition in schema.get("$defs", {}).values():
        if definition.get("title") in names:
            definition.pop("enum", None)


def _forbid_unknown_fields(schema: dict[str, Any], *, should_skip_root: bool) -> bool:
    """Modify a JSON Schema so that objects with named fields reject unknown ones. Returns whether it changed.

    `should_skip_root` exempts the top-level object, for a handler that accepts extra params.
    """
    has_changed = False
    for name, definition in schema.get("$defs", {}).items():
        if should_skip_root and schema["$ref"] == f"#/$defs/{name}":
            continue
        if "properties" in definition and "additionalProperties" not in definition:
            definition["additionalProperties"] = False
            has_changed = True
    return has_changed


# -- One parameter -----------------------------------------------------------------------------------------------------


@dataclasses.dataclass(frozen=True)
class _Parameter:
    name: str
    reader: HintReader
    default: Any
    takes_other_names: bool = False  # accepts arbitrary additional names, as **keywords does


def _parameters_for(function: Callable[..., Any], declared: inspect.Parameter) -> list[_Parameter]:
    """Return one parameter, or those that `**keywords: Unpack[...]` stands for. Raises UnusableHint."""
    name = declared.name
    annotation = Any if declared.annotation is declared.empty else declared.annotation
    annotation_text = annotation if isinstance(annotation, str) else inspect.formatannotation(annotation)
    if any(kind.__module__ == "fastapi.params" for kind in type(declared.default).__mro__):
        marker = type(declared.default).__name__
        raise UnusableHint(
            f"`{name}: {annotation_text} = {marker}(...)` cannot be used: FastAPI does not call a handler, "
            "so the function "
            f"would get the {marker} object itself. Use a regular default, or get the value inside the function"
        )
    if is_pydantic_field(declared.default):
        raise UnusableHint(
            f"`{name}: {annotation_text} = Field(...)` cannot be used: the function would get the Field itself as its "
            "default. "
            f"Write `{name}: Annotated[{annotation_text}, Field(...)] = default`"
        )
    try:
        hint = _resolve_annotation(function, annotation)
        is_keywords = declared.kind is declared.VAR_KEYWORD
        if is_keywords and typing.get_origin(hint) is typing.Unpack:
            return list(_unpack_typed_dict(typing.get_args(hint)[0]))
        return [_Parameter(name, HintReader(hint), declared.default, takes_other_names=is_keywords)]
    except NameError as error:
        problem = f"{_first_line(error)}. Import or define it at the top of the module, not under `if TYPE_CHECKING:`"
    except Exception as error:  # A hint is code, and can raise anything.
        advice = "Use a type that docs/how-to/python-tasks.md lists, or `Any` to get the plain JSON value"
        problem = f"{_first_line(error)}. {advice}"
    raise UnusableHint(f"`{name}: {annotation_text}` cannot be used: {problem}")


def _unpack_typed_dict(typed_dict: Any) -> Iterator[_Parameter]:
    """Yield a handler parameter for each key of the TypedDict in a `**kwargs: Unpack[...]` annotation.

    Raises TypeError, and propagates `HintReader`'s exceptions.
    """
    if not hasattr(typed_dict, "__required_keys__"):
        raise TypeError("Unpack needs a TypedDict")
    for name, hint in typing.get_type_hints(typed_dict, include_extras=True).items():
        if not name.isidentifier():
            raise TypeError(f"the key {name!r} is not a valid name for a parameter")
        marker = typing.get_origin(hint)
        if marker in (typing.Required, typing.NotRequired):  # `__required_keys__` misses markers in quoted hints.
            is_required = marker is typing.Required
            reader = HintReader(typing.get_args(hint)[0])
        else:
            is_required = name in typed_dict.__required_keys__
            reader = HintReader(hint)
        yield _Parameter(name, reader, _REQUIRED if is_required else _OMITTED)


def _first_line(error: Exception) -> str:
    return str(error).partition("\n")[0].rstrip(".")


def _resolve_annotation(function: Callable[..., Any], annotation: Any) -> Any:
    """Evaluate one annotation, which may be a string, in the namespace of the function's module and class.

    The function's other hints, such as its return type, are not evaluated.
    """
    unwrapped = inspect.unwrap(function.func if isinstance(function, partial) else function)
    module = inspect.getmodule(unwrapped)
    module_names = getattr(unwrapped, "__globals__", vars(module) if module else {})
    class_names: dict[str, Any] = {}
    if inspect.ismethod(function):
        class_names = dict(inspect.getmembers_static(type(function.__self__), inspect.isclass))
    holder = types.SimpleNamespace(__annotations__={"hint": annotation})
    return typing.get_type_hints(holder, module_names, class_names, include_extras=True)["hint"]
