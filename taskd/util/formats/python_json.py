"""Converts the output of Python's `json` module, which may contain NaN and infinity, to standard JSON."""

import json
import math


def to_standard_json(text: bytes) -> bytes:
    """Re-encode JSON on one line, replacing non-finite numbers with the strings "NaN", "Infinity" and "-Infinity".

    Raises:
        ValueError: The text is not valid UTF-8 JSON.
        RecursionError: The value is nested too deeply.
    """
    value = json.loads(text.decode(), parse_constant=str, parse_float=json_number)
    return json.dumps(value, ensure_ascii=False, separators=(",", ":")).encode()


def json_number(value: str | float) -> float | str:
    """Return the value as a float if it is finite, otherwise as "NaN", "Infinity" or "-Infinity"."""
    number = float(value)
    return number if math.isfinite(number) else json.dumps(number)
