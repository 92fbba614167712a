"""Crashes a daemon at a failpoint in a healthy cluster under load.

One daemon is restarted with a failpoint armed, and the others carry on until it returns. Every acknowledged submission
must finish exactly once, with the same outcome in all stores. The simulator injects a crash around every message
(tests/sim/send_crashes.py); here each scenario has a single crash.
"""

import signal
from collections.abc import Callable

from taskd.util.system.failpoints import VARIABLE
from tests.support.cluster import Daemon
from tests.support.load import Load
from tests.support.replicas import Replicas

# Starts and returns a daemon, given the environment variables that arm a failpoint.
CrashScenario = Callable[[Replicas, dict[str, str]], Daemon]
COMMITS = ("store.before_commit", "store.after_commit", "commit.before", "commit.after")


def crash_at_failpoint(cluster: Replicas, scenario: CrashScenario, point: str, *, is_outage: bool = False) -> None:
    """Crash a daemon at `point` and restart it. `is_outage` means that no scheduler is left, so clients may see
    errors.
    """
    history = cluster.history
    first_index = len(history.submissions)
    _restart_exited_daemons(cluster)  # A failed earlier test may have left a daemon down.
    cluster.wait_until_converged()
    with Load(history, cluster.workers[1]) as load, Load(history, cluster.workers[1], lambda: history.handler(0.05)):
        load.wait_for(5)
        victim = scenario(cluster, {VARIABLE: point})
        assert victim.wait_exit() == -signal.SIGKILL, f"{victim.home.name} should have been killed at {point}"
        _restart_exited_daemons(cluster)
        cluster.wait_until_converged()
        load.wait_for(5)
    cluster.settle()
    if not is_outage:
        assert history.errors_since(first_index) == [], "one scheduler was up the whole time"


def _restart_exited_daemons(cluster: Replicas) -> None:
    for daemon in cluster.daemons:
        if daemon.process is not None and daemon.process.poll() is not None:
            daemon.process = None
        if daemon.process is None:
            daemon.start(wait=False)
