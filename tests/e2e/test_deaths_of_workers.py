"""Tests worker crashes before and after a journal write. See tests/e2e/deaths.py."""

from __future__ import annotations

import pytest

from tests.e2e.deaths import die_between_two_steps
from tests.support.cluster import Daemon, eventually
from tests.support.replicas import Replicas


@pytest.mark.parametrize(
    "point", ["journal.before:1", "journal.after:1", "journal.before:10", "journal.after:10", "send.after.Finished"]
)
def test_a_worker_dies(pair: Replicas, point: str) -> None:
    """A worker restarts, reports its unfinished attempts, and runs tasks until it crashes."""

    def story(made: Replicas, env: dict[str, str]) -> Daemon:
        victim = made.workers[0]
        victim.kill()
        return victim.start(wait=False, env=env)

    die_between_two_steps(pair, story, point)


def has_ended(daemon: Daemon) -> bool:
    """Whether the daemon has exited. Results from before its restart can trigger the failpoint while it connects."""
    return daemon.process is not None and daemon.process.poll() is not None


@pytest.mark.parametrize("point", ["journal.sync.before", "journal.sync.after"])
def test_a_worker_dies_while_no_scheduler_is_running(pair: Replicas, point: str) -> None:
    """The worker has results but no scheduler to report them to."""

    def story(made: Replicas, env: dict[str, str]) -> Daemon:
        victim = made.workers[0]
        victim.kill()
        victim.start(wait=False, env=env)
        made.history.submit(made.workers[1], *[made.history.handler(1)] * 8)
        eventually(lambda: has_ended(victim) or made.schedulers[0].ok("GET", "/v1/nodes/worker1")["running"])
        for scheduler in made.schedulers:
            scheduler.kill()
        return victim

    die_between_two_steps(pair, story, point, is_outage=True)
