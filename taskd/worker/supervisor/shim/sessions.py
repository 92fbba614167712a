"""Accepts client streams into an attempt from its shim, and opens the session that each client requests."""

import contextlib
import os
import socket
import termios
import time
from collections.abc import Callable, Sequence
from typing import Annotated, Literal

import msgspec
from msgspec import Meta, Struct

from taskd.util.ipc.frames import close_all
from taskd.util.ipc.stream_frames import (
    LOOPBACK,
    TASK_TERMINAL,
    FrameKind,
    StreamEnd,
    build_stream_request,
    set_reset_on_close,
)
from taskd.util.system import programs
from taskd.worker.supervisor.messages import EnterProcess
from taskd.worker.supervisor.shim.command import SETUP_FAILED_STATUS, NotStarted
from taskd.worker.supervisor.shim.session import AttemptSession

SESSIONS_MAX = 200  # Each has up to four descriptors, and a shim has 1024.
OPEN_TIMEOUT_S = 30.0
PORT_TIMEOUT_S = 0.1  # On loopback, connecting takes longer only if the program is not accepting connections.
_LISTEN = b"0A"  # the state of a listening socket in /proc/net/tcp
IUTF8 = 0o40000  # Makes the terminal erase whole UTF-8 characters. Missing from the termios module.

StartCommand = Callable[[Sequence[str], dict[str, str], Sequence[int]], int]
"""Starts another process in the attempt, given argv, extra variables and descriptors. Raises NotStarted."""


class OpenRequest(Struct, frozen=True):
    """The payload of an OPEN frame.

    Attributes:
        kind: "terminal" starts `argv` on a new terminal called `name`, unless it already exists. "attach" requires an
            existing terminal. "process" starts `argv` with pipes. "port" connects to the task's port, and "describe"
            only queries that port, which is 0 until a program listens on it.
        argv: Empty for a shell.
        term: The client's TERM variable.
        port: Overrides the port that the task was assigned.
    """

    kind: Literal["terminal", "attach", "process", "port", "describe"]
    name: str = ""
    argv: tuple[str, ...] = ()
    term: str = ""
    rows: int = 24
    columns: int = 80
    port: Annotated[int, Meta(ge=0, le=65535)] = 0


_decode_request = msgspec.json.Decoder(OpenRequest).decode


class Sessions:
    """All client sessions of one attempt.

    Attributes:
        port: The task's port, or 0 if it has none.
        start_command: Set once the task's command has started.
        task_terminal: The command's end of the task's terminal and its TERM value, once a client has attached.
    """

    def __init__(self, *, has_terminal: bool) -> None:
        self.port = 0
        self.start_command: StartCommand | None = None
        self.task_terminal: tuple[int, str] | None = None
        self._awaits_terminal = has_terminal
        self._handshake_deadlines: dict[StreamEnd, float] = {}  # streams that have no session yet
        self._sessions: list[AttemptSession] = []
        self._terminals: dict[str, AttemptSession] = {}

    def __bool__(self) -> bool:
        return bool(self._handshake_deadlines or self._sessions)

    @property
    def are_open(self) -> bool:
        return bool(self._sessions)

    def connect(self, message: EnterProcess) -> None:
        """Connect to a client's stream, which then has OPEN_TIMEOUT_S to send its request.

        Does nothing on error or if too many streams are waiting; the client then retries.
        """
        if len(self._handshake_deadlines) < SESSIONS_MAX // 4:
            with contextlib.suppress(OSError):
                stream = StreamEnd(message.socket, build_stream_request(message.stream, "task", message.key))
                self._handshake_deadlines[stream] = time.monotonic() + OPEN_TIMEOUT_S

    def choose_port(self) -> None:
        """Find a free port. Raises OSError."""
        with socket.socket() as probe:
            probe.bind((LOOPBACK, 0))
            self.port = probe.getsockname()[1]

    def descriptors(self) -> tuple[list[int], list[int]]:
        """Return the (readers, writers) descriptors to wait on before the next `advance`."""
        readers = [stream.fileno() for stream in self._handshake_deadlines]
        writers: list[int] = []
        for session in self._sessions:
            session.add_descriptors(readers, writers)
        return readers, writers

    def advance(self) -> None:
        """Respond to new clients, drop overdue ones, and relay the data of all sessions, without blocking.

        Call this after each wait, and at least once a second.
        """
        for stream, deadline in list(self._handshake_deadlines.items()):
            frames = stream.receive()
            if frames and not stream.is_closed:
                kind, payload = frames[0]
                if kind == FrameKind.OPEN:
                    self._handle_open(stream, payload)
                    continue
            if stream.is_closed or time.monotonic() > deadline:
                del self._handshake_deadlines[stream]
                stream.close()
        for session in self._sessions:
            session.advance()
        self._remove_closed_sessions()

    def on_task_started(self, pid: int) -> None:
        """Hand the task's terminal over to its command: close the shim's copy, and tie the session to this process."""
        if self.task_terminal is not None:
            os.close(self.task_terminal[0])
            self.task_terminal = None
            if TASK_TERMINAL in self._terminals:
                self._terminals[TASK_TERMINAL].pid = pid

    def on_child_exited(self, pid: int, status: int) -> None:
        for session in self._sessions:
            if session.pid == pid and session.status is None:
                session.status = status

    def on_task_finished(self) -> None:
        """Kill the processes started by clients. The sessions stay open until their remaining output is sent."""
        self.start_command = None
        for session in self._sessions:
            if session is not self._terminals.get(TASK_TERMINAL):
                session.interrupt("the task has finished")
        self._remove_closed_sessions()

    def close(self) -> None:
        """Disconnect all interactive clients, including those still connecting, because the task has finished."""
        for stream in self._handshake_deadlines:
            stream.close()
        for session in self._sessions:
            session.send_rejection("the task has finished")
            session.close()
        self.on_task_started(pid=0)  # Closes the task's terminal if no command has taken it.

    def _remove_closed_sessions(self) -> None:
        if any(session.is_closed for session in self._sessions):
            self._sessions = [session for session in self._sessions if not session.is_closed]
            self._terminals = {name: session for name, session in self._terminals.items() if not session.is_closed}

    # -- Opening -------------------------------------------------------------------------------------------------------

    def _handle_open(self, stream: StreamEnd, content: bytes) -> None:
        """Respond to a client's OPEN frame with OPENED or REFUSED, and attach its stream to the requested session.

        A stream without a session stays in `_handshake_deadlines` until the client reads the response and closes it.
        """
        try:
            request = _decode_request(content)
            session = self._open(request)
            port = request.port or self.port
            should_report_port = session is None and port and _is_listening(port)
        except NotStarted as failure:
            stream.send_json(FrameKind.REFUSED, message=failure.error.message, exit_code=failure.status)
        except (OSError, ValueError, RecursionError) as error:
            message = error.strerror if isinstance(error, OSError) and error.strerror else str(error)
            stream.send_json(FrameKind.REFUSED, message=message, exit_code=SETUP_FAILED_STATUS)
        else:
            stream.send_json(FrameKind.OPENED, port=port if should_report_port else 0)
            if session is not None:
                del self._handshake_deadlines[stream]
                session.attach(stream)

    def _open(self, request: OpenRequest) -> AttemptSession | None:
        """Find or create the terminal, process or port-forwarding session that a client requests.

        Returns None for "describe", which needs no session. Raises NotStarted, OSError, ValueError.
        """
        if request.kind == "describe":
            return None
        if request.kind in ("terminal", "attach") and request.name in self._terminals:
            session = self._terminals[request.name]
        elif request.kind == "attach":
            raise ValueError("the terminal is closed")
        elif len(self._sessions) >= SESSIONS_MAX:
            raise ValueError(f"the task already has {SESSIONS_MAX} connections")
        else:
            openers = {"terminal": self._open_terminal, "process": self._open_process, "port": self._open_port}
            session = openers[request.kind](request)
            self._sessions.append(session)
        if session.is_terminal:
            session.resize(request.rows, request.columns)
        return session

    def _open_terminal(self, request: OpenRequest) -> AttemptSession:
        """Create a pseudo-terminal, and start the requested program on it.

        The task's main terminal is instead held until its command starts. Raises ValueError if the task is not waiting
        for one.
        """
        if request.name == TASK_TERMINAL and not self._awaits_terminal:
            raise ValueError("the task has no terminal")
        shim_end, program_end = os.openpty()
        session = AttemptSession(shim_end, {shim_end: FrameKind.DATA})
        session.resize(request.rows, request.columns)
        attributes = termios.tcgetattr(program_end)
        attributes[0] |= IUTF8
        termios.tcsetattr(program_end, termios.TCSANOW, attributes)
        if request.name == TASK_TERMINAL:
            self._awaits_terminal = False
            self.task_terminal = program_end, request.term
        else:
            self._start_process(session, request, [program_end] * 3)
        self._terminals[request.name] = session
        return session

    def _open_process(self, request: OpenRequest) -> AttemptSession:
        stdin, stdout, stderr = (os.pipe() for _ in range(3))
        session = AttemptSession(stdin[1], {stdout[0]: FrameKind.DATA, stderr[0]: FrameKind.STDERR})
        self._start_process(session, request, [stdin[0], stdout[1], stderr[1]])
        return session

    def _open_port(self, request: OpenRequest) -> AttemptSession:
        """Connect to a local port for the client. Raises ValueError unless the listener is the task's user or root."""
        port = request.port or self.port
        if not (port and _is_listening(port)):
            raise ValueError(
                "no process of the task's user is listening on the port, or another user is using the same port"
            )
        connection = socket.socket()
        try:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            set_reset_on_close(connection, is_enabled=True)
            connection.settimeout(PORT_TIMEOUT_S)
            connection.connect((LOOPBACK, port))
            # Another user may have started listening since the check above.
            if not _uids_on_port(port, connection.getsockname()[1]) <= {0, os.geteuid()}:
                raise ValueError("another user is listening on the task's port")
        except OSError, ValueError:
            connection.close()
            raise
        return AttemptSession(connection.fileno(), {connection.fileno(): FrameKind.DATA}, connection)

    def _start_process(self, session: AttemptSession, request: OpenRequest, files: list[int]) -> None:
        """Start the program that a client requested inside the running task, by default a shell.

        `files` are the descriptors of its stdin, stdout and stderr; the shim's copies are closed. Raises NotStarted,
        ValueError.
        """
        try:
            if self.start_command is None:
                raise ValueError("the task's command is not running: its files or packages may still be downloading")
            session.pid = self.start_command(
                request.argv or [programs.default_shell()], {"TERM": request.term} if request.term else {}, files
            )
        except NotStarted, ValueError:
            session.close()
            raise
        finally:
            close_all(set(files))


def _is_listening(port: int) -> bool:
    """Whether the port has listeners, and all of them belong to this user or root.

    Another user may have bound the port on another address, and must not get the client's data.
    """
    users = _uids_on_port(port)
    return bool(users) and users <= {0, os.geteuid()}


def _uids_on_port(port: int, from_port: int | None = None) -> set[int]:
    """Return the UIDs that listen on `port`, on any address, or that have a connection to it from `from_port`.

    Port forwarding uses this to ensure that a client's data does not reach another user's process.
    """
    local_end = b":%04X" % port
    remote_end = None if from_port is None else b":%04X" % from_port
    users = set()
    for table in ("/proc/net/tcp", "/proc/net/tcp6"):
        with contextlib.suppress(FileNotFoundError), open(table, "rb") as lines:  # A machine may have no IPv6.
            for _, local, remote, state, _, _, _, user, *_ in map(bytes.split, lines):
                if local.endswith(local_end) and (state == _LISTEN or remote[-5:] == remote_end):
                    users.add(int(user))
    return users
