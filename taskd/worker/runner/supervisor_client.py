"""The worker's client for its supervisor: connects to it or starts it, and reconnects if either is replaced.

Held processes are those that the supervisor already had when the worker connected. Each start request carries a ticket
that only one side can take: the supervisor to start the process, or the worker to withdraw the request
(worker/supervisor/start_ticket.py).
"""

import asyncio
import contextlib
import itertools
import logging
import math
import os
import socket
import subprocess
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Protocol

import msgspec

from taskd.core.tasks.spec import ErrorInfo, Outcome, Report, encode, error_info
from taskd.errors import ConfigError
from taskd.files.directory_query import DirectoryState, LastUse, StateQuery, UseQuery
from taskd.files.eviction import StoredItem
from taskd.files.leftover_files import NO_USAGE
from taskd.util.formats.problem import Problem
from taskd.util.ipc.asyncio_loop import AsyncioWatcher
from taskd.util.ipc.frames import FrameStream, close_all
from taskd.util.ipc.loop import FrameChannel
from taskd.util.system import subprograms
from taskd.worker.runner.base import log_runner_event
from taskd.worker.runner.task_root import choose_task_root
from taskd.worker.supervisor import messages as msg
from taskd.worker.supervisor.machine_check import MACHINE_ERROR
from taskd.worker.supervisor.main import SupervisorSettings
from taskd.worker.supervisor.start_ticket import acquire_ticket, make_ticket

ADDRESS_VARIABLE = "TASKD_SUPERVISOR"  # The socket of a supervisor that runs as a service.
CONNECT_S_MAX = 30.0  # A machine that just booted can be slow.
# A Welcome has a note for every attempt that the supervisor holds, and rejecting it would lose them all.
WELCOME_BYTES_MAX = 1 << 32
RETRY_S = 0.02
EXIT_S_MAX = 2.0
DISMISS_RETRY_S = 30.0
PROBE_S = 1.0
# The supervisor is unresponsive after this many silent PROBE_S intervals. Counting intervals rather than elapsed time
# means that a long pause of the worker itself counts only once.
SILENT_PROBES_MAX = 10
RECONNECT_S_MAX = 10.0  # A lost connection is reported as a problem after this long.
OUTDATED_SUPERVISOR_REASON = "the task supervisor is from before the upgrade and must finish its tasks first"
# Forget is delayed so that it can piggyback on the next start, because waking the supervisor is expensive.
FORGET_DELAY_S = 0.1
SOCKET_NAME = "tasks.sock"


class ProcessListener(Protocol):
    """Receives the events of a supervised process."""

    def on_started(self, start_event: msg.ProcessStarted) -> None:
        """Called when the process starts or reports progress."""

    def on_exited(self, exit_event: msg.ProcessExited) -> None:
        """Called when the process and its descendants have exited."""

    def on_lost(self, name: str, error: ErrorInfo) -> None:
        """Called when the supervisor is lost, and the process with it."""


class SupervisorClient:
    """Starts, signals and tracks this worker's processes through the supervisor."""

    def __init__(
        self, directory: Path, connect: msg.Connect, configure: msg.Configure, settings: SupervisorSettings
    ) -> None:
        """`directory` is the worker's state directory. `settings` apply if the worker has to spawn a supervisor."""
        self.version = ""  # the supervisor's version
        self.pid = 0
        self.user = ""  # the user that runs tasks
        self.failure_reason = ""  # why the supervisor is currently not working
        self.no_cgroups_reason = ""  # why the supervisor cannot enforce limits with cgroups
        self.held: dict[str, msg.HeldProcess] = {}  # the supervisor's processes when the worker started
        self.on_space_request: Callable[[msg.FreeSpaceRequest], None] = self._decline_space_request
        self._connect_message = connect
        self._configure_message = configure
        self._service_socket = os.environ.get(ADDRESS_VARIABLE, "")
        self._directory = directory
        self._settings = msgspec.structs.replace(settings, socket=str(directory.absolute() / SOCKET_NAME))
        self._channel: FrameChannel | None = None
        self._process: subprocess.Popen[bytes] | None = None
        self._listeners: dict[str, ProcessListener] = {}
        self._early_exits: dict[str, msg.ProcessExited] = {}  # exits received before `resume` was called
        self._early_progress: dict[str, list[msg.ProcessStarted]] = {}  # likewise
        # Messages and their descriptors, queued until a supervisor is connected.
        self._unsent_messages: list[tuple[msg.SupervisorMessage, Sequence[int]]] = []
        # The last signal for each process, resent after a reconnect.
        self._last_signals: dict[str, msg.SupervisorMessage] = {}
        self._abandoned: set[str] = set()  # processes reported as lost that later reappeared
        self._to_forget: list[str] = []  # processes whose exits have been journaled
        self._on_gpus: Callable[[msg.GpusChecked], None] = lambda report: None
        self._reconnect_task: asyncio.Task[None] | None = None
        self._connection_lost = asyncio.Event()
        self._next_dismissal_at = -math.inf  # monotonic
        self._protocol = 0  # the supervisor's protocol version
        self._is_outdated = False  # The supervisor runs different code than this worker.
        # Start tickets (start_ticket.py) of processes not yet known to have started.
        self._start_tickets: dict[str, int] = {}
        self._machine_check: asyncio.Future[list[Problem]] | None = None  # the check awaiting the supervisor's reply
        self._pending_calls: dict[int, asyncio.Future[list[Any]]] = {}  # by call number
        self._call_numbers = itertools.count()
        self._silent_probes = 0
        self._disconnected_at = 0.0  # monotonic

    @property
    def is_service(self) -> bool:
        """Whether the supervisor is a system service rather than a child of this worker."""
        return bool(self._service_socket)

    @property
    def runs_tasks_as_other_user(self) -> bool:
        return self.is_service or bool(self._settings.user)

    @property
    def shared_user(self) -> str:
        """The single user that runs all tasks if one is configured instead of the service's per-owner users,
        else "".
        """
        is_configured_user = self._connect_message.user == self.user
        return self.user if self.is_service and is_configured_user else ""

    @property
    def _has_protocol_mismatch(self) -> bool:
        """Whether the connected supervisor speaks a different protocol version and so cannot start our tasks."""
        return self._channel is not None and self._protocol != msg.PROTOCOL

    @property
    def _has_dismissed_recently(self) -> bool:
        """Whether an outdated supervisor was asked to exit too recently to ask again."""
        return time.monotonic() < self._next_dismissal_at

    async def open(self) -> None:
        """Connect to the supervisor, starting one if needed. Raises ConfigError on failure."""
        self._loop = asyncio.get_running_loop()
        try:
            async with asyncio.timeout(CONNECT_S_MAX):
                welcome = await self._connect()
        except (OSError, EOFError, ValueError, TimeoutError) as error:
            self._disconnect()
            subject = (
                f"the service that starts tasks ({self._service_socket})"
                if self._service_socket
                else "the task supervisor"
            )
            raise ConfigError(f"{subject} is not responding: {_describe_error(error)}") from None
        self.held = {process.name: process for process in welcome.held}
        if self._service_socket or self._settings.user:
            log_runner_event(logging.INFO, "tasks run as another user", user=self.user)
        if reason := self.no_cgroups_reason:
            log_runner_event(logging.INFO, "tasks can use more memory and CPU time than they reserved", reason=reason)
        if not self._is_current(welcome):
            log_runner_event(
                logging.WARNING, "the task supervisor is from before the upgrade; it will be replaced when it is idle"
            )
        if welcome.killed:
            log_runner_event(logging.WARNING, "killed processes left by a previous supervisor", killed=welcome.killed)
        self._reconnect_task = asyncio.create_task(self._keep_connected())

    async def close(self) -> None:
        """Disconnect. A supervisor that is not a service exits if it has no tasks."""
        if self._reconnect_task is not None:
            self._reconnect_task.cancel()
            await asyncio.wait([self._reconnect_task])
        self._flush_forgets()
        if not self._service_socket:
            self._send(msg.Leave())
        if not self._service_socket and not self._listeners and self._channel is not None:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(EXIT_S_MAX):
                    await self._connection_lost.wait()
                    while self._process is not None and self._process.poll() is None:  # noqa: ASYNC110
                        await asyncio.sleep(RETRY_S)
        self._disconnect()
        close_all(self._start_tickets.values())
        self._start_tickets.clear()

    def set_data_limit(self, bytes_max: int) -> None:
        self._configure(msgspec.structs.replace(self._configure_message, data_bytes_max=bytes_max))

    def set_configured_gpus(self, names: tuple[str, ...] | None) -> None:
        """Tell the supervisor which GPUs the settings specify. None means all detected GPUs."""
        self._configure(msgspec.structs.replace(self._configure_message, gpus=names))

    def _configure(self, message: msg.Configure) -> None:
        """Store the settings for future connections, and send them now if the supervisor can read them."""
        self._configure_message = message
        if self._channel is not None and not self._has_protocol_mismatch:
            self._send(self._configure_message)

    # -- Retained directories ------------------------------------------------------------------------------------------

    async def directory_states(self, query: StateQuery) -> list[DirectoryState]:
        """Return the states of retained task directories, and remove them if the query requests it.

        The caller must apply a timeout, because no reply arrives if the connection is lost.
        """
        return await self._call(msg.CheckDirectories(next(self._call_numbers), query))

    async def last_uses(self, query: UseQuery) -> list[LastUse | None]:
        """Return the last use of each retained task directory. The caller must apply a timeout: see `_call`."""
        return await self._call(msg.FindUses(next(self._call_numbers), query))

    async def unpacked_parts(self, parts: msg.DataParts) -> list[str]:
        """Return the data archives in `parts` that are unpacked in the cache. The caller must apply a timeout."""
        return await self._call(msg.FindParts(next(self._call_numbers), parts))

    async def _call(self, request: msg.CheckDirectories | msg.FindUses | msg.FindParts | msg.ListStored) -> list[Any]:
        """Send a request to the supervisor and wait for the reply with the same call number.

        The caller must apply a timeout, because no reply arrives if the connection is lost.
        """
        self._pending_calls[request.call] = self._loop.create_future()
        self._send(request)
        try:
            return await self._pending_calls[request.call]
        finally:
            del self._pending_calls[request.call]

    async def list_stored(self, needs: list[msg.TaskNeeds]) -> list[msg.DiskContent]:
        """List what the supervisor stores on each disk, so that the worker can choose what to evict.

        Items in `needs` count as in use. Returns an empty list if the supervisor is unavailable. The caller must apply
        a timeout.
        """
        if self._channel is None or self.problem() is not None:
            return []
        return await self._call(msg.ListStored(next(self._call_numbers), needs))

    def remove_stored(self, device: int, items: list[StoredItem]) -> None:
        """Ask the supervisor to delete evicted items from one disk, unless they were used since `list_stored`."""
        if self._channel is not None:
            self._send(msg.RemoveStored(device, items))

    def send_space_response(self, response: msg.FreeSpaceResponse) -> None:
        """Reply to a request for free disk space that was passed to `on_space_request`."""
        if self._channel is not None:
            self._send(response)

    def _decline_space_request(self, request: msg.FreeSpaceRequest) -> None:
        """Default for `on_space_request`: reply that the worker has nothing to delete."""
        self.send_space_response(msg.FreeSpaceResponse(request.call, NO_USAGE))

    # -- Processes -----------------------------------------------------------------------------------------------------

    def start(self, message: msg.StartProcess, listener: ProcessListener, files: Sequence[int] = ()) -> None:
        """Start a process. Takes ownership of the descriptors in `files`."""
        self._listeners[message.name] = listener
        self._flush_forgets()
        self._send_start(message, files)

    def withdraw_starts(self, reason: str) -> None:
        """Cancel all start requests that the supervisor has not yet accepted, and fail them with MACHINE_ERROR."""
        for name in list(self._listeners):
            if self._withdraw(name):
                self._fail_start(name, reason)

    def _send_start(self, message: msg.StartProcess, files: Sequence[int]) -> None:
        """Send a start request with a new ticket, which allows withdrawing it until the supervisor accepts it.

        While disconnected, the request is queued, and gets its ticket when it is sent.
        """
        if self._has_protocol_mismatch:
            close_all(files)
            self._loop.call_soon(self._fail_start, message.name, OUTDATED_SUPERVISOR_REASON)
            return
        if self._channel is None:
            self._send(message, files)
            return
        try:
            worker_end, supervisor_end = make_ticket()
        except OSError as error:
            close_all(files)
            self._loop.call_soon(
                self._fail_start, message.name, f"the worker cannot start the process: {error.strerror}"
            )
            return
        self._start_tickets[message.name] = worker_end
        self._send(message, [*files, supervisor_end])

    def _withdraw(self, name: str) -> bool:
        """Cancel the request to start process `name`. Return False if the supervisor has already accepted it."""
        if name in self._start_tickets:
            return acquire_ticket(self._start_tickets.pop(name))
        for index, (message, files) in enumerate(self._unsent_messages):
            if isinstance(message, msg.StartProcess) and message.name == name:
                close_all(files)
                del self._unsent_messages[index]
                return True
        return False

    def _fail_start(self, name: str, reason: str) -> None:
        """Notify a process's listener that it failed to start because of a machine error."""
        report = encode(Report(error=error_info(MACHINE_ERROR, reason)))
        self._on_exited(msg.ProcessExited(name, int(Outcome.SPAWN_FAILED), 0.0, time.time(), report))

    def _drop_ticket(self, name: str) -> None:
        """Close the ticket of a process that has started or exited and so can no longer be withdrawn."""
        if name in self._start_tickets:
            os.close(self._start_tickets.pop(name))

    def resume(self, name: str, listener: ProcessListener) -> None:
        """Attach `listener` to a process started by a previous worker, and replay its buffered events."""
        self._listeners[name] = listener
        for start_event in self._early_progress.pop(name, ()):
            self._loop.call_soon(listener.on_started, start_event)
        if (exit_event := self._early_exits.pop(name, None)) is not None:
            self._loop.call_soon(self._on_message, msg.News(exited=(exit_event,)))

    def terminate(self, name: str) -> None:
        """Send SIGTERM to a process and its descendants."""
        self._signal(name, msg.TerminateProcess(name))

    def kill(self, name: str, drop_files_reason: str = "") -> None:
        """Kill a process and its descendants.

        A command's result files are still uploaded unless `drop_files_reason`, which is shown to users, is set.
        """
        self._signal(name, msg.KillProcess(name, drop_files_reason))

    def pass_to_shim(self, message: msg.SignalProcess | msg.EnterProcess) -> None:
        """Send a request to a command's shim, at most once."""
        self._send(message)

    def check_memory(self, name: str, limit_bytes: int) -> None:
        """Kill a process and its descendants if their combined memory usage currently exceeds `limit_bytes`."""
        if self._channel is not None:
            self._send(msg.CheckMemory(name, limit_bytes))

    def start_grace_period(self, name: str, grace_s: float) -> None:
        """Let the descendants of a process outlive it for the next `grace_s`."""
        if self._channel is not None:
            self._send(msg.StartGracePeriod(name, grace_s))

    def query_gpus(self, message: msg.QueryGpus, on_report: Callable[[msg.GpusChecked], None]) -> None:
        """Request a GPU check. `on_report` is not called if the supervisor is disconnected or incompatible."""
        self._on_gpus = on_report
        if self._channel is not None and not self._has_protocol_mismatch:
            self._send(message)

    def _signal(self, name: str, message: msg.SupervisorMessage) -> None:
        """Send a terminate or kill request, and record it so that it can be resent after a reconnect."""
        if name in self._listeners:
            self._last_signals[name] = message
        self._send(message)

    def forget(self, names: Sequence[str]) -> None:
        """Let the supervisor drop these processes, whose exits have been journaled."""
        if not self._to_forget:
            self._loop.call_later(FORGET_DELAY_S, self._flush_forgets)
        self._to_forget += names

    def _flush_forgets(self) -> None:
        if self._to_forget:
            names = self._to_forget
            self._to_forget = []
            self._send(msg.Forget(tuple(names)))

    def _send(self, message: msg.SupervisorMessage, files: Sequence[int] = ()) -> None:
        if self._channel is None:
            self._unsent_messages.append((message, files))
        else:
            self._channel.send(msg.encode(message), files)

    # -- Connection ----------------------------------------------------------------------------------------------------

    async def _connect(self) -> msg.Welcome:
        """Connect to a supervisor, perform the handshake, send the settings, and return its Welcome.

        An outdated supervisor with no tasks is replaced first. Temporary failures are retried indefinitely, so the
        caller must apply a timeout. Raises OSError, EOFError or ValueError.
        """
        while True:
            connection = await self._open_socket()
            stream = FrameStream(connection)
            try:
                if self._service_socket and stream.peer_uid != 0:
                    raise ValueError(f"the supervisor runs as user {stream.peer_uid}, not as root")
                stream.send(msg.encode(self._connect_message))
                stream.flush()
                greeting, *early_messages = await self._next_messages(stream)
            except BaseException as error:
                stream.close()
                if self._service_socket or not isinstance(error, (EOFError, ConnectionError)):
                    raise
                await asyncio.sleep(RETRY_S)
                continue  # The previous worker's supervisor was exiting.
            if not isinstance(greeting, msg.Welcome):
                stream.close()
                _raise_unless_temporary(greeting)
                await asyncio.sleep(RETRY_S)
                continue
            must_keep = greeting.held or self._has_dismissed_recently  # It has tasks, or we just replaced a supervisor.
            if self._is_current(greeting) or must_keep:
                self._on_connected(stream, greeting, early_messages)
                return greeting
            await self._dismiss(stream, greeting.protocol)

    def _on_connected(
        self, stream: FrameStream, welcome: msg.Welcome, early_messages: Sequence[msg.FromSupervisor | None]
    ) -> None:
        """Start using a supervisor after the handshake. `early_messages` arrived together with its Welcome."""
        self.version = welcome.version
        self.pid = welcome.pid
        self.user = welcome.user
        self.failure_reason = ""
        self.no_cgroups_reason = welcome.no_cgroups_reason
        self._protocol = welcome.protocol
        self._is_outdated = not self._is_current(welcome)
        self._channel = FrameChannel(AsyncioWatcher(), stream, self._on_frames, self._on_connection_lost)
        if not self._has_protocol_mismatch:
            self._send(self._configure_message)
        for message in early_messages:
            self._loop.call_soon(self._on_message, message)

    def _is_current(self, welcome: msg.Welcome) -> bool:
        """Whether the supervisor runs the same version and installation of taskd as this worker."""
        expected = (self._connect_message.version, msg.PROTOCOL, subprograms.INSTALLED_PATH)
        return (welcome.version, welcome.protocol, welcome.code_directory) == expected

    async def _dismiss(self, stream: FrameStream, protocol: int) -> None:
        """Ask an idle, outdated supervisor to exit, and wait briefly for it to close the connection."""
        # It may decline because a process is still exiting. Ask again later only if its protocol differs; otherwise it
        # can still start our tasks.
        self._next_dismissal_at = math.inf if protocol == msg.PROTOCOL else time.monotonic() + DISMISS_RETRY_S
        stream.send(msg.encode(msg.Leave()))
        stream.flush()
        with contextlib.suppress(EOFError, TimeoutError):
            async with asyncio.timeout(EXIT_S_MAX):
                while True:
                    await self._next_messages(stream)
        stream.close()
        self._process = None

    async def _open_socket(self) -> socket.socket:
        """Connect to the supervisor's socket, spawning a supervisor if none is running."""
        while True:
            connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
            connection.setblocking(False)
            # A long state directory path does not fit in a Unix socket address, so go through a descriptor.
            directory = os.open(self._directory, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
            socket_path = f"/proc/self/fd/{directory}/{SOCKET_NAME}"
            try:
                await self._loop.sock_connect(connection, self._service_socket or socket_path)
                return connection
            except OSError as error:
                connection.close()
                if self._service_socket:
                    raise
                if self._process is not None and self._process.poll() is not None:
                    self._process = None  # The next call spawns a new supervisor.
                    raise ValueError(f"the supervisor process exited immediately; see {self._log_path}") from error
            finally:
                os.close(directory)
            if self._process is None:
                self._process = self._spawn_supervisor()
            await asyncio.sleep(RETRY_S)

    @property
    def _log_path(self) -> Path:
        return self._directory / "supervisor.log"

    def _spawn_supervisor(self) -> subprocess.Popen[bytes]:
        """Start a supervisor in a separate session, so that it and its tasks can outlive this worker."""
        settings = msgspec.structs.replace(
            self._settings, directory=str(choose_task_root(Path(self._settings.directory)))
        )
        with open(self._log_path, "wb") as log:
            return subprocess.Popen(
                subprograms.command("supervisor", msgspec.json.encode(settings).decode()),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd="/",
                # `stash_loader_variables` has already removed the executable's loader variables. The supervisor
                # outlives this process and its unpacked files, so it must unpack its own.
                env=os.environ,
                start_new_session=True,  # Ctrl-C is for the worker, which decides what happens to tasks.
            )

    async def _next_messages(self, stream: FrameStream) -> list[msg.FromSupervisor]:
        """Wait for the next messages on a new connection, which has no FrameChannel yet. Raises EOFError."""
        arrived = asyncio.Event()
        self._loop.add_reader(stream.fileno(), arrived.set)
        try:
            while True:
                if frames := stream.receive(WELCOME_BYTES_MAX):
                    decoded = (msg.decode(msg.FROM_SUPERVISOR, frame) for frame in frames)
                    return [message for message in decoded if message is not None]
                arrived.clear()
                await arrived.wait()
        finally:
            self._loop.remove_reader(stream.fileno())

    def _disconnect(self) -> None:
        """Close the connection to the supervisor, if any, and complete a pending machine check with no findings."""
        if self._channel is not None:
            self._channel.close()
            self._channel = None
            self._disconnected_at = time.monotonic()
            self._finish_machine_check([])

    def _on_connection_lost(self, reason: str) -> None:
        """Record why the connection broke, and wake `_keep_connected` so that it reconnects."""
        self.failure_reason = reason
        self._channel = None
        self._disconnected_at = time.monotonic()
        self._finish_machine_check([])
        self._connection_lost.set()

    def _on_frames(self, frames: list[bytes]) -> None:
        for frame in frames:
            self._on_message(msg.decode(msg.FROM_SUPERVISOR, frame))

    def _on_message(self, message: msg.FromSupervisor | None) -> None:
        """Dispatch a supervisor message. Any message, even an unknown one (None), proves that it is alive."""
        if self._silent_probes > SILENT_PROBES_MAX:
            self.failure_reason = ""
        self._silent_probes = 0
        if isinstance(message, msg.MachineChecked):
            self._finish_machine_check(message.problems)
        elif isinstance(message, msg.DirectoriesChecked | msg.UsesFound | msg.PartsFound | msg.StoredListed):
            if (future := self._pending_calls.get(message.call)) is not None and not future.done():
                future.set_result(message.results)
        elif isinstance(message, msg.FreeSpaceRequest):
            self.on_space_request(message)
        elif isinstance(message, msg.GpusChecked):
            self._on_gpus(message)
        elif isinstance(message, msg.News):
            for start_event in message.started:
                self._drop_ticket(start_event.name)
                if (listener := self._listeners.get(start_event.name)) is not None:
                    listener.on_started(start_event)
                elif start_event.name in self.held:
                    self._early_progress.setdefault(start_event.name, []).append(start_event)
            for exit_event in message.exited:
                self._on_exited(exit_event)

    def _on_exited(self, exit_event: msg.ProcessExited) -> None:
        """Pass a process exit to its listener, or buffer it until `resume` attaches one.

        The exit of a process that was already reported as lost is discarded.
        """
        self._drop_ticket(exit_event.name)
        self._last_signals.pop(exit_event.name, None)
        if (listener := self._listeners.pop(exit_event.name, None)) is not None:
            listener.on_exited(exit_event)
        elif exit_event.name in self._abandoned:
            self._abandoned.remove(exit_event.name)
            self.forget([exit_event.name])
        elif exit_event.name in self.held:
            self._early_exits[exit_event.name] = exit_event

    # -- Health --------------------------------------------------------------------------------------------------------

    def problem(self) -> Problem | None:
        """Return a Problem if the supervisor is unresponsive, has been unreachable too long, or cannot start tasks."""
        if self._channel is None and time.monotonic() - self._disconnected_at > RECONNECT_S_MAX:
            command = "sudo journalctl -u taskd-tasks" if self._service_socket else f"tail {self._log_path}"
            text = f"the task supervisor cannot be reached or started: {self.failure_reason}"
            return Problem("supervisor", text, f"check its log: {command}")
        restart = "sudo systemctl restart taskd-tasks" if self._service_socket else f"kill -KILL {self.pid}"
        if self._channel is not None and self._silent_probes > SILENT_PROBES_MAX:
            sudo = "sudo " if self._service_socket else ""
            advice = f"if it was stopped: {sudo}kill -CONT {self.pid}; otherwise kill it and its tasks: {restart}"
            return Problem("supervisor", "the task supervisor is not responding", advice)
        if self._has_protocol_mismatch:
            advice = (
                "wait, or kill its tasks and lose their progress since they started or were last snapshotted: "
                f"{restart}"
            )
            return Problem("supervisor", OUTDATED_SUPERVISOR_REASON, advice)
        return None

    def check_machine(self, margin: int) -> asyncio.Future[list[Problem]]:
        """Query the supervisor for problems that prevent it from starting processes. Only one check may run at a time.

        The result is empty if the supervisor is unavailable. `margin` multiplies the required headroom: see
        worker/supervisor/machine_check.py.
        """
        check = self._machine_check = self._loop.create_future()
        if self._channel is None:
            self._finish_machine_check([])
        else:
            self._send(msg.CheckMachine(margin))
        return check

    def _finish_machine_check(self, problems: list[Problem]) -> None:
        if self._machine_check is not None:
            self._machine_check.set_result(problems)
            self._machine_check = None

    async def _keep_connected(self) -> None:
        """Reconnect whenever the connection is lost, and probe the supervisor for hangs. Runs until cancelled.

        An outdated supervisor is replaced once it is idle.
        """
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(PROBE_S):
                    await self._connection_lost.wait()
            if self._connection_lost.is_set():
                log_runner_event(
                    logging.ERROR, "lost the connection to the task supervisor", reason=self.failure_reason
                )
                await self._reconnect()
            elif self._is_outdated and not self._listeners and not self._has_dismissed_recently:
                self._disconnect()
                await self._reconnect()  # The outdated supervisor is now idle, so this replaces it.
            else:
                self._probe()

    def _probe(self) -> None:
        """Count another interval of silence from the supervisor, and declare it hung after too many."""
        if not self._silent_probes:
            self._send(msg.Probe())
        self._silent_probes += 1
        if self._silent_probes > SILENT_PROBES_MAX:
            self.failure_reason = f"it has not responded for {SILENT_PROBES_MAX * PROBE_S:g} s"

    async def _reconnect(self) -> None:
        """Reconnect to the supervisor, retrying indefinitely, and then send the messages queued in the meantime.

        A task process is reported as lost as soon as one connection attempt fails, or if the supervisor no longer has
        it. If it turns out to be still running, it is killed.
        """
        held: set[str] = set()
        known = set(self._listeners)
        previous_supervisor = self._process
        self._process = None
        while self._channel is None:
            try:
                async with asyncio.timeout(CONNECT_S_MAX):
                    held = {process.name for process in (await self._connect()).held}
            except (OSError, EOFError, ValueError, TimeoutError) as error:
                self.failure_reason = _describe_error(error)
                self._report_lost(known)
                await asyncio.sleep(1.0)
        if previous_supervisor is not None and previous_supervisor.poll() is None and self._process is None:
            self._process = previous_supervisor  # Only the connection was lost.
        self._connection_lost.clear()
        self._silent_probes = 0
        self._report_lost(known - held)
        # A process reported as lost must not run concurrently with its retry.
        for name in (known & held) - self._listeners.keys():
            self._abandoned.add(name)
            self.kill(name, "the attempt was abandoned")
        for signal in self._last_signals.values():  # The signal may have been in transit when the connection broke.
            self._send(signal)
        queued = self._unsent_messages
        self._unsent_messages = []
        for message, files in queued:
            if isinstance(message, msg.StartProcess):
                self._send_start(message, files)
            else:
                self._send(message, files)

    def _report_lost(self, names: set[str]) -> None:
        """Report these processes as lost, or as never started if their start requests can still be withdrawn."""
        error = error_info(
            "SupervisorLost", f"the process that starts tasks has died: {self.failure_reason or 'killed'}"
        )
        for name in names & self._listeners.keys():
            if self._withdraw(name):
                self._fail_start(name, error.message)
            else:
                self._last_signals.pop(name, None)
                self._listeners.pop(name).on_lost(name, error)


def _describe_error(error: Exception) -> str:
    if isinstance(error, EOFError):
        return "it closed the connection immediately; check its log"
    return str(error) or f"no response within {CONNECT_S_MAX:g} s"


def _raise_unless_temporary(greeting: msg.FromSupervisor | None) -> None:
    """Raise ValueError for a handshake response other than Welcome, unless it is a temporary rejection."""
    if not isinstance(greeting, msg.Declined):
        raise ValueError("unexpected handshake response from the supervisor")
    if not greeting.is_temporary:
        raise ValueError(greeting.reason)
