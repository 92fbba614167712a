"""What every kind of runner has in common: its interface, a task's surroundings, and how progress is told.

A kind (commands, handlers, HTTP calls) gets attempts to run and says when they began and how they ended. It decides
nothing: time limits, retries and what a signal meant are the core's.
"""

from __future__ import annotations

import asyncio
import logging
import os
import time
from collections.abc import Callable, Sequence
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Protocol

from msgspec import Struct

from taskd.core.effects import Begin
from taskd.core.tasks.spec import Entry, ErrorInfo, Outcome, Report, encode, error_info
from taskd.protocol.messages import AttemptEnded, AttemptKey, AttemptStarted, id_text
from taskd.supervisor.machine_check import MACHINE_ERROR

OnProgress = Callable[[list[AttemptStarted], list[AttemptEnded]], None]

STARTED_AFTER_S = 0.01  # An attempt that ends sooner is never told as started.

# What a task inherits from the daemon's own environment by default. The rest (secrets among it) stays here.
INHERITED = ("PATH", "HOME", "LANG", "LC_*", "TZ", "USER", "LOGNAME", "SHELL")
# What changes which code a program runs, and our own: never inherited, whatever a pattern like "L*" says.
NEVER_INHERITED = (
    "LD_*",
    "PYTHON*",
    "TASKD_*",
    "NOTIFY_SOCKET",
    "LISTEN_*",
    "BASH_ENV",
    "ENV",
    "CREDENTIALS_DIRECTORY",
)
PATH_DEFAULT = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


class TaskRunner(Protocol):
    """Runs attempts of one kind of task. Used on one event loop, not from threads.

    Made with an `on_progress`, which it calls on the event loop, never from inside `start`, `terminate` or `kill`.
    Each attempt given to `start` is heard of exactly once as ended, whatever happens; nothing here raises for what a
    task, its spec or the machine does.
    """

    async def open(self) -> None:
        """Get ready to run. Raises OSError where the machine does not permit it."""

    def start(self, begins: list[Begin]) -> None:
        """Start these attempts now: the core has counted the slots, so nothing waits here for room."""

    def terminate(self, key: AttemptKey) -> None:
        """Ask an attempt to end. If the request reaches it while it runs, its outcome is never OK, whatever it returns:
        a program that saves its state and exits with 0 has not done its work. An unknown attempt is ignored."""

    def kill(self, key: AttemptKey) -> None:
        """End an attempt by force, with all that it started. One that is not running here is passed over."""

    async def close(self) -> None:
        """End by force what still runs, tell of its end, and let go of everything."""


class WorkerContext(Struct, frozen=True):
    """Where a worker's tasks run: the same for all of them."""

    directory: Path  # <state>/worker
    socket: str  # of this daemon's API
    worker: str  # this worker's store id, 32 hexadecimal digits
    runs_as_submitter: bool = False  # Commands run as the users who submitted them.

    def environment(self, key: AttemptKey, entry: Entry | None) -> dict[str, str]:
        """The variables by which an attempt knows itself, and by which its processes are known."""
        variables = {
            "TASKD_TASK_ID": key.task_text,
            "TASKD_ATTEMPT": str(key.number),
            "TASKD_FENCE": key.fence,
            "TASKD_SOCKET": self.socket,
        }
        if entry is not None:
            variables["TASKD_ARRAY_ID"] = id_text(entry.array)
            variables["TASKD_INDEX"] = str(entry.number)
            variables["TASKD_ITEM"] = entry.item
        return variables


def base_environment(inherited: Sequence[str] = INHERITED) -> dict[str, str]:
    """The part of the daemon's environment that tasks inherit: what these patterns name, with a PATH in any case."""
    kept = {
        name: value
        for name, value in os.environ.items()
        if any(fnmatchcase(name, pattern) for pattern in inherited)
        and not any(fnmatchcase(name, pattern) for pattern in NEVER_INHERITED)
    }
    kept.setdefault("PATH", PATH_DEFAULT)
    return kept


def ended(
    key: AttemptKey, outcome: Outcome, report: Report, started_s: float = 0.0, ended_s: float | None = None
) -> AttemptEnded:
    """How an attempt ended. Times are UTC: `started_s` is 0 where it never began, `ended_s` is by default now."""
    return AttemptEnded(key, int(outcome), started_s, time.time() if ended_s is None else ended_s, encode(report))


def not_started(key: AttemptKey, error: ErrorInfo) -> AttemptEnded:
    """The end of an attempt that could not be started."""
    return ended(key, Outcome.SPAWN_FAILED, Report(error=error))


def say(level: int, event: str, **fields: object) -> None:
    """Log an event of the runners."""
    logging.getLogger("taskd").log(level, event, extra={"fields": fields})


class EndBuffer:
    """Gathers the ends that a kind has to tell, and tells those of one turn of the loop together."""

    def __init__(self, on_progress: OnProgress) -> None:
        self._on_progress = on_progress
        self._ended: list[AttemptEnded] = []

    def add(self, attempt: AttemptEnded) -> None:
        """An attempt ended."""
        if not self._ended:
            asyncio.get_running_loop().call_soon(self._flush)
        self._ended.append(attempt)

    def lacks_files(self, key: AttemptKey, error: OSError) -> None:
        """An attempt cannot start, because the worker cannot make or open its files."""
        self.add(not_started(key, error_info(MACHINE_ERROR, f"the worker cannot make its files: {error}")))

    def close(self) -> None:
        """Tell of all ends now."""
        self._flush()

    def _flush(self) -> None:
        if self._ended:
            told = self._ended
            self._ended = []
            self._on_progress([], told)
