"""Gives each installed taskd one name, through whichever link, script or Python it was started."""

from __future__ import annotations

import os
import sys
import sysconfig
from collections.abc import Sequence
from pathlib import Path

from taskd.install.program_copies import CURRENT, copy_with
from taskd.install.unit_files import PROGRAM
from taskd.util.system import subprograms

_PACKAGE_DIRECTORY = "/usr/lib/taskd"


def own_program(programs: Path) -> list[str]:
    """The command that starts the running taskd. `programs` is the directory with the copies of the service."""
    if subprograms.is_self_contained():
        return [given_program(os.path.realpath(sys.executable), programs)]
    if (copy := copy_with(__file__, programs)) is not None:
        return [str(copy / "taskd")]
    return [subprograms.own_python(), *subprograms.own_command()[1:]]


def given_program(path: str, programs: Path) -> str:
    """The path by which a systemd unit should start the executable at `path`.

    Links that an installation repoints, such as `current`, are resolved, so the unit keeps naming the same program.
    """
    real = Path(os.path.realpath(path))
    current = programs / CURRENT
    if real.is_relative_to(_PACKAGE_DIRECTORY):
        return PROGRAM
    if (copy := copy_with(path, programs)) is not None:
        return str(copy / "taskd")
    if current.is_symlink() and real == Path(os.path.realpath(current)):
        return str(current.readlink())
    return path


def executable_of(program: Sequence[str]) -> str | None:
    """The file that the command `taskd` should link to, given the command line that starts the service.

    None for the Debian package, which brings its own command, and for a Python environment without taskd's script.
    """
    if len(program) == 1:
        return None if program[0] == PROGRAM else program[0]
    script = Path(sysconfig.get_path("scripts"), "taskd")
    if script.is_file() and not script.is_symlink():
        return str(script)
    return None
