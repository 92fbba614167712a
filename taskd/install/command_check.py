"""Checks the command `taskd` that the users of a service type."""

from __future__ import annotations

import os
import shutil
from collections.abc import Sequence
from pathlib import Path

from taskd.install.program_copies import SYSTEM_COMMAND, user_command
from taskd.install.steps import StepFailed, run_program
from taskd.install.unit_files import untrusted_part

_SYSTEM_PATH = f"{SYSTEM_COMMAND.parent}:/usr/bin"  # Every user has these directories in PATH.


def installed_command(*, is_system: bool) -> str | None:
    """The file that a new login starts for `taskd`: a login of any user, or else of this one."""
    return shutil.which("taskd", path=_SYSTEM_PATH if is_system else f"{user_command().parent}:{_SYSTEM_PATH}")


def fault_of_command(command: str, program: Sequence[str], *, is_system: bool) -> str:
    """Why a command is not the same taskd as the program of the service; empty if it is."""
    for path in (command, os.path.realpath(command)):
        if is_system and (part := untrusted_part(Path(path))) is not None:  # Root must not run it, even for a check.
            return f"the command {command} leads into {part}, which others than root can change"
    found = _version_of([command])
    if not found:
        return f"the command {command} does not start taskd"
    wanted = _version_of(program)
    if wanted and found != wanted:
        return f"the command {command} is {found}, but the service is {wanted}"
    return ""


def _version_of(command: Sequence[str]) -> str:
    """Such as "taskd 1.0.0"; empty if the command fails, or is another program."""
    try:
        done = run_program(*command, "--version")
    except (StepFailed, OSError, UnicodeDecodeError):
        return ""
    return done.stdout.strip() if done.returncode == 0 and done.stdout.startswith("taskd") else ""
