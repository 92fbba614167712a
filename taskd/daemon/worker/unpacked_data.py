"""Removes the archives of `--data` once they are unpacked, so that a worker holds the data once (decision 0090).

A data set travels in *parts*, each of which is one archive. The supervisor has the unpacked parts.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Collection

from msgspec.structs import replace

from taskd.core.tasks.spec import TaskSpec
from taskd.daemon.files import Files
from taskd.protocol.messages import AttemptKey
from taskd.worker.runner.supervisor_client import SupervisorClient
from taskd.worker.supervisor.messages import DataParts

KEPT_BYTES_MAX = 1 << 20  # A smaller archive stays. Tasks with little data then start without a question.
CHECK_S = 1.0
ANSWER_S_MAX = 5.0
ARCHIVES_TO_KEEP_MAX = 10_000


class UnpackedData:
    """The parts of data that this worker has only in unpacked form, or soon will."""

    def __init__(self, files: Files, supervisor: SupervisorClient) -> None:
        self._files = files
        self._supervisor = supervisor
        # The large parts of current attempts. They are checked every CHECK_S, until they are unpacked.
        self._unpacking: dict[AttemptKey, DataParts] = {}
        # The parts of attempts that have ended, and may have unpacked them since the previous check.
        self._awaiting_last_check: set[DataParts] = set()
        # The names of archives that stay after unpacking, because a task may change their unpacked form.
        self._archives_to_keep: set[str] = set()
        self._has_work = asyncio.Event()  # Set while there are parts to check.

    async def without_archive(self, spec: TaskSpec) -> Collection[str]:
        """The parts of this task's data that need no download although their archives are missing."""
        missing = tuple(name for name in self._parts_of(spec) if not self._files.access.stored_bytes(name))
        return await self._unpacked(DataParts(spec.owner, spec.origin, missing)) if missing else ()

    def on_opened(self, key: AttemptKey, spec: TaskSpec) -> None:
        """Note the large archives that an attempt is about to unpack, so that they are removed afterwards."""
        if large := tuple(
            name for name in self._parts_of(spec) if self._files.access.stored_bytes(name) > KEPT_BYTES_MAX
        ):
            self._unpacking[key] = DataParts(spec.owner, spec.origin, large)
            self._has_work.set()

    def on_ended(self, key: AttemptKey) -> None:
        """Check the archives of an ended attempt one last time, in the next round of `keep_removing_archives`."""
        if (parts := self._unpacking.pop(key, None)) is not None:
            self._awaiting_last_check.add(parts)

    def keep_archives(self, names: Collection[str]) -> None:
        """Exempt those of these archives from future removal that are missing now, after an attempt failed to start.

        A task may have changed their unpacked form. The next task would do so again, and cause another download.
        """
        if len(self._archives_to_keep) > ARCHIVES_TO_KEEP_MAX:
            self._archives_to_keep.clear()
        self._archives_to_keep.update(name for name in names if not self._files.access.stored_bytes(name))

    async def keep_removing_archives(self) -> None:
        """Delete the archives of each attempt's data as soon as all its parts are unpacked. Runs until cancelled."""
        while await self._has_work.wait():
            await asyncio.sleep(CHECK_S)
            for parts in {*self._unpacking.values(), *self._awaiting_last_check}:
                self._awaiting_last_check.discard(parts)
                if len(await self._unpacked(parts)) == len(parts.names):
                    self._unpacking = {key: other for key, other in self._unpacking.items() if other != parts}
                    with contextlib.suppress(OSError):  # The archives then stay until they are old.
                        await asyncio.to_thread(self._files.deletion.remove_cached, parts.names)
            if not (self._unpacking or self._awaiting_last_check):
                self._has_work.clear()

    def _parts_of(self, spec: TaskSpec) -> list[str]:
        """The archives that a task needs only as data, so that the worker can do without them once unpacked."""
        files = spec.files
        if files is None or not files.data:
            return []
        # The processes of functions are started again from the same open archives, so those have to stay.
        if spec.type != "command" or not self._files.access.is_cache:
            return []
        return sorted(set(files.needed).difference(replace(files, data={}).needed, self._archives_to_keep))

    async def _unpacked(self, parts: DataParts) -> list[str]:
        """Ask the supervisor which of these parts are unpacked. Empty if it does not answer in time."""
        try:
            return await asyncio.wait_for(self._supervisor.unpacked_parts(parts), ANSWER_S_MAX)
        except TimeoutError:
            return []
