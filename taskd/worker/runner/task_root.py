"""Chooses where a worker without the system service stores its task directories.

A user's state directory has the host name in its path, but programs that resume compare the real path of their
directory. Task directories therefore live next to it, at a path that is the same on every machine, unless another
machine could share that directory.
"""

import contextlib
import os
from pathlib import Path

from taskd.util.system import mounts, paths
from taskd.util.system.file_status import path_exists, path_is_symlink
from taskd.worker.supervisor.workdirs import remove_contents


def choose_task_root(worker_directory: Path) -> Path:
    """Return the directory in which a new supervisor stores its task directories.

    A path without the host name is preferred, so that a resumed program sees the same path on every worker. Falls back
    to `worker_directory` on error or if the home directory is shared. Call this only while no supervisor is running,
    because it may move retained directories.
    """
    state_directory = worker_directory.parent
    if not paths.is_per_host_state_directory(str(state_directory)):
        return worker_directory
    root = state_directory.parent.with_name(paths.TASK_ROOT_NAME)
    link = worker_directory / paths.TASK_ROOT_LINK_NAME
    if path_is_symlink(link) or _try_claim(root, link):
        with contextlib.suppress(OSError):
            _migrate_task_directories(worker_directory, root)
        return root
    return worker_directory


def _try_claim(root: Path, link: Path) -> bool:
    """Try to reserve the task root `root` for this host by creating `link`, a symlink to it.

    Returns False on a shared file system, or if another host's state directory has such a link. The link is created
    before that check, so if two hosts race, at least one sees the other.
    """
    try:
        device = link.parent.stat().st_dev
        if mounts.is_on_network(device) or root.parent.stat().st_dev != device:
            return False
        link.symlink_to(os.path.relpath(root, link.parent))
    except OSError:
        return False
    state_directory = link.parents[1]
    if any(
        os.path.islink(other / link.relative_to(state_directory))
        for other in state_directory.parent.iterdir()
        if other != state_directory
    ):
        link.unlink()
        return False
    return True


def _migrate_task_directories(old_root: Path, root: Path) -> None:
    """Move the task directories that an older version stored in `old_root`. Idempotent. Raises OSError.

    The cache is deleted rather than moved, because Python environments embed their own path.
    """
    root.mkdir(mode=0o700, exist_ok=True)
    for name in ("tasks.holders", "tasks.index", "tasks"):
        if path_exists(old_root / name) and not path_exists(root / name):
            (old_root / name).rename(root / name)
    if remove_contents(str(old_root / "cache")):
        (old_root / "cache").rmdir()
