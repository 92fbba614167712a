"""Caches small records for this user's clients in the user's cache directory.

A record can be lost at any time, so readers must be able to do without it.
"""

import contextlib
import json
import os
import re
from collections.abc import Collection, Mapping
from typing import Any

from taskd.util.system import paths

FILE_BYTES_MAX = 4 << 20  # At this size the file is rotated, replacing the older file.
# Task IDs are used as keys, and come from the daemon. A key with a space or newline could forge another record.
_KEY = re.compile(r"[0-9A-Za-z._-]+")


class RecordCache:
    """JSON values by key, in one file. The oldest records are dropped, and so are those with an invalid key."""

    def __init__(self, name: str) -> None:
        self._name = name

    def put(self, values: Mapping[str, object]) -> None:
        """Add or replace records. Does nothing if the cache cannot be written."""
        path, older = self._paths()
        lines = "".join(f"{key} {json.dumps(value)}\n" for key, value in values.items() if _KEY.fullmatch(key))
        with contextlib.suppress(OSError):
            os.makedirs(os.path.dirname(path), 0o700, exist_ok=True)
            with open(path, "ab", buffering=0, opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
                file.write(lines.encode())
                is_full = file.tell() > FILE_BYTES_MAX
            if is_full:
                os.replace(path, older)

    def get(self, key: str) -> Any:
        """Return a key's latest value, or None on a cache miss."""
        if not _KEY.fullmatch(key):
            return None
        for path in self._paths():
            with contextlib.suppress(OSError, ValueError), open(path, "rb") as file:
                _, separator, rest = (b"\n" + file.read()).rpartition(f"\n{key} ".encode())
                if separator:
                    return json.loads(rest.partition(b"\n")[0])
        return None

    def get_many(self, keys: Collection[str] | None = None) -> dict[str, Any]:
        """Return the latest values of those keys that are cached, by default of all keys. Reads each file once."""
        values = {}
        for path in reversed(self._paths()):
            with contextlib.suppress(OSError), open(path, encoding="ascii", errors="replace") as file:
                for key, _, value in (line.partition(" ") for line in file):
                    if keys is None or key in keys:
                        with contextlib.suppress(ValueError):  # A full disk truncated the line.
                            values[key] = json.loads(value)
        return values

    def _paths(self) -> tuple[str, str]:
        """Return the paths of the current file, and of the older file that it replaces when full."""
        path = os.path.join(paths.cache_directory(), self._name)
        return path, f"{path}.1"
