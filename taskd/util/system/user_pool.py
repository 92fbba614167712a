"""The pool of system users for tasks, as Nix has one for builds: which user is lent to which owner.

The supervisor of the service lends a user to each pair of owner and origin, and an administrator frees it. A lent user
has a directory here, with its lease and its home. Only root can change a lease, and daemons read it to know whose task
connects to their socket. See docs/decisions/0029-task-isolation.md.
"""

from __future__ import annotations

import contextlib
import json
import os
from pathlib import Path
from typing import NamedTuple

from taskd.util.system.private_files import sync_directory

DIRECTORY = "/var/lib/taskd-tasks/users"
NAMES = tuple(f"taskd-task-{number:02}" for number in range(1, 65))  # systemd/sysusers.conf makes them.
# Pool users that can be lent to the origin "worker". A worker key can invent owners, and must not use up the pool.
FROM_WORKERS_MAX = 48


class Lease(NamedTuple):
    """The owner and origin of the tasks that a pool user runs. `origin` is "scheduler" or "worker"."""

    owner: str
    origin: str


class Leases:
    """The leases in one directory. Methods raise OSError."""

    def __init__(self, directory: str = DIRECTORY) -> None:
        self.directory = directory

    def of(self, user: str) -> Lease | None:
        """The lease of a user; None if it has none."""
        try:
            with open(self._lease_path(user), encoding="utf-8") as file:
                return Lease(**json.load(file))
        except (FileNotFoundError, ValueError, TypeError):
            return None

    def all(self) -> dict[str, Lease]:
        """All leases, by user."""
        return {user: lease for user in NAMES if (lease := self.of(user)) is not None}

    def is_free(self, user: str) -> bool:
        """Whether a user can be lent: it has no lease, and nothing is left of an earlier one."""
        return not os.path.lexists(self.directory_of(user))

    def directory_of(self, user: str) -> str:
        """The directory with the lease and the home of a user."""
        return f"{self.directory}/{user}"

    def home_of(self, user: str) -> str:
        """The home directory of a lent user."""
        return f"{self.directory_of(user)}/home"

    def lend(self, user: str, uid: int, gid: int, lease: Lease) -> None:
        """Give a free user an empty home and a lease, durably."""
        os.makedirs(self.directory_of(user), 0o755)
        os.mkdir(self.home_of(user), 0o700)
        os.chown(self.home_of(user), uid, gid)
        with open(self._lease_path(user), "x", encoding="utf-8") as file:
            json.dump(lease._asdict(), file)
            file.flush()
            os.fsync(file.fileno())
        sync_directory(Path(self.directory_of(user)))
        sync_directory(Path(self.directory))

    def end(self, user: str) -> None:
        """Remove the lease. The user is free when its directory is gone too."""
        with contextlib.suppress(FileNotFoundError):
            os.unlink(self._lease_path(user))

    def _lease_path(self, user: str) -> str:
        return f"{self.directory_of(user)}/lease.json"
