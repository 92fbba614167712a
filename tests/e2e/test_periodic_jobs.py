"""Real daemons schedule every periodic job. The tests of a single pass would not notice if one did not."""

import importlib
import inspect
import pkgutil

import taskd.daemon
from taskd.api.server.socket_file import SocketFile
from taskd.fileserver.evictable_replication import EvictableReplicator
from taskd.fileserver.eviction import StoreEvictor
from taskd.fileserver.replication import ArchiveReplicator
from taskd.transport.peer_exchange import PeerExchange
from tests.support.passes import NoSuchJob, run_pass, steppable

# These jobs run only in other setups, whose tests wait for their effects.
CONDITIONAL = {
    "LeaderWatch.run_once",  # postgres/test_shared.py
    "SystemdReporter.ping_watchdog_once",  # daemon/test_systemd_reporter.py
    "SystemdReporter.report_status_once",
}


def periodic_jobs():
    """Return the public methods that are named as periodic jobs."""
    classes = {ArchiveReplicator, EvictableReplicator, PeerExchange, SocketFile, StoreEvictor}
    for module in pkgutil.walk_packages(taskd.daemon.__path__, "taskd.daemon."):
        members = inspect.getmembers(importlib.import_module(module.name), inspect.isclass)
        classes |= {member for _, member in members if member.__module__ == module.name}
    return [job for it in classes for name, job in vars(it).items() if name.endswith("_once") and name[0] != "_"]


def makes_passes(daemon, job):
    try:
        run_pass(daemon, job)
        run_pass(daemon, job)
    except NoSuchJob:
        return False
    return True


def test_scheduler_or_worker_runs_each_periodic_job(fresh):
    fresh.env = fresh.env | steppable()
    fresh.start(1)
    idle = [job for job in periodic_jobs() if not any(makes_passes(daemon, job) for daemon in fresh.daemons)]
    assert {job.__qualname__ for job in idle} == CONDITIONAL
