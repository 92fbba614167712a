"""The background jobs of a daemon's roles, and how often each makes a pass.

A job that belongs to one component, such as the mesh or a socket, starts with it. Search for `periodic.every`.
"""

from taskd.api.server import socket_file
from taskd.core import events as ev
from taskd.daemon import archive_deletion, archive_retention, file_server_monitor, removed_database
from taskd.daemon.lost_state import LOST_STATE
from taskd.daemon.service import DISK_CHECK_S
from taskd.daemon.startup import Components
from taskd.daemon.status import live_feed
from taskd.daemon.status.problems import CHECK_S as PROBLEMS_CHECK_S
from taskd.daemon.store_reader import HEARTBEAT_POLL_S, LeaderWatch
from taskd.daemon.watch_resync import resync_watches
from taskd.daemon.worker import availability, evictor, gpus, health, services, software, unpacked_data, usage
from taskd.daemon.worker.runners import WorkerRunners
from taskd.protocol.messages import Usage
from taskd.store.base import Store
from taskd.store.sqlite.store import SQLiteStore
from taskd.util.system import periodic


def start_background_work(components: Components) -> None:
    """Start the jobs for this daemon's roles."""
    start = components.background.start
    resources = components.resources
    _start_file_server_jobs(components)
    if resources.runners is not None:
        _start_worker_jobs(components, resources.runners)
    start(periodic.every(PROBLEMS_CHECK_S, components.service.problems.run_once, components.mesh.report_problems))
    if resources.store is None:
        start(periodic.every(archive_deletion.PURGE_S, resources.files.deletion.prune_cache_once))
    else:
        _start_retention_jobs(components)
        _start_scheduler_jobs(components, resources.store)


def _start_file_server_jobs(components: Components) -> None:
    start = components.background.start
    server = components.resources.files.server
    runners = components.resources.runners
    server.start_eagerly(components.mesh)
    start(
        periodic.every(
            file_server_monitor.PEER_CHECK_S,
            server.run_once,
            components.shell,
            components.mesh,
            runners.report_offer if runners is not None else lambda: None,
            first_s=0.0,
            wake=components.shell.subscriptions.new_leader_event(),
        )
    )
    start(periodic.every(file_server_monitor.PING_S, server.ping_once))
    start(periodic.every(socket_file.CHECK_INTERVAL_S, server.restore_socket_once))


def _start_worker_jobs(components: Components, runners: WorkerRunners) -> None:
    start = components.background.start
    shell = components.shell
    assert shell.node.worker is not None

    def report_usage(measured: Usage) -> None:
        shell.post_event(ev.UsageMeasured(measured))

    start(periodic.every(gpus.PERIOD_S, runners.gpus.run_once, first_s=0.0))
    start(periodic.every(usage.PERIOD_S, runners.usage.run_once, report_usage, first_s=0.0))
    start(
        periodic.every(
            evictor.CHECK_S,
            runners.evictor.run_once,
            shell.node.worker.assigned_attempts,
            first_s=0.0,
            wake=runners.evictor.has_work,
        )
    )
    start(components.resources.files.server.serve_space_requests(runners.evictor.reclaim_for_store))
    start(runners.inputs.task_archives.run_prefetcher())
    start(periodic.every(unpacked_data.CHECK_S, runners.unpacked_data.run_once))
    start(
        periodic.every(
            health.CHECK_S,
            runners.health.run_once,
            runners.on_health_changed,
            first_s=0.0,
            wake=runners.health.check_requested,
        )
    )
    start(periodic.every(software.CHECK_S, runners.software.run_once, runners.report_offer))
    start(periodic.every(services.TICK_S, runners.services.run_once))
    start(periodic.every(availability.CHECK_S, runners.availability.run_once, shell, runners.offer))
    # Load handlers in the background: a module may hang, and the service manager would time the daemon out.
    start(runners.pool.load(runners.on_handlers_changed))


def _start_retention_jobs(components: Components) -> None:
    start = components.background.start
    retention = components.service.archive_retention

    def is_state_lost() -> bool:
        return components.service.problems.local_problem(LOST_STATE) is not None

    start(components.resources.files.deletion.ensure_eviction_running())
    start(periodic.every(retention.interval_s(archive_retention.PURGE_S), retention.purge_once, is_state_lost))
    prune_s = retention.interval_s(archive_retention.SNAPSHOT_PRUNE_S)
    start(periodic.every(prune_s, retention.prune_snapshots_once, is_state_lost))


def _start_scheduler_jobs(components: Components, store: Store) -> None:
    start = components.background.start
    shell = components.shell
    service = components.service
    start(resync_watches(shell, store))
    start(components.resources.files.server.serve_claim_checks(store))
    start(store.watch_for_hangs())
    start(periodic.every(live_feed.STEP_S, service.feed.run_once, first_s=0.0, wake=service.feed.summary_requested))
    start(periodic.every(DISK_CHECK_S, service.check_disk_once, first_s=0.0))
    if isinstance(store, SQLiteStore):
        removal = removed_database.DatabaseRemovalCheck(store, shell)
        service.problems.add_checks(removal.problems)
        start(periodic.every(removed_database.CHECK_S, removal.run_once))
    if store.is_shared:
        leader_watch = LeaderWatch(store, shell.post_event, shell.node)
        service.problems.add_checks(leader_watch.problems)
        start(periodic.every(HEARTBEAT_POLL_S, leader_watch.run_once, first_s=0.0))
