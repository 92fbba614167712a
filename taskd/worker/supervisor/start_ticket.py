"""Start tickets: an eventfd shared by the worker and the supervisor that arbitrates one start request.

Only one side can acquire it. The supervisor acquires it before starting the process, and the worker to withdraw the
request. A request stuck in the socket of a frozen supervisor can therefore be withdrawn reliably.
"""

from __future__ import annotations

import os


def make_ticket() -> tuple[int, int]:
    """Create a one-shot token for a start request, and return descriptors for the worker and the supervisor.

    Raises OSError.
    """
    ticket = os.eventfd(1, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
    try:
        return ticket, os.dup(ticket)
    except OSError:
        os.close(ticket)
        raise


def acquire_ticket(descriptor: int) -> bool:
    """Try to acquire a start request's one-shot token, and return whether the caller was first. Closes the descriptor.

    If the supervisor is first, it starts the process. If the worker is first, the request is withdrawn.
    """
    try:
        os.eventfd_read(descriptor)
    except BlockingIOError:
        return False
    finally:
        os.close(descriptor)
    return True
