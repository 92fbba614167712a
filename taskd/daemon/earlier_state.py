"""Prevents a user's daemon from starting empty when its state is in another directory.

A user's state is in ~/.local/state/taskd/HOSTNAME, so it is left behind when the machine is renamed. The daemon never
moves it, because with a shared home directory it may belong to another machine.

The machine ID can neither resolve that ambiguity nor serve as the directory name: cloned machines share their ID, and
containers have none.
"""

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
from taskd.util.system.file_status import path_exists, path_is_file
from taskd.util.system.small_files import read_or_empty

MACHINE_ID_FILE = Path("/etc/machine-id")
LOCK_NAME = "lock"

_MACHINE_NAME = "machine"
_ROLES: tuple[Role, ...] = get_args(Role)


def check_for_earlier_state(path: Path, roles: Sequence[Role]) -> None:
    """Refuse to start with empty state if this machine's state may be stored under its former host name.

    `path` is the state directory for the current host name. Raises ConfigError to refuse, and OSError if its siblings
    cannot be read.
    """
    missing_roles = [role for role in roles if not path_exists(path / role)]
    for other in sorted(path.parent.iterdir()):
        if other == path or not _has_state(other, missing_roles) or _belongs_to_other_machine(other):
            continue
        if _is_in_use(other):  # Probably a clone of this machine with the same machine ID.
            advice = (
                f"if this machine used to be called {other.name}, stop both daemons and replace {path} with {other}"
            )
            log("warning", "this daemon starts with an empty state directory", advice=advice)
            continue
        raise _earlier_state_error(other, path, missing_roles)


def record_machine_id(path: Path) -> None:
    """Mark a state directory as this machine's, so that others sharing the home directory ignore it."""
    machine = _machine_digest()
    if machine != read_or_empty(path / _MACHINE_NAME):
        with contextlib.suppress(OSError):  # Best effort: without the file, other machines prompt their user.
            (path / _MACHINE_NAME).write_text(machine)


def _has_state(directory: Path, roles: Sequence[Role]) -> bool:
    """Whether a daemon with one of these roles has run in this directory."""
    has_identity = any(read_or_empty(directory / role / paths.IDENTITY_NAME) for role in _ROLES)
    return has_identity and any(path_is_file(directory / role / LOCK_NAME) for role in roles)


def _belongs_to_other_machine(directory: Path) -> bool:
    """Whether another machine uses this directory. False if unknown."""
    recorded = read_or_empty(directory / _MACHINE_NAME)
    current = _machine_digest()
    return bool(recorded and current) and recorded != current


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


def _earlier_state_error(earlier: Path, path: Path, missing_roles: Sequence[Role]) -> ConfigError:
    """Build the error that explains how to adopt the state in `earlier`, or how to start empty."""
    # Move all roles together, because a node with both keeps its identity in the scheduler's directory.
    roles_with_state = [role for role in _ROLES if _has_state(earlier, [role])]
    moved = [earlier / role for role in roles_with_state if not path_exists(path / role)]
    move_command = shlex.join(["mv", *map(str, moved), f"{path}/"])
    mkdir_command = shlex.join(["mkdir", "-m", "700", *(str(path / role) for role in missing_roles)])
    return ConfigError(
        f"{path} has no state yet, but {earlier} does: {earlier.name} may be an earlier name of this machine.\n"
        f"To keep those tasks and the node ID, stop any daemon that uses them and run:\n  {move_command}\n"
        f"If they belong to another machine, or to start empty, run:\n  {mkdir_command}"
    )


def _machine_digest() -> str:
    """Return a hash of the machine ID, which is confidential, or "" if there is none."""
    machine_id = read_or_empty(MACHINE_ID_FILE)
    return hashlib.sha256(f"taskd {machine_id}".encode()).hexdigest() if machine_id else ""
