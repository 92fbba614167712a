"""The checkpoint of a task with `resume`: the newest files that one of its attempts has returned."""

from __future__ import annotations

import re
from collections.abc import Sequence

from taskd.core.tasks.spec import REPORTS_KEPT, Attempt, ReturnedFiles, decode_report

_ARCHIVE_NAME = re.compile("[0-9a-f]{64}")


def newest_files(attempts: Sequence[Attempt]) -> ReturnedFiles | None:
    """The files of the last attempt that has returned any."""
    return next(filter(None, map(_files_of, reversed(attempts))), None)


def checkpoint_attempt(attempts: Sequence[Attempt]) -> Attempt | None:
    """The last attempt that has returned files."""
    return next((attempt for attempt in reversed(attempts) if _files_of(attempt) is not None), None)


def drop_old_reports(attempts: Sequence[Attempt]) -> None:
    """Drop the reports before the last REPORTS_KEPT, except the report that names the checkpoint."""
    holder = checkpoint_attempt(attempts)
    for attempt in attempts[:-REPORTS_KEPT]:
        if attempt is not holder:
            attempt.report = b""


def _files_of(attempt: Attempt) -> ReturnedFiles | None:
    files = decode_report(attempt.report).files
    # A worker has written the name, and another worker makes a path of it.
    return files if files is not None and _ARCHIVE_NAME.fullmatch(files.name) else None
