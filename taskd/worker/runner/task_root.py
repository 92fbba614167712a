"""Chooses where a worker without the system service keeps the directories of its tasks.

A user's state directory has the host name in its path, but programs that resume compare the real path of their
directory. So tasks live next to it, at a path that is the same on every machine, unless another machine could use that
directory too.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

from taskd.util.system import mounts, paths
from taskd.worker.supervisor.workdirs import remove_contents


def task_root(worker_directory: Path) -> Path:
    """The directory for a new supervisor. Call this only while none runs, because it may move kept directories.

    After an error, or on a shared home, the result is `worker_directory` itself.
    """
    state = worker_directory.parent
    if not paths.is_of_host(str(state)):
        return worker_directory
    root = state.parent.with_name(paths.TASK_ROOT_NAME)
    link = worker_directory / paths.TASK_ROOT_LINK_NAME
    if link.is_symlink() or _claim(root, link):
        with contextlib.suppress(OSError):
            _move_kept_directories(worker_directory, root)
        return root
    return worker_directory


def _claim(root: Path, link: Path) -> bool:
    """Create the link, unless the file system is shared or the worker of another host already has one.

    The link is created before the check, so of two hosts that race, at least one sees the other.
    """
    try:
        device = link.parent.stat().st_dev
        if mounts.is_on_network(device) or root.parent.stat().st_dev != device:
            return False
        link.symlink_to(os.path.relpath(root, link.parent))
    except OSError:
        return False
    state = link.parents[1]
    if any(os.path.islink(other / link.relative_to(state)) for other in state.parent.iterdir() if other != state):
        link.unlink()
        return False
    return True


def _move_kept_directories(old: Path, root: Path) -> None:
    """Move what an earlier version has kept in the worker's state directory. Idempotent. Raises OSError.

    The cache is dropped instead, because Python environments contain their own path.
    """
    root.mkdir(mode=0o700, exist_ok=True)
    for name in ("tasks.holders", "tasks.index", "tasks"):
        if (old / name).exists() and not (root / name).exists():
            (old / name).rename(root / name)
    if remove_contents(str(old / "cache")):
        (old / "cache").rmdir()
