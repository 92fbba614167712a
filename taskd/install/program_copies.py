"""The copies of taskd from which services run. Each version has a directory of its own, because a running program
reads its files at any time. taskd/deploy/program.py makes them."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Sequence
from pathlib import Path

from taskd.install.steps import Steps

SYSTEM_PROGRAMS = Path("/usr/local/lib/taskd")
SYSTEM_COMMAND = Path("/usr/local/bin/taskd")
_NAME_OF_COPY = re.compile(r"[0-9].*-[0-9a-f]{8}|partial\..*")


def use_copy(steps: Steps, programs: Path, program: Sequence[str], command: Path | None) -> None:
    """If the program is a copy, link the `command` to it, and remove the other copies that no process uses."""
    path = Path(program[0])
    if steps.is_image or not path.is_relative_to(programs):
        return
    if command is not None and (not os.path.lexists(command) or _links_into(command, programs)):
        steps.report("link", f"{command} to {path}")
        if not steps.is_dry:
            command.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
            command.unlink(missing_ok=True)
            command.symlink_to(path)
    in_use = _programs_of_processes()
    for other in _copies_in(programs):
        if not path.is_relative_to(other) and f"{other}/" not in in_use:
            steps.remove(str(other))


def remove_copies(steps: Steps, programs: Path, command: Path) -> None:
    """Call this last, because this process may run from a copy."""
    if not steps.is_image:
        if _links_into(command, programs):
            steps.remove(str(command))
        for copy in _copies_in(programs):
            steps.remove(str(copy))
        if programs.is_dir() and not any(programs.iterdir()):
            steps.remove(str(programs))


def _copies_in(programs: Path) -> list[Path]:
    return sorted(path for path in programs.glob("*") if _NAME_OF_COPY.fullmatch(path.name))


def _links_into(link: Path, directory: Path) -> bool:
    return link.is_symlink() and link.readlink().is_relative_to(directory)


def _programs_of_processes() -> str:
    """The command lines and the executables of all processes, as one text."""
    texts = []
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            texts.append(os.fsdecode((process / "cmdline").read_bytes()))
            texts.append(os.readlink(process / "exe"))
    return "\n".join(texts)
