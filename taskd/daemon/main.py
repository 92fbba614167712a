"""The daemon's lifecycle: opens its components in order (startup.py), serves, and closes them in reverse."""

import asyncio
import contextlib
import faulthandler
import gc
import os
import secrets
import signal
import socket
import sys
import time
from collections.abc import Callable
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path

from taskd.config.settings import Config, changed_keys, key_path
from taskd.config.settings import load as load_config
from taskd.core import events as ev
from taskd.daemon import logs
from taskd.daemon.background import start_background_work
from taskd.daemon.console_log import use_console_format
from taskd.daemon.container_init import fork_from_init
from taskd.daemon.files import Files
from taskd.daemon.https import HttpsServer
from taskd.daemon.join_log import log_leader_changes
from taskd.daemon.logs import log
from taskd.daemon.sd_notify import HealthCheck, Notifier, StartupReporter, SystemdReporter
from taskd.daemon.settings_check import CHECK_S as SETTINGS_CHECK_S
from taskd.daemon.settings_check import INVALID_MESSAGE, SettingsCheck, invalid_file_problem, settings_disk
from taskd.daemon.shell import Shell
from taskd.daemon.startup import (
    Components,
    Resources,
    assemble,
    join_cluster,
    open_store,
    scheduler_settings,
    serve_api,
    start_worker,
    wait_for_users,
)
from taskd.daemon.state_dir import StateDirectory, load_or_create_identity, reserve_socket
from taskd.daemon.stopping import wait_for_local_worker, wait_until_stopped
from taskd.daemon.worker.runners import WorkerRunners
from taskd.errors import ConfigError, DiskUnresponsive, TaskdError
from taskd.protocol.messages import NodeInfo, Role, is_printable
from taskd.schema.cluster import Reloaded
from taskd.store.base import Store
from taskd.store.cluster_name import ClusterMismatchError
from taskd.store.migrations import ObsoleteFormat
from taskd.transport.keyring import Keys, load_keys
from taskd.transport.mesh import Mesh
from taskd.transport.tls import SchedulerKey
from taskd.util.formats.problem import Problem
from taskd.util.system import event_loop, linux, periodic
from taskd.util.system.path_executor import PathExecutor
from taskd.util.system.thread_pool import prestarted_thread_pool
from taskd.version import VERSION

KEY_POLL_S = 0.2
# One Ctrl-C arrives twice if a parent process forwards it, as the loader of the single-file executable does.
REPEATED_CTRL_C_S = 0.2
# The same exit code as for a usage error. Service managers are configured not to restart after it.
EXIT_INVALID_SETTINGS = 2
# Allocations between garbage collections (the default is 700). There is little cyclic garbage, and repeatedly scanning
# all tasks took an eighth of the leader's time.
GC_THRESHOLD = 50_000


def run(roles: tuple[Role, ...], config_path: Path | None, overrides: dict[str, object]) -> int:
    """Run a daemon until it is stopped. Returns the exit code of the process."""
    if os.getpid() == 1:
        fork_from_init()
    try:
        config = load_config(config_path, os.environ, overrides)
        check_host_name(socket.gethostname())
    except TaskdError as error:
        print(f"taskd: {error.message}", file=sys.stderr)  # noqa: T201  # the log may not be set up yet
        return EXIT_INVALID_SETTINGS
    # The service manager's watchdog sends SIGABRT. The traceback shows what the daemon was doing.
    faulthandler.enable()
    try:
        handler = logs.set_up_logging(config.node.log_level, config.node.log_format, os.environ)
        use_console_format(
            handler, config.node.log_level, config.node.log_format, node_display_name(config), config.node.cluster
        )
        gc.freeze()  # Imported modules are never freed.
        gc.set_threshold(GC_THRESHOLD)
        daemon = Daemon(roles, config, lambda: load_config(config_path, os.environ, overrides))
        try:
            return event_loop.run(daemon.run())
        except BaseExceptionGroup as group:
            raise _first_taskd_error(group) or group from None
    except TaskdError as error:
        print(f"taskd: {error.message}", file=sys.stderr)  # noqa: T201  # the log may not be set up yet
        would_fail_again = isinstance(error, ObsoleteFormat | ClusterMismatchError)
        return EXIT_INVALID_SETTINGS if would_fail_again else 1


def _first_taskd_error(group: BaseExceptionGroup[BaseException]) -> TaskdError | None:
    """Return the group's first error if all are TaskdErrors. Otherwise return None: a bug needs its traceback."""
    known, unknown = group.split(TaskdError)
    while isinstance(known, BaseExceptionGroup):
        known = known.exceptions[0]  # type: ignore[assignment] # eventually a leaf
    return known if unknown is None and isinstance(known, TaskdError) else None


class Daemon:
    """A daemon process: startup, signal handling and shutdown."""

    def __init__(self, roles: tuple[Role, ...], config: Config, reload: Callable[[], Config]) -> None:
        self._roles = roles
        self._config = config
        self._key_path = key_path(config)
        self._reload_config = reload
        self._notifier = Notifier(os.environ)
        self._startup = StartupReporter(self._notifier)
        self._is_founder = False  # this process created the cluster key
        self._reload_problems: list[Problem] = []  # key and certificate problems, until the next reload
        self._stop_requested = asyncio.Event()
        self._first_signal: int | None = None  # SIGTERM, SIGINT or SIGUSR2
        self._signalled_at = 0.0
        self._force_stop_requested = asyncio.Event()
        self._reload_requested = asyncio.Event()
        self._key_disk = PathExecutor(str(self._key_path), "the cluster key cannot be read")
        self._settings_disk = settings_disk()
        self._settings_check = SettingsCheck(roles, config, reload)
        self._https: HttpsServer | None = None

    async def run(self) -> int:
        """Open everything, serve, and close everything. Returns the exit code."""
        loop = asyncio.get_running_loop()
        # SIGUSR2 announces a restart. If it arrives before this handler is set, it kills the process, and tasks still
        # keep running.
        for signal_number in (signal.SIGTERM, signal.SIGINT, signal.SIGUSR2):
            loop.add_signal_handler(signal_number, self._on_stop, signal_number)
        loop.add_signal_handler(signal.SIGHUP, self._on_hangup, sys.stderr.isatty())
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGHUP})  # The CLI blocked it until now.
        asyncio.get_running_loop().set_default_executor(prestarted_thread_pool())
        async with AsyncExitStack() as stack:
            config = self._config
            state = StateDirectory.from_settings(config.node, self._roles)
            stack.callback(state.close)
            keys = await self._wait_for_keys()
            if keys is None:
                return 0
            return await self._serve(stack, state, keys)

    def _on_stop(self, signal_number: int) -> None:
        """Handle SIGTERM, SIGINT or SIGUSR2. The first stops the daemon gracefully; a second stops waiting for tasks.

        The first also decides whether this is a restart, which leaves commands running.
        """
        is_repeated_ctrl_c = signal_number == self._first_signal == signal.SIGINT
        if self._first_signal is None:
            self._first_signal = signal_number
            self._signalled_at = time.monotonic()
        elif not is_repeated_ctrl_c or time.monotonic() >= self._signalled_at + REPEATED_CTRL_C_S:
            self._force_stop_requested.set()
        self._stop_requested.set()

    def _on_hangup(self, had_terminal: bool) -> None:
        """Reload the settings on SIGHUP, or stop if the signal means that our terminal was closed."""
        if had_terminal and not sys.stderr.isatty():
            self._stop_requested.set()
        else:
            self._reload_requested.set()

    async def _wait_for_keys(self) -> Keys | None:
        """Return the cluster keys, or None if stopped first. The first scheduler creates the key; workers wait
        for it.
        """
        last_event = ""
        while True:
            try:
                if keys := await self._key_disk.run(self._load_or_create_keys):
                    return keys
                event, advice = "waiting for the cluster key", "import it with `taskd key import`"
            except DiskUnresponsive:
                event, advice = "waiting for the disk of the cluster key", "check its disk, which is not responding"
            if event != last_event:
                last_event = event
                log("warning", event, path=str(self._key_path), advice=advice)
                self._startup.report_waiting(f"the cluster key: {advice} ({self._key_path})")
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._stop_requested.wait(), KEY_POLL_S)
                return None

    def _load_or_create_keys(self) -> Keys | None:
        """Load the cluster key. If there is none, a scheduler creates one, and a worker gets None.

        Runs in another thread. Raises ConfigError.
        """
        keys = self._load_keys()
        if keys is not None or "scheduler" not in self._roles:
            return keys
        new_key = SchedulerKey.generate()
        try:
            new_key.save(self._key_path)
        except ConfigError:
            if keys := self._load_keys():  # Another scheduler created the key first, so use that key.
                return keys
            raise
        self._is_founder = True
        log("info", "a new cluster key was created", path=str(self._key_path), cluster=new_key.fingerprint)
        return Keys(new_key)

    def _load_keys(self) -> Keys | None:
        """Load the key file, or return None if there is none. Raises ConfigError."""
        keys = load_keys(self._key_path)
        if keys is not None and "scheduler" in self._roles and not isinstance(keys.current, SchedulerKey):
            raise ConfigError(f"{self._key_path} holds a worker key: a scheduler needs the cluster's scheduler key")
        return keys

    async def _serve(self, stack: AsyncExitStack, state: StateDirectory, keys: Keys) -> int:
        """Start all components, set up reloading, and run until the daemon stops. Returns the exit code."""
        resources = await self._open_resources(stack, state, keys)
        if resources is None:
            return 0
        components = await assemble(resources, keys, is_founder=self._is_founder)
        await join_cluster(components)
        start_background_work(components)
        self._https = await serve_api(components)
        linux.lock_code_pages()  # Under memory pressure, the kernel evicts code before it kills a task (decision 0119).
        reporter = self._report_started(components)
        components.service.problems.add_checks(self._current_reload_problems, self._settings_check.problems)
        components.background.start(periodic.every(SETTINGS_CHECK_S, self._settings_check.run_once))
        self._key_disk.on_recovered = self._reload_requested.set
        self._settings_disk.on_recovered = self._reload_requested.set
        if self._https is not None:
            self._https.reload_disk.on_recovered = self._reload_requested.set
        components.service.reload = partial(self._reload_for_client, components, reporter)
        components.background.start(self._reload_on_request(components, reporter))
        return await self._run_until_stopped(components, reporter)

    async def _open_resources(self, stack: AsyncExitStack, state: StateDirectory, keys: Keys) -> Resources | None:
        """Open the database, the file store and the runners. Return None if the daemon is stopped meanwhile."""
        config = self._config
        roles = self._roles
        name = node_display_name(config)
        users = await wait_for_users(config, self._stop_requested, self._startup)
        if users is None:
            return None
        identity = load_or_create_identity(state, config.node.id, time.time())
        api_socket = reserve_socket(config.node, roles)
        stack.callback(api_socket.close)
        store: Store | None = None
        loaded: ev.Loaded | None = None
        if "scheduler" in roles:
            opened = await open_store(stack, state, self._stop_requested, config, identity, startup=self._startup)
            if opened is None:
                return None
            store, loaded = opened
        state.claim_for(config.node.cluster)  # Not earlier, because a shared database may reject the name.
        store_id = store.store_id if store is not None else bytes.fromhex(identity.store_id)
        info = NodeInfo(identity.node_id, name, roles, store_id, secrets.randbits(63), VERSION)
        socket_gid = await users.group_id(config.api.socket_group)
        files = Files(state.main / "files", api_socket.path, config, info, socket_gid)
        stack.callback(files.server.close)
        runners: WorkerRunners | None = None
        if "worker" in roles:
            runners = await start_worker(
                stack, state, store_id, api_socket.path, config, keys=keys, files=files, name=name, users=users
            )
            await runners.check_settings()
        return Resources(
            stack=stack,
            config=config,
            state=state,
            socket=api_socket.path,
            info=info,
            users=users,
            files=files,
            store=store,
            loaded=loaded,
            runners=runners,
        )

    def _report_started(self, components: Components) -> SystemdReporter:
        """Report to the log and to the service manager that the daemon is ready."""
        config = self._config
        shell = components.shell
        info = components.resources.info
        path = components.resources.socket
        components.background.start(log_leader_changes(shell, components.service.api.cluster.node_name))
        log(
            "info",
            "started",
            node=info.node_id,
            name=info.name,
            roles=",".join(info.roles),
            socket=path,
            version=VERSION,
        )
        health_check = HealthCheck(path, components.mesh.max_silence_s, config.network.peer_timeout_s)
        reporter = SystemdReporter(self._notifier, components.service, health_check, shell.node.worker)
        self._startup.finish()
        components.background.start(reporter.run())
        return reporter

    # -- Running -------------------------------------------------------------------------------------------------------

    async def _run_until_stopped(self, components: Components, reporter: SystemdReporter) -> int:
        """Wait until the node exits or the daemon is stopped, then shut down gracefully. Return the exit code."""
        shell = components.shell
        runners = components.resources.runners
        shell.exited.add_done_callback(lambda _: self._stop_requested.set())
        await self._stop_requested.wait()
        if runners is None and not shell.exited.done():
            await wait_for_local_worker(shell, components.resources.socket, reporter, self._force_stop_requested)
        if not shell.exited.done():
            grace_s = self._config.worker.stop_grace_s
            is_restarting = self._first_signal == signal.SIGUSR2
            worker = shell.node.worker
            longest_grace_s = grace_s if is_restarting or worker is None else worker.longest_stop_grace_s(grace_s)
            if not is_restarting:
                components.mesh.mark_permanent_stop()
                if runners is not None:
                    runners.runner.kill_tasks_on_close()
            log("info", "restarting: commands continue" if is_restarting else "stopping")
            shell.stop(grace_s, keeps_tasks=is_restarting)
            if runners is not None:
                runners.stop_starting()
            components.background.start(self._force_stop_on_request(shell))
            if not await wait_until_stopped(shell, runners, reporter, grace_s, longest_grace_s):
                log("error", "some tasks did not stop in time")
                return 1
        shell.subscriptions.close()  # Waiting clients get a response before the socket closes.
        status, reason = shell.exited.result()
        log("error" if status else "info", "stopped", reason=reason)
        return status

    async def _force_stop_on_request(self, shell: Shell) -> None:
        """On a second signal, stop waiting for running tasks and their files."""
        await self._force_stop_requested.wait()
        shell.post_event(ev.StopForced("its worker was told a second time to stop"))

    async def _reload_on_request(self, components: Components, reporter: SystemdReporter) -> None:
        """Reload on each SIGHUP, until cancelled."""
        while True:
            await self._reload_requested.wait()
            self._reload_requested.clear()
            components.background.start(self._reload(components, reporter))

    async def _reload_for_client(self, components: Components, reporter: SystemdReporter) -> Reloaded:
        """Reload for `taskd reload`, and return the errors and the settings that need a restart.

        The reload continues if the client disconnects.
        """
        await asyncio.shield(components.background.start(self._reload(components, reporter)))
        problems = self._current_reload_problems() + self._settings_check.errors()
        if self._https is not None:
            problems += self._https.reload_disk.problems()
        if components.resources.runners is not None:
            problems += components.resources.runners.handler_problems()
        errors = [": ".join(filter(None, (problem.text, problem.detail))) for problem in problems]
        return Reloaded(errors, self._settings_check.needs_restart)

    def _current_reload_problems(self) -> list[Problem]:
        return [*self._reload_problems, *self._key_disk.problems(), *self._settings_disk.problems()]

    async def _reload(self, components: Components, reporter: SystemdReporter) -> None:
        """Reload the keys, certificate, settings and handlers. If a disk hangs, reload again once it recovers."""
        reporter.reloading()
        components.audit.close()  # For log rotation: the next line opens the file again.
        results = await asyncio.gather(
            self._reload_keys(components.mesh), self._reload_certificate(), self._reload_settings(components)
        )
        self._reload_problems = [problem for problem in results if problem is not None]
        components.resources.files.server.reload()
        if (runners := components.resources.runners) is not None:
            runners.holds_scheduler_key = isinstance(components.mesh.keyring.keys.current, SchedulerKey)
            await runners.check_settings()
            runners.report_offer()
            if not self._settings_disk.problems():  # Importing the handlers would probably hang too.
                await runners.reload_handlers()
        reporter.reloaded()

    async def _reload_certificate(self) -> Problem | None:
        """Reload the HTTPS certificate and return the problem if it is unusable. HttpsServer reports a hung disk."""
        try:
            if self._https is not None:
                await self._https.reload()
        except DiskUnresponsive:
            return None
        except (ConfigError, OSError) as error:
            return _report_reload_failure("the new certificate cannot be used; the old one stays in use", error)
        return None

    async def _reload_settings(self, components: Components) -> None:
        """Reread and apply the settings. If they are invalid or their disk hangs, keep the current ones."""
        try:
            config = await self._settings_disk.run(self._reload_config)
        except DiskUnresponsive:
            return
        except (TaskdError, OSError) as error:
            log("error", INVALID_MESSAGE, reason=str(error))
            self._settings_check.on_reload_failed(error)
            return
        self._apply_settings(components, config)

    def _apply_settings(self, components: Components, config: Config) -> None:
        """Apply the settings that can change while the daemon runs, and log those that need a restart."""
        reloaded, _ = changed_keys(self._config, config)
        self._settings_check.on_reloaded(config)
        needs_restart = self._settings_check.needs_restart
        logs.set_level(config.node.log_level)
        components.resources.files.server.config = config
        components.service.api.restricted_users = config.api.restricted_users
        if components.shell.node.scheduler is not None:
            components.shell.post_event(ev.SettingsChanged(scheduler_settings(config)))
        if (runners := components.resources.runners) is not None:
            runners.apply_settings(config.worker, config.api.restricted_users)
            runners.supervisor.set_data_limit(components.resources.files.access.store.bytes_max)
            runners.report_offer()
        log("info", "configuration reloaded", changed=",".join(reloaded), needs_restart=",".join(needs_restart))

    async def _reload_keys(self, mesh: Mesh) -> Problem | None:
        """Read the key file again and switch to its keys. Returns the problem if they cannot be used.

        Connections whose key is still accepted stay open.
        """
        try:
            keys = await self._key_disk.run(self._load_keys)
            if keys is None:
                raise ConfigError(f"the cluster key is missing from {self._key_path}")
            is_new = mesh.rotation.update_keys(keys)
        except DiskUnresponsive:
            return None
        except (ConfigError, OSError) as error:
            return _report_reload_failure("the new cluster key cannot be used; the old one stays in use", error)
        if is_new:
            accepted = ",".join(mesh.keyring.fingerprints)
            log("info", "cluster key reloaded", cluster=keys.current.fingerprint, accepted=accepted)
        return None


def _report_reload_failure(text: str, error: Exception) -> Problem:
    """Log that a file could not be reloaded, and return the problem.

    It stays listed until the next reload, because the daemon would not start again with this file.
    """
    log("error", text, reason=str(error))
    return invalid_file_problem(text, error)


def check_host_name(name: str) -> None:
    """Raise ConfigError if other nodes would reject this as a node name or as the `host` label."""
    if not is_printable(name):
        raise ConfigError(
            f"the host name {name!a} has unprintable characters, and other nodes would reject it. "
            "Change it: sudo hostnamectl set-hostname NAME"
        )


def node_display_name(config: Config) -> str:
    """Return the configured node name, or else the host name."""
    return config.node.name or socket.gethostname()
