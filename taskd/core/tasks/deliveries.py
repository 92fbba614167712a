"""The bound on the results that wait on one worker. The leader and the worker both apply it (decision 0122)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from taskd.protocol.messages import AttemptProgress


def owners_at_bound(deliveries: Iterable[tuple[str, AttemptProgress | None]], slots: int) -> set[str]:
    """The owners who start no task with `fetch` on a worker, given the owner and the progress of each delivery there.

    Each slot may have one delivery behind it. Tasks that are running add as many again.
    """
    counts = Counter[str]()
    owners = set()
    for owner, progress in deliveries:
        counts[owner] += 1
        if counts[owner] > slots or (progress is not None and progress.is_store_full):
            owners.add(owner)
    return owners
