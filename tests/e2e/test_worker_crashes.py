"""Tests worker crashes before and after a journal write. See tests/e2e/crashes.py."""

import pytest

from tests.e2e.crashes import crash_at_failpoint
from tests.support.cluster import Daemon, eventually
from tests.support.replicas import Replicas


@pytest.mark.parametrize(
    "point", ["journal.before:1", "journal.after:1", "journal.before:10", "journal.after:10", "send.after.Finished"]
)
def test_no_task_is_lost_when_worker_crashes_around_journal_write(pair: Replicas, point: str) -> None:
    """A worker restarts, reports its unfinished attempts, and runs tasks until it crashes."""

    def scenario(cluster: Replicas, env: dict[str, str]) -> Daemon:
        victim = cluster.workers[0]
        victim.kill()
        return victim.start(wait=False, env=env)

    crash_at_failpoint(pair, scenario, point)


def has_exited(daemon: Daemon) -> bool:
    """Whether the daemon has exited. Results from before its restart can trigger the failpoint while it connects."""
    return daemon.process is not None and daemon.process.poll() is not None


@pytest.mark.parametrize("point", ["journal.sync.before", "journal.sync.after"])
def test_no_task_is_lost_when_worker_crashes_while_all_schedulers_are_down(pair: Replicas, point: str) -> None:
    """The worker has results but no scheduler to report them to."""

    def scenario(cluster: Replicas, env: dict[str, str]) -> Daemon:
        victim = cluster.workers[0]
        victim.kill()
        victim.start(wait=False, env=env)
        cluster.history.submit(cluster.workers[1], *[cluster.history.handler(1)] * 8)
        eventually(lambda: has_exited(victim) or cluster.schedulers[0].ok("GET", "/v1/nodes/worker1")["running"])
        for scheduler in cluster.schedulers:
            scheduler.kill()
        return victim

    crash_at_failpoint(pair, scenario, point, is_outage=True)
