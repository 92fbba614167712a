"""Per-owner quotas on shared resources. The same rule applies to every limited resource.

Rationale: docs/decisions/0058-per-owner-quotas.md.
"""

RESERVE_PARTS = 10  # One tenth of each limit is reserved for administrators.


def owner_quota(limit: int, used_by_others: int, *, may_use_reserve: bool) -> int:
    """Return an owner's quota: half of what remains of `limit` after other owners' usage and the admin quota.

    With `may_use_reserve` (for administrators), the quota is everything that other owners are not using.
    """
    if may_use_reserve:
        return max(0, limit - used_by_others)
    remaining = limit - limit // RESERVE_PARTS - used_by_others
    return max(0, (remaining + 1) // 2)
