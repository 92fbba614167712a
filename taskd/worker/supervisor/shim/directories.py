"""Checks the directories that a task expects on its worker: its working directory, its home, and mount points.

The error type tells the leader whether the path could be a typo
(docs/decisions/0067-worker-health-and-start-failures.md).
"""

import os
import re
from collections.abc import Sequence

from taskd.core.tasks.spec import DIRECTORY_NOT_FOUND, NOT_MOUNTED, SubmitDir
from taskd.util.system import mounts
from taskd.worker.supervisor.machine_check import MACHINE_ERROR, error_type
from taskd.worker.supervisor.shim.command import NotStarted

CD_FAILED_STATUS = 1  # as after `cd DIRECTORY && COMMAND`
NO_HOME = "/nonexistent"  # By convention, the home of an account that is meant to have none.
_SHELL_SEPARATORS = re.compile(r"""[\s"'`=;&|<>()]+""")  # in a shell command line, or in --option=value


def require_home(home: str) -> None:
    """Raise NotStarted if the task user's home directory is missing, for example because it is not mounted.

    An account that is meant to have no home passes, as does a home that we lack the permission to check.
    """
    if home == NO_HOME:
        return
    try:
        os.stat(home)
    except PermissionError:
        return
    except OSError as error:
        message = f"the home directory {home} is not available: {error.strerror}. Mount or create it, or set HOME"
        raise _not_mounted_error(message, home) from None


def require_mounts(argv: Sequence[str]) -> None:
    """Raise NotStarted if the command references a missing absolute path under an unmounted mount point.

    The path can be a whole argument or a shell word within one.
    """
    words = (word for argument in argv for word in (argument, *_SHELL_SEPARATORS.split(argument)))
    paths = dict.fromkeys(filter(os.path.isabs, words))
    if not paths or not mounts.missing_mounts():
        return
    for path in paths:
        # Check the path first, because that triggers automounts.
        if not os.path.exists(path) and _missing_mount(path):
            raise _not_mounted_error(f"{path} in the command is not available", path)


def enter_submit_dir(submit_dir: SubmitDir) -> bool:
    """Change to the submitter's directory. Return False if it is unavailable here and the task does not require it.

    Raises NotStarted if the task requires it, or if it may appear once a file system is mounted.
    """
    reason = _try_to_enter(submit_dir)
    if reason and (submit_dir.is_required or _missing_mount(submit_dir.path)):
        raise _not_mounted_error(
            f"the task's submit directory {submit_dir.path} is not available: {reason}", submit_dir.path
        )
    return not reason


def enter_cwd(path: str) -> str:
    """Change to the task's user-specified absolute working directory, and return the value for PWD.

    Raises NotStarted with an error type that distinguishes a missing mount from a missing directory. Another worker may
    have either.
    """
    try:
        entered = enter_directory(path)
    except NotStarted as failure:
        if _missing_mount(path):
            raise _not_mounted_error(failure.error.message, path) from None
        kind = MACHINE_ERROR if failure.error.type == MACHINE_ERROR else DIRECTORY_NOT_FOUND
        raise NotStarted(kind, failure.error.message, failure.status) from None
    if mounts.missing_mount(real_path := os.getcwd()) == real_path:
        raise _not_mounted_error(f"the working directory {path!r} is only a mount point", path)
    return entered


def enter_directory(path: str) -> str:
    """Change to a directory and return the value for PWD. Raises NotStarted."""
    try:
        os.chdir(path)
        return os.getcwd() if ".." in path.split("/") else os.path.normpath(path)
    except OSError as error:
        message = f"cannot enter the working directory {path!r}: {error.strerror}"
        raise NotStarted(error_type(error), message, CD_FAILED_STATUS) from None


def _try_to_enter(submit_dir: SubmitDir) -> str:
    """Change to the submitter's directory and verify its identity. Return the failure reason, or "" on success."""
    try:
        os.chdir(submit_dir.path)
        status = os.stat(".")
    except OSError as error:
        return str(error.strerror)
    except ValueError as error:
        return str(error)
    # Any user can create a directory with a chosen inode number, but not with another owner. One owner can have two
    # UIDs, because NFS can map users by name.
    is_same = status.st_ino == submit_dir.inode and (
        submit_dir.uid is None or status.st_uid in (submit_dir.uid, os.geteuid())
    )
    return "" if is_same else "this machine has another directory of that name"


def _missing_mount(path: str) -> str:
    """Return the mount point at or above `path` that should be mounted but is not, or "" if there is none."""
    return mounts.missing_mount(os.path.realpath(path)) if "\0" not in path else ""


def _not_mounted_error(message: str, path: str) -> NotStarted:
    mount_point = _missing_mount(path)
    return NotStarted(
        NOT_MOUNTED, f"{mount_point} is not mounted, so {message}" if mount_point else message, CD_FAILED_STATUS
    )
