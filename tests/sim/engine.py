"""The simulator's event queue, clock and main source of randomness."""

from collections.abc import Callable
from heapq import heappop, heappush
from random import Random
from typing import Any

Action = Callable[..., object]


class Engine:
    """Runs actions in time order. Actions due at the same time run in the order in which they were scheduled."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.now = 0.0
        self.steps = 0
        self._count = 0
        self._heap: list[tuple[float, int, Action, tuple[Any, ...]]] = []

    def at(self, time: float, action: Action, *arguments: Any) -> None:
        """Schedule an action at `time`, which must not be in the past."""
        self._count += 1
        heappush(self._heap, (time, self._count, action, arguments))

    def after(self, delay_s: float, action: Action, *arguments: Any) -> None:
        """Schedule an action `delay_s` seconds from now."""
        self._count += 1
        heappush(self._heap, (self.now + delay_s, self._count, action, arguments))

    def step(self) -> None:
        """Run the next action, if any."""
        if self._heap:
            time, _, action, arguments = heappop(self._heap)
            self.now = max(self.now, time)
            self.steps += 1
            action(*arguments)

    def run_until(self, end: float) -> None:
        """Run all actions due by `end`, and advance the clock to it."""
        heap = self._heap
        while heap and heap[0][0] <= end:
            time, _, action, arguments = heappop(heap)
            self.now = max(self.now, time)
            self.steps += 1
            action(*arguments)
        self.now = max(self.now, end)
