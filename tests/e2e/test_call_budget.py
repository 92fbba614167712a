"""What one task costs the leader and the worker, in calls of functions. Time is too noisy to guard that.

The budgets catch accidents, such as a loop over all workers for each task. Never repeat the condition of a function in
its caller to save a call. Raise the budget instead, with a reason in the commit message.
"""

from __future__ import annotations

import statistics
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from tests.support.cluster import HANDLERS, Cluster, Daemon, eventually, free_port

ROUNDS = 60
COMMAND = {"argv": ["sleep", "0.05"]}  # The start of a shorter one is reported only on a busy machine.


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    address = f"127.0.0.1:{free_port()}"
    env = {**HANDLERS, "TASKD_NETWORK_MDNS": "false", "PYTHONPATH": str(Path(__file__).parents[2])}
    with pytest.MonkeyPatch.context() as patch, closing(Cluster(tmp_path_factory.mktemp("lab"))) as made:
        patch.setattr(Daemon, "module", "tests.support.counting_daemon")
        patch.setattr(Daemon, "is_forked", False)
        for role, option in ("scheduler", "--listen"), ("worker", "--join"):
            counter = made.directory / f"{role}.calls"
            counter.write_bytes(bytes(8))
            made.add(role, role, option, address, env={**env, "CALL_COUNT": str(counter)}).start()
        eventually(lambda: made.head.ok("GET", "/v1/handlers")["handlers"])
        yield made


@pytest.mark.parametrize(
    ("task", "role", "budget"),
    [
        ({"type": "noop"}, "scheduler", 1050),
        ({"type": "noop"}, "worker", 215),
        (COMMAND, "scheduler", 1310),
        (COMMAND, "worker", 335),
    ],
)
def test_a_task_keeps_to_its_budget_of_calls(lab: Cluster, task: dict[str, Any], role: str, budget: int) -> None:
    def calls() -> int:
        return int.from_bytes((lab.directory / f"{role}.calls").read_bytes(), sys.byteorder)

    def lower_quartile() -> float:
        """Timers add calls to some rounds."""
        costs = []
        for _ in range(ROUNDS):
            before = calls()
            lab.head.ok("POST", "/v1/tasks?wait=60", task)
            costs.append(calls() - before)
        return statistics.quantiles(costs)[0]

    assert lower_quartile() <= budget
