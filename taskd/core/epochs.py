"""Limits on the epochs that schedulers and workers accept. An epoch that is too high would use up the numbers."""

from __future__ import annotations

# The greatest epoch that a node accepts if it knows no epoch: one change of leaders per second for 136 years.
EPOCH_MAX = 1 << 32
EPOCH_JUMP_MAX = 1 << 20  # The largest accepted increase of the epoch. A greater jump is corruption or an attack.
# The highest accepted epoch: half of what fits into a message, so that a greater term is always possible.
EPOCH_TOP = 1 << 47


def is_absurd(epoch: int, known: int | None) -> bool:
    """Whether an epoch is impossibly high. `known` is the greatest known epoch, or None if no epoch is known."""
    return epoch > (EPOCH_MAX if known is None else min(known + EPOCH_JUMP_MAX, EPOCH_TOP))
