"""Sets up a shim process after the fork, and manages its connection to the supervisor."""

import contextlib
import fcntl
import os
import resource
import select
import signal
import socket
from collections import deque
from collections.abc import Sequence
from typing import NamedTuple

from taskd.util.ipc.frames import FrameStream
from taskd.util.system import linux
from taskd.worker.supervisor import messages as msg
from taskd.worker.supervisor import shim_messages as shim_msg
from taskd.worker.supervisor.cgroups import CgroupTree
from taskd.worker.supervisor.shim.command import INHERITED_DESCRIPTORS
from taskd.worker.supervisor.shim.oom_score import OomScore
from taskd.worker.supervisor.shim.output import OutputCopier
from taskd.worker.supervisor.shim.shim_group import ShimGroup
from taskd.worker.supervisor.users import TaskIdentity

SHIM_NAME = "taskd-shim"
# The standard soft limit. Programs that need more files raise it, and old programs break with a higher limit.
OPEN_FILES = 1024
# Signals that programs send to their parent, or that users send to all their processes. SIGKILL and SIGSTOP cannot be
# caught.
_IGNORED_SIGNALS = (
    *(signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT, signal.SIGTSTP),
    *(signal.SIGALRM, signal.SIGUSR1, signal.SIGUSR2),
    *range(signal.SIGRTMIN, signal.SIGRTMAX + 1),
)


class OomControls(NamedTuple):
    """A shim's controls over what the OOM killer picks."""

    score: OomScore
    group: ShimGroup | None  # None if there is no memory controller.


def become_shim(
    connection: socket.socket, user: TaskIdentity, settings: msg.Configure, cgroups: CgroupTree | None
) -> tuple[SupervisorConnection, OomControls]:
    """Drop the supervisor's privileges, and set the attributes that all task processes inherit. Raises OSError."""
    connection = _reserve_descriptors(connection)
    os.setsid()
    if cgroups is not None:
        cgroups.enter_as_shim()
    if cgroups is not None and "memory" in cgroups.controllers:
        oom = OomControls(OomScore(cgroups.path), ShimGroup(cgroups))
    else:
        oom = OomControls(OomScore(tasks_group=None), group=None)
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(OPEN_FILES, hard_limit), hard_limit))
    os.nice(settings.nice)
    user.become(settings.processes_max)
    # Other processes of this user must not read our memory, which is a copy of the supervisor's, or use our files.
    linux.prctl(linux.PR_SET_DUMPABLE, 0)
    linux.prctl(linux.PR_SET_CHILD_SUBREAPER, 1)
    linux.prctl(linux.PR_SET_NAME, SHIM_NAME.encode())
    # For example from `pkill -f python`. Not SIG_IGN, which commands would inherit.
    for signal_number in _IGNORED_SIGNALS:
        signal.signal(signal_number, lambda *_: None)
    return SupervisorConnection(connection), oom


def _reserve_descriptors(connection: socket.socket) -> socket.socket:
    """Occupy the descriptor numbers that task processes inherit, so the shim's own files get other numbers.

    Returns the connection, moved above them.
    """
    moved = fcntl.fcntl(connection, fcntl.F_DUPFD_CLOEXEC, INHERITED_DESCRIPTORS.stop)
    connection.close()
    with open(os.devnull, "rb") as null:
        os.dup2(null.fileno(), 0)
    for descriptor in INHERITED_DESCRIPTORS:
        os.dup2(0, descriptor, inheritable=False)
    return socket.socket(fileno=moved)


class SupervisorConnection:
    """A shim's connection to the supervisor, and the one place where a shim waits for events."""

    def __init__(self, connection: socket.socket) -> None:
        """Wrap the socket, and make signals such as SIGCHLD interrupt `wait`."""
        self.is_closed = False  # The supervisor is gone, or no longer needs this shim.
        self.received: deque[shim_msg.ToShim] = deque()
        self._stream = FrameStream(connection)
        self._wakeup, wakeup_write_end = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        signal.set_wakeup_fd(wakeup_write_end, warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda *_: None)

    def next_assignment(self) -> tuple[shim_msg.Assign, list[int]] | None:
        """Wait for the next assignment and its descriptors, or return None if the connection closes.

        Late signals for the previous assignment are discarded.
        """
        while not self.is_closed:
            if not self.received:
                self.wait(None)
            elif isinstance(message := self.received.popleft(), shim_msg.Assign):
                count = message.start.descriptors + message.has_cgroup + message.has_freezer
                return message, self._stream.pop_descriptors(count)
        return None

    def wait(
        self,
        timeout_s: float | None,
        outputs: Sequence[OutputCopier] = (),
        readers: Sequence[int] = (),
        writers: Sequence[int] = (),
        exceptional: Sequence[int] = (),
    ) -> list[OutputCopier]:
        """Wait for a message, a child's exit, output, or any of the other descriptors. Return the readable outputs."""
        sources = [self._wakeup, *(output.fileno() for output in outputs), *readers]
        if not self.is_closed:
            sources.append(self._stream.fileno())
        readable, _, _ = select.select(sources, writers, exceptional, timeout_s)
        if self._wakeup in readable:
            os.read(self._wakeup, 4096)
        if self._stream.fileno() in readable:
            try:
                self.received.extend(map(shim_msg.TO_SHIM.decode, self._stream.receive() or ()))
            except EOFError:
                self.is_closed = True
        return [output for output in outputs if output.fileno() in readable]

    @property
    def is_writable(self) -> bool:
        """Whether a short message can be sent without blocking."""
        _, writable, _ = select.select([], [self._stream], [], 0)
        return bool(writable)

    def send(self, message: shim_msg.FromShim) -> None:
        """Send a message, blocking until the socket accepts it. Does nothing if the supervisor is gone."""
        self._stream.send(msg.encode(message))
        with contextlib.suppress(OSError):
            self._stream.flush()
            while self._stream.has_unsent_data:
                select.select([], [self._stream], [])
                self._stream.flush()
