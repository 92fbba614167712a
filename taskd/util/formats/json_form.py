"""JSON serialization of params and results. docs/reference/values.md lists how each type is encoded.

A value is either encoded as documented or rejected with an error that says what to change. Libraries such as NumPy and
pydantic are never imported here, because a caller that has their objects has already imported them.
"""

import json
import math
import os
import sys
from collections import deque
from collections.abc import Iterator, Mapping, MappingView, Set
from datetime import date, time
from functools import partial
from numbers import Rational
from typing import Any

import msgspec

_LEAVES = frozenset({str, int, bool, type(None)})


def to_json(value: Any, name: str, *, is_result: bool = False) -> bytes:
    """Serialize a value to JSON.

    Args:
        value: Params, a result, or a whole task.
        name: The value's name in error messages, for example "result".
        is_result: Include the computed fields of pydantic models. In params, models use their round-trip form.

    Raises:
        TypeError: Part of the value is not serializable.
        ValueError: JSON would change the value: NaN, infinity, invalid Unicode, or keys such as 1 and "1".
    """
    if value is None:
        return b"null"
    encoder = _RESULT_ENCODER if is_result else _PARAMS_ENCODER
    try:
        text = encoder.encode(value)
    except UnicodeEncodeError as error:
        raise ValueError(
            f"{error.object!r:.100} is not valid Unicode; send it as bytes, for a file name with os.fsencode()"
        ) from None
    _reject_duplicate_keys(text)
    if b"null" in text:  # msgspec writes NaN and infinity as null. Only such text needs the slow search.
        builtin_value = msgspec.to_builtins(value, enc_hook=encoder.enc_hook, builtin_types=(msgspec.Raw,))
        _reject_non_finite(builtin_value, name)
    return text


def class_name(cls: type) -> str:
    """Return a class's name, qualified with its module unless it is built in."""
    return cls.__qualname__ if cls.__module__ == "builtins" else f"{cls.__module__}.{cls.__qualname__}"


# -- Lossy values ------------------------------------------------------------------------------------------------------


def _reject_duplicate_keys(text: bytes) -> None:
    """Raise ValueError if an object in this JSON text has the same key twice.

    Keys such as 1 and "1", or Path("a") and "a", serialize to the same string, and a parser keeps only one of them.
    """
    if b',"' not in text:  # No object has a second key.
        return
    # Decoding drops repeated keys, so the slow search is needed only if the text gets shorter.
    if len(msgspec.json.encode(msgspec.json.decode(text))) < len(text):
        json.loads(text, object_pairs_hook=_reject_duplicate_pairs)


def _reject_duplicate_pairs(pairs: list[tuple[str, Any]]) -> None:
    """Raise ValueError if a JSON object has a key twice, as when a dict has both the keys 1 and "1"."""
    seen = set()
    for key, _ in pairs:
        if key in seen:
            raise ValueError(f"two dict keys both become {key!r:.100} in JSON; rename one of them")
        seen.add(key)


def _reject_non_finite(value: Any, name: str) -> None:
    if problem := _first_non_finite(value):
        raise ValueError(f"{name}{problem}".removeprefix("."))


def _first_non_finite(value: Any) -> str:
    """Describe the first NaN or infinity in `value`, which JSON cannot represent, or return "" if none.

    The text continues an error message after the value's name, as in ".loss[3] is nan, …".
    """
    if isinstance(value, float):
        if math.isfinite(value):
            return ""
        return f" is {value}, and JSON has no such number; use None or text instead"
    if isinstance(value, dict):
        for key, item in value.items():
            if type(item) not in _LEAVES and (problem := _first_non_finite(item)):
                return f".{key}{problem}"
    elif isinstance(value, list | tuple):
        for index, item in enumerate(value):
            if type(item) not in _LEAVES and (problem := _first_non_finite(item)):
                return f"[{index}]{problem}"
    return ""


# -- Types that msgspec does not support -------------------------------------------------------------------------------


def _to_encodable(value: Any, *, is_result: bool) -> Any:
    """The encoder's hook: convert a value that msgspec cannot encode into a simpler one.

    Raises TypeError, ValueError.
    """
    # The methods of the base classes return the value itself, whatever a subclass overrides.
    if isinstance(value, float):
        return float.__float__(value)
    if isinstance(value, str):
        return str.__str__(value)
    if value is None or isinstance(value, bool | tuple | frozenset):  # msgspec supports these, except as keys.
        raise TypeError(f"{value!r:.100} cannot be a key in JSON; use text or a number as the key")
    if isinstance(value, int):
        return int.__int__(value)
    if isinstance(value, os.PathLike):
        return os.fsdecode(value)
    if isinstance(value, type):
        raise TypeError(f"the class {class_name(value)} has no JSON form; use an instance of it, or its name")
    return _object_to_encodable(value, is_result=is_result)


def _object_to_encodable(value: Any, *, is_result: bool) -> Any:
    """Convert a pydantic object, date, collection, array or fraction to built-in types. Raises TypeError otherwise."""
    if pydantic := sys.modules.get("pydantic"):
        if isinstance(value, pydantic.BaseModel) and hasattr(value, "model_dump"):
            return _from_model(value, is_result=is_result)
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
    raise _not_serializable_error(value)


def _is_array(value: Any) -> bool:
    """Whether this is an array or scalar from a library such as NumPy or PyTorch.

    Objects with `to_dict` are excluded, because a list would lose their labels.
    """
    return (hasattr(value, "tolist") or hasattr(value, "item")) and not hasattr(value, "to_dict")


def _from_array(array: Any) -> Any:
    """Convert an array or a scalar of a library such as NumPy to Python lists and numbers. Raises TypeError."""
    _reject_numpy_times(getattr(array, "dtype", None))
    convert = array.tolist if hasattr(array, "tolist") else array.item
    if not callable(convert):
        raise _not_serializable_error(array)
    builtin_value = convert()
    if type(builtin_value) is type(array):  # For example numpy.longdouble, which no Python number can hold.
        raise _not_serializable_error(array)
    return builtin_value


def _reject_numpy_times(dtype: Any) -> None:
    """Raise TypeError if a NumPy dtype contains times or durations.

    `tolist` may turn datetime64 and timedelta64 into bare integers, also in the fields of a structured array.
    """
    if getattr(dtype, "kind", "") in ("m", "M"):
        raise TypeError(f"NumPy's {dtype} has no JSON form; convert it with .astype(str)")
    for name in getattr(dtype, "names", None) or ():
        _reject_numpy_times(dtype[name].base)


def _from_model(model: Any, *, is_result: bool) -> Any:
    """Convert a pydantic model to built-in types, after checking that this loses nothing."""
    # In JSON mode, pydantic writes asterisks for a secret, may write None for NaN, and merges keys such as 1 and "1".
    _reject_lossy_values(model.model_dump(), type(model).__name__)
    return model.model_dump(mode="json", round_trip=not is_result)


def _reject_lossy_values(value: Any, path: str) -> None:
    """Raise an error if a dumped model contains what JSON would lose: a secret, NaN, infinity, or colliding keys.

    `path` locates the value in the error message.
    """
    if isinstance(value, float):
        _reject_non_finite(value, path)
    elif hasattr(value, "get_secret_value"):
        raise TypeError(f"{path} is a secret, which would arrive as asterisks; use the task's `secrets`, or plain text")
    elif isinstance(value, dict):
        _reject_duplicate_pairs([(str(key), item) for key, item in value.items()])
        for key, item in value.items():
            _reject_lossy_values(item, f"{path}.{key}")
    elif isinstance(value, list | tuple | Set | deque):
        for index, item in enumerate(value):
            _reject_lossy_values(item, f"{path}[{index}]")


def _not_serializable_error(value: Any) -> TypeError:
    """Build the error for a value that cannot be encoded as JSON, with advice on how to convert it."""
    if hasattr(value, "to_dict"):
        advice = "convert it with .to_dict()"
    elif hasattr(value, "__await__"):
        advice = "await it first"
    elif isinstance(value, Iterator):
        advice = "collect its items with list()"
    else:
        advice = "convert it to a dict, a list, text or a number"
    return TypeError(f"{class_name(type(value))} has no JSON form; {advice}")


_PARAMS_ENCODER = msgspec.json.Encoder(enc_hook=partial(_to_encodable, is_result=False))
_RESULT_ENCODER = msgspec.json.Encoder(enc_hook=partial(_to_encodable, is_result=True))
