"""Selects the installation that `taskd doctor` checks: a service or a manually started daemon."""

import os
import shlex
from collections.abc import Iterator
from pathlib import Path

from taskd.cli.commands.doctor_machine import FAIL, NOTE, OK, WARN, Finding, Installation, check_machine
from taskd.errors import ConfigError
from taskd.util.system import paths
from taskd.util.system.subprograms import taskd_command


def check_installation(state_dir: str, *, is_system: bool | None, root: Path = Path("/")) -> Iterator[Finding]:
    """Detect and check the installation on this machine, for when the user did not specify one.

    Args:
        state_dir: The state directory of the responding daemon; empty if none responds.
        is_system: Whether that daemon responds on a system-wide socket. None if no daemon responds.
        root: The file system root, overridden by tests.
    """
    from taskd.install import installed, unit_files

    has_daemon = is_system is not None
    if is_system is not False and (system := installed.system_service(root)):
        service = Installation(system, {}, key_file=str(root / unit_files.KEY), needs_sudo=os.geteuid() != 0)
        yield from check_machine(None, state_dir, service, has_daemon=has_daemon)
        program = installed.system_program(root)
        yield from _check_imports(program)
        if root == Path("/"):
            yield _check_shell_command(program, installed.system_roles(root), is_system=True)
    elif not has_daemon and (user := _sudo_user_with_service()):
        text = f"this machine has a user service for {user}, not the system service"
        yield Finding(WARN, "service", text, "run it without sudo: taskd doctor")
    else:
        user_service = installed.user_service(paths.base_directories())
        installation = Installation(user_service or paths.base_directories(), os.environ)
        yield from check_machine(None, state_dir, installation, has_daemon=has_daemon)
        if user_service is not None:
            yield _check_shell_command(
                installed.user_program(user_service), installed.user_roles(user_service), is_system=False
            )


def _check_imports(program: list[str]) -> Iterator[Finding]:
    """Report a failure if the system service imports code that a user other than root can change."""
    from taskd.install.linked_code import check_linked_code

    try:
        if program:
            check_linked_code(program[0])
    except ConfigError as error:
        yield Finding(FAIL, "program", error.problem, error.advice)


def _check_shell_command(program: list[str], roles: list[str], *, is_system: bool) -> Finding:
    """Check that `taskd` in a fresh login shell starts the same taskd as the service, which runs `program`."""
    from taskd.install.command_check import diagnose_command, installed_command, read_version, system_command_advice

    sudo = "sudo " if is_system else ""
    install = f"install --role {','.join(roles)} --now"
    if not program or not read_version(program):
        advice = f"{sudo}{shlex.join(taskd_command())} {install}"
        return Finding(FAIL, "command", "the service's executable is missing or does not start", advice)
    repair = f"{sudo}{shlex.join(program)} {install}"
    command = installed_command(is_system=is_system)
    if command is None:
        if is_system:
            return Finding(FAIL, "command", "other users cannot run the command `taskd`", repair)
        return Finding(NOTE, "command", f"~/.local/bin/taskd not found. The service runs {shlex.join(program)}")
    problem = diagnose_command(command, program)
    if not problem:
        return Finding(OK, "command", command)
    if is_system:
        return Finding(FAIL, "command", problem, system_command_advice(command, program, roles))
    return Finding(FAIL, "command", problem, "in your clone of taskd: uv tool install --force . && taskd node upgrade")


def _sudo_user_with_service() -> str:
    """Return the name of the user who ran sudo if that user has a service, else ""."""
    import pwd

    from taskd.install import installed, takeover

    if os.geteuid() != 0:
        return ""
    try:
        user = pwd.getpwnam(os.environ.get("SUDO_USER", ""))
    except KeyError:
        return ""
    return user.pw_name if installed.user_service(takeover.default_directories(user)) else ""
