"""Limits the pending result uploads on one worker. Both the leader and the worker enforce it (decision 0090).

A delivery is an attempt whose command has exited, and whose result files are still being uploaded.
"""

from collections import Counter
from collections.abc import Iterable

from taskd.protocol.messages import AttemptProgress


def owners_at_delivery_limit(deliveries: Iterable[tuple[str, AttemptProgress | None]], slots: int) -> set[str]:
    """Return the owners who may not start another `fetch` task on a worker, because their uploads pile up.

    `deliveries` holds the owner and progress of each result upload on that worker.
    """
    counts = Counter[str]()
    owners = set()
    for owner, progress in deliveries:
        counts[owner] += 1
        if counts[owner] > slots or (progress is not None and progress.is_store_full):
            owners.add(owner)
    return owners
