"""The checkpoints of a task with `resume`: the copies that its attempts have taken while they ran, and at their end.

The copies of a later attempt are newer than those of an earlier one, whenever they were taken or reported.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from taskd.core.tasks.spec import Attempt, Outcome, ReturnedFiles, TaskSpec, decode_report, encode
from taskd.protocol.messages import CheckpointCopy

COPIES_KEPT = 2  # The scheduler that has the newest copy may be lost before another one has fetched it.

_COPY_ID = re.compile(r"((?:[0-9]{1,19}\.){5}[0-9a-f]{32})/([0-9]{1,18})")


class CopyId(NamedTuple):
    """Which copy an archive in the file store is."""

    fence: str  # the fencing token of the attempt
    number: int

    @classmethod
    def parse(cls, text: str) -> CopyId | None:
        """The reverse of `text`; None for any other text."""
        found = _COPY_ID.fullmatch(text)
        return cls(found[1], int(found[2])) if found else None

    @property
    def text(self) -> str:
        return f"{self.fence}/{self.number}"

    @property
    def task_id(self) -> bytes:
        return bytes.fromhex(self.fence.rpartition(".")[2])


def add_copy(attempts: Sequence[Attempt], attempt: Attempt, copy: CheckpointCopy | None) -> bool:
    """Record a copy of one of the attempts, and forget all but the newest ones. Returns whether it was new."""
    if copy is None or (attempt.copies and copy.number <= attempt.copies[-1].number):
        return False
    attempt.copies += (copy,)
    room = COPIES_KEPT
    for each in reversed(attempts):
        each.copies = each.copies[-room:] if room else ()
        room -= len(each.copies)
    return True


def join_copies(copies: Iterable[CheckpointCopy]) -> tuple[CheckpointCopy, ...]:
    """The copies with the greatest numbers, from several versions of one attempt."""
    by_number = {copy.number: copy for copy in sorted(copies, key=lambda copy: (copy.number, encode(copy)))}
    return tuple(by_number.values())[-COPIES_KEPT:]


def newest_copy(attempts: Sequence[Attempt]) -> CheckpointCopy | None:
    return next((attempt.copies[-1] for attempt in reversed(attempts) if attempt.copies), None)


def checkpoints(attempts: Sequence[Attempt]) -> list[ReturnedFiles]:
    """The archives from which the next attempt can start, newest first."""
    return [_files_of(copy) for attempt in reversed(attempts) for copy in reversed(attempt.copies)][:COPIES_KEPT]


def newest_files(attempts: Sequence[Attempt]) -> ReturnedFiles | None:
    """What the user gets: the newest files of any attempt, even if they are not good for resuming."""
    for attempt in reversed(attempts):
        if (files := decode_report(attempt.report).files) is not None:
            return files
        if attempt.copies:
            return _files_of(attempt.copies[-1])
    return None


def earlier_run_s(spec: TaskSpec, attempts: Sequence[Attempt]) -> float:
    """The total run time of the earlier attempts of a task that resumes; 0 for any other task."""
    if len(attempts) <= 1 or not spec.resumes:
        return 0.0
    continued = (it for it in attempts[:-1] if it.started_s and not it.is_surplus)
    return sum((max(0.0, it.ended_s - it.started_s) for it in continued), 0.0)


def is_outdated(copy: CopyId, attempts: Sequence[Attempt]) -> bool:
    """Whether these attempts prove that no report of this copy is still to come, or that it would be too old."""
    for place, attempt in enumerate(attempts):
        if attempt.key(copy.task_id).fence == copy.fence:
            has_reported_all = attempt.outcome not in (None, Outcome.LOST)
            has_newer = any(own.number > copy.number for own in attempt.copies)
            return has_reported_all or has_newer or newest_copy(attempts[place + 1 :]) is not None
    return False


def _files_of(copy: CheckpointCopy) -> ReturnedFiles:
    return ReturnedFiles(copy.name, copy.size_bytes, copy.count, copy.data)
