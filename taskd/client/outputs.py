"""The output of a task, as a daemon sends stdout and stderr together: in lines of JSON."""

from __future__ import annotations

import msgspec
from msgspec import Struct


class Written(Struct, frozen=True):
    """Bytes that an attempt of a task wrote to `stream`, "stdout" or "stderr"."""

    stream: str = ""
    data: bytes = b""  # base64 in JSON
    attempt: int = 0
    missing: int = 0  # bytes just before `data` that the worker has dropped or lost


decode_written = msgspec.json.Decoder(Written).decode
