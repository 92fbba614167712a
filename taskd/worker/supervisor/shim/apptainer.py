"""What a shim knows about Apptainer, so that a task works inside a container as it does outside.

See docs/decisions/0117-staged-sigterm.md.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache
from pathlib import PurePath

from taskd.worker.supervisor import process_tree

# Children of the runtime that serve the files of the image.
IMAGE_SERVERS = frozenset({"squashfuse", "squashfuse_ll", "fuse-overlayfs", "fuse2fs", "gocryptfs"})
_RUNTIME_NAMES = frozenset({"starter", "starter-suid", "appinit"})
_RUNTIME_TITLES = (b"Apptainer runtime parent", b"appinit")


@cache
def variables(shim_directory: str, home: str) -> Mapping[str, str]:
    """The variables that show the task's files and its home in each container that it starts."""
    top = PurePath(shim_directory).parents[1]  # The supervisor's directory, with all private directories and the cache.
    quoted = str(top).replace('"', '""')  # The value is a line of CSV.
    found = {"APPTAINER_MOUNT": f'type=bind,"src={quoted}","dst={quoted}"'}
    if PurePath(home).is_relative_to(top):
        found["APPTAINER_HOME"] = home  # Apptainer ignores HOME, and the account of such a user has the home `/`.
    return found


def runs_container() -> bool:
    """Whether a container runs below this process."""
    return any(map(is_runtime, process_tree.descendants()))


def is_runtime(pid: int) -> bool:
    """Whether a process starts the first process of a container, and removes the container when that process ends."""
    if process_tree.name_of(pid) not in _RUNTIME_NAMES:
        return False
    return process_tree.command_line_of(pid).startswith(_RUNTIME_TITLES)
