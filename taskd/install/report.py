"""The closing summary of `taskd install` and `taskd uninstall`: the machine's state, and the next step."""

import os
import shlex
import shutil
import sys
from collections.abc import Callable, Sequence

from taskd.install.program_path import command_link_target
from taskd.install.readiness import Readiness
from taskd.install.request import InstallRequest
from taskd.install.system_service import SystemService
from taskd.install.user_service import UserService
from taskd.util.system import socket_group
from taskd.util.system.paths import host_name


def lines_after_install(
    service: SystemService | UserService, request: InstallRequest, on_long_wait: Callable[[str], None]
) -> list[str]:
    """Wait until the service works or its problem is clear, and return the lines to print. Raises TaskdError."""
    is_system = service.daemons.is_system
    taskd = _command_for_advice(request.program)
    as_owner = f"sudo {taskd}" if is_system else taskd
    enabled = service.enabled_roles()
    lines = [
        f"the role {role} stays enabled. To remove it: {as_owner} uninstall --role {role}"
        for role in enabled
        if role not in request.roles
    ]
    readiness = Readiness(request, service.daemons, enabled, service.config(), service.key_path(), as_owner)
    if (problem := readiness.wait(on_long_wait)) is not None:
        return [*lines, f"installed, but {problem.description}. Next: {problem.next_step}"]
    if leader := readiness.remote_leader_name():
        lines.insert(0, f"joined the cluster that {leader} leads")
    verb = "runs" if "worker" in request.roles else "schedules"
    if not is_system:
        return [*lines, f"ready: {host_name()} {verb} tasks for you alone. Next: {taskd} run -- hostname"]
    return [*lines, f"ready: {host_name()} {verb} tasks for all users in the group taskd. Next: {_next_step_text()}"]


def lines_after_removal(roles_before: Sequence[str], remaining_roles: Sequence[str]) -> list[str]:
    """Return the closing lines of `taskd uninstall`: what the machine still runs, and the next step."""
    removed = [role for role in roles_before if role not in remaining_roles]
    if not removed:
        return []
    host = host_name()
    if remaining_roles:
        result = f"{host} is only a {remaining_roles[0]} now, so tasks need a {removed[0]} on another machine"
    else:
        result = f"{host} no longer runs taskd as a service"
    return [
        f"removed: {result}",
        f"if the cluster stays in use, let it forget what was removed: taskd node forget {host}",
    ]


def _command_for_advice(program: Sequence[str]) -> str:
    """Return how to write this program in advice: `taskd` if PATH resolves to it, otherwise its full path."""
    executable = command_link_target(program)
    on_path = shutil.which("taskd")
    equivalents = {os.path.realpath(path) for path in (executable, program[0], sys.argv[0]) if path is not None}
    if on_path is not None and os.path.realpath(on_path) in equivalents:
        return "taskd"
    return shlex.join(program if executable is None else [executable])


def _next_step_text() -> str:
    """Return the next step after installing the system service, which only members of the `taskd` group can use.

    A user who ran sudo was just added, which takes effect at the next login. Root may have to add someone.
    """
    if os.environ.get("SUDO_UID", "0") != "0":
        return "log in again, and run: taskd run -- hostname"
    if not socket_group.members():
        return socket_group.add_to_group_command(["USER"])
    return "taskd run -- hostname"
