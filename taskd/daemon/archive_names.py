"""Finds the tasks and schedules that name archives of the file store, and so keep them from being deleted."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator
from dataclasses import dataclass, field

from msgspec.structs import replace

from taskd.api.service import MetadataRows
from taskd.core.tasks.checkpoints import copied_output, newest_files, resume_state
from taskd.core.tasks.spec import SUCCEEDED, decode_record, decode_spec, sent_archives
from taskd.formats.limits import ARCHIVE_NAME_PATTERN
from taskd.protocol.messages import CheckpointCopy, TaskRow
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


@dataclass(slots=True)
class NamedArchives:
    """The archives that one task names."""

    needed: set[str]  # its inputs, output and results
    newest: list[CheckpointCopy] = field(default_factory=list)  # the copies from which its next attempt would start
    spare: set[str] = field(default_factory=set)  # of all copies. Older copies give way when the store is full.
    superseded: set[str] = field(default_factory=set)  # those that a retry has inherited, and no longer needs

    @property
    def of_newest(self) -> set[str]:
        return {name for copy in self.newest for name in copy.archives}


def archives_of_task(row: TaskRow) -> NamedArchives:
    """With `resume`, a row also has the names of archives that it has given up. Those are not needed."""
    if b"resume" not in row.spec or not (spec := decode_spec(row.spec)).resumes:  # The first test is much quicker.
        return NamedArchives(_names_in(row.spec + b" " + row.record))
    record = decode_record(row.record)
    named = NamedArchives(set(sent_archives(spec)))
    named.needed.update(filter(None, map(copied_output, record.attempts)))
    if (files := newest_files(record.attempts)) is not None:
        named.needed.add(files.name)
    if row.state != SUCCEEDED:
        states = [resume_state(row.id, spec, record)] if spec.array is None else spec.array.inherited.values()
        for state in states:
            named.spare |= state.archives
            named.newest += (kept.copy for kept in (state.newest, state.fallback) if kept is not None)
    if spec.files is not None and spec.files.inherited is not None:
        named.superseded = spec.files.inherited.archives - named.of_newest
    return named


def names_of_task(row: TaskRow) -> set[str]:
    """The archives that a task keeps."""
    named = archives_of_task(row)
    return named.needed | named.of_newest | named.spare


def _search(rows: list[TaskRow], names: set[str]) -> list[tuple[str, TaskRow]]:
    return [(name, row) for row in rows for name in names_of_task(row) & names]


def _names_in(data: bytes) -> set[str]:
    return {found.decode() for found in _NAMES.findall(data)}
