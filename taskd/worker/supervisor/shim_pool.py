"""The supervisor's pool of shims.

Idle shims are kept for a few seconds, because a fork costs as much as five short commands. Each shim and its directory
serve only one owner.
"""

import signal
import socket
import time
from collections.abc import Callable, Sequence
from typing import Protocol

from msgspec import Struct
from msgspec.structs import replace

from taskd.util.ipc.frames import FrameStream
from taskd.util.ipc.loop import FrameChannel, Loop
from taskd.worker.supervisor import messages as msg
from taskd.worker.supervisor import shim_messages as shim_msg
from taskd.worker.supervisor.cgroups import CgroupTree
from taskd.worker.supervisor.children import ChildProcesses
from taskd.worker.supervisor.shim.attempt import serve
from taskd.worker.supervisor.shim.process import become_shim
from taskd.worker.supervisor.shim_messages import ProcessEnvironment
from taskd.worker.supervisor.users import TaskIdentity
from taskd.worker.supervisor.workdirs import Workdirs

IDLE_S_MAX = 5.0
IDLE_MAX = 32  # Limit for idle shims, because they count against their user's process limit.


class ShimKey(Struct, frozen=True):
    """The reuse key of a shim: assignments with equal keys can run in the same shim."""

    user: TaskIdentity
    owner: str
    origin: str
    process_environment: ProcessEnvironment


class ShimListener(Protocol):
    """Receives the events of one assignment. Nothing is called after AssignmentFinished or `on_shim_lost`."""

    def on_shim_message(self, message: shim_msg.FromShim) -> None:
        """Handle a message from the shim."""

    def on_shim_lost(self, cause: str) -> None:
        """Called when the shim dies or is stopped. `cause` is a phrase such as "received signal 9 (Killed)"."""


class ShimHandle:
    """The supervisor's handle to one shim."""

    def __init__(self, key: ShimKey, directory: str, pid: int, channel: FrameChannel) -> None:
        self.key = key
        self.directory = directory
        self.pid = pid
        self.channel = channel
        self.listener: ShimListener | None = None  # set while the shim has an assignment
        self.idle_since = 0.0  # monotonic

    def send(self, message: shim_msg.ToShim, files: Sequence[int] = ()) -> None:
        """Send a message. Takes ownership of the descriptors in `files`."""
        self.channel.send(msg.encode(message), files)


class ShimPool:
    """All shims of one supervisor."""

    def __init__(self, loop: Loop, children: ChildProcesses, workdirs: Workdirs, cgroups: CgroupTree | None) -> None:
        self._cgroups = cgroups
        self._loop = loop
        self._children = children
        self._workdirs = workdirs
        self._idle: list[ShimHandle] = []  # longest idle first

    def acquire(self, key: ShimKey, listener: ShimListener) -> ShimHandle:
        """Return a shim to run one task: an idle one with the same user, owner and environment, or a new fork.

        Raises OSError.
        """
        handle = next((idle for idle in reversed(self._idle) if idle.key == key), None)
        if handle is None:
            handle = self._fork(key)
        else:
            self._idle.remove(handle)
        handle.listener = listener
        return handle

    def destroy(self, handle: ShimHandle, on_done: Callable[[bool], None]) -> None:
        """Kill a shim and its orphans, and remove its directory. `on_done` receives whether all processes exited."""
        handle.listener = None
        handle.channel.close()
        if handle in self._idle:
            self._idle.remove(handle)

        def on_killed(are_gone: bool) -> None:
            self._workdirs.remove(handle.directory, handle.key.user.uid)
            on_done(are_gone)

        self._children.kill_tree(handle.pid, on_killed)

    def retire_idle(self, idle_s_max: float = IDLE_S_MAX) -> None:
        """Retire the shims that have been idle for more than `idle_s_max`, and any beyond IDLE_MAX."""
        oldest_idle_since = time.monotonic() - idle_s_max
        while self._idle:
            has_expired = self._idle[0].idle_since <= oldest_idle_since
            if not has_expired and len(self._idle) <= IDLE_MAX:
                break
            handle = self._idle.pop(0)
            handle.channel.close()
            # Remove the directory now, in case the supervisor exits before the shim.
            self._workdirs.remove(handle.directory, handle.key.user.uid)

    def _fork(self, key: ShimKey) -> ShimHandle:
        """Start a new shim with its own directory, connected to this process by a socket pair. Raises OSError."""
        process_environment = replace(
            key.process_environment, variables={**key.process_environment.variables, **key.user.environment()}
        )
        directory = self._workdirs.create(key.user.uid, key.user.gid)
        try:
            supervisor_end, shim_end = socket.socketpair()
            with supervisor_end, shim_end:
                pid = self._children.fork(
                    lambda: serve(
                        *become_shim(shim_end, key.user, process_environment.settings, self._cgroups),
                        directory,
                        process_environment,
                    ),
                    lambda status: self._on_exit(handle, status),
                    keep_fds=[shim_end.fileno()],
                )
                stream = FrameStream(socket.socket(fileno=supervisor_end.detach()))
        except OSError:
            self._workdirs.remove(directory, key.user.uid)
            raise
        # A closed connection needs no handling, because the shim's exit follows.
        channel = FrameChannel(self._loop, stream, lambda frames: self._on_frames(handle, frames), lambda _: None)
        handle = ShimHandle(key, directory, pid, channel)
        return handle

    def _on_frames(self, handle: ShimHandle, frames: list[bytes]) -> None:
        """Pass a shim's messages to the listener of its assignment, and return the shim to the pool once it is idle."""
        for frame in frames:
            message = shim_msg.FROM_SHIM.decode(frame)
            if isinstance(message, shim_msg.ShimIdle):
                if handle.channel.is_open:
                    handle.idle_since = time.monotonic()
                    self._idle.append(handle)
                    self.retire_idle()
            elif (listener := handle.listener) is not None:
                if isinstance(message, shim_msg.AssignmentFinished):
                    handle.listener = None
                listener.on_shim_message(message)

    def _on_exit(self, handle: ShimHandle, status: int) -> None:
        """Handle a shim's exit: report it as lost if it still has an assignment, or else clean up after it."""
        handle.channel.read_remaining()  # The shim may have reported an outcome before it died.
        if handle.listener is not None:
            handle.listener.on_shim_lost(_describe_exit(status))
        else:
            self.destroy(handle, lambda _: None)


def _describe_exit(status: int) -> str:
    if status >= 0:
        return f"exited with code {status}: see the supervisor's log"
    return f"received signal {-status} ({signal.strsignal(-status)})"
