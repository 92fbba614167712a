"""How much of a shared resource one owner may use. The same rule applies to every bounded resource.

The reasons: docs/decisions/0058-per-owner-quotas.md.
"""

from __future__ import annotations

RESERVE_PARTS = 10  # One tenth of each bound is reserved for administrators.


def share(bound: int, of_others: int, *, may_use_reserve: bool) -> int:
    """An owner's total limit: half of what remains of `bound` after other owners' usage and the reserve.

    With `may_use_reserve`, the limit is everything that other owners do not use.
    """
    if may_use_reserve:
        return max(0, bound - of_others)
    left = bound - bound // RESERVE_PARTS - of_others
    return max(0, (left + 1) // 2)
