"""Limits on the epochs that nodes accept, so that a bogus epoch cannot exhaust the range."""

# The highest epoch accepted by a node that has seen none: one leader change per second for 136 years.
EPOCH_MAX = 1 << 32
EPOCH_JUMP_MAX = 1 << 20  # The largest accepted epoch increase. A larger jump means corruption or an attack.
# The highest epoch ever accepted: half of what fits in a message, so that a greater term is always possible.
EPOCH_CEILING = 1 << 47


def is_implausible_epoch(epoch: int, known: int | None) -> bool:
    """Whether an epoch is impossibly high. `known` is the greatest known epoch, or None if no epoch is known."""
    return epoch > (EPOCH_MAX if known is None else min(known + EPOCH_JUMP_MAX, EPOCH_CEILING))
