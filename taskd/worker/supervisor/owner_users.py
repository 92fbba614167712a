"""Gives each owner's tasks a dedicated system user from the pool (user_pool.py)."""

import contextlib
import pwd

from msgspec.structs import replace

from taskd.util.system.user_pool import NAMES, WORKER_ORIGIN_LEASES_MAX, Lease, Leases
from taskd.worker.supervisor.users import TaskIdentity

ADVICE = "root can list them there with `taskd node users`, and free one with `taskd node free-user NAME`"


class OwnerUsers:
    """The pool users that exist on this machine.

    Args:
        groups: The supplementary groups of each user.
    """

    def __init__(self, leases: Leases, groups: tuple[int, ...]) -> None:
        """Look up the pool users and their leases, skipping accounts that are missing or have UID or GID 0."""
        self.leases = leases
        self._identities: dict[str, TaskIdentity] = {}
        for name in NAMES:
            with contextlib.suppress(KeyError):
                account = pwd.getpwnam(name)
                if account.pw_uid and account.pw_gid:
                    group_ids = tuple(dict.fromkeys((account.pw_gid, *groups)))
                    home = leases.home_directory(name)
                    self._identities[name] = TaskIdentity(
                        name, account.pw_uid, account.pw_gid, group_ids, home, "/bin/sh"
                    )
        self._user_names_by_lease = {lease: name for name, lease in leases.all().items() if name in self._identities}

    @property
    def has_users(self) -> bool:
        return bool(self._identities)

    def get_or_lease_user(self, lease: Lease) -> TaskIdentity | str:
        """Return the pool user for this owner and origin, leasing one if needed, or the reason none is available."""
        try:
            name = self._user_names_by_lease.get(lease)
            if name is None or self.leases.get(name) != lease:  # An administrator may have freed the user.
                return self._lease_free_user(lease)
        except OSError as error:
            return f"cannot assign a system user to the task's owner: {error}"
        return replace(self._identities[name], lease=(self.leases, lease))

    def _lease_free_user(self, lease: Lease) -> TaskIdentity | str:
        """Lease the first free pool user to an owner. Return that user, or the reason none is available.

        Tasks submitted on workers may use only part of the pool, because a worker can claim any owner name.
        """
        worker_lease_count = sum(other.origin != "scheduler" for other in self.leases.all().values())
        if lease.origin != "scheduler" and worker_lease_count >= WORKER_ORIGIN_LEASES_MAX:
            return (
                f"all {WORKER_ORIGIN_LEASES_MAX} system users for tasks that were submitted on workers are in use: "
                f"{ADVICE}"
            )
        for name, identity in self._identities.items():
            if self.leases.is_free(name):
                self.leases.grant(name, identity.uid, identity.gid, lease)
                self._user_names_by_lease = {
                    other: user for other, user in self._user_names_by_lease.items() if user != name
                } | {lease: name}
                return replace(identity, lease=(self.leases, lease))
        return f"all {len(self._identities)} system users for tasks on this worker are in use: {ADVICE}"
