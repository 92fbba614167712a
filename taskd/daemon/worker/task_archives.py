"""Opens the archives that attempts reference, and decides when the worker verifies them.

A shim verifies what it unpacks, but cannot remove a corrupt archive because it runs as the task user. The worker
therefore verifies the archives of an attempt that failed to start, before their next use. It also verifies the files of
function tasks, which no shim reads.
"""

import asyncio
import contextlib
import os
from collections.abc import Iterable, Sequence
from time import monotonic

from taskd.core.tasks.spec import Outcome, TaskSpec, decode_report
from taskd.daemon.archive_access import ArchiveAccess, OnProgress
from taskd.daemon.worker.unpacked_data import UnpackedData
from taskd.protocol.messages import AttemptEnded, AttemptKey
from taskd.util.ipc.frames import close_all
from taskd.worker.supervisor.machine_check import MACHINE_ERROR

VERIFY_S = 60.0  # A large archive of a function task is verified at most this often.
ALWAYS_VERIFY_BYTES_MAX = 1 << 20  # Verifying this much takes a few milliseconds, so it is done for every attempt.
SUSPECTED_MAX = 10_000
PREFETCH_MAX = 1000  # Further archives are downloaded when their task arrives.
PREFETCH_HOLD_S = 3600.0  # A prefetched archive counts as in use for this long, or until its task arrives.
DOWNLOAD_CONCURRENCY = 2  # Per attempt. One archive downloads while the other is synced to disk.


class TaskArchives:
    """The archives of one worker's attempts."""

    def __init__(self, files: ArchiveAccess, unpacked_data: UnpackedData) -> None:
        self._access = files
        self._unpacked_data = unpacked_data
        self._opened: dict[AttemptKey, list[str]] = {}  # for unfinished attempts
        self._prefetch_queue = asyncio.Queue[str](PREFETCH_MAX)
        self._prefetched_at: dict[str, float] = {}  # monotonic
        self._maybe_corrupt: set[str] = set()
        self._verified_at: dict[str, float] = {}  # for large archives of function tasks; monotonic

    async def open(self, names: Sequence[str], key: AttemptKey, spec: TaskSpec, on_progress: OnProgress) -> list[int]:
        """Open an attempt's archives and return their descriptors in order. Raises like `ArchiveAccess.open`.

        /dev/null stands in for a data part that exists here only in unpacked form. If the shim finds that form corrupt,
        the attempt is requeued and the next one downloads the archive.
        """
        self._opened[key] = list(names)
        for name in names:
            self._prefetched_at.pop(name, None)
        unpacked = await self._unpacked_data.unpacked_only_parts(spec)
        opened: dict[int, int] = {}
        pending = enumerate(names)

        async def open_pending() -> None:
            """Open archives until none is pending. Several of these loops run concurrently and share the iterator."""
            for index, name in pending:
                if name in unpacked:
                    opened[index] = os.open(os.devnull, os.O_RDONLY)
                else:
                    opened[index] = await self._open(name, spec, on_progress)

        try:
            async with asyncio.TaskGroup() as group:
                for _ in range(min(len(names), DOWNLOAD_CONCURRENCY) - 1):
                    group.create_task(open_pending())
                await open_pending()
        except BaseException as error:
            close_all(opened.values())
            raise (error.exceptions[0] if isinstance(error, ExceptionGroup) else error) from None
        self._unpacked_data.on_opened(key, spec)
        return [opened[index] for index in range(len(names))]

    async def _open(self, name: str, spec: TaskSpec, on_progress: OnProgress) -> int:
        """Open an archive and return its file descriptor.

        Normally the shim verifies what it unpacks. The worker verifies an archive here if it may be corrupt, or if it
        holds a function task's files, which no shim reads, and was not verified recently.
        """
        self._verified_at = {known: at for known, at in self._verified_at.items() if monotonic() - at < VERIFY_S}
        is_for_functions = spec.type == "python" and spec.files is not None and name in spec.files.send
        should_verify = name in self._maybe_corrupt or (is_for_functions and name not in self._verified_at)
        descriptor = await self._access.open(name, on_progress, should_verify=should_verify)
        if should_verify:
            self._maybe_corrupt.discard(name)
            if os.fstat(descriptor).st_size > ALWAYS_VERIFY_BYTES_MAX:
                self._verified_at[name] = monotonic()
        return descriptor

    def prefetch(self, names: Sequence[str]) -> None:
        """Queue archives for prefetching, because a task is likely to need them. Drops them if the queue is full."""
        with contextlib.suppress(asyncio.QueueFull):
            for name in names:
                self._prefetch_queue.put_nowait(name)

    async def run_prefetcher(self) -> None:
        """Prefetch queued archives until cancelled. Errors are ignored, because the task retries and reports them."""
        while True:
            name = await self._prefetch_queue.get()
            self._expire_prefetches()
            self._prefetched_at[name] = monotonic()
            await self._access.try_download(name)

    def _expire_prefetches(self) -> None:
        self._prefetched_at = {
            name: at for name, at in self._prefetched_at.items() if monotonic() - at < PREFETCH_HOLD_S
        }

    def on_snapshot_opened(self, key: AttemptKey, names: Iterable[str]) -> None:
        """Mark the archives of the snapshot that an attempt resumes from as in use. Call this after `open`."""
        self._opened[key] += names

    def in_use(self) -> set[str]:
        """Return the archives that attempts have open or that were prefetched."""
        self._expire_prefetches()
        return set(self._prefetched_at).union(*self._opened.values())

    def on_ended(self, attempts: Iterable[AttemptEnded]) -> None:
        """Release the input archives of finished attempts.

        After a machine error at start they may be corrupt, so they are verified before their next use.
        """
        if not self._opened:
            return
        if len(self._maybe_corrupt) > SUSPECTED_MAX:
            self._maybe_corrupt.clear()  # Shims will detect the corrupt archives again.
        for attempt in attempts:
            self._unpacked_data.on_ended(attempt.key)
            names = self._opened.pop(attempt.key, ())
            if names and attempt.outcome == Outcome.SPAWN_FAILED:
                error = decode_report(attempt.report).error
                if error is not None and error.type == MACHINE_ERROR:
                    self._maybe_corrupt.update(names)
                    self._unpacked_data.keep_archives(names)
