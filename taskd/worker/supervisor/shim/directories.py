"""The directories that a task expects on its worker: the one in which it starts, its home, and mount points.

The type of an error tells the leader whether the path can be a typing error
(docs/decisions/0067-worker-health-and-start-failures.md).
"""

from __future__ import annotations

import os
import re
from collections.abc import Sequence

from taskd.core.tasks.spec import DIRECTORY_NOT_FOUND, NOT_MOUNTED, SubmitDir
from taskd.util.system import mounts
from taskd.worker.supervisor.machine_check import MACHINE_ERROR, error_type
from taskd.worker.supervisor.shim.command import NotStarted

CD_FAILED_STATUS = 1  # as after `cd DIRECTORY && COMMAND`
NO_HOME = "/nonexistent"  # By convention, the home of an account that is meant to have none.
_BETWEEN_WORDS = re.compile(r"""[\s"'`=;&|<>()]+""")  # in a line of the shell, or in --option=value


def require_home(home: str) -> None:
    """Raises NotStarted if the home of the task's user is missing."""
    if home == NO_HOME:
        return
    try:
        os.stat(home)
    except PermissionError:
        return
    except OSError as error:
        message = f"the home directory {home} is not available: {error.strerror}. Mount or create it, or set HOME"
        raise _not_mounted(message, home) from None


def require_mounts(argv: Sequence[str]) -> None:
    """Raises NotStarted if a command names an absolute path that is missing, below a mount point that is not mounted.

    The path is a whole argument, or a word in one.
    """
    words = (word for argument in argv for word in (argument, *_BETWEEN_WORDS.split(argument)))
    paths = dict.fromkeys(filter(os.path.isabs, words))
    if not paths or not mounts.missing_mounts():
        return
    for path in paths:
        # The look at the path comes first, because it makes an automounter mount.
        if not os.path.exists(path) and _missing_mount(path):
            raise _not_mounted(f"{path} in its command is not available", path)


def enter_submit_dir(wanted: SubmitDir) -> bool:
    """Change to the submitter's directory. Returns False if this machine lacks it, and the task can do without it.

    Raises NotStarted if the task cannot, or if the directory may appear when a file system is mounted.
    """
    why = _try_to_enter(wanted)
    if why and (wanted.is_required or _missing_mount(wanted.path)):
        raise _not_mounted(f"it was submitted in {wanted.path}, which is not available: {why}", wanted.path)
    return not why


def enter_cwd(path: str) -> str:
    """Change to an absolute path that the user has given, and return it as the variable PWD has it.

    Raises NotStarted, with an error type that tells a missing mount from a missing directory. Another worker may have
    either.
    """
    try:
        entered = enter_directory(path)
    except NotStarted as problem:
        if _missing_mount(path):
            raise _not_mounted(problem.error.message, path) from None
        kind = MACHINE_ERROR if problem.error.type == MACHINE_ERROR else DIRECTORY_NOT_FOUND
        raise NotStarted(kind, problem.error.message, problem.status) from None
    if mounts.missing_mount(real := os.getcwd()) == real:
        raise _not_mounted(f"the working directory {path!r} is only a mount point", path)
    return entered


def enter_directory(path: str) -> str:
    """Change to a directory, and return its path as the variable PWD has it. Raises NotStarted."""
    try:
        os.chdir(path)
        return os.getcwd() if ".." in path.split("/") else os.path.normpath(path)
    except OSError as error:
        message = f"cannot enter the working directory {path!r}: {error.strerror}"
        raise NotStarted(error_type(error), message, CD_FAILED_STATUS) from None


def _try_to_enter(wanted: SubmitDir) -> str:
    """Change to the submitter's directory, and check that it is the same one. Returns the problem; empty on success."""
    try:
        os.chdir(wanted.path)
        found = os.stat(".")
    except OSError as error:
        return str(error.strerror)
    except ValueError as error:
        return str(error)
    # Any user can make a directory with a chosen inode number, but not with another owner. One owner can have two ids,
    # because NFS can map users by their names.
    is_same = found.st_ino == wanted.inode and (wanted.uid is None or found.st_uid in (wanted.uid, os.geteuid()))
    return "" if is_same else "this machine has another directory of that name"


def _missing_mount(path: str) -> str:
    """The mount point at or above a path that should be mounted but is not. Empty if there is none."""
    return mounts.missing_mount(os.path.realpath(path)) if "\0" not in path else ""


def _not_mounted(message: str, path: str) -> NotStarted:
    point = _missing_mount(path)
    return NotStarted(NOT_MOUNTED, f"{point} is not mounted, so {message}" if point else message, CD_FAILED_STATUS)
