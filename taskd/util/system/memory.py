"""How much of a machine's memory its tasks may use together."""

from __future__ import annotations

RESERVE_BASE_BYTES = 320 << 20  # for the kernel, the system services, a scheduler and a worker
RESERVE_BYTES_MAX = 4 << 30


def bytes_for_tasks(total_bytes: int) -> int:
    """The memory of a machine, less a reserve of 320 MiB and a twentieth. Tasks get at least half."""
    return total_bytes - min(RESERVE_BASE_BYTES + total_bytes // 20, RESERVE_BYTES_MAX, total_bytes // 2)
