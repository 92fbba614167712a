"""The ticket of a request to start a process: an eventfd that the worker and the supervisor both have open.

Only one of them can take it. The supervisor takes it before it starts the process, and the worker takes it to withdraw
the request. So a request that waits in the socket of a frozen supervisor can be withdrawn for certain.
"""

from __future__ import annotations

import os


def make_ticket() -> tuple[int, int]:
    """Two descriptors of one new ticket. Raises OSError."""
    ticket = os.eventfd(1, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
    try:
        return ticket, os.dup(ticket)
    except OSError:
        os.close(ticket)
        raise


def take_ticket(descriptor: int) -> bool:
    """Take the ticket, and return whether the caller was the first to do so. Closes the descriptor."""
    try:
        os.eventfd_read(descriptor)
    except BlockingIOError:
        return False
    finally:
        os.close(descriptor)
    return True
