"""The JSON form of params and results. docs/python.md has the table of forms.

A value gets its documented form, or is refused with an error that says what to change. Libraries such as NumPy and
pydantic are never imported here: a program that has their objects has imported them already.
"""

from __future__ import annotations

import math
import os
import re
import sys
from collections import deque
from collections.abc import Iterator, Mapping, MappingView, Set
from datetime import date, time
from numbers import Rational
from typing import Any

import msgspec

_KEY_ENDS_WITH_DIGIT = re.compile(rb'":(?<=\d":)')  # The literal comes first, because that makes the search fast.
_LEAVES = frozenset({str, int, bool, type(None)})


def to_json(value: Any, name: str) -> bytes:
    """The JSON text of a value.

    Args:
        value: Params, a result, or a whole task.
        name: What errors call the value, for example "result".

    Raises:
        TypeError: A part of the value has no JSON form.
        ValueError: JSON would change the value: NaN, infinity, text that is not Unicode, or keys such as 1 and "1".
    """
    if value is None:
        return b"null"
    try:
        text = _encode(value)
    except UnicodeEncodeError as error:
        raise ValueError(
            f"{error.object!r:.100} is not valid Unicode; send it as bytes, for a file name with os.fsencode()"
        ) from None
    # msgspec writes NaN and infinity as null, and numbers as keys in quotes. Only such text needs the slow search.
    if b"null" in text or _KEY_ENDS_WITH_DIGIT.search(text):
        _refuse_changes(msgspec.to_builtins(value, enc_hook=_simpler, builtin_types=(msgspec.Raw,)), name)
    return text


def class_name(kind: type) -> str:
    """The name of a class, with its module unless it is built in."""
    return kind.__qualname__ if kind.__module__ == "builtins" else f"{kind.__module__}.{kind.__qualname__}"


# -- What JSON would change --------------------------------------------------------------------------------------------


def _refuse_changes(value: Any, name: str) -> None:
    if change := _first_change(value):
        raise ValueError(f"{name}{change}".removeprefix("."))


def _first_change(value: Any) -> str:
    """The place and the reason, such as ".loss[3] is nan, …"; empty if JSON keeps all of these built-in values."""
    if isinstance(value, float):
        if math.isfinite(value):
            return ""
        return f" is {value}, and JSON has no such number; use None or text instead"
    if isinstance(value, dict):
        for key, item in value.items():
            if type(key) is not str and str(key) in value:
                return f" has the keys {key!r} and {str(key)!r}, which are the same key in JSON; rename one of them"
            if type(item) not in _LEAVES and (change := _first_change(item)):
                return f".{key}{change}"
    elif isinstance(value, list | tuple):
        for index, item in enumerate(value):
            if type(item) not in _LEAVES and (change := _first_change(item)):
                return f"[{index}]{change}"
    return ""


# -- Objects that msgspec does not know --------------------------------------------------------------------------------


def _simpler(value: Any) -> Any:
    """A value that is closer to JSON. Raises TypeError, ValueError."""
    # The methods of the base classes return the value itself, whatever a subclass overrides.
    if isinstance(value, float):
        return float.__float__(value)
    if isinstance(value, str):
        return str.__str__(value)
    if value is None or isinstance(value, bool | tuple | frozenset):  # msgspec knows these, except as keys.
        raise TypeError(f"{value!r:.100} cannot be a key in JSON; use text or a number as the key")
    if isinstance(value, int):
        return int.__int__(value)
    if isinstance(value, os.PathLike):
        return os.fsdecode(value)
    if isinstance(value, type):
        raise TypeError(f"the class {class_name(value)} has no JSON form; use an instance of it, or its name")
    return _simpler_object(value)


def _simpler_object(value: Any) -> Any:
    if pydantic := sys.modules.get("pydantic"):
        if isinstance(value, pydantic.BaseModel) and hasattr(value, "model_dump"):
            return _from_model(value)
        if isinstance(value, pydantic.AnyUrl):
            return str(value)
    if isinstance(value, date | time) and value == value:  # noqa: PLR0124  # pandas.NaT is a date, and equals nothing
        return value.isoformat()
    if isinstance(value, Mapping):
        return dict(value)
    if isinstance(value, deque | range | Set | MappingView):
        return list(value)  # type: ignore[arg-type]  # all views are iterable
    if _is_array(value):
        return _from_array(value)
    if isinstance(value, Rational):
        return str(value)
    raise _no_form(value)


def _is_array(value: Any) -> bool:
    """Whether this is an array or a number of a library such as NumPy or PyTorch. Objects with `to_dict` have labels,
    which a list would lose."""
    return (hasattr(value, "tolist") or hasattr(value, "item")) and not hasattr(value, "to_dict")


def _from_array(array: Any) -> Any:
    if getattr(getattr(array, "dtype", None), "kind", "") in ("m", "M"):  # `tolist` may turn these into bare integers.
        raise TypeError(f"NumPy's {array.dtype} has no JSON form; convert it with .astype(str)")
    convert = array.tolist if hasattr(array, "tolist") else array.item
    if not callable(convert):
        raise _no_form(array)
    plain = convert()
    if type(plain) is type(array):  # For example numpy.longdouble, which no Python number can hold.
        raise _no_form(array)
    return plain


def _from_model(model: Any) -> Any:
    # In JSON mode, pydantic writes stars for a secret, and may write None for NaN. So both are looked for before.
    _refuse_losses(model.model_dump(), type(model).__name__)
    return model.model_dump(mode="json")


def _refuse_losses(value: Any, place: str) -> None:
    if isinstance(value, float):
        _refuse_changes(value, place)
    elif hasattr(value, "get_secret_value"):
        raise TypeError(f"{place} is a secret, which would arrive as stars; use the task's `secrets`, or plain text")
    elif isinstance(value, dict):
        for key, item in value.items():
            _refuse_losses(item, f"{place}.{key}")
    elif isinstance(value, list | tuple | Set | deque):
        for index, item in enumerate(value):
            _refuse_losses(item, f"{place}[{index}]")


def _no_form(value: Any) -> TypeError:
    if hasattr(value, "to_dict"):
        advice = "convert it with .to_dict()"
    elif hasattr(value, "__await__"):
        advice = "await it first"
    elif isinstance(value, Iterator):
        advice = "collect its items with list()"
    else:
        advice = "convert it to a dict, a list, text or a number"
    return TypeError(f"{class_name(type(value))} has no JSON form; {advice}")


_encode = msgspec.json.Encoder(enc_hook=_simpler).encode
