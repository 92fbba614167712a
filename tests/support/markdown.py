"""Parses the fenced code blocks of a manual page."""

import re
import textwrap
from typing import NamedTuple

_FENCE = re.compile(
    r"^(?: *<!-- not typed by tests: (?P<reason>[^\n]+) -->\n+)? *```(?P<language>\S*)\n(?P<text>.*?)^ *```$",
    re.MULTILINE | re.DOTALL,
)


class Fence(NamedTuple):
    """A code block. `skip_reason` comes from a `not typed by tests: …` comment above it, or is empty."""

    language: str
    text: str
    skip_reason: str


def fences(text: str) -> list[Fence]:
    return [
        Fence(found["language"], textwrap.dedent(found["text"]), found["reason"] or "")
        for found in _FENCE.finditer(text)
    ]
