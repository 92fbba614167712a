"""Which epochs are believed. Both roles check them, because one that is too high would use up the numbers."""

from __future__ import annotations

# The greatest that a node without a known epoch believes: a change of leaders per second for 136 years.
EPOCH_MAX = 1 << 32
EPOCH_JUMP_MAX = 1 << 20  # A greater jump is damage or malice: following it would use up the numbers.
EPOCH_TOP = 1 << 47  # Half of what fits into a message, so that there is always a term above.


def is_absurd(epoch: int, known: int | None) -> bool:
    """Whether an epoch cannot be, where `known` is the greatest one known; None: none is."""
    return epoch > (EPOCH_MAX if known is None else min(known + EPOCH_JUMP_MAX, EPOCH_TOP))
