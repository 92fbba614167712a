"""Fractional slots. Concurrent calls of an async handler share one process, and that process holds one slot.

A slot is divided into SLOT_PARTS parts, so that fractions can be counted in integers.
"""

from taskd.core.tasks.spec import TaskSpec
from taskd.protocol.messages import Offer

SLOT_PARTS = 1 << 20  # Large enough that the remainder of dividing by a concurrency never fits another call.


def needs_own_process(spec: TaskSpec) -> bool:
    """Whether a call has process-wide requirements, and so cannot share a process with other calls."""
    return bool(spec.resources or spec.env or spec.cwd or spec.many or spec.runs_alone)


def slot_parts_by_type(offer: Offer) -> dict[str, int]:
    """Return the slot parts that one call takes, for each handler that runs calls concurrently."""
    return {handler.type: SLOT_PARTS // handler.concurrency for handler in offer.handlers if handler.concurrency > 1}


def slots_for_parts(parts: int) -> int:
    """Return the number of slots that `parts` occupy, rounded up."""
    return (parts + SLOT_PARTS - 1) // SLOT_PARTS
