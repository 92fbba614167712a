"""Finds out whether this process can open more files."""

from __future__ import annotations

import os

FREE_DESCRIPTORS_MIN = 16


def probe_descriptors(margin: int = 1) -> tuple[int, OSError | None]:
    """Open `margin` times FREE_DESCRIPTORS_MIN descriptors, and close them again.

    Returns how many could be opened, and the error if that was not all.
    """
    opened: list[int] = []
    try:
        for _ in range(margin * FREE_DESCRIPTORS_MIN):
            opened.append(os.open("/", os.O_PATH | os.O_CLOEXEC))
    except OSError as error:
        return len(opened), error
    finally:
        for descriptor in opened:
            os.close(descriptor)
    return len(opened), None
