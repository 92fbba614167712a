"""Finds the direct and transitive dependents of the tasks that a request retries.

A dependent references one particular run of its prerequisite, which may have been retried since. A graph node is
therefore a task with all its earlier runs, or a sweep with all its arrays.
"""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Collection, Iterable
from contextlib import suppress
from graphlib import TopologicalSorter

from msgspec import Struct

from taskd.api.selection import ROW_BATCH_SIZE, scan_rows
from taskd.api.service import Service
from taskd.api.sweeps import Sweeps
from taskd.core.tasks.arrays import array_task_id_prefix, array_task_index, has_index, is_array, is_array_task
from taskd.core.tasks.spec import NOTIFY, ArraySpec, TaskSpec, decode_spec
from taskd.errors import NotFound, TooLarge
from taskd.store.base import Query

DEPENDENTS_MAX = 200_000
TIME_PREFIX_BYTES = 4  # IDs with the same prefix were generated within 65 s.
PREFIXES_MAX = 8  # The store compares each prefix with each task that has dependencies.


class _Node(Struct):
    """A task or sweep whose dependents are being searched for."""

    id: bytes  # the latest run's ID, or the sweep's ID
    arrays: list[ArraySpec] = []  # the new arrays, if only some tasks of a sweep are retried

    def is_affected(self, upstream: bytes) -> bool:
        """Whether the retry affects `upstream`, which is one of this node's runs, arrays or array tasks."""
        if not (self.arrays and is_array_task(upstream)):
            return True
        return any(has_index(array, array_task_index(upstream)) for array in self.arrays)


async def find_dependents(retries: Collection[TaskSpec], sweeps: Sweeps, service: Service) -> list[bytes]:
    """Return the dependents of the tasks that `retries` repeat, each after its own prerequisites.

    A dependent is represented by its latest run, or by its sweep's ID. Notifications are omitted, as are
    tasks that the caller may not see.

    Raises:
        TooLarge: There are more than DEPENDENTS_MAX.
    """
    level = await _roots(retries, sweeps)
    expanded = {node.id for node in level if not node.arrays}
    prerequisites = defaultdict[bytes, list[bytes]](list)
    edges = _Edges(sweeps, service)
    while level:
        upstreams = await _index_by_key(level, sweeps, service)
        level = []
        async for dependent, node in edges.direct_dependents(upstreams):
            prerequisites[dependent].append(node.id)
            if len(prerequisites) > DEPENDENTS_MAX:
                raise TooLarge(f"more than {DEPENDENTS_MAX:,} tasks depend on these tasks: select fewer")
            if dependent not in expanded:
                expanded.add(dependent)
                level.append(_Node(dependent))
    return [task_id for task_id in TopologicalSorter(prerequisites).static_order() if task_id in prerequisites]


async def _roots(retries: Iterable[TaskSpec], sweeps: Sweeps) -> list[_Node]:
    """Return the starting nodes of the search for dependents: one per task or sweep that `retries` repeat."""
    roots: dict[bytes, _Node] = {}
    for spec in retries:
        if spec.array is not None:
            sweep = await sweeps.of_array(spec.array.sweep)
            roots.setdefault(sweep.id, _Node(sweep.id)).arrays.append(spec.array)
        elif spec.type != NOTIFY:
            roots[spec.retry_of] = _Node(spec.retry_of)
    return list(roots.values())


async def _index_by_key(nodes: list[_Node], sweeps: Sweeps, service: Service) -> dict[bytes, _Node]:
    """Index the nodes by the `_upstream_key` of every ID that a dependent could reference.

    That includes a task's earlier runs, and all arrays and array tasks of a sweep.
    """
    index: dict[bytes, _Node] = {}
    runs: list[bytes] = []
    for node in nodes:
        if is_array(node.id):
            for array in (await sweeps.of_array(node.id)).arrays:
                index[array.id] = node
                index[array_task_id_prefix(array.id)] = node
        else:
            index[node.id] = node
            runs.append(node.id)
    while runs:
        batch = runs[-ROW_BATCH_SIZE:]
        del runs[-ROW_BATCH_SIZE:]
        for row in await service.tasks.rows(batch):
            previous_run = decode_spec(row.spec).retry_of
            if previous_run and previous_run not in index:
                index[previous_run] = index[row.id]
                runs.append(previous_run)
        await asyncio.sleep(0)
    return index


def _upstream_key(task_id: bytes) -> bytes:
    """Return a task's lookup key. All tasks of an array share one key: the common prefix of their IDs."""
    return array_task_id_prefix(task_id) if is_array_task(task_id) else task_id


class _Edges:
    """Finds direct dependents, and caches the results of each store scan.

    A scan reads the dependents of all tasks from the same minute. The steps of a chain are usually submitted together,
    so a long chain needs few scans.
    """

    def __init__(self, sweeps: Sweeps, service: Service) -> None:
        self._sweeps = sweeps
        self._service = service
        self._scanned: set[bytes] = set()  # prefixes of TIME_PREFIX_BYTES
        self._edges = defaultdict[bytes, list[tuple[bytes, bytes]]](list)  # by `_upstream_key`: upstream and dependent

    async def direct_dependents(self, upstreams: dict[bytes, _Node]) -> AsyncIterator[tuple[bytes, _Node]]:
        """Yield (dependent ID, prerequisite node) for each direct dependent of `upstreams`.

        `upstreams` comes from `_index_by_key`. A dependent array is reported by its sweep's ID.
        """
        if prefixes := {key[:TIME_PREFIX_BYTES] for key in upstreams} - self._scanned:
            await self._scan(prefixes)
        for key, node in upstreams.items():
            await asyncio.sleep(0)
            for upstream, dependent in self._edges.get(key, ()):
                if node.is_affected(upstream):
                    with suppress(NotFound):  # The sweep is being purged.
                        yield (await self._sweeps.of_array(dependent)).id if is_array(dependent) else dependent, node

    async def _scan(self, prefixes: set[bytes]) -> None:
        """Read and cache the dependency edges whose upstream task's ID starts with one of these time prefixes.

        A prefix covers about one minute, so a long chain needs few scans.
        """
        self._scanned |= prefixes
        async for row in scan_rows(Query(after_prefixes=covering_prefixes(prefixes)), self._service.tasks):
            if row.type == NOTIFY or (row.retried_as and not is_array(row.id)):
                continue  # A retry has the same prerequisites, so it is found too.
            for condition in decode_spec(row.spec).after:
                if condition.id[:TIME_PREFIX_BYTES] in prefixes:
                    self._edges[_upstream_key(condition.id)].append((condition.id, row.id))


def covering_prefixes(keys: Iterable[bytes]) -> tuple[bytes, ...]:
    """Return at most PREFIXES_MAX prefixes that cover all these task IDs, to keep a store query cheap.

    IDs start with their timestamp, so even short prefixes exclude most other tasks.
    """
    prefixes = set(keys)
    length = max(map(len, prefixes))
    while len(prefixes) > PREFIXES_MAX:
        length -= 1
        prefixes = {prefix[:length] for prefix in prefixes}
    return tuple(sorted(prefixes))
