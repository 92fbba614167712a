"""How much one owner may take of something that all owners share. The same rule holds for everything that is bounded.

The reasons: docs/decisions/0058-bounds-for-each-owner.md.
"""

from __future__ import annotations

RESERVE_PARTS = 10  # One part in so many is for administrators.


def share(bound: int, of_others: int, *, may_use_reserve: bool) -> int:
    """How much an owner may have in all: half of what other owners and the reserve leave of `bound`.

    With the reserve it is everything that other owners leave.
    """
    if may_use_reserve:
        return max(0, bound - of_others)
    left = bound - bound // RESERVE_PARTS - of_others
    return max(0, (left + 1) // 2)
