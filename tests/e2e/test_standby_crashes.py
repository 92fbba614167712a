"""Tests standby crashes before and after a commit, and during handover. See tests/e2e/crashes.py."""

import pytest

from tests.e2e.crashes import COMMITS, crash_at_failpoint
from tests.support.cluster import Daemon
from tests.support.replicas import Replicas


@pytest.mark.parametrize(
    "point", [*(f"{point}:{count}" for point in COMMITS for count in (1, 10)), "send.after.Replicated:10"]
)
def test_no_task_is_lost_when_standby_crashes_around_commit(pair: Replicas, point: str) -> None:
    """Scheduler 2 restarts and crashes while catching up or staying in sync."""

    def scenario(cluster: Replicas, env: dict[str, str]) -> Daemon:
        second = cluster.schedulers[1]
        second.kill()
        return second.start(wait=False, env=env)

    crash_at_failpoint(pair, scenario, point)


def test_no_task_is_lost_when_interim_leader_crashes_while_handing_leadership_back(pair: Replicas) -> None:
    """Scheduler 2 takes over from a crashed leader, and crashes while handing leadership back."""

    def scenario(cluster: Replicas, env: dict[str, str]) -> Daemon:
        first, second = cluster.schedulers
        second.kill()
        second.start(env=env)
        cluster.wait_in_sync(2)
        first.kill()
        cluster.wait_leader(2, *cluster.workers)
        first.start(wait=False)
        return second

    crash_at_failpoint(pair, scenario, "send.before.HandOver")
