"""Reports the daemon's state to the service manager (sd_notify): readiness, status, watchdog, reload and stop.

Ready is reported as soon as the socket responds, or when the daemon has to wait for its key or database. A missing
leader only affects the status. The watchdog is pinged only while the daemon is healthy, so a stuck process is restarted
like a dead one. Healthy means that data arrives from peers and the socket responds. The daemon itself watches its child
processes (taskd/util/system/hangs.py).
"""

import asyncio
import contextlib
import os
import socket
import time
from collections.abc import Callable, Mapping

from taskd.daemon.logs import log
from taskd.daemon.service import DaemonService
from taskd.schema.cluster import ClusterView
from taskd.util.system import periodic
from taskd.worker.state.worker import Worker

STATUS_S = 5.0
LEADERLESS_STATUS_S = 0.2
# Check interval while the daemon is unhealthy. Shorter than the watchdog's, because most problems are transient.
UNHEALTHY_POLL_S = 1.0
# A peer silent for this many times `peer_timeout_s` means that the daemon is stuck: otherwise it would have closed the
# connection.
SILENCE_FACTOR = 3.0
RESPONSE_S_MAX = 10.0

SEND_TIMEOUT_S = 1.0  # The service manager normally reads immediately, and must never delay the daemon.
STATUS_CHARS_MAX = 200

_HEALTH_REQUEST = b"GET /healthz HTTP/1.1\r\nHost: taskd\r\nConnection: close\r\n\r\n"


class StartupReporter:
    """Reports on a daemon that is waiting, possibly for days, before it can open its socket."""

    def __init__(self, notifier: Notifier) -> None:
        self._notifier = notifier
        self._timer: asyncio.TimerHandle | None = None

    def report_waiting(self, subject: str) -> None:
        """Report ready with the status "waiting for …", and ping the watchdog until `finish` is called."""
        self._notifier.ready(f"waiting for {subject}")
        if self._timer is None:
            self._ping_watchdog()

    def finish(self) -> None:
        """Stop the watchdog pings, because SystemdReporter takes over."""
        if self._timer is not None:
            self._timer.cancel()

    def _ping_watchdog(self) -> None:
        if self._notifier.watchdog_s is not None:
            self._notifier.watchdog()
            self._timer = asyncio.get_running_loop().call_later(self._notifier.watchdog_s, self._ping_watchdog)


class SystemdReporter:
    """Reports a running daemon's state to the service manager."""

    def __init__(
        self, notifier: Notifier, service: DaemonService, health_check: HealthCheck, worker: Worker | None
    ) -> None:
        self._notifier = notifier
        self._service = service
        self._health_check = health_check
        self._worker = worker
        self._status = ""
        self._unhealthy_reason = ""
        self._is_stopping = False

    async def run(self) -> None:
        """Tell systemd that the daemon is ready, then send status updates and watchdog pings until cancelled.

        Returns immediately if there is no service manager.
        """
        if not self._notifier.is_enabled:
            return
        self._notifier.ready(self._refresh_status())
        async with asyncio.TaskGroup() as group:
            group.create_task(periodic.every(STATUS_S, self.report_status_once, first_s=LEADERLESS_STATUS_S))
            if (watchdog_s := self._notifier.watchdog_s) is not None:
                group.create_task(periodic.every(watchdog_s, self.ping_watchdog_once, watchdog_s, first_s=0.0))

    async def report_status_once(self) -> float | None:
        """Send the status line if it has changed. Repeats sooner while there is no leader."""
        if self._is_stopping:  # `stopping` reports the progress.
            return None
        previous = self._status
        if self._refresh_status() != previous:
            self._notifier.status(self._status)
        return None if self._service.ready().ready else LEADERLESS_STATUS_S

    async def ping_watchdog_once(self, interval_s: float) -> float:
        """Ping the watchdog if the health check passes, so that systemd restarts a daemon that stays stuck.

        Returns the pause until the next pass.
        """
        reason = await self._health_check.unhealthy_reason()
        if not reason:
            self._notifier.watchdog()
        if reason != self._unhealthy_reason:
            if reason:
                log("error", "this daemon is not responding; it will be restarted if this continues", reason=reason)
            else:
                log("info", "this daemon is responding again")
            self._unhealthy_reason = reason
        return min(interval_s, UNHEALTHY_POLL_S) if reason else interval_s

    def reloading(self) -> None:
        """Report that a reload started. Must be followed by `reloaded`."""
        self._notifier.reloading()

    def reloaded(self) -> None:
        self._notifier.ready(self._refresh_status())

    def stopping(self, within_s: float, progress: str = "") -> None:
        """Report that the daemon is stopping, and extend the service manager's stop timeout to `within_s`."""
        self._is_stopping = True
        if not progress and self._worker is not None and self._worker.running_count:
            progress = f"{_pluralize(self._worker.running_count)} to finish"
        self._notifier.stopping(f"stopping: {progress}" if progress else "stopping", within_s)

    def _refresh_status(self) -> str:
        """Recompute, store and return the status line."""
        self._status = status_text(self._service.status(), self._worker)
        return self._status


def status_text(view: ClusterView, worker: Worker | None) -> str:
    """Return the one-line summary of roles, leader, tasks and problems that `systemctl status` shows."""
    parts = [f"{','.join(view.roles)}: {_leadership_text(view)}"]
    if view.by_leader:
        waiting = sum(view.tasks.values()) - view.running
        parts.append(f"{_pluralize(view.workers, 'worker')}, {_pluralize(view.running)} running, {waiting} waiting")
    elif worker is not None:
        parts.append(f"{_pluralize(worker.running_count)} running here, {worker.waiting_count} waiting")
    if view.reason:
        parts.append(view.reason)
    return "; ".join(parts)


def _leadership_text(view: ClusterView) -> str:
    """Describe whether this node leads or follows, for the status line of `systemctl status`."""
    if view.leader is None:
        return "no leader"
    if view.by_leader:
        return "leads"
    replication = next((replica.replication for replica in view.replicas if replica.node_id == view.node_id), None)
    suffix = {"in_sync": ", in sync", "catching_up": ", catching up"}.get(replication or "", "")
    return f"follows {view.leader_name}{suffix}"


def _pluralize(count: int, noun: str = "task") -> str:
    return f"{count} {noun}" if count == 1 else f"{count} {noun}s"


# -- Health check ------------------------------------------------------------------------------------------------------


class HealthCheck:
    """Checks the daemon's health. `silence_s` returns how long the quietest peer has been silent."""

    def __init__(self, socket: str, silence_s: Callable[[], float], peer_timeout_s: float) -> None:
        self._socket = socket
        self._silence_s = silence_s
        self._silence_s_max = SILENCE_FACTOR * peer_timeout_s

    async def unhealthy_reason(self) -> str:
        """Return a description of what is stuck, or "" if the daemon is healthy."""
        silence_s = self._silence_s()
        if silence_s > self._silence_s_max:
            return f"a connected peer was silent for {silence_s:.0f} s"
        if not await self._is_socket_responsive():
            return f"the daemon's own socket {self._socket} is not responding"
        return ""

    async def _is_socket_responsive(self) -> bool:
        """Whether the daemon's API socket responds to a request in time.

        Any response will do, even a rejection, because it shows that the request was processed.
        """
        try:
            async with asyncio.timeout(RESPONSE_S_MAX):
                reader, writer = await asyncio.open_unix_connection(self._socket)
                with contextlib.closing(writer):
                    writer.write(_HEALTH_REQUEST)
                    return (await reader.read(1024)).startswith(b"HTTP/1.1 ")
        except BlockingIOError:
            return True  # Any user can fill the accept queue, which must not get the daemon killed.
        except OSError, TimeoutError:
            return False


# -- Messages (sd_notify) ----------------------------------------------------------------------------------------------


class Notifier:
    """Sends sd_notify messages to the socket in NOTIFY_SOCKET, if it is set."""

    def __init__(self, environ: Mapping[str, str]) -> None:
        self._address = _parse_address(environ.get("NOTIFY_SOCKET", ""))
        self.watchdog_s = _watchdog_s(environ) if self._address else None

    @property
    def is_enabled(self) -> bool:
        return self._address is not None

    def ready(self, status: str) -> bool:
        return self._send("READY=1", _status_field(status))

    def reloading(self) -> bool:
        """Report that the daemon is reloading its configuration. Call `ready` when done."""
        now_us = time.clock_gettime_ns(time.CLOCK_MONOTONIC) // 1000  # Required since systemd 253.
        return self._send("RELOADING=1", f"MONOTONIC_USEC={now_us}")

    def stopping(self, status: str, within_s: float | None = None) -> bool:
        """Report a graceful stop that may take `within_s`. None keeps the service manager's default timeout."""
        extra_lines = [] if within_s is None else [f"EXTEND_TIMEOUT_USEC={round(within_s * 1e6)}"]
        return self._send("STOPPING=1", *extra_lines, _status_field(status))

    def status(self, status: str) -> bool:
        return self._send(_status_field(status))

    def watchdog(self) -> bool:
        """Ping the watchdog. Must be called at least every `watchdog_s` seconds, unless that is None."""
        return self._send("WATCHDOG=1")

    def _send(self, *lines: str) -> bool:
        """Send a message and return whether it succeeded. Best effort: never raises."""
        if self._address is None:
            return False
        with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as channel:
            channel.settimeout(SEND_TIMEOUT_S)
            channel.connect(self._address)
            channel.sendall("\n".join(lines).encode())
            return True
        return False


def _parse_address(name: str) -> str | None:
    """Parse a socket address: a path, or an abstract name prefixed with @. Other kinds are unsupported."""
    if name.startswith("@"):
        return "\0" + name[1:]
    return name if name.startswith("/") else None


def _watchdog_s(environ: Mapping[str, str]) -> float | None:
    """Return the watchdog ping interval (half the timeout), or None if the watchdog is disabled."""
    try:
        period_us = int(environ.get("WATCHDOG_USEC", ""))
        is_ours = int(environ.get("WATCHDOG_PID", os.getpid())) == os.getpid()
    except ValueError:
        return None
    return period_us / 2e6 if is_ours and period_us > 0 else None


def _status_field(text: str) -> str:
    """Format the STATUS field on a single line, so that it cannot inject other sd_notify messages."""
    line = "".join(char if char.isprintable() else " " for char in text)
    return f"STATUS={line[:STATUS_CHARS_MAX]}"
