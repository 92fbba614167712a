"""Per-owner quotas on shared resources. The same rule applies to every limited resource.

Rationale: docs/decisions/0058-per-owner-quotas.md.
"""

from __future__ import annotations

RESERVE_PARTS = 10  # One tenth of each limit is reserved for administrators.


def share(bound: int, of_others: int, *, may_use_reserve: bool) -> int:
    """Return an owner's quota: half of what remains of `limit` after other owners' usage and the reserve.

    With `may_use_reserve`, the quota is everything that other owners are not using.
    """
    if may_use_reserve:
        return max(0, bound - of_others)
    left = bound - bound // RESERVE_PARTS - of_others
    return max(0, (left + 1) // 2)
