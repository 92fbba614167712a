"""Resolves task watches that outlive this scheduler's term.

Watches are edge-triggered: they see the commits that this node makes or streams. A deposed leader misses some of its
successor's commits, and receives their rows in pages or through a shared database, without an announcement.
"""

from __future__ import annotations

from contextlib import suppress

from taskd.api.selection import ROWS_AT_ONCE
from taskd.api.task_views import change_of
from taskd.core.tasks.spec import SUCCEEDED
from taskd.daemon.shell import Shell
from taskd.daemon.subscriptions import Subscriptions
from taskd.errors import Overloaded, StoreError
from taskd.protocol.messages import Term
from taskd.store.base import Store, StoreUnavailable

RESYNC_S = 5.0


async def resync_watches(shell: Shell, store: Store) -> None:
    """Poll the watched tasks while this node is not the leader, and once per term as leader, until canceled."""
    resynced_in: Term | None = None
    while True:
        own_term = shell.term if shell.leads else None
        if own_term is None or own_term != resynced_in:
            with suppress(StoreError, StoreUnavailable, Overloaded):
                await _report_stored_ends(shell.subscriptions, store)
                resynced_in = own_term
        await shell.subscriptions.wait_for_leader(RESYNC_S)


async def _report_stored_ends(subscriptions: Subscriptions, store: Store) -> None:
    watched = subscriptions.watched_ids()
    if not watched:
        return
    finished = [task_id for task_id, state in (await store.states(watched)).items() if state >= SUCCEEDED]
    for start in range(0, len(finished), ROWS_AT_ONCE):
        rows = await store.rows(finished[start : start + ROWS_AT_ONCE])
        subscriptions.notify_watches([change_of(row) for row in rows])
