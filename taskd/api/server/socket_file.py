"""Recreates a listening Unix socket's file if something, such as a /tmp cleaner, removes it."""

import asyncio
import contextlib
import logging
import os
import socket
from collections.abc import Callable
from pathlib import Path

from taskd.api.server.unix_socket import open_socket
from taskd.errors import ConfigError
from taskd.util.formats.problem import Problem
from taskd.util.system.dedicated_thread import run_in_new_thread

CHECK_INTERVAL_S = 3.0

_log = logging.getLogger("taskd")


class SocketFile:
    """The socket file at which a daemon listens. Takes the same arguments as `open_socket`."""

    def __init__(self, path: Path, mode: int, gid: int | None) -> None:
        self.path = path
        self.mode = mode  # after `listen`, the file's actual mode
        self._gid = gid
        self._inode = 0
        self._error = ""

    def listen(self) -> socket.socket:
        """Create the file, and return its socket. Raises ConfigError."""
        listener, self.mode = open_socket(self.path, self.mode, self._gid)
        with contextlib.suppress(OSError):  # The file was already removed; `run_once` will notice.
            self._inode = self.path.lstat().st_ino
        return listener

    def problems(self) -> list[Problem]:
        """Return the problem to report while the file cannot be recreated."""
        if not self._error:
            return []
        text = f"the socket {self.path} is lost: {self._error}"
        return [Problem("socket", text, "repair that path, or restart taskd there", subject=str(self.path))]

    async def run_once(self, on_new_listener: Callable[[socket.socket], None]) -> None:
        """Listen again if the file is gone."""
        try:
            listener = await asyncio.wrap_future(run_in_new_thread(self._restore))  # The file system may hang.
        except OSError:
            return  # No thread could be started, or the file just changed. Retry at the next check.
        except ConfigError as error:
            self._error = error.message
        else:
            self._error = ""
            if listener is not None:
                _log.warning("the socket %s was removed, and is being recreated", self.path)
                on_new_listener(listener)

    def _restore(self) -> socket.socket | None:
        """Listen again if the file is gone, and return the new socket; else None. Raises OSError, ConfigError."""
        if not os.path.isdir(self.path.parent):  # A recreated directory would have a different owner or mode.
            raise ConfigError("the socket's directory is gone")
        if not os.path.lexists(self.path):
            return self.listen()
        if self.path.lstat().st_ino != self._inode:  # The file may belong to another daemon.
            raise ConfigError("the socket file was replaced by another file")
        return None
