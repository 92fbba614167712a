"""Finds workers that were disconnected by the same network outage and are likely to reconnect together.

Placement briefly waits for them. Otherwise the first to reconnect would start duplicates of the others' commands, which
could fail those tasks, or start new tasks that use up their limits.
"""

from taskd.scheduler.leader.worker_registry import KnownWorker, WorkerRegistry

OUTAGE_SPREAD_S = 5.0  # an outage drops and restores connections within this window (a redial takes up to 4 s)


def pop_outage_peers(reconnected: KnownWorker, registry: WorkerRegistry) -> list[KnownWorker]:
    """Return the workers that lost commands in the same network outage as `reconnected`, and so may be back soon.

    Placement briefly waits for them, to avoid duplicating their commands. Each is returned only once, so a dead worker
    delays placement only once.
    """
    expected = []
    for worker in registry:
        if worker.has_lost_commands and abs(worker.lost_at - reconnected.lost_at) <= OUTAGE_SPREAD_S:
            worker.has_lost_commands = False
            expected.append(worker)
    return expected
