"""Detects that a running scheduler's database was removed.

The open files would still accept commits, but they no longer count as a replica because they vanish with the process.

If another scheduler has the tasks, this one exits and replicates them at its next start (lost_state.py). Replication
therefore needs no state for a standby that responds but is not a replica. A sole scheduler keeps running, because its
open files can still be backed up.
"""

import asyncio

from taskd.daemon.logs import log
from taskd.daemon.shell import Shell
from taskd.store.sqlite.store import SQLiteStore
from taskd.util.formats.problem import Problem
from taskd.util.system.dedicated_thread import run_in_new_thread

CHECK_S = 1.0
# A leader waits this many checks before trusting a standby, which may have lost its database at the same time.
LEADER_CHECKS = 5
ADVICE = (
    "do not stop this scheduler yet: its open files are the only copy of the tasks. On that machine, save them with "
    "`taskd backup FILE`. Then stop it, run `taskd restore FILE --force`, and start it. Files that were only renamed "
    "can be moved back with mv instead. Copying them back does not help"
)


class DatabaseRemovalCheck:
    """Stops the daemon as soon as another scheduler has its tasks. Until then, the shell rejects all changes."""

    def __init__(self, store: SQLiteStore, shell: Shell) -> None:
        self._store = store
        self._shell = shell
        self._message = f"the database {store.path} was removed or replaced"
        self._failed_checks = 0  # consecutive checks that found no database

    def problems(self) -> list[Problem]:
        """Return a problem if this scheduler's database file was deleted while it was running."""
        if not self._shell.is_store_removed:
            return []
        if self._has_replica(LEADER_CHECKS):
            return [Problem("database", self._message, "start this scheduler again after it exits", subject="removed")]
        return [Problem("database", f"{self._message}, so nothing can be changed", ADVICE, subject="removed")]

    async def run_once(self) -> None:
        """Check whether the database was deleted, and if so exit once another scheduler has all tasks."""
        shell = self._shell
        try:
            shell.is_store_removed = await asyncio.wrap_future(run_in_new_thread(self._store.is_removed))
        except OSError:
            return  # Out of threads, or a disk error, which commits will report.
        self._failed_checks = self._failed_checks + 1 if shell.is_store_removed else 0
        if self._failed_checks == 1:
            log("error", self._message)
        if self._failed_checks and self._has_replica(self._failed_checks):
            shell.store_lost(f"{self._message}. Start this scheduler again: it copies the tasks from the leader")

    def _has_replica(self, failed_checks: int) -> bool:
        """Whether another scheduler has all tasks, so that this one, whose database was deleted, can safely exit.

        `failed_checks` counts the consecutive checks that found no database. A leader waits for LEADER_CHECKS of them,
        because its standby may have lost its database at the same time.
        """
        shell = self._shell
        assert shell.node.scheduler is not None
        if shell.is_leader:
            return failed_checks >= LEADER_CHECKS and shell.node.scheduler.durability == "replicated"
        return shell.node.scheduler.is_in_sync  # Until then, the leader may be missing our commits.
