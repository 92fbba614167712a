"""File tests that distinguish a missing file from one whose status cannot be read.

They raise OSError if the answer is unknown, as after EACCES or EIO. The methods of `Path` return False then, which
would make a caller recreate, replace or forget a file that is still there.
"""

import errno
import os
import stat

_MISSING = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)


def path_exists(path: os.PathLike[str]) -> bool:
    """Whether a path exists, following symlinks."""
    return _file_type(path) is not None


def path_is_file(path: os.PathLike[str]) -> bool:
    """Whether a path is a regular file, following symlinks."""
    return _file_type(path) == stat.S_IFREG


def path_is_dir(path: os.PathLike[str]) -> bool:
    """Whether a path is a directory, following symlinks."""
    return _file_type(path) == stat.S_IFDIR


def path_is_socket(path: os.PathLike[str]) -> bool:
    """Whether a path is a Unix socket, following symlinks."""
    return _file_type(path) == stat.S_IFSOCK


def path_is_symlink(path: os.PathLike[str]) -> bool:
    """Whether a path is a symlink, even a dangling one."""
    return _file_type(path, follow_symlinks=False) == stat.S_IFLNK


def _file_type(path: os.PathLike[str], *, follow_symlinks: bool = True) -> int | None:
    try:
        return stat.S_IFMT(os.stat(path, follow_symlinks=follow_symlinks).st_mode)
    except OSError as error:
        if error.errno in _MISSING:
            return None
        raise
