"""Keeps `taskd.sock` answering on a machine whose roles run as separate daemons.

Each such daemon listens under the name of its role. The usual names are symbolic links: to the scheduler's sockets
while it answers, and otherwise to the worker's. Both daemons apply this one rule, so they need no lock: if they act
at the same moment, the next check corrects the links.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import threading
from pathlib import Path

from taskd.util.formats.problem import Problem
from taskd.util.system import paths
from taskd.util.system.own_thread import in_own_thread

CHECK_S = 1.0  # After a crash of the scheduler, the usual path is silent for at most this long.


class UsualSocket:
    """The links next to `own`, the socket at which this daemon already listens."""

    def __init__(self, own: Path) -> None:
        self._own_path = own
        self._usual_path = own.with_name(paths.SOCKET_NAME)
        self._is_leaving = False
        self._error = ""

    def problems(self) -> list[Problem]:
        """The problem to report while the links cannot be set."""
        if not self._error:
            return []
        text = f"the socket {self._usual_path} is lost: {self._error}"
        return [Problem("socket", text, "move that file away, or repair its directory", subject=str(self._usual_path))]

    async def keep_updating(self) -> None:
        """Update the links until cancelled."""
        while True:
            await asyncio.sleep(CHECK_S)
            with contextlib.suppress(OSError):  # No thread can be started now.
                await asyncio.wrap_future(in_own_thread(self.update))  # The file system may hang.

    def leave(self) -> None:
        """Pass the links to the other daemon, or remove them. Call this before the own socket closes."""
        self._is_leaving = True
        self.update()

    def update(self) -> None:
        """Point the links at the first daemon that answers. After an error, the next check tries again."""
        try:
            target = self._first_that_answers()
            files_target = paths.files_socket(target) if target is not None else None
            _set_link(Path(paths.files_socket(str(self._usual_path))), files_target)
            _set_link(self._usual_path, target)
        except OSError as error:
            self._error = str(error)
        else:
            self._error = ""

    def _first_that_answers(self) -> str | None:
        """The path of the scheduler's socket if it answers, or else of the worker's. None if neither does."""
        for role in ("scheduler", "worker"):
            path = self._own_path.with_name(paths.ROLE_SOCKET_NAMES[role])
            if path == self._own_path:
                if not self._is_leaving:
                    return str(path)
            elif paths.answers(str(path)):
                return str(path)
        return None


def _set_link(link: Path, target: str | None) -> None:
    """Point `link` at `target` atomically, or remove it if `target` is None. Raises OSError.

    Only a link or a dead socket is replaced, never another file.
    """
    if link.exists() and not link.is_symlink():
        if not link.is_socket():
            raise FileExistsError(f"another file has taken its place ({link.name})")
        if paths.answers(str(link)):
            return  # A daemon with both roles, or with this path in its settings, listens there.
    if target is None:
        link.unlink(missing_ok=True)
        return
    name = os.path.basename(target)  # Relative, so that the link also works where a container mounts the directory.
    if link.is_symlink() and os.readlink(link) == name:
        return
    temporary = link.with_name(f".{link.name}.{threading.get_native_id()}")
    temporary.unlink(missing_ok=True)
    temporary.symlink_to(name)
    temporary.replace(link)
