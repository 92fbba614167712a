"""Finds the tasks and schedules that name archives of the file store, and so keep them from being deleted."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator

from msgspec.structs import replace

from taskd.api.service import MetadataRows
from taskd.core.tasks.checkpoints import checkpoints, newest_files
from taskd.core.tasks.spec import SUCCEEDED, decode_record, decode_spec
from taskd.formats.limits import ARCHIVE_NAME_PATTERN
from taskd.protocol.messages import TaskRow
from taskd.store.base import Query, Store

ROWS_MAX = 1000  # Rows in one read.
_NAMES = re.compile(ARCHIVE_NAME_PATTERN.encode())


async def names_of_schedules(metadata: MetadataRows) -> set[str]:
    """The archives that schedules name."""
    values = [schedule.value for schedule in metadata.of("schedule")]
    return await asyncio.to_thread(lambda: {name for value in values for name in _names_in(value)})


async def tasks_that_name(names: set[str], store: Store, query: Query) -> AsyncIterator[tuple[str, TaskRow]]:
    """Yield (archive, task) for each task that names one of these archives. Ends early if the caller empties `names`.

    The store returns short slices, and a thread searches them, so that the event loop is not blocked.
    """
    before: bytes | None = b""
    while names and before is not None:
        rows, before = await store.scan(replace(query, before=before, limit=ROWS_MAX, with_entries=True))
        for name, row in await asyncio.to_thread(_search, rows, names):
            yield name, row


def names_of_task(row: TaskRow) -> set[str]:
    """The archives that a task keeps. With `resume`, the files in the reports of old attempts are not among them."""
    if b"resume" not in row.spec or not decode_spec(row.spec).resumes:  # The first test is much quicker.
        return _names_in(row.spec + b" " + row.record)
    attempts = decode_record(row.record).attempts
    kept = checkpoints(attempts)[:1] if row.state == SUCCEEDED else checkpoints(attempts)
    return _names_in(row.spec) | {files.name for files in (*kept, newest_files(attempts)) if files is not None}


def _search(rows: list[TaskRow], names: set[str]) -> list[tuple[str, TaskRow]]:
    return [(name, row) for row in rows for name in names_of_task(row) & names]


def _names_in(data: bytes) -> set[str]:
    return {found.decode() for found in _NAMES.findall(data)}
