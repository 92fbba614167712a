"""Keeps a user's daemon from starting empty while its state is in another directory.

A user's state is in ~/.local/state/taskd/HOSTNAME. It is left behind when the machine gets another name. The daemon
never moves it: with a shared home directory it may be another machine's.

The machine id cannot settle that, and cannot name the directory either: cloned machines share their id, and containers
have none.
"""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import get_args

from taskd.daemon.logs import log
from taskd.errors import ConfigError
from taskd.protocol.messages import Role
from taskd.util.system import paths
from taskd.util.system.small_files import read_or_empty

MACHINE_ID_FILE = Path("/etc/machine-id")
LOCK_NAME = "lock"

_MACHINE_NAME = "machine"
_ROLES: tuple[Role, ...] = get_args(Role)


def check_for_earlier_state(path: Path, roles: Sequence[Role]) -> None:
    """Refuse to start with an empty `path` if a sibling directory may hold this machine's state.

    `path` is the state directory with the current host name. Raises ConfigError to refuse, and OSError if the
    directories cannot be read.
    """
    missing = [role for role in roles if not (path / role).exists()]
    for other in sorted(path.parent.iterdir()):
        if other == path or not _has_state(other, missing) or _is_of_another_machine(other):
            continue
        if _is_in_use(other):  # Probably in use by a clone of this machine, with the same machine id.
            advice = f"if {other.name} was the name of this machine, stop both daemons and replace {path} by {other}"
            log("warning", "this daemon starts with an empty state directory", advice=advice)
            continue
        raise _refusal(other, path, missing)


def mark_as_own(path: Path) -> None:
    """Note in a state directory which machine uses it."""
    machine = _machine_digest()
    if machine != read_or_empty(path / _MACHINE_NAME):
        with contextlib.suppress(OSError):  # The disk is full. Without the note, other machines ask their user.
            (path / _MACHINE_NAME).write_text(machine)


def _has_state(directory: Path, roles: Sequence[Role]) -> bool:
    """Whether a daemon with one of these roles has run in this directory."""
    has_identity = any(read_or_empty(directory / role / paths.IDENTITY_NAME) for role in _ROLES)
    return has_identity and any((directory / role / LOCK_NAME).is_file() for role in roles)


def _is_of_another_machine(directory: Path) -> bool:
    """Whether another machine uses this directory. False if unknown."""
    theirs = read_or_empty(directory / _MACHINE_NAME)
    ours = _machine_digest()
    return bool(theirs and ours) and theirs != ours


def _is_in_use(directory: Path) -> bool:
    """Whether a running daemon holds a lock in this state directory."""
    for role in _ROLES:
        try:
            with (directory / role / LOCK_NAME).open() as lock:
                fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
        except FileNotFoundError:
            continue
    return False


def _refusal(earlier: Path, path: Path, missing: Sequence[Role]) -> ConfigError:
    """The error that shows the user how to take over the state in `earlier`, or how to start empty."""
    # All roles move together, because a node with both has its identity in the directory of the scheduler.
    roles_with_state = [role for role in _ROLES if _has_state(earlier, [role])]
    moved = [earlier / role for role in roles_with_state if not (path / role).exists()]
    move = shlex.join(["mv", *map(str, moved), f"{path}/"])
    make = shlex.join(["mkdir", "-m", "700", *(str(path / role) for role in missing)])
    return ConfigError(
        f"{path} has no state yet, but {earlier} has: {earlier.name} may be an earlier name of this machine.\n"
        f"To keep those tasks and the node id, stop any daemon that uses them, and type:\n  {move}\n"
        f"If they belong to another machine, or to start empty, type:\n  {make}"
    )


def _machine_digest() -> str:
    """Identifies this machine under any name; empty if it has no id. A digest, because the id is confidential."""
    machine_id = read_or_empty(MACHINE_ID_FILE)
    return hashlib.sha256(f"taskd {machine_id}".encode()).hexdigest() if machine_id else ""
