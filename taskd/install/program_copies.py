"""The managed taskd installations that services run from, and the `taskd` command that links to one.

Each version has a separate directory, because a running program may read its files at any time.
taskd/install/deploy/program.py creates them. The command is a symlink to `current`, a second symlink alongside the
installations. That distinguishes it from a command installed by another tool, such as uv.
"""

from __future__ import annotations

import contextlib
import os
import re
from pathlib import Path

from taskd.install.steps import Steps

SYSTEM_PROGRAMS = Path("/usr/local/lib/taskd")
SYSTEM_COMMAND = Path("/usr/local/bin/taskd")
CURRENT = "current"
_NAME_OF_COPY = re.compile(r"[0-9].*-[0-9a-f]{8}|partial\..*")


def user_command() -> Path:
    """Return the path of the `taskd` command for this user's service."""
    return Path.home() / ".local/bin/taskd"


def copy_with(path: str, programs: Path) -> Path | None:
    """Return the directory of the installation that contains a file, if any."""
    return next((copy for copy in _copies_in(programs) if Path(path).resolve().is_relative_to(copy.resolve())), None)


def link_command(steps: Steps, programs: Path, command: Path, executable: str | None) -> None:
    """Point the `command` symlink at this executable via `current`. None removes both symlinks.

    A command installed by another tool is left alone.
    """
    if steps.is_image:
        return
    is_our_link = command.is_symlink() and command.readlink().is_relative_to(programs)
    if executable is None:
        if is_our_link:
            steps.remove(str(command))
        steps.remove(str(programs / CURRENT))
        return
    steps.link(programs / CURRENT, Path(executable))
    if is_our_link or not command.exists():
        steps.link(command, programs / CURRENT)


def remove_unused_copies(steps: Steps, programs: Path, executable: str) -> None:
    """Remove the installations that no process uses, except the one that contains the service's executable."""
    in_use = _programs_of_processes()
    current = copy_with(executable, programs)
    others = [copy for copy in _copies_in(programs) if copy != current]
    _remove(steps, programs, [copy for copy in others if f"{copy}/" not in in_use])


def remove_copies(steps: Steps, programs: Path, command: Path) -> None:
    """Remove all installations and their symlinks. Call this last, because this process may run from one."""
    link_command(steps, programs, command, None)
    _remove(steps, programs, _copies_in(programs))


def _remove(steps: Steps, programs: Path, copies: list[Path]) -> None:
    """Remove these installations, and then the `programs` directory if it is empty. No-op in a disk image."""
    if steps.is_image:
        return
    for copy in copies:
        steps.remove(str(copy))
    if programs.is_dir() and not any(programs.iterdir()):
        steps.remove(str(programs))


def _copies_in(programs: Path) -> list[Path]:
    return sorted(path for path in programs.glob("*") if _NAME_OF_COPY.fullmatch(path.name))


def _programs_of_processes() -> str:
    """Return the command lines and executables of all processes as one string."""
    texts = []
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            texts.append(os.fsdecode((process / "cmdline").read_bytes()))
            texts.append(os.readlink(process / "exe"))
    return "\n".join(texts)
