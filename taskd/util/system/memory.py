"""Computes how much of a machine's memory is available to tasks."""

RESERVE_BASE_BYTES = 384 << 20  # for the kernel, the system services, a scheduler and a worker
RESERVE_BYTES_MAX = 4 << 30


def bytes_for_tasks(total_bytes: int) -> int:
    """Return the memory available to tasks: the total minus 384 MiB plus 5% for the system (at most 4 GiB or half)."""
    return total_bytes - min(RESERVE_BASE_BYTES + total_bytes // 20, RESERVE_BYTES_MAX, total_bytes // 2)
