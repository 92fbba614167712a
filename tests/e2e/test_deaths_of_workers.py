"""Workers that die before and after a line of their journal: see deaths.py."""

from __future__ import annotations

import pytest

from tests.e2e.deaths import die_between_two_steps
from tests.support.cluster import Daemon, eventually
from tests.support.replicas import Replicas


@pytest.mark.parametrize(
    "point", ["journal.before:1", "journal.after:1", "journal.before:10", "journal.after:10", "send.after.Finished"]
)
def test_a_worker_dies(pair: Replicas, point: str) -> None:
    """A worker comes back, reports what it left unfinished, and works."""

    def story(made: Replicas, env: dict[str, str]) -> Daemon:
        victim = made.workers[0]
        victim.kill()
        return victim.start(wait=False, env=env)

    die_between_two_steps(pair, story, point)


def has_ended(daemon: Daemon) -> bool:
    """Whether it died already: of results from its life before, while it looked for a scheduler."""
    return daemon.process is not None and daemon.process.poll() is not None


@pytest.mark.parametrize("point", ["journal.sync.before", "journal.sync.after"])
def test_a_worker_dies_while_no_scheduler_is_running(pair: Replicas, point: str) -> None:
    """A worker has results, and there is no scheduler to take them."""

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
