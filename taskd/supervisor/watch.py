"""What the supervisor looks at while tasks run: memory that ran out, a disk that fills up, and the tasks' progress."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping

from taskd.core.tasks.spec import ErrorInfo
from taskd.ipc.loop import Loop
from taskd.supervisor.disk_guard import DiskGuard
from taskd.supervisor.oom import OomCounter
from taskd.supervisor.starter import ProgressWork
from taskd.supervisor.starters import Crew
from taskd.supervisor.supervised import SupervisedProcess

WATCH_S = 0.25
PROGRESS_LOOKS = 4  # Progress is read every so many looks.
PLACES_MAX = 200  # In one piece of work.


class RunningWatch:
    """Looks after `running` processes, by name. `on_crowding` is called with the one that has to end because it fills
    the disk."""

    def __init__(
        self,
        loop: Loop,
        directory: str,
        running: Mapping[str, SupervisedProcess],
        on_crowding: Callable[[SupervisedProcess, ErrorInfo], None],
    ) -> None:
        self.oom = OomCounter()
        self._loop = loop
        self._running = running
        self._on_crowding = on_crowding
        self._crowding = DiskGuard(directory)
        self._is_watching = False
        self._looks = 0

    def start(self) -> None:
        """Something runs."""
        if not self._is_watching:
            self._is_watching = True
            self._loop.call_later(WATCH_S, self._look)

    def _look(self) -> None:
        self.oom.look(time.monotonic())
        for name, error in self._crowding.find({it.name: it.directory.path for it in self._running.values()}):
            self._on_crowding(self._running[name], error)
        self._looks += 1
        if self._looks % PROGRESS_LOOKS == 0:
            self._read_progress()
        self._is_watching = False
        if self._running:
            self.start()

    def _read_progress(self) -> None:
        places: dict[Crew, list[tuple[str, str]]] = {}
        for it in self._running.values():
            if it.slot >= 0 and it.pid and not it.directory.is_untouched():
                places.setdefault(it.crew, []).append((it.name, it.directory.path))
        for crew, its_places in places.items():
            for first in range(0, len(its_places), PLACES_MAX):
                crew.put(ProgressWork(tuple(its_places[first : first + PLACES_MAX])))
