"""Start tickets: an eventfd shared by the worker and the supervisor that arbitrates one start request.

Only one side can acquire it. The supervisor acquires it before starting the process, and the worker to withdraw the
request. A request stuck in the socket of a frozen supervisor can therefore be withdrawn reliably.
"""

import os


def make_ticket() -> tuple[int, int]:
    """Create a start request's one-shot token, and return descriptors for the worker and the supervisor.

    See `acquire_ticket`. Raises OSError.
    """
    ticket = os.eventfd(1, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
    try:
        return ticket, os.dup(ticket)
    except OSError:
        os.close(ticket)
        raise


def acquire_ticket(descriptor: int) -> bool:
    """Try to consume a start request's one-shot token, and return whether the caller got it first.

    If the supervisor is first, it starts the process. If the worker is first, the request is withdrawn. Closes the
    descriptor.
    """
    try:
        os.eventfd_read(descriptor)
    except BlockingIOError:
        return False
    finally:
        os.close(descriptor)
    return True
