"""Tracks which pooled system user is leased to which task owner. The pool works like Nix's build users.

The service's supervisor leases one user to each (owner, origin) pair, and an administrator frees it. Each leased user
has a directory that holds its lease and home. Only root can change a lease; daemons read it to identify whose task is
connecting to their socket. See docs/decisions/0029-task-isolation.md.
"""

import contextlib
import json
import os
from pathlib import Path
from typing import NamedTuple

from taskd.util.system.private_files import sync_directory

DIRECTORY = "/var/lib/taskd-tasks/users"
NAMES = tuple(f"taskd-task-{number:02}" for number in range(1, 65))  # Created by systemd/sysusers.conf.
# A worker key can invent owners, so leases with origin "worker" must not be able to exhaust the pool.
WORKER_ORIGIN_LEASES_MAX = 48


class Lease(NamedTuple):
    """The owner and origin of the tasks that a pool user runs. `origin` is "scheduler" or "worker"."""

    owner: str
    origin: str


class Leases:
    """The leases stored in one directory. Methods raise OSError."""

    def __init__(self, directory: str = DIRECTORY) -> None:
        self.directory = directory

    def get(self, user: str) -> Lease | None:
        """Return the lease that assigns a pooled system user to a task owner, or None if missing or malformed."""
        try:
            with open(self._lease_path(user), encoding="utf-8") as file:
                return Lease(**json.load(file))
        except FileNotFoundError, ValueError, TypeError:
            return None

    def all(self) -> dict[str, Lease]:
        return {user: lease for user in NAMES if (lease := self.get(user)) is not None}

    def is_free(self, user: str) -> bool:
        """Whether a user can be leased: it has no lease and no files left from an earlier one."""
        return not os.path.lexists(self.user_directory(user))

    def user_directory(self, user: str) -> str:
        """Return the directory that holds a user's lease and home."""
        return f"{self.directory}/{user}"

    def home_directory(self, user: str) -> str:
        return f"{self.user_directory(user)}/home"

    def grant(self, user: str, uid: int, gid: int, lease: Lease) -> None:
        """Durably create a lease and an empty home directory for a free user."""
        os.makedirs(self.user_directory(user), 0o755)
        os.mkdir(self.home_directory(user), 0o700)
        os.chown(self.home_directory(user), uid, gid)
        with open(self._lease_path(user), "x", encoding="utf-8") as file:
            json.dump(lease._asdict(), file)
            file.flush()
            os.fsync(file.fileno())
        sync_directory(Path(self.user_directory(user)))
        sync_directory(Path(self.directory))

    def revoke(self, user: str) -> None:
        """Remove the lease. The user becomes free once its directory is removed too."""
        with contextlib.suppress(FileNotFoundError):
            os.unlink(self._lease_path(user))

    def _lease_path(self, user: str) -> str:
        return f"{self.user_directory(user)}/lease.json"
