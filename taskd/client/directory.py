"""Reads the current directory and umask that a task inherits from the submitting process."""

import os
from typing import Any

from taskd.client.windows import IS_WINDOWS
from taskd.util.system import mounts


def current_directory(*, is_required: bool = False) -> dict[str, Any] | None:
    """Return a task's `submit_dir` field: the current directory's path, plus the inode and owner that identify it.

    A directory on a network file system is always `required`: a worker that does not have it has not mounted it yet. A
    task's scratch directory is never required, because it is removed when that task finishes.

    Returns None for `/` (unless `is_required`), because services run there and it differs on every machine. Also
    returns None on Windows, whose paths do not exist on any worker.
    """
    if IS_WINDOWS:
        return None
    try:
        real_path = os.getcwd()
        path = os.environ.get("PWD", "")
        # For an automounted home directory, only the symlinked path is the same on all machines.
        if not path.startswith("/") or os.path.realpath(path) != real_path:
            path = real_path
        path.encode()  # Raises if the path is not valid UTF-8.
        status = os.stat(real_path)
    except OSError, UnicodeEncodeError:
        return None
    if not path.startswith("/"):
        return None
    if path == "/" and not is_required:
        return None
    scratch_dir = os.environ.get("TASKD_TASK_DIR")
    is_in_scratch = scratch_dir is not None and f"{real_path}/".startswith(f"{os.path.realpath(scratch_dir)}/")
    is_required = (is_required or mounts.is_on_network(status.st_dev)) and not is_in_scratch
    return {"path": path, "inode": status.st_ino, "uid": status.st_uid, "required": is_required}


def current_umask() -> int | None:
    """Return this process's umask, or None without /proc, where reading the umask would mean changing it."""
    try:
        with open("/proc/self/status", "rb") as file:
            return next((int(line.split()[1], 8) for line in file if line.startswith(b"Umask:")), None)
    except OSError:
        return None
