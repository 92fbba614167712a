"""Chooses the installation that `taskd doctor` looks at: a service, or a daemon that is started by hand."""

from __future__ import annotations

import os
import shlex
from collections.abc import Iterator
from pathlib import Path

from taskd.cli.commands.doctor_machine import FAIL, WARN, Finding, Installation, look_at_machine
from taskd.errors import ConfigError
from taskd.system import paths


def look_at_installation(state_dir: str, *, is_system: bool | None, root: Path = Path("/")) -> Iterator[Finding]:
    """All findings about the installation on this machine, if the user has not named one.

    Args:
        state_dir: The state directory of the daemon that answers; empty if none does.
        is_system: Whether that daemon answers on a socket of the system. None if no daemon answers.
        root: Tests pass another root of the file system.
    """
    from taskd.install import installed, unit_files

    has_daemon = is_system is not None
    if is_system is not False and (system := installed.system_service(root)):
        service = Installation(system, {}, key_file=str(root / unit_files.KEY), needs_sudo=os.geteuid() != 0)
        yield from look_at_machine(None, state_dir, service, has_daemon=has_daemon)
        yield from _linked_code(root)
    elif not has_daemon and (user := _sudo_user_with_service()):
        text = f"this machine has the service of the user {user}, and not the system's"
        yield Finding(WARN, "service", text, "type it without sudo: taskd doctor")
    else:
        places = installed.user_service(paths.places()) or paths.places()
        yield from look_at_machine(None, state_dir, Installation(places, os.environ), has_daemon=has_daemon)


def _linked_code(root: Path) -> Iterator[Finding]:
    """Whether the system's service imports code that others than root can change."""
    from taskd.install.linked_code import check_linked_code

    try:
        lines = (root / "etc/systemd/system/taskd@.service").read_text().splitlines()
    except OSError:
        return  # The unit of the Debian package is elsewhere, and its program imports nothing from outside.
    try:
        for line in lines:
            if line.startswith(("ExecStart=/", 'ExecStart="')):
                check_linked_code(shlex.split(line.removeprefix("ExecStart="))[0])
    except ConfigError as error:
        yield Finding(FAIL, "program", error.problem, error.advice)


def _sudo_user_with_service() -> str:
    """The name of the user who has typed sudo, if that user has a service."""
    import pwd

    from taskd.install import installed, takeover

    if os.geteuid() != 0:
        return ""
    try:
        user = pwd.getpwnam(os.environ.get("SUDO_USER", ""))
    except KeyError:
        return ""
    return user.pw_name if installed.user_service(takeover.places_of(user)) else ""
