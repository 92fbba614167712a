"""Apptainer support in the shim, so that a task behaves the same inside a container as outside.

See docs/decisions/0117-staged-sigterm.md.
"""

from collections.abc import Mapping
from functools import cache
from pathlib import PurePath

from taskd.worker.supervisor import process_tree

# Children of the runtime that serve the image's files.
IMAGE_SERVERS = frozenset({"squashfuse", "squashfuse_ll", "fuse-overlayfs", "fuse2fs", "gocryptfs"})
_RUNTIME_NAMES = frozenset({"starter", "starter-suid", "appinit"})
_RUNTIME_TITLES = (b"Apptainer runtime parent", b"appinit")


@cache
def container_variables(shim_directory: str, home: str) -> Mapping[str, str]:
    """Return the environment variables that expose the task's files and home in any container it starts."""
    supervisor_directory = PurePath(shim_directory).parents[1]  # Contains all scratch directories and the cache.
    quoted = str(supervisor_directory).replace('"', '""')  # The value is a line of CSV.
    result = {"APPTAINER_MOUNT": f'type=bind,"src={quoted}","dst={quoted}"'}
    if PurePath(home).is_relative_to(supervisor_directory):
        result["APPTAINER_HOME"] = home  # Apptainer ignores HOME, and such a user's account has `/` as its home.
    return result


def has_running_container() -> bool:
    """Whether any descendant of this process is a container runtime."""
    return any(map(is_runtime, process_tree.descendants()))


def is_runtime(pid: int) -> bool:
    """Whether a process is an Apptainer runtime, which starts a container and removes it when the container exits."""
    if process_tree.read_name(pid) not in _RUNTIME_NAMES:
        return False
    return process_tree.read_command_line(pid).startswith(_RUNTIME_TITLES)
