"""Start tickets: an eventfd shared by the worker and the supervisor that arbitrates one start request.

Only one side can take it. The supervisor takes it before starting the process, and the worker takes it to withdraw the
request. A request stuck in the socket of a frozen supervisor can therefore be withdrawn reliably.
"""

from __future__ import annotations

import os


def make_ticket() -> tuple[int, int]:
    """Create a ticket and return two descriptors for it. Raises OSError."""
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
