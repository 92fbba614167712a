"""Parts of slots. Concurrent calls of an async handler share one process, and that process holds one slot."""

from __future__ import annotations

from taskd.protocol.messages import Offer

SLOT_PARTS = 1 << 20  # So many that no further call fits into what the division by a concurrency leaves over.


def parts_by_type(offer: Offer) -> dict[str, int]:
    """The parts of a slot that one call takes, for each handler with a concurrency. This holds only for calls that ask
    for no resources: others take a whole slot."""
    return {handler.type: SLOT_PARTS // handler.concurrency for handler in offer.handlers if handler.concurrency > 1}


def slots_for(parts: int) -> int:
    """The slots that calls with so many parts hold."""
    return (parts + SLOT_PARTS - 1) // SLOT_PARTS
