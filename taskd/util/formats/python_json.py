"""Reads JSON as Python's `json` module writes it: with NaN and infinity, which JSON itself does not have."""

from __future__ import annotations

import json
import math


def standard_json(text: bytes) -> bytes:
    """The same value on one line, with the texts "NaN", "Infinity" and "-Infinity" in place of those numbers.

    Raises:
        ValueError: The text is not JSON in UTF-8.
        RecursionError: The value is nested too deeply.
    """
    value = json.loads(text.decode(), parse_constant=str, parse_float=json_number)
    return json.dumps(value, ensure_ascii=False, separators=(",", ":")).encode()


def json_number(value: str | float) -> float | str:
    """A finite number, or the text for one that is not."""
    number = float(value)
    return number if math.isfinite(number) else json.dumps(number)
