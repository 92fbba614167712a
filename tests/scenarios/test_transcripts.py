"""Golden-file tests: short scenarios whose events and effects are compared with the transcripts in this directory.

A protocol change shows up as a transcript diff, to be reviewed like code. Set TASKD_WRITE_SCENARIOS=1 to regenerate the
transcripts.
"""

import os
from collections.abc import Callable
from pathlib import Path

import pytest

from taskd.core import effects as fx
from taskd.core import events as ev
from tests.scheduler.schedulers import cluster, submit
from tests.sim.trace_format import brief
from tests.support.core_simulation import CoreSimulation, Host

HERE = Path(__file__).parent


class TranscriptRecorder(CoreSimulation):
    """A simulated cluster that records events and effects, except ticks, commit completions and logging."""

    def __init__(self) -> None:
        super().__init__()
        self.lines: list[str] = []
        self._started_at = self.now

    def handle_event(self, node_id: int, event: ev.Event) -> None:
        if not isinstance(event, ev.Ticked | ev.Committed):
            self._write(node_id, f"hears {brief(event)}")
        super().handle_event(node_id, event)

    def execute(self, node_id: int, host: Host, effect: fx.Effect) -> None:
        if not isinstance(effect, fx.Log):
            self._write(node_id, f"does {brief(effect)}")
        super().execute(node_id, host, effect)

    def add_heading(self, text: str) -> None:
        """Add a heading that describes the next step."""
        self.lines += ["", f"-- {text}", ""]

    def _write(self, node_id: int, text: str) -> None:
        roles = self.hosts[node_id].node.info.roles
        name = f"{'s' if 'scheduler' in roles else 'w'}{node_id}"
        self.lines.append(f"{self.now - self._started_at:8.3f} {name:>4} {text}")


def a_task_runs(simulation: TranscriptRecorder) -> None:
    """One scheduler and one worker find each other; a task is accepted, handed out, and ends."""
    cluster(simulation, 1, 1)
    simulation.add_heading("a client submits a task")
    (task,) = submit(simulation, 1)
    simulation.add_heading("its process ends")
    simulation.exit_task(task)


def a_worker_is_lost(simulation: TranscriptRecorder) -> None:
    """A worker dies with a task; after the grace another attempt begins elsewhere."""
    cluster(simulation, 1, 2)
    simulation.add_heading("a client submits a task")
    (task,) = submit(simulation, 1)
    simulation.add_heading("its worker dies")
    simulation.crash(simulation.workers_of(task)[0])
    simulation.run(60.0)
    simulation.add_heading("the second process ends")
    simulation.exit_task(task)


def the_leader_is_lost(simulation: TranscriptRecorder) -> None:
    """The leader dies with a task running; the standby leads, the task goes on, and the lower id returns."""
    cluster(simulation, 2, 1)
    simulation.add_heading("a client submits a task")
    (task,) = submit(simulation, 1)
    simulation.add_heading("the leader dies")
    simulation.crash(1)
    simulation.run(1.0)
    simulation.add_heading("the process of the task ends")
    simulation.exit_task(task)
    simulation.add_heading(
        "the old leader returns, catches up, and is handed the lead when it has been well for a while"
    )
    simulation.restart(1)
    simulation.run(20.0)


def both_sides_of_a_cut_work(simulation: TranscriptRecorder) -> None:
    """A cut divides two schedulers, each with a worker: both lead, and what both decided about one task is joined."""
    cluster(simulation, 2, 2)
    simulation.add_heading("a client submits a task")
    (task,) = submit(simulation, 1)
    simulation.add_heading("the network is cut in two")
    worker = simulation.workers_of(task)[0]
    other = 23 - worker
    for node_a, node_b in ((1, 2), (1, worker), (2, other)):
        simulation.cut(node_a, node_b)
    simulation.run(8.0)
    simulation.add_heading("the process ends, where node 2 leads")
    simulation.exit_task(task)
    simulation.add_heading("node 1 gives up the worker that is out of its reach, and has the task run again")
    simulation.run(30.0)
    simulation.add_heading("the cut is healed")
    for node_a, node_b in ((1, 2), (1, worker), (2, other)):
        simulation.connect(node_a, node_b)
    simulation.run(20.0)


def an_empty_disk_joins(simulation: TranscriptRecorder) -> None:
    """The scheduler with the lowest id comes with an empty disk: it takes everything before it leads."""
    cluster(simulation, 2, 0)
    simulation.add_heading("a client submits two tasks for later")
    for _ in range(2):
        submit(simulation, 1, not_before_utc=simulation.utc + 3600.0)
    simulation.add_heading("the leader's machine dies, with its disk")
    simulation.crash(1)
    simulation.run(1.0)
    simulation.add_heading("it comes back with an empty one")
    simulation.wipe(1)
    simulation.run(20.0)


SCENARIOS: list[Callable[[TranscriptRecorder], None]] = [
    a_task_runs, a_worker_is_lost, the_leader_is_lost, both_sides_of_a_cut_work, an_empty_disk_joins,
]  # fmt: skip


@pytest.mark.parametrize("story", SCENARIOS, ids=lambda story: story.__name__)
def test_simulated_cluster_scenario_matches_golden_event_transcript(
    story: Callable[[TranscriptRecorder], None],
) -> None:
    simulation = TranscriptRecorder()
    story(simulation)
    text = f"{story.__doc__}\n" + "\n".join(["", *simulation.lines]) + "\n"
    path = HERE / f"{story.__name__}.txt"
    if os.environ.get("TASKD_WRITE_SCENARIOS"):
        path.write_text(text, encoding="utf-8")
    assert path.read_text(encoding="utf-8") == text, "run: TASKD_WRITE_SCENARIOS=1 .venv/bin/pytest tests/scenarios"


def test_every_transcript_has_a_scenario() -> None:
    assert {path.stem for path in HERE.glob("*.txt")} == {scenario.__name__ for scenario in SCENARIOS}
