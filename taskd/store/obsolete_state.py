"""Rejects a state directory whose format is older than the oldest that taskd can read (decision 0082).

The check runs before any locks are taken and only reads raw files, because SQLite creates files next to a database even
to read it.
"""

from __future__ import annotations

import os
import shlex
from itertools import count
from pathlib import Path
from typing import get_args

import msgspec

from taskd.protocol.messages import Role
from taskd.store.migrations import obsolete_format_error
from taskd.store.sqlite.schema import APPLICATION_ID, MIGRATIONS
from taskd.util.system import paths

_HEAD_BYTES = 4096
_OBSOLETE_IDENTITY_KEYS = {"node_id", "first_start", "store_id"}  # It has no `format`.
_OBSOLETE_JOURNAL_MAGIC = b"TASKDJ1\n"
# In the header of a database: https://sqlite.org/fileformat.html
_USER_VERSION_FIELD = slice(60, 64)
_APPLICATION_ID_FIELD = slice(68, 72)


def check_state_format(state_dir: Path) -> None:
    """Raise ObsoleteFormat if any role's directory is obsolete. Files outside them, such as a key, are ignored.

    Corrupt or unreadable files are left to the code that opens them.
    """
    state_dir = state_dir.absolute()
    obsolete = [state_dir / role for role in get_args(Role) if _is_obsolete(state_dir / role)]
    if obsolete:
        sudo = ["sudo"] if state_dir == Path(paths.SYSTEM.state) else []
        moves = [shlex.join([*sudo, "mv", str(directory), _unused_path(directory)]) for directory in obsolete]
        raise obsolete_format_error(
            f"the state in {state_dir}",
            "to continue without its tasks, results and schedules, stop any daemon that uses it, "
            f"run this, and try again:\n  {' && '.join(moves)}",
        )


def _is_obsolete(directory: Path) -> bool:
    """Whether a role's state directory has an identity, database or journal in a format too old to read."""
    return (
        _is_obsolete_identity(_read_head(directory / paths.IDENTITY_NAME))
        or _is_obsolete_database(_read_head(directory / "taskd.db"))
        or _read_head(directory / "journal").startswith(_OBSOLETE_JOURNAL_MAGIC)
    )


def _is_obsolete_identity(content: bytes) -> bool:
    """Whether this is a node identity file in the old format, which has no `format` key."""
    try:
        return msgspec.json.decode(content, type=dict).keys() == _OBSOLETE_IDENTITY_KEYS
    except (msgspec.DecodeError, UnicodeDecodeError):
        return False


def _is_obsolete_database(header: bytes) -> bool:
    if int.from_bytes(header[_APPLICATION_ID_FIELD]) != APPLICATION_ID:
        return False
    return MIGRATIONS.is_obsolete(int.from_bytes(header[_USER_VERSION_FIELD]))


def _read_head(path: Path) -> bytes:
    """Return the first bytes of a regular file, or b"" if it is missing or unreadable."""
    if not os.path.isfile(path):
        return b""
    try:
        with path.open("rb") as file:
            return file.read(_HEAD_BYTES)
    except OSError:
        return b""


def _unused_path(directory: Path) -> str:
    """Return an unused path to suggest moving this directory to."""
    names = (f"{directory}.obsolete-{number}" for number in count(1))
    return next(name for name in names if not os.path.lexists(name))
