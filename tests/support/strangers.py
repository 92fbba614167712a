"""Impersonates another local user when talking to a daemon."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager

NO_MDNS = {"TASKD_NETWORK_MDNS": "false", "TASKD_API_SOCKET_MODE": "0666"}
STRANGER = 54321


@contextmanager
def stranger(uid: int = STRANGER) -> Iterator[None]:
    """Switch to an effective user other than the daemon's during the block. Needs root."""
    groups = os.getgroups()
    os.setgroups(())
    os.setegid(STRANGER)
    os.seteuid(uid)
    try:
        yield
    finally:
        os.seteuid(0)
        os.setegid(0)
        os.setgroups(groups)
