"""Gives each taskd installation one canonical path, whichever symlink, script or Python started it."""

import os
import sys
import sysconfig
from collections.abc import Sequence
from pathlib import Path

from taskd.install.installations import CURRENT, installation_containing
from taskd.install.unit_files import PROGRAM
from taskd.util.system import subprograms
from taskd.util.system.file_status import path_is_file, path_is_symlink

_PACKAGE_DIRECTORY = "/usr/lib/taskd"


def running_program_command(programs: Path) -> list[str]:
    """Return the command that starts the running taskd. `programs` holds the service's managed installations."""
    if subprograms.is_self_contained():
        return [canonical_program_path(os.path.realpath(sys.executable), programs)]
    if (installation := installation_containing(__file__, programs)) is not None:
        return [str(installation / "taskd")]
    return [subprograms.canonical_python(), *subprograms.taskd_command()[1:]]


def canonical_program_path(path: str, programs: Path) -> str:
    """Return the path that a systemd unit should use to start the executable at `path`.

    Symlinks that an install repoints, such as `current`, are resolved, so the unit keeps referencing the same program.
    """
    real = Path(os.path.realpath(path))
    current = programs / CURRENT
    if real.is_relative_to(_PACKAGE_DIRECTORY):
        return PROGRAM
    if (installation := installation_containing(path, programs)) is not None:
        return str(installation / "taskd")
    if path_is_symlink(current) and real == Path(os.path.realpath(current)):
        return str(current.readlink())
    return path


def command_link_target(program: Sequence[str]) -> str | None:
    """Return the file that the `taskd` command should link to, given the command line that starts the service.

    Returns None for the Debian package, which ships its own command, and for a Python environment without taskd's
    script.
    """
    if len(program) == 1:
        return None if program[0] == PROGRAM else program[0]
    script = Path(sysconfig.get_path("scripts"), "taskd")
    if path_is_file(script) and not path_is_symlink(script):
        return str(script)
    return None
