"""Option types: durations, sizes, times, key=value. Their parsers are imported only if such an option is used."""

import json
import math
import os
import sys
import time
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import click


class ParsedType(click.ParamType):  # type: ignore[type-arg]  # generic for the type checker, in newer versions only
    """An option type that parses its text with a function, which raises ValueError for invalid input."""

    def __init__(self, name: str, parse: Callable[[str], Any]) -> None:
        self.name = name  # shown in the help
        self._parse = parse

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if not isinstance(value, str):
            return value
        try:
            return self._parse(value)
        except ValueError as error:
            self.fail(str(error), param, ctx)


def _parse_duration(text: str) -> float:
    from taskd.util.formats.values import parse_duration_s

    return parse_duration_s(text)


def _parse_size(text: str) -> int:
    from taskd.util.formats.sizes import parse_size_bytes

    return parse_size_bytes(text)


def _parse_instant(text: str) -> float | str:
    """Return a Unix time. An offset such as "+1h" stays text, so that repeating a command repeats its request."""
    from taskd.util.formats.values import is_relative_time, parse_time_utc

    time_utc = parse_time_utc(text, time.time(), None)
    return text if is_relative_time(text) else time_utc


def _parse_quantity(text: str) -> float:
    try:
        number = float(text)
    except ValueError:
        number = math.nan
    if not (math.isfinite(number) and number >= 0):
        raise ValueError(f"{text!r} is not a non-negative number")
    return number


def _parse_count(minimum: int, maximum: int, text: str) -> int:
    if not (text.isdecimal() and minimum <= int(text) <= maximum):
        raise ValueError(f"{text!r} is not an integer from {minimum} to {maximum}")
    return int(text)


def _parse_pair(text: str) -> tuple[str, str]:
    key, equals, value = text.partition("=")
    if not equals or not key:
        raise ValueError(f"{text!r} is not of the form key=value")
    return key, value


def _parse_amount(text: str) -> tuple[str, float]:
    key, value = _parse_pair(text)
    return key, _parse_quantity(value)


def _parse_variable(text: str) -> tuple[str, str]:
    """Parse KEY=VALUE of --env. KEY alone takes its value from the caller's environment."""
    if "=" in text:
        return _parse_pair(text)
    if text not in os.environ:
        raise ValueError(f"environment variable {text} is not set; use {text}=VALUE")
    return text, os.environ[text]


def _parse_secret(text: str) -> tuple[str, str]:
    """Parse VARIABLE=NAME of --secret. NAME alone puts the secret into a variable of the same name."""
    return _parse_pair(text) if "=" in text else (text, text)


class JsonDocument(NamedTuple):
    """An option's parsed JSON, and whether reading it consumed standard input."""

    value: object
    is_from_stdin: bool


def _parse_document(text: str) -> JsonDocument:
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
        raise ValueError(f"the value is not JSON: {error}") from None


def _parse_backoff(text: str) -> dict[str, float]:
    """Parse --backoff: the first delay, such as 5s, or parts such as initial=1s,factor=2,max=5m,jitter=0.1."""
    if "=" not in text:
        return {"initial": _parse_duration(text)}
    parts: dict[str, float] = {}
    for part in text.split(","):
        name, _, value = part.strip().partition("=")
        if name in ("initial", "max"):
            parts[name] = _parse_duration(value)
        elif name in ("factor", "jitter"):
            parts[name] = float(value)
        else:
            raise ValueError(f"{part!r} is not one of initial, factor, max and jitter")
    return parts


DURATION = ParsedType("duration", _parse_duration)  # seconds, or text such as 1h30m
SIZE = ParsedType("size", _parse_size)  # bytes, or text such as 2GiB
INSTANT = ParsedType("time", _parse_instant)  # ISO 8601, "tomorrow 09:00", "+1h"; without a time zone it is local time
QUANTITY = ParsedType("number", _parse_quantity)
PAIR = ParsedType("key=value", _parse_pair)
AMOUNT = ParsedType("key=number", _parse_amount)
VARIABLE = ParsedType("key[=value]", _parse_variable)  # KEY alone copies the caller's variable
SECRET = ParsedType("[variable=]name", _parse_secret)
DOCUMENT = ParsedType("json", _parse_document)  # JSON, @FILE, or - for standard input
# The first delay, or parts such as initial=1s,factor=2,max=5m,jitter=0.1.
BACKOFF = ParsedType("backoff", _parse_backoff)


def integer_type(maximum: int, minimum: int = 0) -> ParsedType:
    """Return an integer option type. Unlike click.IntRange, it does not show its range in the help."""
    return ParsedType("number", partial(_parse_count, minimum, maximum))


def reject_conflicting_pairs(
    _context: click.Context, _option: click.Parameter, pairs: tuple[tuple[str, str], ...]
) -> tuple[tuple[str, str], ...]:
    """Reject a key that has two different values. Callback for repeatable KEY=VALUE options."""
    last_values = dict(pairs)
    for key, value in pairs:
        if value != last_values[key]:
            raise click.BadParameter(f"{key} has two different values: pass it only once")
    return pairs
