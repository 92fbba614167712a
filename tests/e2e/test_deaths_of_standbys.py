"""Tests standby crashes before and after a commit, and during handover. See tests/e2e/deaths.py."""

from __future__ import annotations

import pytest

from tests.e2e.deaths import COMMITS, die_between_two_steps
from tests.support.cluster import Daemon
from tests.support.replicas import Replicas


@pytest.mark.parametrize(
    "point", [*(f"{point}:{count}" for point in COMMITS for count in (1, 10)), "send.after.Replicated:10"]
)
def test_a_standby_dies(pair: Replicas, point: str) -> None:
    """Scheduler 2 restarts and crashes while catching up or staying in sync."""

    def story(made: Replicas, env: dict[str, str]) -> Daemon:
        second = made.schedulers[1]
        second.kill()
        return second.start(wait=False, env=env)

    die_between_two_steps(pair, story, point)


def test_a_stand_in_dies_when_it_hands_over(pair: Replicas) -> None:
    """Scheduler 2 takes over from a crashed leader, and crashes while handing leadership back."""

    def story(made: Replicas, env: dict[str, str]) -> Daemon:
        first, second = made.schedulers
        second.kill()
        second.start(env=env)
        made.wait_in_sync(2)
        first.kill()
        made.wait_leader(2, *made.workers)
        first.start(wait=False)
        return second

    die_between_two_steps(pair, story, "send.before.HandOver")
