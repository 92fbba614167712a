"""Checks whether this process has file descriptors to spare."""

import os

FREE_DESCRIPTORS_MIN = 16


def probe_descriptors(margin: int = 1) -> tuple[int, OSError | None]:
    """Check that this process has file descriptors to spare, by opening some and closing them again.

    Tries `margin` times FREE_DESCRIPTORS_MIN. Returns the number opened, and the error if one occurred.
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
