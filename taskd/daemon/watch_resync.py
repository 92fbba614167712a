"""Resolves task watches that outlive this scheduler's term.

Watches are edge-triggered: they see the commits that this node makes or streams. A deposed leader misses some of its
successor's commits, and receives their rows in pages or through a shared database, without an announcement.
"""

from contextlib import suppress

from taskd.api.selection import ROW_BATCH_SIZE
from taskd.api.task_views import change_from_row
from taskd.core.tasks.spec import SUCCEEDED
from taskd.daemon.shell import Shell
from taskd.daemon.subscriptions import Subscriptions
from taskd.errors import Overloaded, StoreError
from taskd.protocol.messages import Term
from taskd.store.base import Store, StoreUnavailable

RESYNC_S = 5.0


async def resync_watches(shell: Shell, store: Store) -> None:
    """Poll the database for watched tasks that finished without a notification, until cancelled.

    This polls repeatedly while this node is not the leader, and once per term as leader.
    """
    resynced_term: Term | None = None
    while True:
        leading_term = shell.term if shell.is_leader else None
        if leading_term is None or leading_term != resynced_term:
            with suppress(StoreError, StoreUnavailable, Overloaded):
                await _report_finished_from_store(shell.subscriptions, store)
                resynced_term = leading_term
        await shell.subscriptions.wait_for_leader(RESYNC_S)


async def _report_finished_from_store(subscriptions: Subscriptions, store: Store) -> None:
    """Read the watched tasks from the database, and notify their watches of any that finished unannounced."""
    watched = subscriptions.watched_ids()
    if not watched:
        return
    finished = [task_id for task_id, state in (await store.states(watched)).items() if state >= SUCCEEDED]
    for start in range(0, len(finished), ROW_BATCH_SIZE):
        rows = await store.rows(finished[start : start + ROW_BATCH_SIZE])
        subscriptions.notify_watches([change_from_row(row) for row in rows])
