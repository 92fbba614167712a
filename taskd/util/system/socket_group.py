"""The Unix group that grants access to the system service's socket, and the commands to join it."""

import grp
import pwd
import shlex
from collections.abc import Iterable

GROUP = "taskd"
DEFAULT_TASK_USER = "taskd-task"
RESTART_COMMAND = "sudo systemctl restart taskd-tasks taskd@worker"


def members() -> list[str]:
    """Return the users in the Unix group that may use the system service's socket, except service accounts.

    Empty if the group does not exist.
    """
    try:
        users = grp.getgrnam(GROUP).gr_mem
    except KeyError:
        return []
    return [user for user in users if not _is_service_account(user)]


def _is_service_account(user: str) -> bool:
    return user == GROUP or user.startswith(f"{GROUP}-")


def add_to_group_command(users: Iterable[str], group: str = GROUP) -> str:
    return "; ".join(shlex.join(["sudo", "gpasswd", "-a", user, group]) for user in users)


def socket_access_advice(uid: int) -> str:
    """Return advice for a user who was denied access to the service's socket."""
    try:
        user = pwd.getpwuid(uid).pw_name
    except KeyError:
        return f"the user {uid} needs an account in the group {GROUP}"
    if user == DEFAULT_TASK_USER:
        return (
            f"to let handlers submit tasks, run this while no task is running: {add_to_group_command([user])}; "
            f"{RESTART_COMMAND}"
        )
    if user in members():
        return f"this login session started before you joined the group {GROUP}. Log in again, or run: newgrp {GROUP}"
    return f"ask an administrator to run `{add_to_group_command([user])}`, and then log in again"
