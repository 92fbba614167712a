"""Tests leader crashes before and after a commit. See tests/e2e/deaths.py."""

from __future__ import annotations

import pytest

from tests.e2e.deaths import COMMITS, die_between_two_steps
from tests.support.cluster import Daemon
from tests.support.replicas import Replicas


# The first commit persists the term or the missed changes; the thirtieth is a typical one under load.
@pytest.mark.parametrize("point", [*(f"{point}:{count}" for point in COMMITS for count in (1, 30)), "send.before.Run"])
def test_a_leader_dies_when_it_has_come_back(pair: Replicas, point: str) -> None:
    """Scheduler 1 restarts, catches up, regains leadership, and crashes at the failpoint."""

    def story(made: Replicas, env: dict[str, str]) -> Daemon:
        first, second = made.schedulers
        first.kill()
        made.wait_leader(2, second)
        return first.start(wait=False, env=env)

    die_between_two_steps(pair, story, point)


@pytest.mark.parametrize("point", [f"{point}:2" for point in COMMITS])
def test_the_only_leader_dies(pair: Replicas, point: str) -> None:
    """Scheduler 1 restarts while the other scheduler is down."""

    def story(made: Replicas, env: dict[str, str]) -> Daemon:
        first, second = made.schedulers
        second.kill()
        first.kill()
        return first.start(wait=False, env=env)

    die_between_two_steps(pair, story, point, is_outage=True)
