"""What a task inherits from the process that submits it: the current directory and the umask."""

from __future__ import annotations

import os
from typing import Any

from taskd.client.windows import IS_WINDOWS
from taskd.util.system import mounts


def current_directory(*, is_required: bool = False) -> dict[str, Any] | None:
    """A task's field `submit_dir`: the current directory's path, and the inode and owner that identify it.

    A directory on a network file system is always `required`, because a worker that lacks it has not mounted it yet.
    The private directory of a task never is, because it is removed when that task ends.

    None for `/` unless it `is_required`, because services run there and each machine has its own. None on Windows,
    whose paths no worker has.
    """
    if IS_WINDOWS:
        return None
    try:
        real = os.getcwd()
        path = os.environ.get("PWD", "")
        # For an automounted home, only the path through the link is the same on all machines.
        if not path.startswith("/") or os.path.realpath(path) != real:
            path = real
        path.encode()  # Raises if the path is not valid UTF-8.
        found = os.stat(real)
    except (OSError, UnicodeEncodeError):
        return None
    if not path.startswith("/"):
        return None
    if path == "/" and not is_required:
        return None
    private = os.environ.get("TASKD_TASK_DIR")
    is_private = private is not None and f"{real}/".startswith(f"{os.path.realpath(private)}/")
    is_required = (is_required or mounts.is_on_network(found.st_dev)) and not is_private
    return {"path": path, "inode": found.st_ino, "uid": found.st_uid, "required": is_required}


def current_umask() -> int | None:
    """The umask of this process. None on systems without /proc, where it cannot be read without changing it."""
    try:
        with open("/proc/self/status", "rb") as file:
            return next((int(line.split()[1], 8) for line in file if line.startswith(b"Umask:")), None)
    except OSError:
        return None
