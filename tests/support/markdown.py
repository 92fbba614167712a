"""Reads the blocks of code in a page of the manual."""

from __future__ import annotations

import re
from typing import NamedTuple

_FENCE = re.compile(r"^```(\S*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)


class Fence(NamedTuple):
    """A block of code."""

    language: str
    text: str


def fences(text: str) -> list[Fence]:
    return [Fence(*found.groups()) for found in _FENCE.finditer(text)]
