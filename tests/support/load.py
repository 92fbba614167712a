"""Clients that submit tasks continuously while faults are injected into a cluster."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import closing
from types import TracebackType
from typing import Any

from tests.e2e.history import History
from tests.support.cluster import Daemon, UnixConnection, eventually


class Load:
    """A client that submits through one node in a loop for the duration of a `with` block.

    It records errors in the history and continues. A pause after each response keeps the submission rate below the
    workers' throughput.
    """

    def __init__(
        self,
        history: History,
        node: Daemon,
        task: Callable[[], dict[str, Any]] | None = None,
        *,
        pause_s: float = 0.01,
        tasks_per_request: int = 1,
        path: str = "/v1/tasks",
    ) -> None:
        self.answers: list[tuple[float, float]] = []  # (sent at, responded at) per successful request
        self._history = history
        self._node = node
        self._task = task or history.handler
        self._pause_s = pause_s
        self._count = tasks_per_request
        self._path = path
        self._is_over = threading.Event()
        self._thread = threading.Thread(target=self._run, name=f"load through {node.home.name}")

    def __enter__(self) -> Load:
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._is_over.set()
        self._thread.join()

    def _run(self) -> None:
        with closing(UnixConnection(self._node.socket, 60)) as connection:
            while not self._is_over.wait(self._pause_s):
                tasks = [self._task() for _ in range(self._count)]
                first, *_ = self._history.submit_on(connection, self._node.home.name, tasks, self._path)
                if first.id:
                    self.answers.append((first.asked, first.answered))

    def wait_for(self, count: int, timeout_s: float = 60) -> None:
        """Wait for `count` more responses."""
        wanted = len(self.answers) + count
        eventually(lambda: len(self.answers) >= wanted, timeout_s)

    def first_answer_after(self, at: float, timeout_s: float = 60) -> float:
        """Wait for a response to a request sent after `at`, and return its arrival time. Both times are monotonic."""

        def found() -> float:
            # The list is chronological, so only its tail needs searching.
            return min((answered for asked, answered in self.answers[-100:] if asked > at), default=0.0)

        return eventually(found, timeout_s)
