"""Option types: durations, sizes, times, key=value. Their parsers are imported only if such an option is used."""

from __future__ import annotations

import json
import math
import os
import sys
import time
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import click


class Parsed(click.ParamType):  # type: ignore[type-arg]  # generic for the type checker, in newer versions only
    """An option type that parses its text with a function, which raises ValueError for invalid input."""

    def __init__(self, name: str, read: Callable[[str], Any]) -> None:
        self.name = name  # shown in the help
        self._read = read

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if not isinstance(value, str):
            return value
        try:
            return self._read(value)
        except ValueError as error:
            self.fail(str(error), param, ctx)


def _duration(text: str) -> float:
    from taskd.util.formats.values import duration_s

    return duration_s(text)


def _size(text: str) -> int:
    from taskd.util.formats.sizes import size_bytes

    return size_bytes(text)


def _instant(text: str) -> float:
    from taskd.util.formats.values import instant_utc

    return instant_utc(text, time.time(), None)


def _quantity(text: str) -> float:
    try:
        number = float(text)
    except ValueError:
        number = math.nan
    if not (math.isfinite(number) and number >= 0):
        raise ValueError(f"{text!r} is not a number of 0 or more")
    return number


def _count(least: int, most: int, text: str) -> int:
    if not (text.isdecimal() and least <= int(text) <= most):
        raise ValueError(f"{text!r} is not an integer from {least} to {most}")
    return int(text)


def _pair(text: str) -> tuple[str, str]:
    key, equals, value = text.partition("=")
    if not equals or not key:
        raise ValueError(f"{text!r} is not of the form key=value")
    return key, value


def _amount(text: str) -> tuple[str, float]:
    key, value = _pair(text)
    return key, _quantity(value)


def _variable(text: str) -> tuple[str, str]:
    """Parse KEY=VALUE of --env. KEY alone takes its value from the caller's environment."""
    if "=" in text:
        return _pair(text)
    if text not in os.environ:
        raise ValueError(f"there is no variable {text} to copy; write {text}=VALUE")
    return text, os.environ[text]


def _secret(text: str) -> tuple[str, str]:
    """Parse VARIABLE=NAME of --secret. NAME alone puts the secret into a variable of the same name."""
    return _pair(text) if "=" in text else (text, text)


class JsonDocument(NamedTuple):
    """An option's parsed JSON, and whether reading it consumed standard input."""

    value: object
    is_from_stdin: bool


def _document(text: str) -> JsonDocument:
    """Parse JSON that is given directly, as @FILE, or as - for standard input."""
    is_from_stdin = text == "-"
    if is_from_stdin:
        text = sys.stdin.read()
    elif text.startswith("@"):
        try:
            with open(text[1:], encoding="utf-8") as file:
                text = file.read()
        except (OSError, UnicodeDecodeError) as error:
            raise ValueError(f"{text[1:]} cannot be read: {error}") from None
    try:
        return JsonDocument(json.loads(text), is_from_stdin)
    except ValueError as error:
        raise ValueError(f"it is not JSON: {error}") from None


def _backoff(text: str) -> dict[str, float]:
    """Parse --backoff: the first delay, such as 5s, or parts such as initial=1s,factor=2,max=5m,jitter=0.1."""
    if "=" not in text:
        return {"initial": _duration(text)}
    parts: dict[str, float] = {}
    for part in text.split(","):
        name, _, value = part.strip().partition("=")
        if name in ("initial", "max"):
            parts[name] = _duration(value)
        elif name in ("factor", "jitter"):
            parts[name] = float(value)
        else:
            raise ValueError(f"{part!r} is not one of initial, factor, max and jitter")
    return parts


DURATION = Parsed("duration", _duration)  # seconds, or text such as 1h30m
SIZE = Parsed("size", _size)  # bytes, or text such as 2GiB
INSTANT = Parsed("time", _instant)  # ISO 8601, "tomorrow 09:00", "+1h"; without a time zone it is local time
QUANTITY = Parsed("number", _quantity)
PAIR = Parsed("key=value", _pair)
AMOUNT = Parsed("key=number", _amount)
VARIABLE = Parsed("key[=value]", _variable)  # KEY alone copies the caller's variable
SECRET = Parsed("[variable=]name", _secret)
DOCUMENT = Parsed("json", _document)  # JSON, @FILE, or - for standard input
BACKOFF = Parsed("backoff", _backoff)  # the first delay, or parts such as initial=1s,factor=2,max=5m,jitter=0.1


def count(most: int, least: int = 0) -> Parsed:
    """Return an integer option type. Unlike click.IntRange, it does not show its range in the help."""
    return Parsed("number", partial(_count, least, most))


def without_conflicts(
    _context: click.Context, _option: click.Parameter, pairs: tuple[tuple[str, str], ...]
) -> tuple[tuple[str, str], ...]:
    """Reject a key that has two different values. Callback for repeatable KEY=VALUE options."""
    last_values = dict(pairs)
    for key, value in pairs:
        if value != last_values[key]:
            raise click.BadParameter(f"{key} has two different values: pass it only once")
    return pairs
