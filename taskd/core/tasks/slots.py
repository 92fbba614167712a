"""Parts of slots. Concurrent calls of an async handler share one process, and that process holds one slot.

A slot is divided into SLOT_PARTS parts, so that fractions of slots can be counted in integers.
"""

from __future__ import annotations

from taskd.core.tasks.spec import TaskSpec
from taskd.protocol.messages import Offer

SLOT_PARTS = 1 << 20  # So many that no further call fits into what the division by a concurrency leaves over.


def needs_own_process(spec: TaskSpec) -> bool:
    """Whether a call asks for something that applies to a whole process, so that it cannot be a concurrent call."""
    return bool(spec.resources or spec.env or spec.cwd or spec.many or spec.runs_alone)


def parts_by_type(offer: Offer) -> dict[str, int]:
    """The parts of a slot that one call takes, for each handler with a concurrency."""
    return {handler.type: SLOT_PARTS // handler.concurrency for handler in offer.handlers if handler.concurrency > 1}


def slots_for(parts: int) -> int:
    """The number of whole slots that this many parts occupy, rounded up."""
    return (parts + SLOT_PARTS - 1) // SLOT_PARTS
