"""The limit on how often a task may lose its worker."""

from __future__ import annotations

import pytest

from taskd.core.tasks.retry import LOSSES_MAX
from taskd.core.tasks.spec import Outcome, TaskState
from tests.support.core_world import World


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
def test_the_last_of_these_losses_fails_the_task(runs_s: list[int], down_s: int) -> None:
    world = World().cluster()
    (task,) = world.submit()
    for run_s in runs_s:
        world.run(run_s)
        world.crash(11)
        world.run(down_s)
        world.restart(11)
    assert (world.state(task), world.outcomes(task)) == (TaskState.FAILED, [Outcome.LOST] * len(runs_s))


def test_a_short_cut_does_not_end_the_run_time() -> None:
    world = World().cluster()
    (task,) = world.submit()
    world.cut(1, 11)
    world.connect(1, 11)
    world.run(610)
    world.crash(11)
    world.restart(11)
    assert world.record(task).attempts[0].has_run_long
