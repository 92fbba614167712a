"""Tests leader crashes before and after a commit. See tests/e2e/crashes.py."""

import pytest

from tests.e2e.crashes import COMMITS, crash_at_failpoint
from tests.support.cluster import Daemon
from tests.support.replicas import Replicas


# The first commit persists the term or the missed changes; the thirtieth is a typical one under load.
@pytest.mark.parametrize("point", [*(f"{point}:{count}" for point in COMMITS for count in (1, 30)), "send.before.Run"])
def test_no_task_is_lost_when_rejoined_leader_crashes_around_commit(pair: Replicas, point: str) -> None:
    """Scheduler 1 restarts, catches up, regains leadership, and crashes at the failpoint."""

    def scenario(cluster: Replicas, env: dict[str, str]) -> Daemon:
        first, second = cluster.schedulers
        first.kill()
        cluster.wait_leader(2, second)
        return first.start(wait=False, env=env)

    crash_at_failpoint(pair, scenario, point)


@pytest.mark.parametrize("point", [f"{point}:2" for point in COMMITS])
def test_no_task_is_lost_when_only_running_scheduler_crashes_around_commit(pair: Replicas, point: str) -> None:
    """Scheduler 1 restarts while the other scheduler is down."""

    def scenario(cluster: Replicas, env: dict[str, str]) -> Daemon:
        first, second = cluster.schedulers
        second.kill()
        first.kill()
        return first.start(wait=False, env=env)

    crash_at_failpoint(pair, scenario, point, is_outage=True)
