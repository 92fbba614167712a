"""The group whose members may use the socket of the system service, and the commands that add them."""

from __future__ import annotations

import grp
import pwd
import shlex
from collections.abc import Iterable

GROUP = "taskd"
USUAL_TASK_USER = "taskd-task"
RESTART = "sudo systemctl restart taskd-tasks taskd@worker"


def members() -> list[str]:
    """The people in the group, without taskd's own accounts. Empty if there is no such group."""
    try:
        users = grp.getgrnam(GROUP).gr_mem
    except KeyError:
        return []
    return [user for user in users if not _is_own_account(user)]


def _is_own_account(user: str) -> bool:
    return user == GROUP or user.startswith(f"{GROUP}-")


def command_to_add(users: Iterable[str], group: str = GROUP) -> str:
    return "; ".join(shlex.join(["sudo", "gpasswd", "-a", user, group]) for user in users)


def advice_for(uid: int) -> str:
    """Advice on how this user can get access to the service's socket, after a connection was denied."""
    try:
        user = pwd.getpwuid(uid).pw_name
    except KeyError:
        return f"the user {uid} needs an account in the group {GROUP}"
    if user == USUAL_TASK_USER:
        return f"to let handlers submit tasks, type this while no task is running: {command_to_add([user])}; {RESTART}"
    if user in members():
        return f"this login is older than your membership of the group {GROUP}. Log in again, or type: newgrp {GROUP}"
    return f"ask an administrator to type `{command_to_add([user])}`, and then log in again"
