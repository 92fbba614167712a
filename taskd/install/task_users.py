"""Frees a pool user (user_pool.py), so that it can be leased to another owner."""

import contextlib
import os
import pwd
import signal
import subprocess

from taskd.errors import Conflict, Forbidden, NotFound
from taskd.util.system.user_pool import DIRECTORY, NAMES, Leases

# World-writable directories. The service's private /tmp is under these.
TEMPORARY_DIRECTORIES = ("/tmp", "/var/tmp", "/dev/shm", "/dev/mqueue", "/run/lock")  # noqa: S108
IPC_OPTIONS = {"shm": "--shmem-id", "sem": "--semaphore-id", "msg": "--queue-id"}  # of ipcrm, by table in /proc/sysvipc
CACHE_DIRECTORY = f"{os.path.dirname(DIRECTORY)}/cache"  # see worker/supervisor/cache.py
TASKS_DIRECTORY = f"{os.path.dirname(DIRECTORY)}/tasks"  # see worker/supervisor/scratch_directories.py


def free_user(name: str) -> None:
    """End a pool user's lease and wipe its data, so that it can be leased to another owner.

    Deletes its home, kept directories, temporary files, IPC objects and cached data. Raises TaskdError, OSError.
    """
    leases = Leases()
    if name not in NAMES or leases.is_free(name):
        raise NotFound(f"{name} is not an assigned user: see `taskd node users`")
    if os.geteuid() != 0:
        raise Forbidden("only root can free a user: use sudo")
    uid = pwd.getpwnam(name).pw_uid
    if count := len(_find_processes(uid)):
        raise Conflict(f"{name} still has {count} processes: cancel the tasks of its owner, and wait a minute")
    leases.revoke(name)
    while pids := _find_processes(uid):  # A task started in the meantime.
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
    # These programs follow only the symlinks that we pass, and handle any depth.
    directories = filter(os.path.isdir, (*TEMPORARY_DIRECTORIES, CACHE_DIRECTORY))
    subprocess.run(["find", "-H", *directories, "-xdev", "-uid", str(uid), "-delete"], check=False)  # noqa: S607
    if objects := _find_ipc_objects(uid):
        subprocess.run(["ipcrm", *objects], check=False)  # noqa: S607
    remove = ["rm", "-rf", "--one-file-system"]
    remove_kept_directories = [
        "find",
        "-H",
        TASKS_DIRECTORY,
        "-ignore_readdir_race",
        "-maxdepth",
        "1",
        "-uid",
        str(uid),
        "-exec",
        *remove,
        "{}",
        "+",
    ]
    if os.path.isdir(TASKS_DIRECTORY) and subprocess.run(remove_kept_directories, check=False).returncode:
        raise Conflict(f"cannot free the user {name}: its directories in {TASKS_DIRECTORY} cannot be removed")
    if subprocess.run([*remove, leases.user_directory(name)], check=False).returncode:
        raise Conflict(f"cannot free the user {name} until {leases.user_directory(name)} is removed")


def _find_ipc_objects(uid: int) -> list[str]:
    """Return the System V IPC objects that a user owns or created, as ipcrm options."""
    options = []
    for table, option in IPC_OPTIONS.items():
        with contextlib.suppress(FileNotFoundError), open(f"/proc/sysvipc/{table}") as file:
            columns, *rows = map(str.split, file)
            owner, creator = columns.index("uid"), columns.index("cuid")
            options += [f"{option}={row[1]}" for row in rows if str(uid) in (row[owner], row[creator])]
    return options


def _find_processes(uid: int) -> list[int]:
    """Return a user's PIDs, excluding zombies."""
    pids = []
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError), open(f"/proc/{pid}/status", "rb") as file:
            status = file.read()
            is_zombie = b"\nState:\tZ" in status and b"\nThreads:\t1\n" in status
            if b"\nUid:\t%d\t" % uid in status and not is_zombie:
                pids.append(int(pid))
    return pids
