"""Keeps `taskd.sock` working on a machine whose roles run as separate daemons.

Each such daemon listens on a socket named after its role. The default names are symlinks to the scheduler's sockets
while it responds, and otherwise to the worker's. Both daemons apply the same rule, so they need no lock: if they race,
the next check corrects the links.
"""

import asyncio
import contextlib
import os
import threading
from pathlib import Path

from taskd.util.formats.problem import Problem
from taskd.util.system import paths
from taskd.util.system.dedicated_thread import run_in_new_thread
from taskd.util.system.file_status import path_exists, path_is_socket, path_is_symlink

CHECK_S = 1.0  # After a scheduler crash, the default path is dead for at most this long.


class DefaultSocketLinks:
    """Maintains the default socket symlinks next to `role_socket`, on which this daemon already listens."""

    def __init__(self, role_socket: Path) -> None:
        self._role_path = role_socket
        self._default_path = role_socket.with_name(paths.SOCKET_NAME)
        self._is_closing = False
        self._error = ""

    def problems(self) -> list[Problem]:
        """Report a problem while the default socket path, which clients use, cannot be symlinked to a daemon."""
        if not self._error:
            return []
        text = f"the socket {self._default_path} is lost: {self._error}"
        return [
            Problem("socket", text, "move that file away, or repair its directory", subject=str(self._default_path))
        ]

    async def run_once(self) -> None:
        with contextlib.suppress(OSError):  # Out of threads.
            await asyncio.wrap_future(run_in_new_thread(self.update))  # The file system may hang.

    def hand_over(self) -> None:
        """Hand the links over to the other daemon, or remove them. Call this before closing this daemon's socket."""
        self._is_closing = True
        self.update()

    def update(self) -> None:
        """Point the default socket symlinks at the first live daemon. After an error, the next check retries."""
        try:
            target = self._first_live_socket()
            files_target = paths.files_socket(target) if target is not None else None
            _set_link(Path(paths.files_socket(str(self._default_path))), files_target)
            _set_link(self._default_path, target)
        except OSError as error:
            self._error = str(error)
        else:
            self._error = ""

    def _first_live_socket(self) -> str | None:
        """Return the scheduler's socket path if it is live, else the worker's, else None.

        This daemon's own socket counts as live unless it is shutting down.
        """
        for role in ("scheduler", "worker"):
            path = self._role_path.with_name(paths.ROLE_SOCKET_NAMES[role])
            if path == self._role_path:
                if not self._is_closing:
                    return str(path)
            elif paths.is_listening(str(path)):
                return str(path)
        return None


def _set_link(link: Path, target: str | None) -> None:
    """Atomically point `link` at `target`, or remove it if `target` is None.

    Only a symlink or a dead socket is replaced, never another file. Raises OSError.
    """
    if path_exists(link) and not path_is_symlink(link):
        if not path_is_socket(link):
            raise FileExistsError(f"{link.name} exists, but is not a socket or a symlink")
        if paths.is_listening(str(link)):
            return  # A daemon with both roles, or with this path in its settings, listens there.
    if target is None:
        link.unlink(missing_ok=True)
        return
    name = os.path.basename(target)  # Relative, so that the link also works where a container mounts the directory.
    if path_is_symlink(link) and os.readlink(link) == name:
        return
    temporary = link.with_name(f".{link.name}.{threading.get_native_id()}")
    temporary.unlink(missing_ok=True)
    temporary.symlink_to(name)
    temporary.replace(link)
