"""Daemons that die between two steps, in clusters that work, under load.

One daemon is started again so that it dies at a failure point. The others go on without it until it comes back.
Every submission that was answered ends once, alike in all stores. The simulator plays deaths around each message
(tests/sim/deaths.py); here each story has one of them.
"""

from __future__ import annotations

import signal
from collections.abc import Callable

from taskd.util.system.failpoints import VARIABLE
from tests.support.cluster import Daemon
from tests.support.load import Load
from tests.support.replicas import Replicas

# Starts a daemon that dies at a point, which the second argument has as a variable; returns it.
Story = Callable[[Replicas, dict[str, str]], Daemon]
COMMITS = ("store.before_commit", "store.after_commit", "commit.before", "commit.after")


def die_between_two_steps(whole: Replicas, story: Story, point: str, *, is_outage: bool = False) -> None:
    """Have a daemon die, and come back. `is_outage`: no scheduler is left meanwhile, and clients may see errors."""
    history = whole.history
    begin = len(history.submissions)
    _bring_back(whole)  # Where the test before this one failed, one may be missing.
    whole.wait_until_whole()
    with Load(history, whole.workers[1]) as load, Load(history, whole.workers[1], lambda: history.handler(0.05)):
        load.wait_for(5)
        victim = story(whole, {VARIABLE: point})
        assert victim.wait_exit() == -signal.SIGKILL, f"{victim.home.name} came to {point}, and died of it"
        _bring_back(whole)
        whole.wait_until_whole()
        load.wait_for(5)
    whole.settle()
    if not is_outage:
        assert history.errors_since(begin) == [], "one scheduler was there all the time"


def _bring_back(whole: Replicas) -> None:
    """Start the daemons that have ended."""
    for daemon in whole.daemons:
        if daemon.process is not None and daemon.process.poll() is not None:
            daemon.process = None
        if daemon.process is None:
            daemon.start(wait=False)
