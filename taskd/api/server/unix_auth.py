"""Identifies the caller at the other end of the Unix socket. The kernel says who it is, not the client.

- Root, the daemon's own user and members of the admin group may do everything.
- Members of the socket's group may submit and read, and cancel or retry their own tasks. So may all users for whom the
  mode of the socket's file allows "others", because an operator who sets that wants to let everybody in.
- Those of them who are in the pause group may also pause this node's worker.
- Nobody else may connect. The kernel checks the file mode first, so members of the admin group need the socket's group
  too.

The groups are those of the connecting process, or those of its user if the kernel does not report them.
"""

from __future__ import annotations

import grp
import os
import pwd
import socket
import struct
import time
from asyncio import BaseTransport
from collections.abc import Callable
from typing import Any

from taskd.api.service import Caller
from taskd.errors import Forbidden
from taskd.system import user_pool

ADMIN_GROUP = "taskd-admin"
# Names and ids of users and groups may come over the network, so they are not looked up for each connection.
KNOWN_FOR_S = 10.0
NAMES_KEPT = 1024

_CREDENTIALS = struct.Struct("iII")  # pid, uid, gid
_SO_PEERGROUPS = 59  # Linux 4.13. Python has no name for it.
_GROUPS_BYTES_MAX = 1024  # The most that Python's getsockopt returns: 256 groups.


class UnixAuthenticator:
    """Accepts connections on the Unix socket, each as the user of the connecting process."""

    def __init__(self, group: str, mode: int, pause_group: str = "") -> None:
        self._group = group
        self._pause_group = pause_group
        self._is_open_to_others = bool(mode & 0o002)
        self._own_uid = os.geteuid()
        self._known: dict[tuple[str, str | int], tuple[Any, float]] = {}

    def greet(self, transport: BaseTransport) -> tuple[Caller, str]:
        """The user and process of the peer. Raises Forbidden, OSError."""
        peer = transport.get_extra_info("socket")
        return self.admit(peer), source_of(peer)

    async def is_accepted(self, authorization: str | None) -> bool:
        """Always True, because the kernel has identified the caller."""
        return True

    def admit(self, peer: socket.socket) -> Caller:
        """The user of the peer. Raises Forbidden."""
        _, uid, gid = peer_credentials(peer)
        user: str = self._look_up("user", user_name, uid)
        if uid in (0, self._own_uid):
            return Caller(user, True)
        if user in user_pool.NAMES:
            return _owner_of(user)
        members, admins = (self._look_up("group", group_id, name) for name in (self._group, ADMIN_GROUP))
        groups = _groups(peer, user, gid)
        if admins in groups:
            return Caller(user, True)
        if members in groups or self._is_open_to_others:
            may_pause = bool(self._pause_group) and self._look_up("group", group_id, self._pause_group) in groups
            return Caller(user, False, may_pause=may_pause)
        remedy = f"; an administrator can add them to the group {self._group}" if self._group else ""
        raise Forbidden(f"the user {user} may not use this socket{remedy}")

    def may_connect(self, user: str) -> bool:
        """Whether a new login of this user would be admitted. May wait for a directory of users. Raises OSError."""
        try:
            entry = pwd.getpwnam(user)
        except (KeyError, ValueError):  # ValueError: the name has a NUL.
            return user == "root" or user.isdecimal()  # `user_name` returns these names without a passwd entry.
        if entry.pw_uid in (0, self._own_uid) or self._is_open_to_others:
            return True
        groups = os.getgrouplist(user, entry.pw_gid)
        return group_id(self._group) in groups or group_id(ADMIN_GROUP) in groups

    def _look_up(self, kind: str, find: Callable[[Any], Any], key: str | int) -> Any:
        now = time.monotonic()
        found, until = self._known.get((kind, key), (None, 0.0))
        if now >= until:
            if len(self._known) >= NAMES_KEPT:
                self._known.clear()
            found = find(key)
            self._known[kind, key] = found, now + KNOWN_FOR_S
        return found


def _owner_of(pool_user: str) -> Caller:
    """The caller for a task that runs as this pool user: the task's owner, but never as an administrator. Raises
    Forbidden, OSError."""
    lease = user_pool.Leases().of(pool_user)
    if lease is None:
        raise Forbidden(f"the user {pool_user} is not lent to any owner of tasks")
    return Caller(lease.owner, False, origin="scheduler" if lease.origin == "scheduler" else "worker", is_task=True)


def peer_credentials(peer: socket.socket) -> tuple[int, int, int]:
    """The pid, uid and gid of the process at the other end, when it connected. Raises OSError."""
    return _CREDENTIALS.unpack(peer.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size))


def source_of(peer: socket.socket) -> str:
    """The process at the other end, for the audit file."""
    pid, uid, _ = peer_credentials(peer)
    return f"pid {pid} uid {uid}"


def user_name(uid: int) -> str:
    """The name of a user, or the number if there is none: a container may have no list of users."""
    try:
        return "root" if uid == 0 else pwd.getpwuid(uid).pw_name
    except KeyError:
        return str(uid)


def group_id(name: str) -> int | None:
    """The id of a group, None if it does not exist."""
    try:
        return grp.getgrnam(name).gr_gid
    except KeyError:
        return None


def _groups(peer: socket.socket, user: str, gid: int) -> set[int | None]:
    try:
        packed = peer.getsockopt(socket.SOL_SOCKET, _SO_PEERGROUPS, _GROUPS_BYTES_MAX)
    except OSError:  # The kernel is too old or uses another option number, or the process has too many groups.
        return {gid, *os.getgrouplist(user, gid)}
    return {gid, *struct.unpack(f"{len(packed) // 4}I", packed)}
