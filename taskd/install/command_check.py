"""Checks the `taskd` command that a service's users run."""

import os
import re
import shlex
import shutil
import subprocess
from collections.abc import Sequence

from taskd.install.installations import SYSTEM_COMMAND, user_command

NOBODY_ID = 65534
TIMEOUT_S = 60.0
_SYSTEM_PATH = f"{SYSTEM_COMMAND.parent}:/usr/bin"  # Every user has these directories in PATH.


def installed_command(*, is_system: bool) -> str | None:
    """Return the file that `taskd` resolves to in a fresh login shell: for any user if `is_system`, else this user."""
    return shutil.which("taskd", path=_SYSTEM_PATH if is_system else f"{user_command().parent}:{_SYSTEM_PATH}")


def diagnose_command(command: str, program: Sequence[str]) -> str:
    """Explain why `command` is not the same taskd as the service's program, or return "" if it is."""
    command_version = read_version([command])
    if not command_version:
        return f"the command {command} does not start taskd for an ordinary user"
    service_version = read_version(program)
    if service_version and command_version != service_version:
        return f"the command {command} is {command_version}, but the service is {service_version}"
    return ""


def system_command_advice(command: str, program: Sequence[str], roles: Sequence[str]) -> str:
    """Return advice for an administrator when the system-wide `taskd` command fails or has the wrong version.

    If the service's program is at fault, it must be reinstalled. Otherwise the command is replaced.
    """
    if os.path.realpath(command) == os.path.realpath(program[0]) or not read_version(program):
        return f"install {program[0]} again, so that all users can run it"
    return f"sudo rm {command} && sudo {shlex.join(program)} install --role {','.join(roles)} --now"


def read_version(command: Sequence[str]) -> str:
    """Return the output of `COMMAND --version`, such as "taskd 1.0.0", or "" if it fails or is another program.

    Root runs the command as `nobody`, because it may load code that any user can modify.
    """
    is_root = os.geteuid() == 0
    try:
        process = subprocess.run(
            [*command, "--version"],
            user=NOBODY_ID if is_root else None,
            group=NOBODY_ID if is_root else None,
            extra_groups=[] if is_root else None,
            env={"PATH": _SYSTEM_PATH} if is_root else None,
            cwd="/",
            start_new_session=True,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=TIMEOUT_S,
            check=True,
        )
    except subprocess.SubprocessError, OSError:
        return ""
    return process.stdout.decode().strip() if re.fullmatch(rb"taskd[ -~]*\n", process.stdout) else ""
