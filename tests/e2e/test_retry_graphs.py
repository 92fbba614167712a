"""Repeated retries complete random dependency graphs with random failures, and never rerun a successful task."""

import asyncio
import random
import re
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from taskd.cli import main
from taskd.client import AsyncClient, Client
from tests.support.cluster import Cluster

NODES = 10
ARRAY_INDEXES = (1, 2, 3)
# Logs each run, and fails the number of times given in the unit's file.
PROGRAM = """unit=$NODE.${TASKD_INDEX:-0}; echo $unit >>$STATE/runs
[ $(grep -cxF $unit $STATE/runs) -gt $(cat $STATE/$unit) ]"""

Unit = tuple[int, int]  # (node index, array index); the array index is 0 for a single task


@dataclass
class Node:
    """A task or a sweep in the model."""

    units: list[Unit]
    needs: set[Unit] = field(default_factory=set)  # must succeed first
    id: str = ""


class Graph:
    """A random graph on a real cluster, with a model that predicts how often each unit runs."""

    def __init__(self, cluster: Cluster, seed: int, directory: Path) -> None:
        self.api = cluster.head
        self.rng = random.Random(seed)
        self.directory = directory
        self.labels = {"graph": str(seed)}
        self.nodes: list[Node] = []
        self.failures: dict[Unit, int] = {}  # number of runs that fail
        self.runs = Counter[Unit]()
        for index in range(NODES):
            self._submit(index)
        self._predict(set(self.failures))

    def _submit(self, index: int) -> None:
        is_sweep = self.rng.random() < 0.4
        node = Node([(index, number) for number in (ARRAY_INDEXES if is_sweep else (0,))])
        after = []
        for upstream in self.rng.sample(self.nodes, min(index, self.rng.choice((0, 1, 1, 2, 3)))):
            unit = self.rng.choice(upstream.units)
            kind = self.rng.random()
            if kind < 0.15:
                after.append(f"any:{upstream.id}")
            elif kind < 0.45:
                after.append(self._selector(unit))
                node.needs.add(unit)
            else:
                after.append(upstream.id)
                node.needs.update(upstream.units)
        for unit in node.units:
            self.failures[unit] = self.rng.choice((0, 0, 0, 1, 2))
            (self.directory / f"{index}.{unit[1]}").write_text(str(self.failures[unit]))
        task: dict[str, Any] = {"shell": PROGRAM, "after": after, "labels": self.labels}
        task["env"] = {"NODE": str(index), "STATE": str(self.directory)}
        if is_sweep:
            task["array"] = {"numbers": f"1-{len(ARRAY_INDEXES)}"}
        (node.id,) = self.api.ok("POST", "/v1/tasks", task)["ids"]
        self.nodes.append(node)

    def _selector(self, unit: Unit) -> str:
        index, number = unit
        return f"{self.nodes[index].id}.{number}" if number else self.nodes[index].id

    def has_succeeded(self, unit: Unit) -> bool:
        return self.runs[unit] > self.failures[unit]

    @property
    def unfinished(self) -> list[Unit]:
        return [unit for unit in self.failures if not self.has_succeeded(unit)]

    def _predict(self, retried: set[Unit]) -> None:
        """Count a run for each unit that is retried or has never run, provided that its prerequisites succeeded."""
        for node in self.nodes:
            if all(map(self.has_succeeded, node.needs)):
                self.runs.update(unit for unit in node.units if unit in retried or not self.runs[unit])

    def _with_failed_prerequisites(self, units: set[Unit]) -> set[Unit]:
        for node in reversed(self.nodes):
            if units.intersection(node.units):
                units = units | node.needs.intersection(self.unfinished)
        return units

    def retry(self) -> None:
        """Retry by filter, or select one unfinished unit or node by its original ID."""
        unit = self.rng.choice(self.unfinished)
        node = self.nodes[unit[0]]
        kind = self.rng.random()
        if kind < 0.25:
            selection: dict[str, Any] = {"states": ["failed"], "labels": self.labels}
            units = {unit for unit in self.unfinished if self.runs[unit]}
        elif kind < 0.6:
            selection = {"ids": [node.id]}
            units = set(node.units).intersection(self.unfinished)
        else:
            selection = {"ids": [self._selector(unit)]}
            units = {unit}
        self.api.ok("POST", "/v1/tasks/retry", selection)
        self._predict(self._with_failed_prerequisites(units))

    def check(self) -> None:
        query = f"/v1/tasks?state=unfinished&label=graph={self.labels['graph']}"
        while tasks := self.api.ok("GET", query)["tasks"]:
            self.api.ok("POST", "/v1/tasks/wait", {"ids": [task["id"] for task in tasks]})
        runs = Counter((self.directory / "runs").read_text().split())
        assert runs == {f"{index}.{number}": count for (index, number), count in self.runs.items()}


@pytest.mark.parametrize("seed", range(12))
def test_repeated_retries_complete_random_dependency_graph_without_rerunning_successes(
    shared: Cluster, seed: int, tmp_path: Path
) -> None:
    graph = Graph(shared, seed, tmp_path)
    graph.check()
    while graph.unfinished:
        graph.retry()
        graph.check()
    assert graph.runs == {unit: failures + 1 for unit, failures in graph.failures.items()}


def test_retry_returns_new_task_and_warns_of_dependents_that_used_earlier_run(
    shared: Cluster, caplog: pytest.LogCaptureFixture, capsys: pytest.CaptureFixture[str]
) -> None:
    with Client(shared.head.socket) as client:
        first = client.submit_command(["false"], name="first")
        client.submit_command(["true"], after=[first]).wait()
        handler = client.submit_command(["true"], after=[first.ended], name="handler")
        handler.wait()
        warning = f"1 dependent was not retried (stale: it uses an earlier run): {handler.id[-8:]} (handler)"

        async def retry_async() -> str:
            async with AsyncClient(shared.head.socket) as async_client:
                handle = await async_client.handle(first.id)
                return (await handle.retry()).id

        for retry in (lambda: first.retry().id, lambda: asyncio.run(retry_async())):
            caplog.clear()
            new = client.handle(retry())
            assert (new.info().name, caplog.messages) == ("first", [warning])
            new.wait()

    assert main.run(["retry", "--socket", str(shared.head.socket), "-q", first.id]) == 0
    out, err = capsys.readouterr()
    assert (len(out.split()), " ".join(err.split())) == (2, f"taskd: {warning}")


def test_retry_command_suggested_by_wait_completes_pipeline_with_cancelled_step(
    shared: Cluster, capsys: pytest.CaptureFixture[str]
) -> None:
    def taskd(command: str, *args: str) -> int:
        return main.run([command, "--socket", str(shared.head.socket), *args])

    step = {"argv": ["true"], "labels": {"run": "stopped"}}
    first, _ = shared.head.submit({**step, "name": "step", "delay": "1h"}, {**step, "after": ["@step"]})
    taskd("cancel", first)
    assert taskd("wait", "--label", "run=stopped") == 1
    (options,) = re.findall(r"did not succeed: taskd retry (.*)", capsys.readouterr().err)
    assert taskd("retry", *options.split(), "--wait") == 0
    assert len(capsys.readouterr().out.split()) == 2


def test_wait_for_failed_task_returns_while_retry_is_being_written(shared: Cluster) -> None:
    failed = shared.head.submit(*[{"argv": ["false"]}] * 30)
    shared.head.wait(failed)
    with ThreadPoolExecutor() as pool:
        for task_id in failed:
            retry = pool.submit(shared.head.ok, "POST", f"/v1/tasks/{task_id}/retry")
            while not retry.done():
                assert shared.head.wait([task_id], 10)[task_id]["state"] == "failed"
            shared.head.wait(retry.result()["ids"])
