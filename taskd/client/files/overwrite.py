"""Decides what a fetch does with one result file. No I/O.

See docs/decisions/0114-recoverable-file-conflicts.md.
"""

from enum import Enum, auto
from typing import NamedTuple


class FileAction(Enum):
    """What to do at a result file's destination."""

    CREATE = auto()
    SKIP = auto()  # The local file already has the same content.
    REPLACE = auto()  # The local file moves to the backup.


class ConflictReason(Enum):
    """Why a file is diverted to its task's conflict directory. Each value follows the word "because" in messages."""

    SAME_NAME = "several tasks returned the same name"
    UNDECIDED = "other tasks of the sweep may still return the same name"
    NOT_REQUESTED = "this machine has no record that you asked for these files"
    NOT_SUCCEEDED = "the files of an unsuccessful task may be incomplete"
    EDITED = "your file was changed after the task was submitted"
    OCCUPIED = "another file or directory is in the way"
    HIDDEN = "a placeholder is not allowed to produce a hidden file name"


class LocalFile(NamedTuple):
    """The existing local file at a result file's destination."""

    is_identical: bool
    is_changed: bool  # since the latest submission or retry of the task
    is_from_task: bool  # written by a fetch of this task, and unmodified since


def decide_action(
    conflict_reason: ConflictReason | None, local: LocalFile | None, *, force: bool
) -> FileAction | ConflictReason:
    """Decide what to do with one file. `conflict_reason` is a conflict that applies whatever the local content."""
    if conflict_reason is not None:
        return conflict_reason
    if local is None:
        return FileAction.CREATE
    if local.is_identical:
        return FileAction.SKIP
    if local.is_changed and not local.is_from_task and not force:
        return ConflictReason.EDITED
    return FileAction.REPLACE
