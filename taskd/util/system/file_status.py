"""Distinguishes a missing file from one whose status cannot be read."""

import errno
import os

_MISSING = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)


def path_exists(path: os.PathLike[str]) -> bool:
    """Whether a path exists, following symlinks.

    Raises OSError if that is unknown, as after EACCES or EIO. `Path.exists` returns False then, which would make a
    caller recreate, replace or forget a file that is still there.
    """
    try:
        os.stat(path)
    except OSError as error:
        if error.errno in _MISSING:
            return False
        raise
    return True
