"""The `supervisor` program: listens for the worker, and exits when it is no longer needed.

As a service, it gets a listening socket from the service manager and runs as root. A worker without that service spawns
a supervisor in a separate session, so that Ctrl-C in a terminal reaches only the worker.
"""

import contextlib
import gc
import os
import pwd
import resource
import shlex
import signal
import socket
import sys
import time
from pathlib import Path
from typing import NoReturn

import msgspec
from msgspec import Struct

from taskd.errors import ConfigError
from taskd.util.ipc.frames import FrameStream
from taskd.util.ipc.loop import FrameChannel, Loop
from taskd.util.system import linux, subprograms, user_pool
from taskd.util.system.subprograms import INSTALLED_PATH
from taskd.version import VERSION
from taskd.worker.supervisor import messages as msg
from taskd.worker.supervisor.cgroups import CgroupTree, set_up_delegated_tree
from taskd.worker.supervisor.owner_users import OwnerUsers
from taskd.worker.supervisor.process_tree import kill_leftovers
from taskd.worker.supervisor.supervisor import STOP_GRACE_S, Supervisor
from taskd.worker.supervisor.users import TaskIdentity, reset_inherited_state

LISTEN_FD = 3  # The first file descriptor that the service manager passes.
BACKLOG = 16
IDLE_S_MAX = 60.0  # The supervisor exits after this long with no worker, tasks or unrecorded outcomes.
CHECK_S = 1.0
GC_INTERVAL_S = 30.0
STOP_POLL_S = 0.01
STOP_S_MAX = STOP_GRACE_S + 10.0  # Includes time for the worker to record the final outcomes.
SUBMITTER = "@submitter"  # The worker's task_user, if tasks run as their submitters.


class SupervisorSettings(Struct, frozen=True):
    """Settings provided by root, or by the worker that spawns the supervisor."""

    directory: str
    user: str = ""  # The user that runs tasks. Empty: the supervisor's own user
    allowed_uid: int = 0  # a user that may connect, in addition to root and the supervisor's own user
    submitters: str = ""  # the group whose members' tasks may run as their submitters
    processes_max: int = 16_384
    socket: str = ""


class SupervisorServer:
    """Serves one worker at a time."""

    def __init__(self, settings: SupervisorSettings, listener: socket.socket) -> None:
        """Raises OSError, ConfigError."""
        self._settings = settings
        self._listener = listener
        self._loop = Loop()
        self._channel: FrameChannel | None = None  # the connection to the most recently accepted worker
        self._identity = TaskIdentity.from_name(settings.user) if settings.user else TaskIdentity.current()
        _require_access(settings.directory, self._identity)
        cgroups_or_reason = set_up_delegated_tree()
        self._no_cgroups_reason = cgroups_or_reason if isinstance(cgroups_or_reason, str) else ""
        self._supervisor = Supervisor(
            self._loop,
            self._send,
            f"{settings.directory}/tasks",
            self._identity,
            _load_user_pool(settings, self._identity),
            cgroups_or_reason if isinstance(cgroups_or_reason, CgroupTree) else None,
            cache_directory=f"{settings.directory}/cache",
            submitters=settings.submitters,
            processes_max=settings.processes_max,
        )
        self._worker = ""
        self._last_needed_at = time.monotonic()

    def run(self) -> None:
        """Serve until this process is no longer needed."""
        self._listener.setblocking(False)
        self._listen()
        for signal_number in (signal.SIGTERM, signal.SIGINT):
            self._loop.on_signal(signal_number, self._stop)
        self._exit_if_unneeded()
        self._collect_garbage()
        self._loop.every(GC_INTERVAL_S, self._collect_garbage)
        gc.freeze()  # Forked processes share this memory as long as no process writes to it.
        self._loop.run()
        # Close the listener first, because a worker reconnects as soon as its connection closes and must reach the next
        # supervisor.
        self._listener.close()
        self._supervisor.close()

    def _collect_garbage(self) -> None:
        """Return unused memory to the system.

        Exited shims leave reference cycles and heap fragmentation, which grow to megabytes under load.
        """
        gc.collect()
        linux.release_free_memory()

    def _send(self, message: msg.SupervisorMessage) -> None:
        """Send a message to the worker, if one is connected. Progress reports are dropped under backpressure."""
        if self._channel is None:
            return
        is_progress = isinstance(message, msg.News) and any(event.progress for event in message.started)
        if not (is_progress and self._channel.is_full):  # Progress would pile up if the worker does not read.
            self._channel.send(msg.encode(message))

    def _stop(self) -> None:
        """Stop all tasks, and exit once the worker has recorded their outcomes or STOP_S_MAX has passed."""
        self._supervisor.stop()
        self._loop.call_later(STOP_S_MAX, self._loop.stop)
        self._exit_when_done()

    def _exit_when_done(self) -> None:
        """Stop the event loop once all task processes have exited and any connected worker has their outcomes.

        The worker would report unrecorded outcomes as lost.
        """
        if self._supervisor.is_idle or (self._channel is None and not self._supervisor.has_processes):
            self._loop.stop()
        else:
            self._loop.call_later(STOP_POLL_S, self._exit_when_done)

    def _exit_if_unneeded(self) -> None:
        """Exit after IDLE_S_MAX with no worker or tasks, or if no worker can connect anymore. Runs every CHECK_S."""
        now = time.monotonic()
        if self._channel is not None or not self._supervisor.is_idle:
            self._last_needed_at = now
        # Without the socket file, no worker could find this supervisor.
        is_socket_gone = bool(self._settings.socket) and not os.path.exists(self._settings.socket)
        if now - self._last_needed_at > IDLE_S_MAX:
            self._loop.stop()
        elif is_socket_gone and self._channel is None:
            self._stop()
        else:
            self._loop.call_later(CHECK_S, self._exit_if_unneeded)

    # -- Workers -------------------------------------------------------------------------------------------------------

    def _listen(self) -> None:
        self._loop.watch(self._listener.fileno(), lambda _: self._accept())

    def _accept(self) -> None:
        """Accept a connection from a worker daemon, unless its user is not allowed to start tasks."""
        try:
            connection, _ = self._listener.accept()
        except BlockingIOError, ConnectionError:
            return  # The peer has already disconnected.
        except OSError:  # Too many open files. Back off to avoid a busy loop.
            self._loop.unwatch(self._listener.fileno())
            self._loop.call_later(CHECK_S, self._listen)
            return
        stream = FrameStream(connection)
        if stream.peer_uid not in (0, self._settings.allowed_uid, os.geteuid()):
            _log(f"connection refused: user {stream.peer_uid} may not start tasks")
            stream.close()
            return

        def on_frames(frames: list[bytes]) -> None:
            for frame in frames:
                self._on_message(channel, msg.decode(msg.FROM_WORKER, frame))

        channel = FrameChannel(self._loop, stream, on_frames, lambda reason: self._on_disconnected(channel, reason))

    def _on_message(self, channel: FrameChannel, message: msg.FromWorker | None) -> None:
        """Handle the handshake and the worker's queries, and pass its other messages to `_on_request`."""
        if isinstance(message, msg.Connect):
            self._handle_connect(channel, message)
        elif message is None or channel is not self._channel:
            return  # An unknown message from a newer worker, or a message from a replaced worker.
        elif isinstance(message, msg.Leave):
            if self._supervisor.is_idle:
                self._loop.stop()
        elif isinstance(message, msg.Probe):
            self._send(msg.Alive())
        elif isinstance(message, msg.CheckMachine):
            self._supervisor.check_machine(message.margin, lambda problems: self._send(msg.MachineChecked(problems)))
        elif isinstance(message, msg.FindParts):
            self._send(msg.PartsFound(message.call, self._supervisor.unpacked_parts(message.parts)))
        elif isinstance(message, msg.FindUses):
            self._send(msg.UsesFound(message.call, self._supervisor.last_uses(message.query)))
        elif isinstance(message, msg.CheckDirectories):
            self._send(msg.DirectoriesChecked(message.call, self._supervisor.check_directories(message.query)))
        else:
            self._on_request(channel, message)

    def _on_request(self, channel: FrameChannel, message: msg.FromWorker) -> None:
        """Dispatch a worker's message to the matching `Supervisor` method."""
        if isinstance(message, msg.Configure):
            self._supervisor.on_configure(message)
        elif isinstance(message, msg.StartProcess):
            # The extra descriptor is the start ticket.
            self._supervisor.on_start(message, channel.stream.pop_descriptors(message.descriptors + 1))
        elif isinstance(message, msg.TerminateProcess):
            self._supervisor.on_terminate(message)
        elif isinstance(message, msg.KillProcess):
            self._supervisor.on_kill(message)
        elif isinstance(message, msg.QueryGpus):
            self._supervisor.on_query_gpus(message)
        elif isinstance(message, msg.ShimRequest):
            self._supervisor.pass_to_shim(message)
        elif isinstance(message, msg.ListStored | msg.RemoveStored | msg.FreeSpaceResponse):
            self._supervisor.on_disk_message(message)
        elif isinstance(message, msg.Forget):
            self._supervisor.on_forget(message)

    def _handle_connect(self, channel: FrameChannel, message: msg.Connect) -> None:
        """Accept or decline a connecting worker. An accepted connection replaces the previous one.

        A different worker is declined until the previous worker's tasks have exited. On the first connection, processes
        left behind by a previous supervisor are killed.
        """
        if reason := self._reason_to_decline(message):
            channel.send(msg.encode(msg.Declined(reason)))
            return
        if self._worker not in ("", message.worker) and not self._supervisor.is_idle:
            self._supervisor.forget_all()
            channel.send(
                msg.encode(
                    msg.Declined("the supervisor is still stopping the tasks of another worker", is_temporary=True)
                )
            )
            return
        if self._channel is not None:
            self._channel.close()
            self._channel = None
            self._supervisor.on_disconnect()
        killed = 0 if self._worker else kill_leftovers(message.worker)
        self._worker = message.worker
        self._channel = channel
        welcome = msg.Welcome(
            version=VERSION,
            pid=os.getpid(),
            user=self._identity.name,
            no_cgroups_reason=self._no_cgroups_reason,
            held=self._supervisor.held,
            killed=killed,
            submitters=self._settings.submitters,
            protocol=msg.PROTOCOL,
            code_directory=INSTALLED_PATH,
        )
        self._send(welcome)
        self._supervisor.on_connect(message)

    def _reason_to_decline(self, message: msg.Connect) -> str:
        """Return why tasks cannot run as the user that this worker requests, or "" if they can."""
        if message.user == SUBMITTER and not self._settings.submitters:
            return (
                "tasks cannot run as the users who submitted them until root specifies their group: "
                "run `systemctl edit taskd-tasks`, and add Environment=TASKD_SUBMITTERS=GROUP below [Service]"
            )
        if message.user not in ("", SUBMITTER, self._identity.name):
            return (
                f"the supervisor starts tasks as {self._identity.name!r}, but the worker's task_user is "
                f"{message.user!r}"
            )
        return ""

    def _on_disconnected(self, channel: FrameChannel, reason: str) -> None:
        if channel is self._channel:
            _log(f"the worker disconnected: {reason}")
            self._channel = None
            self._supervisor.on_disconnect()


def exec_supervisor(settings: SupervisorSettings) -> NoReturn:
    """Replace this process with a supervisor. The exec drops the CLI's modules, which would slow down forks."""
    command = subprograms.command("supervisor", msgspec.json.encode(settings).decode())
    os.execve(command[0], command, subprograms.environment(os.environ))  # noqa: S606


def main(arguments: list[str]) -> None:
    """Entry point. The only argument is SupervisorSettings as JSON."""
    settings = msgspec.json.decode(arguments[0], type=SupervisorSettings)
    os.chdir("/")  # Tasks could enter our working directory via /proc/self/cwd, even if its parent is private.
    try:
        reset_inherited_state()
        hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))  # Shims lower the limit again.
        listener = _open_listener(settings)
        SupervisorServer(settings, listener).run()
    except (OSError, ConfigError) as error:
        sys.exit(f"taskd supervisor: {error}")


def _open_listener(settings: SupervisorSettings) -> socket.socket:
    """Return the socket passed by the service manager, or create one. Raises OSError."""
    os.makedirs(settings.directory, 0o711, exist_ok=True)
    if os.environ.get("LISTEN_PID") == str(os.getpid()) and os.environ.get("LISTEN_FDS") == "1":
        os.set_inheritable(LISTEN_FD, False)
        return socket.socket(fileno=LISTEN_FD)
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    with contextlib.suppress(FileNotFoundError):
        os.unlink(settings.socket)
    previous_umask = os.umask(0o177)
    try:
        # A long state directory path does not fit in a Unix socket address, so go through a descriptor.
        parent = os.open(os.path.dirname(settings.socket), os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
        listener.bind(f"/proc/self/fd/{parent}/{os.path.basename(settings.socket)}")
        os.close(parent)
    finally:
        os.umask(previous_umask)
    if settings.allowed_uid:
        os.chown(settings.socket, settings.allowed_uid, -1)
    listener.listen(BACKLOG)
    return listener


def _load_user_pool(settings: SupervisorSettings, task_user: TaskIdentity) -> OwnerUsers | None:
    """Return the pool of per-owner task users, if any.

    Only the system service's supervisor has one, because daemons look for leases in its directory.
    """
    if f"{settings.directory}/users" != user_pool.DIRECTORY:
        return None
    groups = task_user.groups
    if settings.allowed_uid:  # Add the group of the daemon's socket, so that tasks can submit tasks.
        groups += (pwd.getpwuid(settings.allowed_uid).pw_gid,)
    users = OwnerUsers(user_pool.Leases(), tuple(group for group in groups if group))
    return users if users.has_users else None


def _require_access(directory: str, identity: TaskIdentity) -> None:
    """Raise ConfigError if `identity` cannot traverse the path to `directory`."""
    for ancestor in (Path(directory), *Path(directory).parents):
        status = ancestor.stat()
        if identity.uid not in (0, status.st_uid) and not status.st_mode & 0o001:
            if status.st_gid in identity.groups and status.st_mode & 0o010:
                continue
            raise ConfigError(
                f"{identity.name!r} cannot reach {directory}: grant search permission on {ancestor} (chmod o+x "
                f"{shlex.quote(str(ancestor))})"
            )


def _log(text: str) -> None:
    timestamp = "" if "JOURNAL_STREAM" in os.environ else time.strftime("%Y-%m-%d %H:%M:%S ")
    sys.stderr.write(f"{timestamp}{text}\n")
