"""Impersonates another local user when talking to a daemon."""

import os
from collections.abc import Iterator
from contextlib import contextmanager

NO_MDNS = {"TASKD_NETWORK_MDNS": "false", "TASKD_API_SOCKET_MODE": "0666"}
OTHER_UID = 54321


@contextmanager
def as_other_user(uid: int = OTHER_UID) -> Iterator[None]:
    """Switch to an effective user other than the daemon's during the block. Needs root."""
    groups = os.getgroups()
    os.setgroups(())
    os.setegid(OTHER_UID)
    os.seteuid(uid)
    try:
        yield
    finally:
        os.seteuid(0)
        os.setegid(0)
        os.setgroups(groups)
