"""Authenticates callers on the Unix socket, using the peer credentials that the kernel reports.

- Root, the daemon's own user and members of the admin group may do everything.
- Members of the socket's group may submit and read, and cancel or retry their own tasks. So may all users if the socket
  file's mode allows "others", because an operator who sets that intends to admit everyone.
- Those who are also in the pause group may pause this node's worker.
- No one else may connect. The kernel checks the file mode first, so members of the admin group also need the socket's
  group.

Groups are taken from the connecting process, or from its user if the kernel does not report them.
"""

import os
import pwd
import socket
import struct

from taskd.api.service import Caller
from taskd.errors import Forbidden
from taskd.util.system import linux, user_directory, user_pool
from taskd.util.system.socket_group import add_to_group_command
from taskd.util.system.user_directory import UserDirectory

ADMIN_GROUP = "taskd-admin"

_CREDENTIALS = struct.Struct("iII")  # pid, uid, gid
_SO_PEERGROUPS = 59  # Linux 4.13+. Python has no constant for it.
_GROUPS_BYTES_MAX = 1024  # The most that Python's getsockopt returns: 256 groups.


class UnixAuthenticator:
    """Accepts connections on the Unix socket, each as the user of the connecting process."""

    def __init__(self, users: UserDirectory, group: str, mode: int, pause_group: str = "") -> None:
        self._users = users
        self._group = group
        self._pause_group = pause_group
        self._is_open_to_others = bool(mode & 0o002)
        self._daemon_uid = os.geteuid()

    async def is_accepted(self, authorization: str | None) -> bool:
        """Always True, because the kernel already identified the caller."""
        return True

    async def admit(self, peer: socket.socket) -> Caller:
        """Authenticate a Unix socket's peer, and return a Caller with the permissions of its user and groups.

        Raises Forbidden, UserDirectoryUnresponsive, OSError.
        """
        _, uid, gid = peer_credentials(peer)
        user = await self._users.user_name(uid)
        if uid in (0, self._daemon_uid):
            return Caller(user, is_admin=True)
        if user in user_pool.NAMES:
            return _caller_for_pool_user(user)
        try:
            groups = {gid, *_peer_groups(peer)}
        except OSError:  # The kernel is too old or numbers the option differently, or the process has too many groups.
            groups = set(await self._users.user_group_ids(user, gid))
        if await self._users.group_id(ADMIN_GROUP) in groups:
            return Caller(user, is_admin=True)
        if self._is_open_to_others or await self._users.group_id(self._group) in groups:
            return Caller(user, is_admin=False, may_pause=await self._users.group_id(self._pause_group) in groups)
        advice = f"; an administrator can run `{add_to_group_command([user], self._group)}`" if self._group else ""
        raise Forbidden(f"the user {user} may not use this socket{advice}")

    def may_connect(self, user: str) -> bool:
        """Whether a new login by this user would be admitted, to detect revoked access without a connection.

        Blocks if the user directory hangs. Raises OSError.
        """
        try:
            account = pwd.getpwnam(user)
        except KeyError, ValueError:  # ValueError: the name has a NUL.
            return user == "root" or user.isdecimal()  # UserDirectory returns these names without a passwd record.
        if account.pw_uid in (0, self._daemon_uid) or self._is_open_to_others:
            return True
        groups = linux.group_list(user, account.pw_gid)
        return any(user_directory.group_id(name) in groups for name in (self._group, ADMIN_GROUP))


def _caller_for_pool_user(pool_user: str) -> Caller:
    """Return the caller for a task that connects as `pool_user`, a system account leased to the task's owner.

    The task acts as its owner, but never as an administrator. Raises Forbidden, OSError.
    """
    lease = user_pool.Leases().get(pool_user)
    if lease is None:
        raise Forbidden(f"the user {pool_user} is not leased to any task owner")
    return Caller(
        lease.owner, is_admin=False, origin="scheduler" if lease.origin == "scheduler" else "worker", is_task=True
    )


def peer_credentials(peer: socket.socket) -> tuple[int, int, int]:
    """Return the peer process's PID, UID and GID at the time it connected. Raises OSError."""
    return _CREDENTIALS.unpack(peer.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size))


def describe_peer(peer: socket.socket) -> str:
    """Describe the peer process for the audit log."""
    pid, uid, _ = peer_credentials(peer)
    return f"pid {pid} uid {uid}"


def _peer_groups(peer: socket.socket) -> tuple[int, ...]:
    """Return the peer process's supplementary group IDs from the kernel. Raises OSError."""
    packed = peer.getsockopt(socket.SOL_SOCKET, _SO_PEERGROUPS, _GROUPS_BYTES_MAX)
    return struct.unpack(f"{len(packed) // 4}I", packed)
