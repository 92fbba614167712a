"""Tracks which workers one network outage has disconnected, because they are likely to return together.

Placement waits briefly for them. Otherwise the first to return would start duplicates of the others' commands, which
could fail their tasks, or would start tasks that take their places in limits.
"""

from __future__ import annotations

from taskd.scheduler.leader.worker_registry import KnownWorker, WorkerRegistry

OUTAGE_SPREAD_S = 5.0  # One outage drops and restores its connections within this time: a redial takes up to 4 s.


def take_expected_with(returned: KnownWorker, registry: WorkerRegistry) -> list[KnownWorker]:
    """The absent workers with lost commands that were disconnected together with this one.

    Each is returned only once, so a dead machine delays placement only once.
    """
    expected = []
    for worker in registry:
        if worker.has_lost_commands and abs(worker.lost_at - returned.lost_at) <= OUTAGE_SPREAD_S:
            worker.has_lost_commands = False
            expected.append(worker)
    return expected
