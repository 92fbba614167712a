"""Scrubs the packs that running tasks reuse from one snapshot to the next.

A pack is otherwise verified only when it is downloaded, which is after the task has lost its worker. A corrupt pack is
removed, so that its next renewal fetches another replica, or makes the task upload those chunks again.
"""

import asyncio
import contextlib
import time

from taskd.errors import FilesCorrupt
from taskd.files.verify import VerifyingReader
from taskd.fileserver.blob_store import ArchiveStore

SCRUB_INTERVAL_S = 3600.0


class PackScrubber:
    """Verifies packs in the background, one at a time, and each at most once per SCRUB_INTERVAL_S."""

    def __init__(self, store: ArchiveStore) -> None:
        self._store = store
        self._pending: set[str] = set()
        self._has_pending = asyncio.Event()
        self._due_at: dict[str, float] = {}  # when each recently queued pack may be queued again; monotonic

    def on_renewed(self, name: str) -> None:
        """Queue a pack for verification if that is due."""
        now = time.monotonic()
        if now >= self._due_at.get(name, now):
            self._due_at = {other: due_at for other, due_at in self._due_at.items() if due_at > now}
            self._due_at[name] = now + SCRUB_INTERVAL_S
            self._pending.add(name)
            self._has_pending.set()

    async def scrub_forever(self) -> None:
        while await self._has_pending.wait():
            while self._pending:
                await self._scrub(self._pending.pop())
            self._has_pending.clear()

    async def _scrub(self, name: str) -> None:
        # The pack may have been released. Other errors say nothing about its content.
        with contextlib.suppress(OSError), self._store.path(name).open("rb") as file:
            reader = VerifyingReader(file.fileno(), name)
            try:
                while await asyncio.to_thread(reader.read_unhashed):  # In chunks, so that shutdown does not wait.
                    pass
                reader.verify()
            except FilesCorrupt:
                self._store.drop_corrupt(name, file.fileno())
