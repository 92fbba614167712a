"""Finds the tasks and schedules whose references protect archives from deletion."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable

from msgspec.structs import replace

from taskd.api.selection import scan_pages
from taskd.api.service import MetadataRows
from taskd.core.tasks.archives import archives_of_task, names_in
from taskd.core.tasks.arrays import array_prefix_of, is_array, is_entry
from taskd.core.tasks.spec import decode_spec
from taskd.protocol.messages import TaskRow
from taskd.store.base import UNFINISHED, Query, Store

ROWS_MAX = 1000  # Rows per read.


async def names_of_schedules(metadata: MetadataRows) -> set[str]:
    """Return the names of the archives that schedules reference."""
    return await asyncio.to_thread(names_in, *(schedule.value for schedule in metadata.of("schedule")))


async def tasks_that_name(names: set[str], store: Store, query: Query) -> AsyncIterator[tuple[TaskRow, set[str]]]:
    """Yield each task that references an archive in `names`, along with the matching names.

    The caller may remove names during iteration, and the search stops once the set is empty. Rows are read in small
    batches and searched in a thread to avoid blocking the event loop.
    """
    before: bytes | None = b""
    while names and before is not None:
        rows, before = await store.scan(replace(query, before=before, limit=ROWS_MAX, with_entries=True))
        for found in await asyncio.to_thread(_search, rows, names):
            yield found


def _search(rows: list[TaskRow], names: set[str]) -> list[tuple[TaskRow, set[str]]]:
    return [(row, named) for row in rows if (named := archives_of_task(row).kept & names)]


class HeldTasks:
    """The set of tasks whose files must be retained, regardless of age, on behalf of other tasks.

    Adding a task also adds its earlier and later retries. Adding an array also adds all of its tasks.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        self._ids: set[bytes] = set()
        self._entry_prefixes: set[bytes] = set()

    def __contains__(self, task_id: bytes) -> bool:
        return task_id in self._ids or (is_entry(task_id) and array_prefix_of(task_id) in self._entry_prefixes)

    async def add_sources(self) -> None:
        """Add the tasks whose files an unfinished task will receive through `after_files`."""
        async for rows in scan_pages(replace(UNFINISHED, types=("command",), limit=ROWS_MAX), self._store):
            specs = [decode_spec(row.spec) for row in rows if b"after_files" in row.spec]  # Skip the costly decode.
            waiting = [spec for spec in specs if spec.files is not None and spec.files.after_files]
            await self._add_with_retries({condition.id for spec in waiting for condition in spec.after})

    async def add_sweeps(self, is_old: Callable[[TaskRow], bool]) -> None:
        """Add each sweep that has an unexpired array, because array tasks age from when their whole sweep finishes."""
        async for rows in scan_pages(Query(only_arrays=True, limit=ROWS_MAX), self._store):
            await self._add_with_retries({row.id for row in rows if not is_old(row)})

    async def _add_with_retries(self, ids: set[bytes]) -> None:
        """Add these tasks and, transitively, their earlier and later retries. Mutates `ids`."""
        while new := list(ids - self._ids)[:ROWS_MAX]:
            self._ids.update(new)
            self._entry_prefixes.update(map(array_prefix_of, filter(is_array, new)))
            for row in await self._store.rows(new):
                ids.update(filter(None, (decode_spec(row.spec).retry_of, row.retried_as)))
