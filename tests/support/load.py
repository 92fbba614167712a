"""Clients that submit tasks continuously while faults are injected into a cluster."""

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
        self.response_times: list[tuple[float, float]] = []  # (sent at, responded at) per successful request
        self._history = history
        self._node = node
        self._task = task or history.handler
        self._pause_s = pause_s
        self._count = tasks_per_request
        self._path = path
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, name=f"load through {node.home.name}")

    def __enter__(self) -> Load:
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._stop.set()
        self._thread.join()

    def _run(self) -> None:
        with closing(UnixConnection(self._node.socket, 60)) as connection:
            while not self._stop.wait(self._pause_s):
                tasks = [self._task() for _ in range(self._count)]
                first, *_ = self._history.submit_on(connection, self._node.home.name, tasks, self._path)
                if first.id:
                    self.response_times.append((first.sent_at, first.responded_at))

    def wait_for(self, count: int, timeout_s: float = 60) -> None:
        """Wait for `count` more responses."""
        target = len(self.response_times) + count
        eventually(lambda: len(self.response_times) >= target, timeout_s)

    def first_response_after(self, at: float, timeout_s: float = 60) -> float:
        """Wait for a response to a request sent after `at`, and return its arrival time. Both times are monotonic."""

        def earliest() -> float:
            # The list is chronological, so only its tail needs searching.
            return min(
                (responded_at for sent_at, responded_at in self.response_times[-100:] if sent_at > at), default=0.0
            )

        return eventually(earliest, timeout_s)
