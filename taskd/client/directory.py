"""What a task takes over from the process that submits it: the current directory and the umask."""

from __future__ import annotations

import os
from typing import Any


def current_directory() -> dict[str, Any] | None:
    """Its path as a shell shows it, and its inode number, by which workers recognise it. None for `/`, because services
    stand there and each machine has one."""
    try:
        real = os.getcwd()
        path = os.environ.get("PWD", "")
        # Of an automounted home only the path with the link is the same on all machines.
        if not path.startswith("/") or os.path.realpath(path) != real:
            path = real
        path.encode()
        inode = os.stat(real).st_ino
    except (OSError, UnicodeEncodeError):
        return None
    return {"path": path, "inode": inode} if path.startswith("/") and path != "/" else None


def current_umask() -> int | None:
    """The umask of this process. None on systems without /proc, where it cannot be read without changing it."""
    try:
        with open("/proc/self/status", "rb") as file:
            return next((int(line.split()[1], 8) for line in file if line.startswith(b"Umask:")), None)
    except OSError:
        return None
