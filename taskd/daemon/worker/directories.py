"""Handles the leader's queries about task directories on this worker."""

import asyncio

from taskd.api.time_slicing import FairShare
from taskd.errors import Unavailable
from taskd.files.directory_query import DirectoryQuery, FileQuery, StateQuery
from taskd.worker.runner.base import WorkerContext
from taskd.worker.runner.directory_reader import DirectoryReader
from taskd.worker.runner.supervisor_client import SupervisorClient
from taskd.worker.supervisor.messages import encode

READERS_MAX = 64
OWNER_READERS_MAX = 8
STATES_S_MAX = 5.0
FILES_S_MAX = 100.0  # A million files take about 20 s.


class DirectoryQueryHandler:
    """Handles directory queries without taking a slot, even while the worker is paused or drained.

    `files` is the file server's socket and secret.
    """

    def __init__(self, context: WorkerContext, supervisor: SupervisorClient, files: tuple[str, str]) -> None:
        self._context = context
        self._supervisor = supervisor
        self._files = files
        self._readers = FairShare(READERS_MAX, OWNER_READERS_MAX)

    async def handle(self, query: DirectoryQuery) -> bytes:
        """Return the msgpack response to a query about task directories. Raises NotFound, Unavailable."""
        if problem := self._supervisor.problem():
            raise Unavailable(problem.text)
        timeout_s = FILES_S_MAX if isinstance(query, FileQuery) else STATES_S_MAX
        try:
            async with asyncio.timeout(timeout_s):
                if isinstance(query, StateQuery):
                    return encode(await self._supervisor.directory_states(query))
                return await self._read(query)
        except TimeoutError:
            raise Unavailable(f"the worker's supervisor or disk did not respond within {timeout_s:g} s") from None

    async def _read(self, query: FileQuery) -> bytes:
        """List or pack a directory's files, once its owner's fair share of readers allows it."""
        # Each origin has a separate share. Otherwise root on another worker could exhaust any owner's by impersonating
        # them.
        owner = f"{query.directory.origin}:{query.directory.owner}"
        await self._readers.acquire(owner, 1)
        reader = DirectoryReader(self._context, self._supervisor, self._files, lambda: self._readers.release(owner, 1))
        return await reader.run_query(query)
