"""The limit on how often a task may lose its worker."""

import pytest

from taskd.core.tasks.retry import LOSSES_MAX
from taskd.core.tasks.spec import Outcome, TaskState
from tests.support.core_simulation import CoreSimulation


@pytest.mark.parametrize(
    ("runs_s", "down_s"),
    [
        pytest.param([5, 5, 5], 0, id="three short runs"),
        pytest.param([5, 5, 610, 5, 5, 5], 0, id="a long run resets the count"),
        pytest.param([610] * LOSSES_MAX, 0, id="only long runs"),
        pytest.param([500] * 3, 200, id="a reboot is not run time"),
        pytest.param([500] * 3, 400, id="the grace period is not run time"),
    ],
)
def test_task_fails_after_too_many_worker_losses(runs_s: list[int], down_s: int) -> None:
    simulation = CoreSimulation().cluster()
    (task,) = simulation.submit()
    for run_s in runs_s:
        simulation.run(run_s)
        simulation.crash(11)
        simulation.run(down_s)
        simulation.restart(11)
    assert (simulation.state(task), simulation.outcomes(task)) == (TaskState.FAILED, [Outcome.LOST] * len(runs_s))


def test_brief_network_partition_does_not_reset_measured_run_time_of_attempt() -> None:
    simulation = CoreSimulation().cluster()
    (task,) = simulation.submit()
    simulation.cut(1, 11)
    simulation.connect(1, 11)
    simulation.run(610)
    simulation.crash(11)
    simulation.restart(11)
    assert simulation.record(task).attempts[0].has_run_long
