"""Opens the archives that attempts name, and decides when the worker verifies one of them.

A shim verifies what it unpacks, but cannot remove a damaged copy: it runs as the user of the task. So the worker
verifies the archives of an attempt that could not start, before their next use. The worker also verifies the files of
functions, which no shim reads.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from time import monotonic

from taskd.core.tasks.spec import Outcome, TaskSpec, decode_report
from taskd.daemon.files import Files, OnBytes
from taskd.protocol.messages import AttemptEnded, AttemptKey
from taskd.supervisor.machine_check import MACHINE_ERROR

VERIFY_S = 60.0  # A large file of functions is verified at most this often.
QUICK_BYTES_MAX = 1 << 20  # So few bytes take a few milliseconds, and are verified for each attempt.
SUSPECTED_MAX = 10_000


class TaskArchives:
    """The archives of one worker's attempts."""

    def __init__(self, files: Files) -> None:
        self._files = files
        self._opened: dict[AttemptKey, list[str]] = {}  # for attempts that have not ended
        self._suspected: set[str] = set()
        self._verified_at: dict[str, float] = {}  # for large files of functions; monotonic

    async def open(self, name: str, key: AttemptKey, spec: TaskSpec, on_bytes: OnBytes) -> int:
        """Open an archive for an attempt. Raises as `Files.open` does."""
        self._opened.setdefault(key, []).append(name)
        self._verified_at = {known: at for known, at in self._verified_at.items() if monotonic() - at < VERIFY_S}
        is_for_functions = spec.type == "python" and spec.files is not None and name in spec.files.send
        verifies = name in self._suspected or (is_for_functions and name not in self._verified_at)
        descriptor = await self._files.open(name, on_bytes, verifies=verifies)
        if verifies:
            self._suspected.discard(name)
            if os.fstat(descriptor).st_size > QUICK_BYTES_MAX:
                self._verified_at[name] = monotonic()
        return descriptor

    def on_ended(self, attempts: Iterable[AttemptEnded]) -> None:
        """Suspect the archives of the attempts that this machine could not start."""
        if not self._opened:
            return
        if len(self._suspected) > SUSPECTED_MAX:
            self._suspected.clear()  # Shims find the damaged archives again.
        for attempt in attempts:
            names = self._opened.pop(attempt.key, ())
            if names and attempt.outcome == Outcome.SPAWN_FAILED:
                error = decode_report(attempt.report).error
                if error is not None and error.type == MACHINE_ERROR:
                    self._suspected.update(names)
