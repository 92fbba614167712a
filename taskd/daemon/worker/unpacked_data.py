"""Removes `--data` archives once they are unpacked, so that a worker stores the data only once (decision 0090).

A data set is transferred in parts, each of which is one archive. The supervisor holds the unpacked parts.
"""

import asyncio
import contextlib
from collections.abc import Collection

from msgspec.structs import replace

from taskd.core.tasks.spec import TaskSpec
from taskd.daemon.files import Files
from taskd.protocol.messages import AttemptKey
from taskd.worker.runner.supervisor_client import SupervisorClient
from taskd.worker.supervisor.messages import DataParts

KEPT_BYTES_MAX = 1 << 20  # Smaller archives are kept, so that tasks with little data start without a supervisor query.
CHECK_S = 1.0
RESPONSE_S_MAX = 5.0
ARCHIVES_TO_KEEP_MAX = 10_000


class UnpackedData:
    """Tracks the data parts that this worker has, or soon will have, only in unpacked form."""

    def __init__(self, files: Files, supervisor: SupervisorClient) -> None:
        self._files = files
        self._supervisor = supervisor
        # The large parts of current attempts, checked every CHECK_S until they are unpacked.
        self._unpacking: dict[AttemptKey, DataParts] = {}
        # The parts of finished attempts, which may have unpacked them since the previous check.
        self._awaiting_last_check: set[DataParts] = set()
        # Archives that are kept after unpacking, because a task may modify their unpacked form.
        self._archives_to_keep: set[str] = set()

    async def unpacked_only_parts(self, spec: TaskSpec) -> Collection[str]:
        """Return the task's data parts that are already unpacked, so that their missing archives are not needed."""
        missing = tuple(name for name in self._removable_archives(spec) if not self._files.access.stored_bytes(name))
        return await self._query_unpacked(DataParts(spec.owner, spec.origin, missing)) if missing else ()

    def on_opened(self, key: AttemptKey, spec: TaskSpec) -> None:
        """Record the large archives that an attempt is about to unpack, so that they are removed afterwards."""
        if large := tuple(
            name for name in self._removable_archives(spec) if self._files.access.stored_bytes(name) > KEPT_BYTES_MAX
        ):
            self._unpacking[key] = DataParts(spec.owner, spec.origin, large)

    def on_ended(self, key: AttemptKey) -> None:
        """Schedule a final check of a finished attempt's archives for the next pass."""
        if (parts := self._unpacking.pop(key, None)) is not None:
            self._awaiting_last_check.add(parts)

    def keep_archives(self, names: Collection[str]) -> None:
        """After an attempt failed to start, keep its `--data` archives from now on if they had been deleted.

        Such archives are normally deleted once unpacked. But a task may have modified the unpacked files, and the next
        task would do so again and cause another download.
        """
        if len(self._archives_to_keep) > ARCHIVES_TO_KEEP_MAX:
            self._archives_to_keep.clear()
        self._archives_to_keep.update(name for name in names if not self._files.access.stored_bytes(name))

    async def run_once(self) -> None:
        """Delete from the cache the `--data` archives of each attempt that has unpacked all of them."""
        for parts in {*self._unpacking.values(), *self._awaiting_last_check}:
            self._awaiting_last_check.discard(parts)
            if len(await self._query_unpacked(parts)) == len(parts.names):
                self._unpacking = {key: other for key, other in self._unpacking.items() if other != parts}
                with contextlib.suppress(OSError):  # The archives then remain until they expire.
                    await asyncio.to_thread(self._files.deletion.remove_cached, parts.names)

    def _removable_archives(self, spec: TaskSpec) -> list[str]:
        """Return the archives that a task needs only as data, which the worker can delete once they are unpacked."""
        files = spec.files
        if files is None or not files.data:
            return []
        # Function processes are restarted from the same open archives, so those must be kept.
        if spec.type != "command" or not self._files.access.is_cache:
            return []
        return sorted(
            set(files.required_archives).difference(replace(files, data={}).required_archives, self._archives_to_keep)
        )

    async def _query_unpacked(self, parts: DataParts) -> list[str]:
        """Ask the supervisor which of these `--data` archives are already unpacked. Assume none on timeout."""
        try:
            return await asyncio.wait_for(self._supervisor.unpacked_parts(parts), RESPONSE_S_MAX)
        except TimeoutError:
            return []
