"""Fake sweeps with results, for screenshots and tests of large tables."""

import math
import random
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cached_property
from itertools import product
from typing import Any

from taskd.core.tasks.arrays import ARRAY_INDEX_MAX

Values = dict[str, str]
Outcome = dict[str, float | str] | str | None  # a result or a failure reason


@dataclass
class Sweep:
    """A sweep whose first `finished` tasks have finished and whose next `running` tasks are running."""

    id: str
    name: str
    axes: dict[str, list[str]]
    total: int
    finished: int
    running: int
    seconds: float
    outcome: Callable[[Values, random.Random], Outcome]

    @cached_property
    def array_tasks(self) -> list[dict[str, Any]]:
        """The lines of /results."""
        rng = random.Random(7)
        grid = product(*self.axes.values()) if self.axes else [()] * self.total
        return [
            self._array_task(number, dict(zip(self.axes, values, strict=True)), rng)
            for number, values in enumerate(grid, 1)
        ]

    def _array_task(self, number: int, values: Values, rng: random.Random) -> dict[str, Any]:
        array_task = {"index": number, "array": self.id, "parameters": values, "state": "queued", "attempts": 0}
        if number > self.finished + self.running:
            return array_task
        if number > self.finished:
            return array_task | {"state": "running", "attempts": 1}
        outcome = self.outcome(values, rng)
        seconds = round(self.seconds * rng.uniform(0.85, 1.2), 3)
        array_task |= {"attempts": 1, "memory_peak": rng.randrange(205 << 20, 220 << 20)}
        if isinstance(outcome, str):
            return array_task | {
                "state": "failed",
                "exit_code": 1,
                "reason": outcome,
                "seconds": round(seconds / 30, 3),
            }
        return array_task | {"state": "succeeded", "exit_code": 0, "result": outcome, "seconds": seconds}

    @cached_property
    def fields(self) -> dict[str, Any]:
        """The fields that distinguish this sweep from other tasks."""
        states = Counter(array_task["state"] for array_task in self.array_tasks)
        count = {state: states[state] for state in ("queued", "running", "succeeded", "failed", "cancelled")}
        state = "running" if self.running else "failed"
        sweep = {"sweep": self.id, "newest_retry": None, "time_left": 1030 if self.running else None}
        count = {"total": self.total, "unmaterialized": 0, **count}
        return {"id": self.id, "name": self.name, "state": state, "count": count, **sweep}

    def selected(self, indexes: str) -> Iterator[dict[str, Any]]:
        """Yield the tasks in index ranges such as "1-5,9-9", or all tasks if `indexes` is empty."""
        for part in (indexes or f"0-{ARRAY_INDEX_MAX}").split(","):
            first, last = map(int, part.split("-"))
            yield from self.array_tasks[max(0, first - 1) : last]


def _train(values: Values, rng: random.Random) -> Outcome:
    rate = float(values["lr"])
    batch = int(values.get("batch", 64))
    if rate >= 0.1:
        return "FloatingPointError: overflow"
    distance = math.log10(rate) + 2.6 - math.log2(batch / 64) / 5
    loss = 0.16 + distance**2 / 16 + abs(math.log2(batch / 64)) / 40 + rng.uniform(0, 0.03)
    return {"loss": loss, "accuracy": round(1 - loss / 3 - rng.uniform(0, 0.01), 4)}


def _simulate(values: Values, rng: random.Random) -> Outcome:
    temperature = float(values["temperature"])
    if values["size"] == "256" and values["temperature"] == "2.27":
        return "RuntimeError: did not converge"
    order = 1 / (1 + math.exp((temperature - 2.27) * int(values["size"]) ** 0.7 / 2))
    return {"magnetization": abs(order + rng.gauss(0, 0.015)), "energy": -1 - order + rng.gauss(0, 0.02)}


def _compress(values: Values, rng: random.Random) -> Outcome:
    return {"ratio": len(values["codec"]) / 2 + int(values["level"]) / 5 + rng.random() / 2}


def _render(_values: Values, rng: random.Random) -> Outcome:
    return "No space left on device" if rng.random() < 0.01 else None


def _numbers(count: int) -> list[str]:
    return [str(number) for number in range(1, count + 1)]


_RATES = ["1e-4", "2e-4", "5e-4", "0.001", "0.002", "0.005", "0.01", "0.02", "0.05", "0.1"]
_BATCHES = ["16", "32", "64", "128", "256"]
_TEMPERATURES = [f"{1.5 + step / 100:.2f}" for step in range(200)]
_SMALL = {"lr": ["0.1", "0.01", "0.001"], "seed": _numbers(4)}
_MEDIUM = {"seed": _numbers(6), "batch": _BATCHES, "lr": _RATES}
_LARGE = {"seed": _numbers(100), "size": _BATCHES, "temperature": _TEMPERATURES}
_TEXTS = {"codec": ["gzip", "brotli", "zstd", "xz"], "level": ["1", "5", "9"], "run": _numbers(3)}
SWEEPS = {
    "12": Sweep("5eed0012", "first-try", _SMALL, 12, 12, 0, 41, _train),
    "300": Sweep("5eed0300", "learning-rates", _MEDIUM, 300, 230, 16, 260, _train),
    "100000": Sweep("5eed1000", "ising", _LARGE, 100_000, 71_000, 512, 95, _simulate),
    "texts": Sweep("5eed0036", "codecs", _TEXTS, 36, 30, 4, 12, _compress),
    "plain": Sweep("5eed0400", "frames", {}, 400, 290, 24, 75, _render),
}
