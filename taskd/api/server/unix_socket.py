"""Opens the daemon's Unix sockets without ever exposing them with the wrong owner or mode."""

import os
import socket
from pathlib import Path

from taskd.errors import ConfigError

BACKLOG = 512
_GROUP_BITS = 0o070


def open_socket(path: Path, mode: int, gid: int | None) -> tuple[socket.socket, int]:
    """Listen at an unused `path` with this mode and group. Return the socket and the file's actual mode.

    If `gid` is None, or this user may not assign files to that group, the group gets no permissions. The caller removes
    the file when done. Raises ConfigError.
    """
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        # The file inherits the socket's mode, so other users cannot connect before the final mode is set.
        os.fchmod(listener.fileno(), 0o600)
        listener.bind(os.fspath(path))
        mode = _set_access(path, mode, gid)
        listener.listen(BACKLOG)
    except OSError as error:
        listener.close()
        raise ConfigError(f"cannot listen at {path}: {error.strerror or error}") from None
    return listener, mode


def _set_access(path: Path, mode: int, gid: int | None) -> int:
    """Set the file's group and mode, and return the mode. If the group cannot be set, it gets no access."""
    try:
        if gid is None:
            raise PermissionError
        if os.lstat(path).st_gid != gid:  # If the group is already right, no permission to change it is needed.
            os.chown(path, -1, gid)
    except PermissionError:
        mode &= ~_GROUP_BITS
    os.chmod(path, mode)
    return mode
