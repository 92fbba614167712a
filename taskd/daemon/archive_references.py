"""Finds the tasks and schedules whose references protect archives from deletion."""

import asyncio
from collections.abc import AsyncIterator, Callable

from msgspec.structs import replace

from taskd.api.selection import scan_pages
from taskd.api.service import MetadataRows
from taskd.core.tasks.archives import find_archive_names, referenced_archives
from taskd.core.tasks.arrays import array_task_id_prefix, is_array, is_array_task
from taskd.core.tasks.spec import decode_spec
from taskd.protocol.messages import TaskRow
from taskd.store.base import UNFINISHED, Query, Store

ROWS_MAX = 1000  # Rows per read.


async def archives_of_schedules(metadata: MetadataRows) -> set[str]:
    """Return the names of the archives that schedules reference."""
    return await asyncio.to_thread(
        find_archive_names, *(schedule.value for schedule in metadata.rows_of_kind("schedule"))
    )


async def tasks_referencing(names: set[str], store: Store, query: Query) -> AsyncIterator[tuple[TaskRow, set[str]]]:
    """Yield each task that references an archive in `names`, along with the matching names.

    The caller may remove names during iteration, and the search stops once the set is empty. Rows are read in small
    batches and searched in a thread to avoid blocking the event loop.
    """
    before: bytes | None = b""
    while names and before is not None:
        rows, before = await store.scan(replace(query, before=before, limit=ROWS_MAX, with_array_tasks=True))
        for found in await asyncio.to_thread(_search, rows, names):
            yield found


def _search(rows: list[TaskRow], names: set[str]) -> list[tuple[TaskRow, set[str]]]:
    """Return the rows that reference any archive in `names`, each with the names that it references."""
    return [(row, referenced) for row in rows if (referenced := referenced_archives(row).retained & names)]


class HeldTasks:
    """The set of tasks whose files must be retained, regardless of age, on behalf of other tasks.

    Adding a task also adds its earlier and later retries. Adding an array also adds all of its tasks.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        self._ids: set[bytes] = set()
        self._array_prefixes: set[bytes] = set()

    def __contains__(self, task_id: bytes) -> bool:
        return task_id in self._ids or (
            is_array_task(task_id) and array_task_id_prefix(task_id) in self._array_prefixes
        )

    async def add_file_sources(self) -> None:
        """Add the tasks whose result files an unfinished task still needs as input (`after_files`)."""
        async for rows in scan_pages(replace(UNFINISHED, types=("command",), limit=ROWS_MAX), self._store):
            specs = [decode_spec(row.spec) for row in rows if b"after_files" in row.spec]  # Skip the costly decode.
            waiting = [spec for spec in specs if spec.files is not None and spec.files.after_files]
            await self._add_with_retries({condition.id for spec in waiting for condition in spec.after})

    async def add_unexpired_sweeps(self, is_expired: Callable[[TaskRow], bool]) -> None:
        """Add all tasks of each sweep that has an unexpired array (the first run or a retry).

        A sweep's files expire together, counting from when its last array finished.
        """
        async for rows in scan_pages(Query(only_arrays=True, limit=ROWS_MAX), self._store):
            await self._add_with_retries({row.id for row in rows if not is_expired(row)})

    async def _add_with_retries(self, ids: set[bytes]) -> None:
        """Add these tasks and, transitively, their earlier and later retries. Mutates `ids`."""
        while new := list(ids - self._ids)[:ROWS_MAX]:
            self._ids.update(new)
            self._array_prefixes.update(map(array_task_id_prefix, filter(is_array, new)))
            for row in await self._store.rows(new):
                ids.update(filter(None, (decode_spec(row.spec).retry_of, row.retried_as)))
