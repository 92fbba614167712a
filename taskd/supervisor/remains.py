"""What is left of an attempt whose first process has ended: killed, and waited for until nothing is left."""

from __future__ import annotations

import time
from collections.abc import Callable

from taskd.core.tasks.spec import error_info
from taskd.ipc.loop import Loop
from taskd.supervisor.orphans import Strays, has_group
from taskd.supervisor.supervised import SupervisedProcess

LOOK_S = 0.005
WAIT_S_MAX = 10.0  # Killed processes that the kernel holds for longer are left to it, and reported.


class Remains:
    """Calls `on_gone` when nothing is left that a process has started."""

    def __init__(self, loop: Loop, strays: Strays, on_gone: Callable[[SupervisedProcess], None]) -> None:
        self._loop = loop
        self._strays = strays
        self._on_gone = on_gone
        self._waiting: list[tuple[SupervisedProcess, float]] = []  # with the time when it is given up

    def kill(self, process: SupervisedProcess) -> None:
        """Kill everything that it has started, wherever that went."""
        if process.group is not None:
            process.group.kill()
        self._strays.kill(process.name, process.directory.path)

    def remove(self, process: SupervisedProcess) -> None:
        """The process has ended."""
        if self._is_gone(process):
            self._on_gone(process)
            return
        if not self._waiting:
            self._loop.call_soon(self._look)
        self._waiting.append((process, time.monotonic() + WAIT_S_MAX))

    def _is_gone(self, process: SupervisedProcess) -> bool:
        assert process.exit is not None
        if self._strays.find() and self._strays.left_by(process.name, process.directory.path):
            return False
        if process.group is not None and not process.group.is_empty():
            return False
        if process.exit.has_rest:
            self._strays.bury_group(process.pid)
        return not (process.exit.has_rest and has_group(process.pid))

    def _look(self) -> None:
        waiting, self._waiting = self._waiting, []
        for process, give_up_at in waiting:
            self.kill(process)
            if not self._is_gone(process):
                if time.monotonic() < give_up_at:
                    self._waiting.append((process, give_up_at))
                    continue
                process.error = error_info("Unkillable", "it left processes that were killed and do not end")
            self._on_gone(process)
        if self._waiting:
            self._loop.call_later(LOOK_S, self._look)
