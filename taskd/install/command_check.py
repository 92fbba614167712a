"""Checks the command `taskd` that the users of a service type."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
from collections.abc import Sequence

from taskd.install.program_copies import SYSTEM_COMMAND, user_command

NOBODY = 65534
TIMEOUT_S = 60.0
_SYSTEM_PATH = f"{SYSTEM_COMMAND.parent}:/usr/bin"  # Every user has these directories in PATH.


def installed_command(*, is_system: bool) -> str | None:
    """The file that typing `taskd` starts after a new login: for any user if `is_system`, otherwise for this user."""
    return shutil.which("taskd", path=_SYSTEM_PATH if is_system else f"{user_command().parent}:{_SYSTEM_PATH}")


def fault_of_command(command: str, program: Sequence[str]) -> str:
    """Why a command is not the same taskd as the program of the service; empty if it is."""
    found = version_of([command])
    if not found:
        return f"the command {command} does not start taskd for an ordinary user"
    wanted = version_of(program)
    if wanted and found != wanted:
        return f"the command {command} is {found}, but the service is {wanted}"
    return ""


def repair_of_system_command(command: str, program: Sequence[str], roles: Sequence[str]) -> str:
    """The advice for an administrator when the system-wide command `taskd` fails or has the wrong version.

    If the service's own program is at fault, it has to be installed again. Otherwise the command is replaced.
    """
    if os.path.realpath(command) == os.path.realpath(program[0]) or not version_of(program):
        return f"install {program[0]} again, so that all users can run it"
    return f"sudo rm {command} && sudo {shlex.join(program)} install --role {','.join(roles)} --now"


def version_of(command: Sequence[str]) -> str:
    """The output of `COMMAND --version`, such as "taskd 1.0.0". Empty if the command fails or is another program.

    Root runs the command as the user `nobody`, because it may lead to code that any user can change.
    """
    is_root = os.geteuid() == 0
    try:
        done = subprocess.run(
            [*command, "--version"],
            user=NOBODY if is_root else None,
            group=NOBODY if is_root else None,
            extra_groups=[] if is_root else None,
            env={"PATH": _SYSTEM_PATH} if is_root else None,
            cwd="/",
            start_new_session=True,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=TIMEOUT_S,
            check=True,
        )
    except (subprocess.SubprocessError, OSError):
        return ""
    return done.stdout.decode().strip() if re.fullmatch(rb"taskd[ -~]*\n", done.stdout) else ""
