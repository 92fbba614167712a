"""Notices that a scheduler's database was removed while the scheduler runs.

The open files would still take commits, but they are no longer a copy: they vanish with the process.

If another scheduler has the tasks, this one exits, and copies them at its next start (lost_state.py). So replication
needs no state for a standby that answers but is not a copy. The only scheduler keeps running, because a backup can
still be made from its open files.
"""

from __future__ import annotations

import asyncio

from taskd.daemon.logs import log
from taskd.daemon.shell import Shell
from taskd.store.sqlite.store import SQLiteStore
from taskd.util.formats.problem import Problem
from taskd.util.system.own_thread import in_own_thread

CHECK_S = 1.0
# A leader waits for so many checks before it trusts a standby, which may have lost its database at the same moment.
LEADER_CHECKS = 5
ADVICE = (
    "do not stop this scheduler yet: its open files are the only copy of the tasks. On that machine, save them with "
    "`taskd backup FILE`. Then stop it, type `taskd restore FILE --force`, and start it. Files that were only renamed "
    "can be moved back with mv instead. Copying them back does not help"
)


class RemovalCheck:
    """Ends the daemon as soon as another scheduler has its tasks. Until then, the shell refuses all changes."""

    def __init__(self, store: SQLiteStore, shell: Shell) -> None:
        self._store = store
        self._shell = shell
        self._text = f"the database {store.path} was removed or replaced"

    def problems(self) -> list[Problem]:
        if not self._shell.is_store_removed:
            return []
        if self._has_other_copy(LEADER_CHECKS):
            return [Problem("database", self._text, "start this scheduler again when it has ended", subject="removed")]
        return [Problem("database", f"{self._text}, so nothing can be changed", ADVICE, subject="removed")]

    async def run(self) -> None:
        """Check every second whether the database still exists. If not, end the daemon once it has another copy."""
        shell = self._shell
        checks = 0  # in a row that have missed the database
        while True:
            await asyncio.sleep(CHECK_S)
            try:
                shell.is_store_removed = await asyncio.wrap_future(in_own_thread(self._store.is_removed))
            except OSError:
                continue  # No thread can be started, or the disk fails. Commits report a disk that fails.
            checks = checks + 1 if shell.is_store_removed else 0
            if checks == 1:
                log("error", self._text)
            if checks and self._has_other_copy(checks):
                shell.store_lost(f"{self._text}. Start this scheduler again: it copies the tasks from the leader")

    def _has_other_copy(self, checks: int) -> bool:
        """Whether another scheduler has all tasks. `checks` is how many checks in a row have missed the database.

        A leader waits for LEADER_CHECKS, because its standby may have lost its database at the same moment.
        """
        shell = self._shell
        assert shell.node.scheduler is not None
        if shell.leads:
            return checks >= LEADER_CHECKS and shell.node.scheduler.durability == "replicated"
        return shell.node.scheduler.is_in_sync  # Until then, the leader may lack commits of ours.
