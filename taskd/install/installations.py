"""The managed taskd installations that services run from, and the `taskd` command that links to one.

Each version has a separate directory, because a running program may read its files at any time.
taskd/install/deploy/program.py creates them. The command is a symlink to `current`, a second symlink alongside the
installations. That distinguishes it from a command installed by another tool, such as uv.
"""

import contextlib
import os
import re
from pathlib import Path

from taskd.install.steps import InstallSteps
from taskd.util.system.file_status import path_exists, path_is_dir, path_is_symlink

SYSTEM_PROGRAMS = Path("/usr/local/lib/taskd")
SYSTEM_COMMAND = Path("/usr/local/bin/taskd")
CURRENT = "current"
_INSTALLATION_NAME = re.compile(r"[0-9].*-[0-9a-f]{8}|partial\..*")


def user_command() -> Path:
    """Return the path of the `taskd` command for this user's service."""
    return Path.home() / ".local/bin/taskd"


def installation_containing(path: str, programs: Path) -> Path | None:
    """Return the directory of the installation that contains a file, if any."""
    return next(
        (
            installation
            for installation in _list_installations(programs)
            if Path(path).resolve().is_relative_to(installation.resolve())
        ),
        None,
    )


def link_command(steps: InstallSteps, programs: Path, command: Path, executable: str | None) -> None:
    """Point the `command` symlink at `executable` via `programs`/current. None removes both symlinks.

    A command installed by another tool is left alone.
    """
    if steps.is_image:
        return
    is_our_link = path_is_symlink(command) and command.readlink().is_relative_to(programs)
    if executable is None:
        if is_our_link:
            steps.remove(str(command))
        steps.remove(str(programs / CURRENT))
        return
    steps.link(programs / CURRENT, Path(executable))
    if is_our_link or not path_exists(command):
        steps.link(command, programs / CURRENT)


def remove_unused_installations(steps: InstallSteps, programs: Path, executable: str) -> None:
    """Remove the installations that no process uses, except the one that contains the service's executable."""
    in_use = _running_programs_text()
    current = installation_containing(executable, programs)
    others = [installation for installation in _list_installations(programs) if installation != current]
    _remove(steps, programs, [installation for installation in others if f"{installation}/" not in in_use])


def remove_installations(steps: InstallSteps, programs: Path, command: Path) -> None:
    """Remove all installations and their symlinks. Call this last, because this process may run from one."""
    link_command(steps, programs, command, None)
    _remove(steps, programs, _list_installations(programs))


def _remove(steps: InstallSteps, programs: Path, installations: list[Path]) -> None:
    """Remove these installations, and then the `programs` directory if it is empty. No-op in a disk image."""
    if steps.is_image:
        return
    for installation in installations:
        steps.remove(str(installation))
    if path_is_dir(programs) and not any(programs.iterdir()):
        steps.remove(str(programs))


def _list_installations(programs: Path) -> list[Path]:
    return sorted(path for path in programs.glob("*") if _INSTALLATION_NAME.fullmatch(path.name))


def _running_programs_text() -> str:
    """Return the command lines and executables of all processes as one string, to search for installations in use."""
    texts = []
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            texts.append(os.fsdecode((process / "cmdline").read_bytes()))
            texts.append(os.readlink(process / "exe"))
    return "\n".join(texts)
